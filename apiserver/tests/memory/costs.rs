//! Sends the most expensive requests one at a time, reads no response, and compares what the server
//! allocates with what it reserves. The server has the test's thread to itself.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_apiserver::{
    ApiConfig, AuditLogSettings, AuditSettings, HistorySettings, MemoryAllowance, SecurityConfig,
    SecuritySettings,
};
use kontiki_mvcc::LocalKv;
use kontiki_proto::memory::Budget;
use kontiki_tree::json;
use kontiki_wait::eventually;
use procfs::FromRead as _;
use procfs::process::Schedstat;
use tokio::runtime::{Builder, Runtime};

use crate::client::{Client, Endpoint, LARGE_WINDOW, Request, Response, SMALL_WINDOW, failure};
use crate::common::{ADMIN_TOKEN, BOB_TOKEN, Pki, Server, config};
use crate::requests::{self, Catalog};
use crate::shapes::Shape;

/// For the connection's buffers, and the server's own loops.
const TOLERANCE_BYTES: usize = 512 << 10;

/// The ordinary tests use objects of this fraction of the maximum size.
const QUICK_DIVISOR: usize = 40;

/// The server fills its caches on first use, and records the history at any time.
const ATTEMPTS: usize = 3;

struct Cost {
    label: String,
    failure: Option<String>,
    /// The most that was allocated, and the most that was reserved.
    peak: [usize; 2],
    /// The same while the response waited for its reader.
    unread: [usize; 2],
    cpu: Duration,
}

impl Cost {
    fn is_covered(&self) -> bool {
        [self.peak, self.unread]
            .iter()
            .all(|[allocated, reserved]| *allocated <= reserved + TOLERANCE_BYTES)
    }
}

impl std::fmt::Display for Cost {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [peak, unread] = [self.peak, self.unread].map(|pair| {
            let [allocated, reserved] = pair.map(|bytes| bytes as f64 / f64::from(1 << 20));
            format!("{allocated:.1} of {reserved:.1} MiB")
        });
        let outcome = self.failure.as_deref().unwrap_or("ok");
        write!(
            f,
            "{peak}, unread {unread}, {:.2?}: {}: {outcome}",
            self.cpu, self.label
        )
    }
}

fn thread_cpu_time() -> Duration {
    let statistics = Schedstat::from_file("/proc/thread-self/schedstat");
    Duration::from_nanos(statistics.map_or(0, |statistics| statistics.sum_exec_runtime))
}

struct Fixture {
    server: Server,
    runtime: Runtime,
    client_runtime: Runtime,
    admin: Client,
    /// May do anything, but has the limits of a tenant.
    tenant: Client,
    is_audited: bool,
}

impl Fixture {
    fn start(audit: Option<AuditSettings>) -> Self {
        let is_audited = audit.is_some();
        let runtime = Builder::new_current_thread().enable_all().build().unwrap();
        let client_runtime = Builder::new_multi_thread()
            .worker_threads(1)
            .enable_all()
            .build()
            .unwrap();
        let pki = Pki::new();
        let kv = LocalKv::new();
        let history = Some(HistorySettings {
            max_age: Duration::from_secs(86_400),
            max_bytes: 1 << 30,
        });
        let server = runtime.block_on(async {
            let config = ApiConfig {
                history,
                security: SecurityConfig::open(SecuritySettings {
                    audit,
                    ..Default::default()
                })
                .await
                .unwrap(),
                ..config(&pki, &kv)
            };
            Server::start_with(pki, kv, config).await
        });
        // Without caches of events, nothing is shared between requests.
        server.handle.set_memory_allowance(MemoryAllowance {
            event_bytes: 0,
            encoding_bytes: 0,
            exhausted: false,
        });
        let [admin, tenant] =
            [(ADMIN_TOKEN, LARGE_WINDOW), (BOB_TOKEN, SMALL_WINDOW)].map(|(token, window)| {
                let endpoint = Endpoint::of(&server);
                let connecting =
                    client_runtime.spawn(async move { endpoint.connect(token, window).await });
                runtime.block_on(connecting).unwrap().unwrap()
            });
        runtime.block_on(async {
            let accounts = "/api/v1/namespaces/default/serviceaccounts";
            admin
                .create(accounts, &json!({"metadata": {"name": "default"}}))
                .await
                .unwrap();
            admin.bind("bob", "cluster-admin", "").await;
            tenant.wait_until_readable(accounts).await;
        });
        Self {
            server,
            runtime,
            client_runtime,
            admin,
            tenant,
            is_audited,
        }
    }

    fn measure(&self, request: &Request) -> Cost {
        let budget = self.server.handle.client_memory();
        let idle = budget.usage();
        budget.take_peak();
        let start = thread_cpu_time();
        let sending = send_unread(self.tenant.clone(), request.clone(), budget.clone());
        let mut response = None;
        let allocated = allocation_counter::measure(|| {
            response = Some(
                self.runtime
                    .block_on(self.client_runtime.spawn(sending))
                    .unwrap(),
            );
        });
        let is_stored = request.method == "PATCH" && !request.path.contains("dryRun");
        // A write stays in the store, and an audit event is freed on another thread.
        let kept = if is_stored || self.is_audited {
            0
        } else {
            allocated.bytes_current.max(0) as usize
        };
        let cost = Cost {
            label: request.label(),
            failure: response.as_ref().and_then(failure),
            peak: [
                allocated.bytes_max as usize,
                budget.take_peak() - idle.total(),
            ],
            unread: [kept, budget.usage().total().saturating_sub(idle.total())],
            cpu: thread_cpu_time() - start,
        };
        drop(response);
        let is_released = async || budget.usage().total() <= idle.total();
        self.runtime.block_on(eventually(&cost.label, is_released));
        cost
    }
}

/// Returns when the server has produced as much of the response as it can.
async fn send_unread(client: Client, request: Request, budget: Budget) -> Response {
    let response = client
        .send(&request)
        .await
        .unwrap_or_else(|error| panic!("{}: {error:?}", request.label()));
    let mut previous = None;
    while previous.replace(budget.usage()) != Some(budget.usage()) {
        client.call(&Request::get("/livez")).await.unwrap();
    }
    response
}

fn check(shape: Shape, divisor: usize, audit: Option<AuditSettings>) {
    let fixture = Fixture::start(audit);
    let catalog = fixture
        .runtime
        .block_on(Catalog::store(&fixture.admin, shape, divisor));
    let mut requests = Vec::new();
    if shape == Shape::Labels {
        requests = fixture
            .runtime
            .block_on(requests::without_objects(&fixture.admin));
    }
    requests.extend(catalog.requests(divisor));
    let mut costs = Vec::new();
    let mut problems = Vec::new();
    for request in &requests {
        let mut attempts = (1..=ATTEMPTS).map(|attempt| (attempt, fixture.measure(request)));
        let (_, cost) = attempts
            .find(|(attempt, cost)| cost.is_covered() || *attempt == ATTEMPTS)
            .unwrap();
        // At the maximum size, some encodings exceed a limit. So does the deep shape as a message.
        let must_succeed = !request.may_fail && divisor > 1 && shape != Shape::Deep;
        if !cost.is_covered() || must_succeed && cost.failure.is_some() {
            problems.push(cost.to_string());
        }
        costs.push(cost);
    }
    report(shape, &requests, &mut costs);
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}

fn report(shape: Shape, requests: &[Request], costs: &mut [Cost]) {
    let routes = BTreeSet::from_iter(
        requests
            .iter()
            .map(|r| (r.method, r.path.split('?').next())),
    );
    let succeeded = costs.iter().filter(|cost| cost.failure.is_none()).count();
    println!(
        "{shape:?}: {} requests to {} routes and methods, {succeeded} succeeded",
        costs.len(),
        routes.len()
    );
    costs.sort_by_key(|cost| cost.peak[0]);
    costs
        .iter()
        .rev()
        .take(5)
        .for_each(|cost| println!("  most memory: {cost}"));
    costs.sort_by_key(|cost| cost.cpu);
    costs
        .iter()
        .rev()
        .take(5)
        .for_each(|cost| println!("  most time: {cost}"));
}

#[test]
fn audit_events_with_bodies_are_reserved_too() {
    let dir = tempfile::tempdir().unwrap();
    let policy = dir.path().join("policy.json");
    let rules = json!([{"level": "RequestResponse", "omitStages": ["RequestReceived"]}]);
    std::fs::write(
        &policy,
        json!({"apiVersion": "audit.k8s.io/v1", "kind": "Policy", "rules": rules}).to_string(),
    )
    .unwrap();
    let log = Some(AuditLogSettings {
        path: dir.path().join("audit.log"),
        ..Default::default()
    });
    check(
        Shape::Maps,
        QUICK_DIVISOR,
        Some(AuditSettings {
            policy,
            log,
            webhook: None,
        }),
    );
}

macro_rules! tests {
    ($($name:ident: $shape:ident,)*) => {$(
        mod $name {
            use super::*;

            #[test]
            fn no_request_holds_more_than_it_reserves() {
                check(Shape::$shape, QUICK_DIVISOR, None);
            }

            #[test]
            #[ignore = "release check: objects of the maximum size"]
            fn nor_does_it_at_the_limits() {
                check(Shape::$shape, 1, None);
            }
        }
    )*};
}

tests! {
    labels: Labels,
    text: Text,
    maps: Maps,
    fields: Fields,
    deep: Deep,
}
