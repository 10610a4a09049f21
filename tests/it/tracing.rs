//! Tests that one OpenTelemetry trace follows a write from the API endpoint through proposal,
//! replication, fsync and apply on all members.

use std::collections::BTreeSet;
use std::process::Command;

use kontiki_proto::api;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::etcd::etcdserverpb as etcd;
use kontiki_proto::trace::{TRACEPARENT, TraceContext, names};
use kontiki_tests::Cluster;
use kontiki_tests::collector::{Collector, Span, Trace};
use kontiki_tests::run::have;
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::until_ok;
use tonic::transport::{Certificate, ClientTlsConfig, Endpoint, Identity};

/// Returns the indexes of the leader and of one follower among the servers in the state file.
async fn leader_and_follower(cluster: &Cluster) -> (usize, usize) {
    let leader = kontiki_wait::until_ok("the members agree on a leader", async || {
        let mut status = Vec::new();
        for member in 0..3 {
            let mut client =
                etcd::maintenance_client::MaintenanceClient::new(cluster.store_channel(member));
            status.push(
                client
                    .status(etcd::StatusRequest {})
                    .await
                    .expect("the status request should succeed")
                    .into_inner(),
            );
        }
        let member_id = |s: &etcd::StatusResponse| s.header.as_ref().map_or(0, |h| h.member_id);
        let leader_index = status
            .iter()
            .position(|s| s.leader != 0 && s.leader == member_id(s));
        leader_index
            .filter(|index| {
                status
                    .iter()
                    .all(|s| s.leader == member_id(&status[*index]))
            })
            .ok_or(status)
    })
    .await;
    (leader, (leader + 1) % 3)
}

fn with_traceparent<T>(message: T, parent: TraceContext) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.metadata_mut().insert(
        TRACEPARENT,
        parent
            .to_string()
            .parse()
            .expect("hexadecimal digits are ASCII"),
    );
    request
}

/// Creates a ConfigMap through one server's gRPC API.
async fn create_config_map(cluster: &Cluster, server: usize, name: &str, parent: TraceContext) {
    let file = |name: &str| {
        std::fs::read(cluster.file(name))
            .expect("`kontiki up` should have written the certificates")
    };
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(file("pki/ca.crt")))
        .identity(Identity::from_pem(
            file("pki/admin.crt"),
            file("pki/admin.key"),
        ));
    let url = format!("https://localhost:{}", cluster.server(server)["api"]);
    let channel = Endpoint::from_shared(url)
        .and_then(|e| e.tls_config(tls))
        .expect("the endpoint should be valid")
        .connect()
        .await
        .expect("the server should accept a connection");
    let object = serde_json::json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": { "name": name, "namespace": "default" },
    });
    let request = api::CreateRequest {
        resource: Some(api::Resource {
            group: String::new(),
            version: "v1".into(),
            resource: "configmaps".into(),
        }),
        namespace: "default".into(),
        object: Some(api::Object {
            api_version: "v1".into(),
            kind: "ConfigMap".into(),
            encoding: api::Encoding::Json.into(),
            raw: object.to_string().into_bytes().into(),
            revision: 0,
        }),
        ..Default::default()
    };
    ResourcesClient::new(channel)
        .create(with_traceparent(request, parent))
        .await
        .expect("the object is created");
}

/// Creates a ConfigMap through one server's REST API.
fn create_by_rest(cluster: &Cluster, server: usize, name: &str, parent: TraceContext) {
    let mut curl = Command::new("curl");
    curl.args(["--silent", "--show-error", "--fail"]);
    for (flag, file) in [
        ("--cacert", "pki/ca.crt"),
        ("--cert", "pki/admin.crt"),
        ("--key", "pki/admin.key"),
    ] {
        curl.arg(flag).arg(cluster.file(file));
    }
    curl.args([
        "--header",
        "content-type: application/json",
        "--header",
        &format!("{TRACEPARENT}: {parent}"),
    ]);
    curl.args([
        "--data",
        &serde_json::json!({"metadata": {"name": name}}).to_string(),
    ]);
    curl.arg(format!(
        "https://localhost:{}/api/v1/namespaces/default/configmaps",
        cluster.server(server)["api"]
    ));
    kontiki_tests::run(&mut curl, TIMEOUT).expect_ok();
}

/// Puts a key through one server's etcd API.
async fn put_key(cluster: &Cluster, server: usize, parent: TraceContext) {
    let mut client = etcd::kv_client::KvClient::new(cluster.store_channel(server));
    let request = etcd::PutRequest {
        key: "it/traced".into(),
        value: "v".into(),
        ..Default::default()
    };
    client
        .put(with_traceparent(request, parent))
        .await
        .expect("the put should succeed");
}

/// Makes a linearizable read on each member, because a write waits only for a quorum.
async fn wait_until_all_have_applied(cluster: &Cluster) {
    for member in 0..3 {
        let mut client = etcd::kv_client::KvClient::new(cluster.store_channel(member));
        let request = etcd::RangeRequest {
            key: "it/traced".into(),
            ..Default::default()
        };
        client
            .range(request)
            .await
            .expect("the read should succeed");
    }
}

/// Describes what is missing from the trace of one write. The list is empty if the trace is
/// complete.
fn missing_spans(
    trace: &Trace,
    parent: TraceContext,
    root_name: &str,
    leader: &str,
    follower: &str,
) -> Vec<String> {
    let all_servers: BTreeSet<String> = (1..=3).map(|n| format!("server-{n}")).collect();
    let mut missing = Vec::new();
    let mut require = |condition: bool, description: &str| {
        if !condition {
            missing.push(description.to_owned());
        }
    };
    let root = trace
        .spans_named(root_name)
        .find(|span| span.parent_id == parent.span_id());
    let propose = root.and_then(|root| {
        trace
            .spans_named(names::PROPOSE)
            .find(|span| trace.is_descendant(span, root))
    });
    require(
        root.is_some_and(|root| root.instance == follower),
        "a root span on the follower that received the request, with the client's span as its \
         parent",
    );
    let Some(propose) = propose else {
        return [missing, vec!["a proposal span below the root".into()]].concat();
    };
    require(
        propose.instance == follower,
        "the proposal starts on the server that received the request",
    );
    let children: Vec<&Span> = trace
        .spans
        .iter()
        .filter(|span| span.parent_id == propose.id)
        .collect();
    let instances = |name: &str| {
        children
            .iter()
            .filter(|s| s.name == name)
            .map(|s| s.instance.clone())
            .collect::<BTreeSet<_>>()
    };
    require(
        instances(names::LOG_SYNC) == all_servers,
        "a WAL fsync span on every member",
    );
    require(
        instances(names::RAFT_APPLY) == all_servers,
        "an apply span on every member",
    );
    require(
        instances(names::RAFT_APPEND) == BTreeSet::from([leader.to_owned()]),
        "replication spans on the leader only",
    );
    let targets: BTreeSet<&String> = children
        .iter()
        .filter(|s| s.name == names::RAFT_APPEND)
        .filter_map(|s| s.attributes.get("to"))
        .collect();
    require(targets.len() == 2, "replication to both followers");
    let applied: BTreeSet<&String> = children
        .iter()
        .filter(|s| s.name == names::RAFT_APPLY)
        .filter_map(|s| s.attributes.get("revision"))
        .collect();
    require(applied.len() == 1, "the same revision on every member");
    let synced = children
        .iter()
        .filter(|s| s.name == names::LOG_SYNC && s.end <= propose.end)
        .count();
    require(
        synced >= 2,
        "a quorum finishes its fsync before the proposal completes",
    );
    missing
}

#[track_caller]
fn wait_for_complete_trace(
    collector: &Collector,
    parent: TraceContext,
    root: &str,
    leader: &str,
    follower: &str,
) -> Trace {
    until_ok("the trace is complete", || {
        let trace = collector.trace(parent.trace_id());
        let missing = missing_spans(&trace, parent, root, leader, follower);
        anyhow::ensure!(
            missing.is_empty(),
            "it lacks {missing:#?}\nreceived {trace}"
        );
        Ok(trace)
    })
}

#[test]
fn trace_follows_write_across_all_members() {
    let collector = Collector::start();
    let cluster = Cluster::start_with(3, 1, &["--otlp-endpoint", &collector.endpoint()]);
    let runtime = tokio::runtime::Runtime::new().expect("threads can be started");
    let (leader, follower) = runtime.block_on(leader_and_follower(&cluster));
    let name = |index: usize| format!("server-{}", index + 1);
    let parent = |n: u8| TraceContext::new([n; 16], [n; 8], 1).expect("ids are not zero");

    runtime.block_on(create_config_map(
        &cluster,
        follower,
        "traced",
        parent(0xa1),
    ));
    let trace = wait_for_complete_trace(
        &collector,
        parent(0xa1),
        names::REQUEST,
        &name(leader),
        &name(follower),
    );
    let request = trace
        .spans_named(names::REQUEST)
        .next()
        .expect("a complete trace has a request span");
    for (field, value) in [
        ("door", "grpc"),
        ("verb", "create"),
        ("resource", "configmaps"),
        ("namespace", "default"),
        ("code", "0"),
    ] {
        assert_eq!(
            request.attributes.get(field).map(String::as_str),
            Some(value),
            "{field} of {trace}"
        );
    }

    if have("curl") {
        // The leader can change while the test waits for a trace.
        let (leader, follower) = runtime.block_on(leader_and_follower(&cluster));
        create_by_rest(&cluster, follower, "by-rest", parent(0xa5));
        let trace = wait_for_complete_trace(
            &collector,
            parent(0xa5),
            names::REQUEST,
            &name(leader),
            &name(follower),
        );
        let request = trace
            .spans_named(names::REQUEST)
            .next()
            .expect("a complete trace has a request span");
        for (field, value) in [
            ("door", "rest"),
            ("verb", "create"),
            ("resource", "configmaps"),
            ("namespace", "default"),
            ("code", "201"),
        ] {
            assert_eq!(
                request.attributes.get(field).map(String::as_str),
                Some(value),
                "{field} of {trace}"
            );
        }
    }

    let (leader, follower) = runtime.block_on(leader_and_follower(&cluster));
    runtime.block_on(put_key(&cluster, follower, parent(0xa2)));
    let trace = wait_for_complete_trace(
        &collector,
        parent(0xa2),
        names::RPC,
        &name(leader),
        &name(follower),
    );
    let rpc = trace
        .spans_named(names::RPC)
        .next()
        .expect("a complete trace has an RPC span");
    assert_eq!(
        rpc.attributes.get("method").map(String::as_str),
        Some("/etcdserverpb.KV/Put"),
        "{trace}"
    );

    // An unsampled request is not recorded, and a process flushes its last spans when it shuts
    // down.
    let unsampled = TraceContext::new([0xa3; 16], [0xa3; 8], 0).expect("ids are not zero");
    runtime.block_on(create_config_map(&cluster, follower, "untraced", unsampled));
    let (leader, follower) = runtime.block_on(leader_and_follower(&cluster));
    runtime.block_on(create_config_map(&cluster, follower, "last", parent(0xa4)));
    runtime.block_on(wait_until_all_have_applied(&cluster));
    cluster.kontiki(&["down"]).expect_ok();
    wait_for_complete_trace(
        &collector,
        parent(0xa4),
        names::REQUEST,
        &name(leader),
        &name(follower),
    );
    assert_eq!(
        collector.trace([0xa3; 16]).spans.len(),
        0,
        "{}",
        collector.trace([0xa3; 16])
    );
}
