//! An earlier version becomes this one, process by process, and back again, while clients write and watch.
//!
//! `KONTIKI_EARLIER=FILE cargo nextest run --run-ignored only upgrade:: --no-capture`

#![allow(clippy::unwrap_used, reason = "a test that cannot go on fails here")]

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use kontiki_proto::api::{self, resources_client::ResourcesClient};
use kontiki_tests::Cluster;
use kontiki_tests::cluster::program;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tonic::Code;
use tonic::transport::Channel;

use crate::cluster::eventually;
use crate::guards::client;

const CLIENTS: usize = 50;
/// The name of the last object: watchers end with it.
const END: &str = "end";

type Servers = [ResourcesClient<Channel>; 3];

fn secrets() -> Option<api::Resource> {
    Some(api::Resource { group: String::new(), version: "v1".into(), resource: "secrets".into() })
}

/// Asks each server once at most, as a client with a list of them does. The revision, if it was this attempt that made it.
async fn create(servers: &Servers, first: usize, name: &str) -> Option<i64> {
    let object = Some(api::Object { raw: json!({"metadata": {"name": name}}).to_string().into(), ..Default::default() });
    let request = api::CreateRequest { resource: secrets(), namespace: "default".into(), object, ..Default::default() };
    let mut refusals = Vec::new();
    for server in servers.iter().cycle().skip(first).take(servers.len()) {
        match server.clone().create(request.clone()).await {
            Ok(made) => return Some(made.into_inner().revision),
            Err(status) if status.code() == Code::AlreadyExists && !refusals.is_empty() => return None,
            Err(status) => refusals.push(status),
        }
    }
    panic!("no server took {name}: {refusals:?}");
}

async fn write(servers: Servers, number: usize, stop: Arc<AtomicBool>) -> Vec<String> {
    let mut names = Vec::new();
    while !stop.load(Ordering::Relaxed) {
        let name = format!("w{number}-{}", names.len());
        create(&servers, number, &name).await;
        names.push(name);
        sleep(Duration::from_secs(2)).await;
    }
    names
}

/// Goes on at the next server where it was; it never lists.
async fn watch(servers: Servers, number: usize, mut after_revision: i64) -> BTreeSet<String> {
    let mut names = BTreeSet::new();
    for server in servers.iter().cycle().skip(number) {
        let request = api::WatchRequest { resource: secrets(), namespace: "default".into(), after_revision, ..Default::default() };
        if let Ok(mut events) = server.clone().watch(request).await {
            while let Ok(Some(event)) = events.get_mut().message().await {
                let Some(object) = event.object else { continue };
                let name = serde_json::from_slice::<Value>(&object.raw).unwrap()["metadata"]["name"].as_str().unwrap().to_owned();
                if name == END {
                    return names;
                }
                assert!(object.revision > after_revision && names.insert(name), "an event came twice, or late");
                after_revision = object.revision;
            }
        }
        sleep(Duration::from_millis(100)).await;
    }
    names
}

fn install(build: &Path, place: &Path) {
    std::fs::copy(build, place.with_extension("new")).unwrap();
    std::fs::rename(place.with_extension("new"), place).unwrap();
}

/// Stops each in turn; `up` starts what is installed now. After each of them all pods of a Deployment are replaced.
fn restart(cluster: &Cluster, which: &str) {
    let kubectl = |line: &str| cluster.kubectl(&line.split(' ').collect::<Vec<_>>());
    for index in 0..cluster.state()[which].as_array().unwrap().len() {
        let pid = || cluster.state()[which][index]["pid"].as_i64().unwrap();
        let before = pid();
        assert!(before > 0 && Command::new("kill").arg(before.to_string()).status().unwrap().success());
        eventually("it runs again", || ![0, before].contains(&pid()));
        eventually("all are ready", || (1..=3).all(|server| kubectl(&format!("--context=kontiki-server-{server} get --raw /readyz")).ok));
        kubectl(&format!("set env deployment/web AFTER={before}")).expect_ok();
        kubectl("rollout status deployment/web --timeout=60s").expect_ok();
        println!("{which} {index}: restarted, and a rollout is done");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a build of an earlier version"]
async fn no_write_fails_and_no_event_is_missed() {
    let earlier = PathBuf::from(std::env::var_os("KONTIKI_EARLIER").expect("KONTIKI_EARLIER names the earlier program"));
    let dir = tempfile::tempdir().unwrap();
    let place = dir.path().join("kontiki");
    install(&earlier, &place);
    let cluster = Cluster::start_by(place.clone(), 3, 2, &[]);
    cluster.kubectl(&["create", "deployment", "web", "--image=web", "--replicas=2"]).expect_ok();
    let store = format!("127.0.0.1:{}", cluster.server(0)["client"]);
    let plan = Command::new(program()).args(["upgrade", "plan", "--endpoints", &store]).output().unwrap();
    assert!(String::from_utf8_lossy(&plan.stdout).contains(", leads)"), "{plan:?}");
    let (servers, stop) = ([0, 1, 2].map(|server| client(&cluster, server)), Arc::new(AtomicBool::new(false)));
    let from = create(&servers, 0, "first").await.unwrap();
    let watchers: JoinSet<_> = (0..CLIENTS).map(|number| watch(servers.clone(), number, from)).collect();
    let writers: JoinSet<_> = (0..CLIENTS).map(|number| write(servers.clone(), number, stop.clone())).collect();
    for (build, order) in [(program(), ["servers", "nodes"]), (earlier, ["nodes", "servers"])] {
        install(&build, &place);
        order.into_iter().for_each(|which| restart(&cluster, which));
    }
    stop.store(true, Ordering::Relaxed);
    let written: BTreeSet<String> = writers.join_all().await.into_iter().flatten().collect();
    create(&servers, 0, END).await;
    for seen in timeout(Duration::from_secs(60), watchers.join_all()).await.expect("every watcher could go on where it was") {
        assert_eq!(seen.symmetric_difference(&written).next(), None);
    }
    assert_eq!(cluster.kubectl(&["get", "secrets", "-o", "name"]).expect_ok().lines().count(), written.len() + 2);
    println!("{} writes, each seen by {CLIENTS} watchers", written.len());
}
