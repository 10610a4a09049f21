//! The whole agent against a server in memory and simulated pods.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::env::{Env, Mono, Task, WallMs};
use kontiki_client::ApiConfig;
use kontiki_proto::env::SystemEnv;
use serde_json::{Value, json};

use crate::runtime::hollow::{HollowOptions, HollowRuntime};
use crate::runtime::{PodRuntime, wire};
use crate::testing::FakeServer;
use crate::{NodeAgent, NodeConfig};

/// The system's environment, with clocks that a test can step, and counts of sleeps and volume refreshes.
#[derive(Default)]
struct Counted {
    system: SystemEnv,
    sleeps: AtomicU64,
    refreshes: AtomicU64,
    skipped_seconds: AtomicU64,
    wall_offset_ms: AtomicI64,
}

impl Env for Counted {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        self.refreshes.fetch_add(u64::from(name == "pod files"), Ordering::Relaxed);
        self.system.spawn(name, task)
    }

    fn sleep(&self, d: Duration) -> BoxFuture<'static, ()> {
        self.sleeps.fetch_add(1, Ordering::Relaxed);
        self.system.sleep(d)
    }

    fn now_mono(&self) -> Mono {
        self.system.now_mono().plus(Duration::from_secs(self.skipped_seconds.load(Ordering::Relaxed)))
    }

    fn now_wall(&self) -> WallMs {
        WallMs(self.system.now_wall().0 + self.wall_offset_ms.load(Ordering::Relaxed))
    }

    fn random_u64(&self) -> u64 {
        self.system.random_u64()
    }
}

struct Rig {
    server: FakeServer,
    url: String,
    runtime: Arc<HollowRuntime>,
    env: Arc<Counted>,
    agent: Option<(tokio::sync::oneshot::Sender<()>, tokio::task::JoinHandle<()>)>,
    dir: tempfile::TempDir,
}

impl Rig {
    async fn new() -> Self {
        let env = Arc::new(Counted::default());
        let short = Duration::from_millis(5);
        let options = HollowOptions { pull: short, sandbox: short, start: short, stop: short, images: Vec::new() };
        let runtime = Arc::new(HollowRuntime::new(Arc::clone(&env) as Arc<dyn Env>, options));
        let server = FakeServer::new("10.2.0.0/24");
        let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let mut rig = Self { server, url, runtime, env, agent: None, dir: tempfile::tempdir().unwrap() };
        rig.start();
        rig
    }

    fn start(&mut self) {
        let config = NodeConfig {
            name: "n1".into(),
            api: ApiConfig {
                endpoints: vec![self.url.clone()],
                ca_pem: Vec::new(),
                cert_pem: Vec::new(),
                key_pem: Vec::new(),
                transport: None,
            },
            runtime: Arc::clone(&self.runtime) as Arc<dyn PodRuntime>,
            listen: None,
            node_ip: "127.0.0.1".parse().unwrap(),
            data_dir: self.dir.path().to_owned(),
            log_dir: self.dir.path().join("pods"),
            cgroup_parent: "/kubepods".into(),
            cluster_cidr: "10.2.0.0/16".into(),
            service_cidr: "10.96.0.0/16".into(),
            cluster_dns: None,
            labels: Default::default(),
            capacity: None,
            policy: Default::default(),
            env: Arc::clone(&self.env) as Arc<dyn Env>,
        };
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let task = tokio::spawn(async move {
            NodeAgent::run(config, async { _ = stopped.await }).await.unwrap();
        });
        self.agent = Some((stop, task));
    }

    async fn stop(&mut self) {
        let (stop, task) = self.agent.take().unwrap();
        stop.send(()).unwrap();
        task.await.unwrap();
    }

    fn add(&self, name: &str, spec: Value, annotations: Value) {
        let meta = json!({"name": name, "namespace": "d", "uid": name, "annotations": annotations});
        self.server.change(|s| _ = s.pods.insert(name.into(), json!({"metadata": meta, "spec": spec})));
    }

    async fn until(&self, what: &str, holds: impl Fn(&FakeServer) -> bool) {
        for _ in 0..1_000 {
            if holds(&self.server) {
                return;
            }
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let state = self.server.state();
        panic!("not in time: {what}\n{:#?}\n{:#?}", state.pods, state.events);
    }

    async fn running(&self) -> Vec<String> {
        let all = self.runtime.list_containers(None).await.unwrap();
        all.into_iter().filter(|c| c.state() == wire::ContainerState::ContainerRunning).map(|c| c.id).collect()
    }
}

fn phase(server: &FakeServer, uid: &str) -> String {
    server.state().pods.get(uid).map(|p| p["status"]["phase"].as_str().unwrap_or_default().to_owned()).unwrap_or_default()
}

fn one(image: &str) -> Value {
    json!({"containers": [{"name": "c", "image": image}]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pods_come_up_and_go_down_and_the_last_word_comes_before_the_end() {
    let rig = Rig::new().await;
    rig.add("web", one("x:1"), json!({}));
    rig.until("it runs", |s| phase(s, "web") == "Running").await;
    {
        let state = rig.server.state();
        let status = &state.pods["web"]["status"];
        assert_eq!(status["podIP"], "10.2.0.2");
        assert_eq!(status["containerStatuses"][0]["ready"], true);
        assert_eq!(state.hellos[0].node_name, "n1");
        let node: Value = serde_json::from_slice(&state.hellos[0].node_json).unwrap();
        assert_eq!(node["status"]["capacity"]["pods"], "110");
    }
    rig.server.delete("web", 5);
    rig.until("it is gone", |s| !s.state().pods.contains_key("web")).await;
    assert!(rig.runtime.list_sandboxes(None).await.unwrap().is_empty(), "resources are released before the object goes");
    {
        let state = rig.server.state();
        let last = state.told["web"].last().unwrap();
        assert_eq!(last["phase"], "Failed", "{last:#}");
        assert!(last["containerStatuses"][0]["state"]["terminated"]["exitCode"].is_number(), "{last:#}");
    }
    for reason in ["Pulling", "Pulled", "Created", "Started", "Killing"] {
        rig.until(reason, |s| s.state().events.iter().any(|e| e.starts_with(reason))).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_job_ends_and_a_crash_is_started_again() {
    let rig = Rig::new().await;
    let job = json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1", "args": ["exit", "0"]}]});
    rig.add("job", job, json!({}));
    rig.add("crash", json!({"containers": [{"name": "c", "image": "x:1", "args": ["exit", "3"]}]}), json!({}));
    rig.until("the job ends", |s| phase(s, "job") == "Succeeded").await;
    let waiting = |s: &FakeServer| s.state().pods["crash"]["status"]["containerStatuses"][0]["state"]["waiting"]["reason"].clone();
    rig.until("the crash loops", |s| waiting(s) == "CrashLoopBackOff").await;
    rig.until("people are told", |s| s.state().events.iter().any(|e| e.starts_with("BackOff: Back-off restarting failed container c")))
        .await;
    let state = rig.server.state();
    let c = &state.pods["crash"]["status"]["containerStatuses"][0];
    assert_eq!((c["restartCount"].as_i64(), c["lastState"]["terminated"]["exitCode"].as_i64()), (Some(1), Some(3)), "{c:#}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_agent_adopts_and_ends_orphans() {
    let mut rig = Rig::new().await;
    rig.add("stays", one("x:1"), json!({}));
    rig.add("goes", one("x:1"), json!({}));
    rig.until("both run", |s| phase(s, "stays") == "Running" && phase(s, "goes") == "Running").await;
    rig.stop().await;
    let before = rig.running().await;
    assert_eq!(before.len(), 2, "pods outlive the agent");
    rig.server.change(|s| _ = s.pods.remove("goes"));
    rig.start();
    for _ in 0..500 {
        if rig.running().await.len() == 1 {
            break;
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let after = rig.running().await;
    assert!(after.len() == 1 && before.contains(&after[0]), "the same container runs on: {before:?} {after:?}");
    tokio::time::sleep(Duration::from_millis(1_500)).await;
    assert_eq!(rig.running().await, after);
    assert_eq!(rig.server.state().pods["stays"]["status"]["containerStatuses"][0]["restartCount"], 0);
}

/// As when containerd is restarted: its containers run on, and nobody must hear that they do not.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_runtime_that_is_gone_for_a_while_changes_no_pod() {
    let rig = Rig::new().await;
    rig.add("old", one("x:1"), json!({}));
    rig.until("it runs", |s| phase(s, "old") == "Running").await;
    let (before, told) = (rig.running().await, rig.server.state().told["old"].len());
    rig.runtime.interrupt(i64::MAX);
    rig.add("new", one("x:1"), json!({}));
    tokio::time::sleep(Duration::from_millis(2_500)).await;
    assert_eq!(rig.server.state().told["old"].len(), told, "{:#?}", rig.server.state().told["old"]);
    assert_ne!(phase(&rig.server, "new"), "Running");
    rig.runtime.interrupt(0);
    rig.until("the new one runs", |s| phase(s, "new") == "Running").await;
    assert!(rig.running().await.contains(&before[0]), "the same container runs on");
    assert_eq!(rig.server.state().pods["old"]["status"]["containerStatuses"][0]["restartCount"], 0);
}

/// It asked for the time over and over: something was due, and could not be decided before the runtime had answered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_waits_for_its_runtime_without_using_up_a_processor() {
    let rig = Rig::new().await;
    let spec = json!({"activeDeadlineSeconds": 2, "containers": [{"name": "c", "image": "x:1"}]});
    rig.add("late", spec, json!({"hollow.kontiki.dev/start-ms": "1000"}));
    rig.until("it is being started", |s| s.state().events.iter().any(|e| e.starts_with("Pulled"))).await;
    rig.runtime.interrupt(i64::MAX);
    let before = rig.env.sleeps.load(Ordering::Relaxed);
    tokio::time::sleep(Duration::from_secs(4)).await;
    let sleeps = rig.env.sleeps.load(Ordering::Relaxed) - before;
    assert!(sleeps < 400, "it slept {sleeps} times in 4 s");
    rig.runtime.interrupt(0);
    rig.until("its time is over", |s| phase(s, "late") == "Failed").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_session_changes_nothing_but_who_is_told() {
    let rig = Rig::new().await;
    rig.add("web", one("x:1"), json!({}));
    rig.until("it runs", |s| phase(s, "web") == "Running").await;
    let before = rig.running().await;
    for n in 2..5 {
        rig.server.drop_sessions();
        rig.until("it comes back", |s| s.state().hellos.len() >= n).await;
    }
    assert_eq!(rig.running().await, before);
    let boots: std::collections::BTreeSet<u64> = rig.server.state().hellos.iter().map(|h| h.boot).collect();
    assert_eq!(boots.len(), 1, "the same incarnation");
    rig.server.change(|s| s.pods.get_mut("web").unwrap()["status"]["phase"] = "Pending".into());
    rig.until("a status that somebody else overwrote is told again", |s| phase(s, "web") == "Running").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readiness_follows_the_probe() {
    let rig = Rig::new().await;
    let spec = json!({"containers": [{"name": "c", "image": "x:1", "readinessProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1}}]});
    rig.add("good", spec.clone(), json!({}));
    rig.add("bad", spec, json!({"hollow.kontiki.dev/ready": "false"}));
    let ready = |s: &FakeServer, uid: &str| s.state().pods[uid]["status"]["containerStatuses"][0]["ready"] == true;
    rig.until("one is ready", |s| ready(s, "good")).await;
    rig.until("the other is probed", |s| s.state().events.iter().any(|e| e.starts_with("Unhealthy"))).await;
    assert!(!ready(&rig.server, "bad") && phase(&rig.server, "bad") == "Running");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hook_that_still_runs_does_not_hold_up_the_end() {
    let rig = Rig::new().await;
    let hook = json!({"postStart": {"sleep": {"seconds": 600}}});
    rig.add("slow", json!({"containers": [{"name": "c", "image": "x:1", "lifecycle": hook}]}), json!({}));
    rig.until("its hook runs", |s| s.state().events.iter().any(|e| e.starts_with("Started"))).await;
    rig.server.delete("slow", 1);
    rig.until("it is gone", |s| !s.state().pods.contains_key("slow")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_of_a_failed_hook_omits_its_output() {
    let rig = Rig::new().await;
    let hook = json!({"postStart": {"tcpSocket": {"port": "secret"}}});
    rig.add("p", json!({"containers": [{"name": "c", "image": "x:1", "lifecycle": hook}]}), json!({}));
    let event = |s: &FakeServer| s.state().events.iter().find(|e| e.starts_with("FailedPostStartHook")).cloned();
    rig.until("the hook fails", |s| event(s).is_some()).await;
    assert!(event(&rig.server).unwrap().ends_with("PostStartHook failed"), "{:?}", event(&rig.server));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_image_that_cannot_be_fetched_keeps_the_pod_waiting() {
    let rig = Rig::new().await;
    rig.add("never", json!({"containers": [{"name": "c", "image": "x:1", "imagePullPolicy": "Never"}]}), json!({}));
    rig.add("bad", one("invalid.invalid/x:1"), json!({}));
    let waiting = |s: &FakeServer, uid: &str| s.state().pods[uid]["status"]["containerStatuses"][0]["state"]["waiting"]["reason"].clone();
    rig.until("never", |s| waiting(s, "never") == "ErrImageNeverPull").await;
    rig.until("an event says why", |s| s.state().events.iter().any(|e| e.starts_with("ErrImageNeverPull"))).await;
    rig.until("back off", |s| waiting(s, "bad") == "ImagePullBackOff").await;
    assert_eq!(phase(&rig.server, "bad"), "Pending");
    rig.server.delete("bad", 30);
    rig.until("it can still be deleted", |s| !s.state().pods.contains_key("bad")).await;
}

/// As after a restart of the runtime whose shims hang: what it has lost may run on.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_container_is_replaced_and_never_doubled() {
    let rig = Rig::new().await;
    rig.add("db", one("x:1"), json!({}));
    rig.until("it runs", |s| phase(s, "db") == "Running").await;
    rig.runtime.lose_track();
    let restarts = |s: &FakeServer| s.state().pods["db"]["status"]["containerStatuses"][0]["restartCount"].clone();
    rig.until("another one runs", |s| restarts(s) == 1 && phase(s, "db") == "Running").await;
    let all = rig.runtime.containers();
    let alive = all.iter().filter(|c| c.state() != wire::ContainerState::ContainerExited).count();
    assert_eq!((all.len(), alive), (2, 1), "{all:#?}");
    let ended = all.iter().find(|c| c.exit_code != 0).unwrap();
    let next = all.iter().find(|c| c.exit_code == 0).unwrap();
    assert!(ended.finished_at <= next.started_at, "the first had ended before the second began");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_pod_that_names_its_node_is_looked_at() {
    let rig = Rig::new().await;
    let node = json!({"metadata": {"name": "n1", "labels": {"disk": "ssd"}}, "spec": {}});
    rig.server.change(|s| _ = s.objects.insert("nodes//n1".into(), node));
    let with = |extra: Value| {
        let mut spec = one("x:1");
        spec.as_object_mut().unwrap().extend(extra.as_object().unwrap().clone());
        spec
    };
    rig.add("fits", with(json!({"nodeSelector": {"disk": "ssd"}})), json!({}));
    rig.add("elsewhere", with(json!({"nodeSelector": {"disk": "tape"}})), json!({}));
    let large = json!({"containers": [{"name": "c", "image": "x:1", "resources": {"requests": {"cpu": "9"}}}]});
    rig.add("large", large, json!({}));
    rig.until("one runs", |s| phase(s, "fits") == "Running").await;
    for (pod, reason) in [("elsewhere", "NodeAffinity"), ("large", "OutOfcpu")] {
        rig.until(reason, |s| phase(s, pod) == "Failed" && s.state().events.iter().any(|e| e.starts_with(reason))).await;
        let state = rig.server.state();
        let status = &state.pods[pod]["status"];
        assert_eq!((&status["reason"], &status["containerStatuses"]), (&json!(reason), &Value::Null), "{status:#}");
    }
    assert_eq!(rig.running().await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn room_for_one_is_given_to_one() {
    let rig = Rig::new().await;
    rig.server.change(|s| _ = s.objects.insert("nodes//n1".into(), json!({"metadata": {"name": "n1"}, "spec": {}})));
    let half = json!({"containers": [{"name": "c", "image": "x:1", "resources": {"requests": {"cpu": "5"}}}]});
    let names = ["a", "b", "c", "d"];
    rig.server.change(|s| {
        for name in names {
            s.pods.insert(name.into(), json!({"metadata": {"name": name, "namespace": "d", "uid": name}, "spec": half}));
        }
    });
    let phases = |s: &FakeServer| names.map(|name| phase(s, name));
    rig.until("each has its answer", |s| phases(s).iter().all(|phase| phase == "Running" || phase == "Failed")).await;
    assert_eq!(phases(&rig.server).iter().filter(|phase| *phase == "Running").count(), 1, "{:?}", phases(&rig.server));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_pod_gets_other_resources_and_a_visitor() {
    let rig = Rig::new().await;
    let sized = |cpu: &str| json!({"containers": [{"name": "c", "image": "x:1", "resources": {"requests": {"cpu": cpu}}}]});
    rig.add("web", sized("1"), json!({}));
    rig.until("it runs", |s| phase(s, "web") == "Running").await;
    let before = rig.running().await;
    rig.server.change(|s| s.pods.get_mut("web").unwrap()["spec"] = sized("2"));
    let cpu = |s: &FakeServer| s.state().pods["web"]["status"]["containerStatuses"][0]["resources"]["requests"]["cpu"].clone();
    rig.until("it has two", |s| cpu(s) == "2").await;
    let shares = rig.runtime.containers()[0].resources.clone().unwrap().linux.unwrap().cpu_shares;
    assert_eq!((shares, rig.running().await), (2_048, before), "in place");
    rig.server.change(|s| s.pods.get_mut("web").unwrap()["spec"] = sized("99"));
    let condition =
        |s: &FakeServer| s.state().pods["web"]["status"]["conditions"].as_array().unwrap().iter().any(|c| c["reason"] == "Infeasible");
    rig.until("the node says no", condition).await;
    assert_eq!(cpu(&rig.server), "2");
    rig.server.change(|s| {
        let mut spec = sized("2");
        spec["ephemeralContainers"] = json!([{"name": "look", "image": "x:2", "targetContainerName": "c"}]);
        s.pods.get_mut("web").unwrap()["spec"] = spec;
    });
    let look = |s: &FakeServer| s.state().pods["web"]["status"]["ephemeralContainerStatuses"][0]["state"]["running"].clone();
    rig.until("somebody looks around", |s| look(s).is_object()).await;
    assert!(!condition(&rig.server), "and nothing is wanted any more");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_of_an_idle_pod_are_refreshed_every_minute() {
    let rig = Rig::new().await;
    let mut spec = one("x:1");
    spec["volumes"] = json!([{"name": "v", "configMap": {"name": "m"}}]);
    rig.add("idle", spec, json!({}));
    rig.until("it runs", |s| phase(s, "idle") == "Running").await;
    for minute in 1..=3 {
        rig.env.skipped_seconds.fetch_add(61, Ordering::Relaxed);
        rig.until("the next refresh", |_| rig.env.refreshes.load(Ordering::Relaxed) == minute).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_is_noticed_after_the_wall_clock_was_set_back() {
    let rig = Rig::new().await;
    rig.add("web", one("x:1"), json!({}));
    rig.until("it runs", |s| phase(s, "web") == "Running").await;
    rig.env.wall_offset_ms.store(-3_600_000, Ordering::Relaxed);
    rig.runtime.stop_container(&rig.running().await[0], Duration::ZERO).await.unwrap();
    rig.until("it runs again", |s| s.state().pods["web"]["status"]["containerStatuses"][0]["restartCount"] == 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_liveness_probe_kills_nothing_while_the_runtime_is_down() {
    let rig = Rig::new().await;
    let mut spec = one("x:1");
    spec["containers"][0]["livenessProbe"] = json!({"exec": {"command": ["exit", "0"]}, "periodSeconds": 1, "failureThreshold": 1});
    rig.add("web", spec, json!({}));
    rig.until("it runs", |s| phase(s, "web") == "Running").await;
    let before = rig.running().await;
    rig.runtime.interrupt(i64::MAX);
    let errored = |s: &FakeServer| s.state().events.iter().filter(|e| e.contains("Liveness probe errored")).count();
    rig.until("a probe is discarded", |s| errored(s) > 0).await;
    rig.runtime.interrupt(0);
    rig.add("later", one("x:1"), json!({}));
    rig.until("the agent goes on", |s| phase(s, "later") == "Running").await;
    assert!(rig.running().await.contains(&before[0]));
    assert!(!rig.server.state().events.iter().any(|e| e.starts_with("Killing")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn never_pod_fails_when_the_runtime_has_lost_its_containers() {
    let mut rig = Rig::new().await;
    rig.add("once", json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]}), json!({}));
    rig.until("it runs", |s| phase(s, "once") == "Running").await;
    rig.stop().await;
    let sandbox = rig.runtime.list_sandboxes(None).await.unwrap().remove(0);
    rig.runtime.remove_sandbox(&sandbox.id).await.unwrap();
    rig.start();
    rig.until("it has failed", |s| phase(s, "once") == "Failed").await;
    assert!(rig.runtime.containers().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_that_the_control_plane_failed_is_stopped() {
    let rig = Rig::new().await;
    rig.add("web", one("x:1"), json!({}));
    rig.until("it runs", |s| phase(s, "web") == "Running").await;
    rig.server.change(|s| s.pods.get_mut("web").unwrap()["status"]["phase"] = "Failed".into());
    rig.until("it stops", |s| s.state().pods["web"]["status"]["containerStatuses"][0]["state"]["terminated"].is_object()).await;
    assert_eq!(phase(&rig.server, "web"), "Failed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_all_rule_restarts_every_container_in_the_same_sandbox() {
    let rig = Rig::new().await;
    let rules = json!([{"action": "RestartAllContainers", "exitCodes": {"operator": "In", "values": [137]}}]);
    let containers =
        json!([{"name": "a", "image": "x:1", "restartPolicy": "Never", "restartPolicyRules": rules}, {"name": "b", "image": "x:1"}]);
    let init = json!([{"name": "init", "image": "x:1", "args": ["exit", "0"]}]);
    rig.add("all", json!({"restartPolicy": "Never", "initContainers": init, "containers": containers}), json!({}));
    rig.until("it runs", |s| phase(s, "all") == "Running").await;
    let trigger = rig.runtime.containers().into_iter().find(|c| c.metadata.as_ref().unwrap().name == "a").unwrap();
    rig.runtime.stop_container(&trigger.id, Duration::ZERO).await.unwrap();
    let restarted = |s: &FakeServer| {
        let status = s.state().pods["all"]["status"].clone();
        let all = [&status["initContainerStatuses"][0], &status["containerStatuses"][0], &status["containerStatuses"][1]];
        all.iter()
            .all(|c| c["ready"] == true && c["restartCount"] == 1 && c["lastState"]["terminated"]["reason"] == "RestartingAllContainers")
    };
    rig.until("all have restarted", restarted).await;
    assert_eq!((rig.runtime.list_sandboxes(None).await.unwrap().len(), rig.runtime.containers().len()), (1, 3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_level_memory_limit_is_resized_but_not_below_the_usage() {
    let rig = Rig::new().await;
    let resize =
        |memory: &str| rig.server.change(|s| s.pods.get_mut("web").unwrap()["spec"]["resources"]["limits"]["memory"] = memory.into());
    let status = |s: &FakeServer| s.state().pods["web"]["status"].clone();
    let in_effect = || rig.runtime.containers()[0].resources.clone().unwrap().linux.unwrap().memory_limit_in_bytes;
    let mut spec = one("x:1");
    spec["resources"] = json!({"limits": {"memory": "64Mi"}});
    rig.add("web", spec, json!({"hollow.kontiki.dev/memory-mib": "10"}));
    rig.until("it runs", |s| phase(s, "web") == "Running").await;
    resize("32Mi");
    rig.until("it is resized", |s| status(s)["resources"]["limits"]["memory"] == "32Mi").await;
    rig.until("an event says so", |s| s.state().events.iter().any(|e| e.starts_with("ResizeCompleted"))).await;
    assert_eq!(in_effect(), 32 << 20);
    resize("8Mi");
    rig.until("it is refused", |s| status(s)["conditions"].to_string().contains("pod memory limit (8388608) below current usage")).await;
    assert_eq!((in_effect(), &status(&rig.server)["resources"]["limits"]["memory"]), (32 << 20, &json!("32Mi")));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deferred_resize_of_the_higher_priority_is_granted_first() {
    let rig = Rig::new().await;
    let sized = |priority: i32, cpu: &str| {
        let container = json!({"name": "c", "image": "x:1", "resources": {"requests": {"cpu": cpu}}});
        json!({"priority": priority, "containers": [container]})
    };
    let status = |s: &FakeServer, uid: &str| s.state().pods[uid]["status"].clone();
    let is_deferred = |s: &FakeServer, uid: &str| status(s, uid)["conditions"].to_string().contains("Deferred");
    for (name, priority, cpu) in [("a-low", 0, "1"), ("b-high", 9, "1"), ("filler", 0, "6")] {
        rig.add(name, sized(priority, cpu), json!({}));
        rig.until(name, |s| phase(s, name) == "Running").await;
    }
    for (name, priority) in [("a-low", 0), ("b-high", 9)] {
        rig.server.change(|s| s.pods.get_mut(name).unwrap()["spec"] = sized(priority, "5"));
        rig.until(name, |s| is_deferred(s, name)).await;
    }
    rig.server.change(|s| _ = s.pods.remove("filler"));
    rig.until("one is resized", |s| !is_deferred(s, "a-low") || !is_deferred(s, "b-high")).await;
    assert_eq!(status(&rig.server, "b-high")["allocatedResources"]["cpu"], "5");
}

#[test]
fn corrected_image_does_not_wait_for_the_back_off_of_the_old_one() {
    let pod = |image: &str| serde_json::from_value(json!({"spec": one(image)})).unwrap();
    let mut entry = super::Entry::new(pod("typo:1"), true, 0, 0);
    super::done::note(&mut entry.memory, super::Step::PullImage { name: "c".into() }, Err(crate::work::failed("ErrImagePull", "no")), 0);
    entry.update(pod("typo:1"), 1);
    assert_eq!(entry.memory.blocked.len(), 1);
    entry.update(pod("x:1"), 2);
    assert!(entry.memory.blocked.is_empty());
}
