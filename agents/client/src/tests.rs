//! Tests of the client's timeouts, retries and event queues, against mock servers and with a paused
//! clock.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime, Task, WallMs};
use kontiki_base::object::ObjectKey;
use kontiki_base::{BoxFuture, Code, Uid, limits};
use kontiki_model::Kind;
use kontiki_model::plan::{EventType, Regarding};
use parking_lot::Mutex;
use prometheus_client::metrics::counter::Counter;
use serde_json::json;
use tokio::time::{Instant, sleep};
use tonic::Status;
use tonic_types::{ErrorDetails, StatusExt as _};

use crate::events::Recorder;
use crate::transport::{ApiTransport, Channel, ChannelError};
use crate::{ApiConfig, Client};

struct PausedEnv(Instant);

impl Env for PausedEnv {
    fn spawn(&self, _: &'static str, _: BoxFuture<'static, ()>) -> Task {
        unreachable!("the client spawns no tasks")
    }

    fn sleep(&self, duration: Duration) -> BoxFuture<'static, ()> {
        Box::pin(sleep(duration))
    }

    fn now_mono(&self) -> MonoTime {
        MonoTime(self.0.elapsed())
    }

    fn now_wall(&self) -> WallMs {
        WallMs(0)
    }

    fn random_u64(&self) -> u64 {
        0
    }
}

/// Servers whose URL is `READ,WRITE`: the seconds that they take to answer. They answer every write
/// with `AlreadyExists`, and record the paths of all requests.
#[derive(Default)]
struct Servers(Arc<Mutex<Vec<String>>>);

impl ApiTransport for Servers {
    fn channel(&self, url: &str) -> Option<Channel> {
        let (read, write) = url.split_once(',')?;
        let [read, write] = [read, write].map(|text| Duration::from_secs(text.parse().unwrap()));
        let requests = self.0.clone();
        let serve = move |request: http::Request<tonic::body::Body>| {
            let path = request.uri().path();
            requests.lock().push(path.to_owned());
            let (delay, status) = if path.ends_with("/Get") {
                (read, Status::not_found(""))
            } else {
                (write, Status::already_exists(""))
            };
            async move {
                sleep(delay).await;
                Ok::<_, ChannelError>(status.into_http())
            }
        };
        Some(Channel::new(tower::service_fn(serve)))
    }
}

/// Sends 100 concurrent writes. Returns their code, the seconds until the last has finished, and
/// the numbers of writes and reads that the servers received.
async fn write_to(endpoints: &[&str]) -> (Code, u64, usize, usize) {
    let servers = Arc::new(Servers::default());
    let config = ApiConfig {
        endpoints: endpoints.iter().map(|url| (*url).to_owned()).collect(),
        transport: Some(servers.clone()),
        ..ApiConfig::default()
    };
    let started = Instant::now();
    let client = Client::new(&config, Arc::new(PausedEnv(started))).unwrap();
    let mut writes = tokio::task::JoinSet::new();
    for _ in 0..100 {
        let client = client.clone();
        writes.spawn(async move { client.create(Kind::Pod, &json!({})).await.unwrap_err().code });
    }
    let mut codes = writes.join_all().await;
    codes.dedup();
    assert_eq!(codes.len(), 1, "{codes:?}");
    let requests = servers.0.lock();
    let reads = requests.iter().filter(|p| p.ends_with("/Get")).count();
    let seconds = started.elapsed().as_secs();
    (codes[0], seconds, requests.len() - reads, reads)
}

#[tokio::test(start_paused = true)]
async fn write_waits_for_a_slow_webhook() {
    let outcome = write_to(&["0,11", "0,11"]).await;
    assert_eq!(outcome, (Code::AlreadyExists, 11, 100, 3));
}

#[tokio::test(start_paused = true)]
async fn write_leaves_a_dead_server_after_five_seconds() {
    let outcome = write_to(&["999,999", "0,0"]).await;
    assert_eq!(outcome, (Code::AlreadyExists, 5, 200, 1));
}

#[tokio::test(start_paused = true)]
async fn write_times_out_after_a_minute() {
    for servers in [&["0,999", "0,0"][..], &["999,999"]] {
        let (code, seconds, writes, _) = write_to(servers).await;
        assert_eq!((code, seconds, writes), (Code::Timeout, 60, 100));
    }
}

/// Records which servers are called. None of them can call a webhook.
#[derive(Clone, Default)]
struct BrokenWebhook(Arc<Mutex<Vec<String>>>);

impl ApiTransport for BrokenWebhook {
    fn channel(&self, url: &str) -> Option<Channel> {
        let calls = self.0.clone();
        let url = url.to_owned();
        Some(Channel::new(tower::service_fn(move |_| {
            calls.lock().push(url.clone());
            let metadata = std::collections::HashMap::new();
            let details = ErrorDetails::with_error_info(Code::Internal.reason(), "", metadata);
            let message = "failed calling webhook \"w\"";
            let status = Status::with_error_details(tonic::Code::Internal, message, details);
            std::future::ready(Ok(status.into_http()))
        })))
    }
}

#[tokio::test(start_paused = true)]
async fn write_whose_webhook_fails_gets_one_attempt_on_the_next_server() {
    let transport = BrokenWebhook::default();
    let config = ApiConfig {
        endpoints: ["a", "b", "c"].map(String::from).into(),
        transport: Some(Arc::new(transport.clone())),
        ..ApiConfig::default()
    };
    let client = Client::new(&config, Arc::new(PausedEnv(Instant::now()))).unwrap();
    let pod = json!({"metadata": {"name": "p", "namespace": "default"}});
    for _ in 0..2 {
        let error = client.create(Kind::Pod, &pod).await.unwrap_err();
        assert!(error.is_failed_webhook_call(), "{error}");
    }
    assert_eq!(*transport.0.lock(), ["a", "b", "a", "b"]);
}

#[tokio::test(start_paused = true)]
async fn backlog_of_one_component_neither_delays_nor_drops_the_events_of_another() {
    let servers = Arc::new(Servers::default());
    let config = ApiConfig {
        endpoints: vec!["0,1".into()],
        transport: Some(servers.clone()),
        ..ApiConfig::default()
    };
    let env = Arc::new(PausedEnv(Instant::now()));
    let client = Client::new(&config, env.clone()).unwrap();
    let dropped = Counter::default();
    let (recorder, writer) = Recorder::new(client, env, dropped.clone());
    let writer = tokio::spawn(writer);
    let writes = || servers.0.lock().len();

    // The scheduler has one event in flight, a full queue, and ten events that are combined.
    let backlog = std::iter::repeat_n("scheduler", limits::MAX_QUEUED_EVENTS + 11);
    for (index, source) in backlog.chain(["cronjob-controller"]).enumerate() {
        let regarding = Regarding {
            kind: Kind::Pod,
            key: ObjectKey::new("default", format!("pod-{index}")),
            uid: Uid(index.to_string()),
        };
        recorder.record(source, regarding, EventType::Normal, "Test", String::new());
        tokio::task::yield_now().await;
    }
    sleep(Duration::from_millis(500)).await;
    assert_eq!(writes(), 2, "each component has a write in flight");
    assert_eq!(dropped.get(), 0);

    drop(recorder);
    writer.await.unwrap();
    assert_eq!(writes(), limits::MAX_QUEUED_EVENTS + 3);
}
