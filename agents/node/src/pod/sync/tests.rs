//! Tests of the whole node agent against an in-memory server and a simulated runtime.

mod admission;
mod containers;
mod credential_providers;
mod devices;
mod directories;
mod eviction;
mod node_object;
mod probing;
mod pulls;
mod sandboxes;
mod sessions;
mod volumes;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::env::{Env, MonoTime, Task, WallMs};
use kontiki_client::ApiConfig;
use kontiki_proto::env::SystemEnv;
use kontiki_wait::{eventually, let_time_pass, until};
use serde_json::{Value, json};

use crate::NodeAgent;
use crate::config::NodeConfig;
use crate::runtime::hollow::{HollowOptions, HollowRuntime};
use crate::runtime::{PodRuntime, wire};
use crate::testing::FakeServer;

/// Shorter than the agent's periodic tasks of once a minute, which would hide a missed event.
const SYNC_TIMEOUT: Duration = Duration::from_secs(50);

/// The system environment, with clocks that a test can step and counters for sleeps and volume
/// refreshes.
#[derive(Default)]
struct InstrumentedEnv {
    system: SystemEnv,
    sleeps: AtomicU64,
    refreshes: AtomicU64,
    skipped_seconds: AtomicU64,
    wall_offset_ms: AtomicI64,
    /// Whether sleeps of ten minutes or more pass 100,000 times as fast.
    shortens_long_sleeps: AtomicBool,
    /// A sleep of `Duration::MAX` lasts until this is true.
    is_released: tokio::sync::watch::Sender<bool>,
}

impl Env for InstrumentedEnv {
    fn spawn(&self, name: &'static str, task: BoxFuture<'static, ()>) -> Task {
        self.refreshes
            .fetch_add(u64::from(name == "pod files"), Ordering::Relaxed);
        self.system.spawn(name, task)
    }

    fn sleep(&self, d: Duration) -> BoxFuture<'static, ()> {
        self.sleeps.fetch_add(1, Ordering::Relaxed);
        if d == Duration::MAX {
            let mut is_released = self.is_released.subscribe();
            return Box::pin(async move { _ = is_released.wait_for(|is_set| *is_set).await });
        }
        let is_shortened = self.shortens_long_sleeps.load(Ordering::Relaxed) && d.as_secs() >= 600;
        self.system
            .sleep(if is_shortened { d / 100_000 } else { d })
    }

    fn now_mono(&self) -> MonoTime {
        self.system.now_mono().plus(Duration::from_secs(
            self.skipped_seconds.load(Ordering::Relaxed),
        ))
    }

    fn now_wall(&self) -> WallMs {
        WallMs(self.system.now_wall().0 + self.wall_offset_ms.load(Ordering::Relaxed))
    }

    fn random_u64(&self) -> u64 {
        self.system.random_u64()
    }
}

struct Fixture {
    server: FakeServer,
    url: String,
    runtime: Arc<HollowRuntime>,
    env: Arc<InstrumentedEnv>,
    agent: Option<(
        tokio::sync::oneshot::Sender<()>,
        tokio::task::JoinHandle<()>,
    )>,
    dir: tempfile::TempDir,
}

impl Fixture {
    async fn new() -> Self {
        let env = Arc::new(InstrumentedEnv::default());
        let delay = Duration::from_millis(5);
        let options = HollowOptions {
            pull_delay: delay,
            sandbox_delay: delay,
            start_delay: delay,
            stop_delay: delay,
            images: Vec::new(),
        };
        let runtime = Arc::new(HollowRuntime::new(
            Arc::clone(&env) as Arc<dyn Env>,
            options,
        ));
        let server = FakeServer::new("10.2.0.0/24");
        let (url, _) = server.serve("127.0.0.1:0".parse().unwrap()).await;
        let mut fixture = Self {
            server,
            url,
            runtime,
            env,
            agent: None,
            dir: tempfile::tempdir().unwrap(),
        };
        fixture.start();
        fixture
    }

    fn config(&self) -> NodeConfig {
        let api = ApiConfig {
            endpoints: vec![self.url.clone()],
            ca_pem: Vec::new(),
            cert_pem: Vec::new(),
            key_pem: Vec::new(),
            transport: None,
        };
        crate::testing::node_config(api, self.runtime.clone(), self.env.clone(), self.dir.path())
    }

    fn start(&mut self) {
        self.start_with(self.config());
    }

    fn start_with(&mut self, config: NodeConfig) {
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let task = tokio::spawn(async move {
            NodeAgent::run(config, async { _ = stopped.await })
                .await
                .unwrap();
        });
        self.agent = Some((stop, task));
    }

    async fn stop(&mut self) {
        let (stop, task) = self.agent.take().unwrap();
        stop.send(()).unwrap();
        task.await.unwrap();
    }

    fn add_pod(&self, name: &str, spec: Value, annotations: Value) {
        let meta = json!({"name": name, "namespace": "d", "uid": name, "annotations": annotations});
        self.server.update_state(|s| {
            _ = s
                .pods
                .insert(name.into(), json!({"metadata": meta, "spec": spec}))
        });
    }

    async fn wait_until(&self, description: &str, condition: impl Fn(&FakeServer) -> bool) {
        let start = tokio::time::Instant::now();
        until(description, || {
            if start.elapsed() > SYNC_TIMEOUT {
                let state = self.server.state();
                panic!(
                    "timed out waiting until {description}\n{:#?}\n{:#?}",
                    state.pods, state.events
                );
            }
            condition(&self.server)
        })
        .await;
    }

    async fn running_containers(&self) -> Vec<String> {
        let containers = self.runtime.list_containers(None).await.unwrap();
        containers
            .into_iter()
            .filter(|c| c.state() == wire::ContainerState::ContainerRunning)
            .map(|c| c.id)
            .collect()
    }
}

/// Returns the context of an agent that runs no sync loop.
async fn node_context(config: &NodeConfig) -> Arc<crate::context::NodeContext> {
    let client = kontiki_client::api::Client::new(&config.api, Arc::clone(&config.env)).unwrap();
    let prepared = crate::agent::start::prepare_host(config, &client, &Arc::default()).await;
    prepared.unwrap().1
}

fn phase(server: &FakeServer, uid: &str) -> String {
    server
        .state()
        .pods
        .get(uid)
        .map(|p| p["status"]["phase"].as_str().unwrap_or_default().to_owned())
        .unwrap_or_default()
}

fn single_container_spec(image: &str) -> Value {
    json!({"containers": [{"name": "c", "image": image}]})
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_runs_and_reports_final_status_before_deletion() {
    let fixture = Fixture::new().await;
    fixture.add_pod("web", single_container_spec("x:1"), json!({}));
    fixture
        .wait_until("the pod is running", |s| phase(s, "web") == "Running")
        .await;
    {
        let state = fixture.server.state();
        let status = &state.pods["web"]["status"];
        assert_eq!(status["podIP"], "10.2.0.2");
        assert_eq!(status["containerStatuses"][0]["ready"], true);
        assert_eq!(state.hellos[0].node_name, "n1");
        let node: Value = serde_json::from_slice(&state.hellos[0].node_json).unwrap();
        assert_eq!(node["status"]["capacity"]["pods"], "110");
    }
    fixture.server.delete_pod("web", 5);
    fixture
        .wait_until("the pod is deleted", |s| {
            !s.state().pods.contains_key("web")
        })
        .await;
    assert!(
        fixture
            .runtime
            .list_sandboxes(None)
            .await
            .unwrap()
            .is_empty(),
        "resources are released before the object is deleted"
    );
    {
        let state = fixture.server.state();
        let last = state.statuses["web"].last().unwrap();
        assert_eq!(last["phase"], "Failed", "{last:#}");
        assert!(
            last["containerStatuses"][0]["state"]["terminated"]["exitCode"].is_number(),
            "{last:#}"
        );
    }
    for reason in ["Pulling", "Pulled", "Created", "Started", "Killing"] {
        fixture
            .wait_until(reason, |s| {
                s.state().events.iter().any(|e| e.starts_with(reason))
            })
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn job_pod_succeeds_and_crashing_container_restarts() {
    let fixture = Fixture::new().await;
    let job = json!({
        "restartPolicy": "Never",
        "containers": [{ "name": "c", "image": "x:1", "args": ["exit", "0"] }],
    });
    fixture.add_pod("job", job, json!({}));
    fixture.add_pod(
        "crash",
        json!({"containers": [{"name": "c", "image": "x:1", "args": ["exit", "3"]}]}),
        json!({}),
    );
    fixture
        .wait_until("the job succeeds", |s| phase(s, "job") == "Succeeded")
        .await;
    let waiting = |s: &FakeServer| {
        s.state().pods["crash"]["status"]["containerStatuses"][0]["state"]["waiting"]["reason"]
            .clone()
    };
    fixture
        .wait_until("the container is in CrashLoopBackOff", |s| {
            waiting(s) == "CrashLoopBackOff"
        })
        .await;
    fixture
        .wait_until("a BackOff event is recorded", |s| {
            s.state()
                .events
                .iter()
                .any(|e| e.starts_with("BackOff: Back-off restarting failed container c"))
        })
        .await;
    let state = fixture.server.state();
    let c = &state.pods["crash"]["status"]["containerStatuses"][0];
    assert_eq!(
        (
            c["restartCount"].as_i64(),
            c["lastState"]["terminated"]["exitCode"].as_i64()
        ),
        (Some(1), Some(3)),
        "{c:#}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_agent_adopts_pods_and_terminates_orphans() {
    let mut fixture = Fixture::new().await;
    fixture.add_pod("stays", single_container_spec("x:1"), json!({}));
    fixture.add_pod("goes", single_container_spec("x:1"), json!({}));
    fixture
        .wait_until("both pods are running", |s| {
            phase(s, "stays") == "Running" && phase(s, "goes") == "Running"
        })
        .await;
    fixture.stop().await;
    let before = fixture.running_containers().await;
    assert_eq!(before.len(), 2, "pods outlive the agent");
    fixture.server.update_state(|s| _ = s.pods.remove("goes"));
    fixture.start();
    eventually("the orphan is terminated", async || {
        fixture.running_containers().await.len() == 1
    })
    .await;
    let after = fixture.running_containers().await;
    assert!(
        after.len() == 1 && before.contains(&after[0]),
        "the same container keeps running: {before:?} {after:?}"
    );
    let_time_pass(Duration::from_millis(1_500)).await;
    assert_eq!(fixture.running_containers().await, after);
    assert_eq!(
        fixture.server.state().pods["stays"]["status"]["containerStatuses"][0]["restartCount"],
        0
    );
}

/// Simulates a containerd restart: its containers keep running and must not be reported otherwise.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn runtime_outage_does_not_change_pod_status() {
    let fixture = Fixture::new().await;
    fixture.add_pod("old", single_container_spec("x:1"), json!({}));
    fixture
        .wait_until("the pod is running", |s| phase(s, "old") == "Running")
        .await;
    let before = fixture.running_containers().await;
    let status_count = fixture.server.state().statuses["old"].len();
    fixture.runtime.interrupt(i64::MAX);
    fixture.add_pod("new", single_container_spec("x:1"), json!({}));
    let_time_pass(Duration::from_millis(2_500)).await;
    assert_eq!(
        fixture.server.state().statuses["old"].len(),
        status_count,
        "{:#?}",
        fixture.server.state().statuses["old"]
    );
    assert_ne!(phase(&fixture.server, "new"), "Running");
    fixture.runtime.interrupt(0);
    fixture
        .wait_until("the new pod is running", |s| phase(s, "new") == "Running")
        .await;
    assert!(
        fixture.running_containers().await.contains(&before[0]),
        "the same container keeps running"
    );
    assert_eq!(
        fixture.server.state().pods["old"]["status"]["containerStatuses"][0]["restartCount"],
        0
    );
}

/// A pod that is due but waits for the runtime's response must not make the loop spin.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn sync_loop_does_not_spin_while_the_runtime_is_down() {
    let fixture = Fixture::new().await;
    let spec = json!({"activeDeadlineSeconds": 2, "containers": [{"name": "c", "image": "x:1"}]});
    fixture.add_pod("late", spec, json!({"hollow.kontiki.dev/start-ms": "1000"}));
    fixture
        .wait_until("the container is being started", |s| {
            s.state().events.iter().any(|e| e.starts_with("Pulled"))
        })
        .await;
    fixture.runtime.interrupt(i64::MAX);
    let before = fixture.env.sleeps.load(Ordering::Relaxed);
    let_time_pass(Duration::from_secs(4)).await;
    let sleeps = fixture.env.sleeps.load(Ordering::Relaxed) - before;
    assert!(sleeps < 400, "the agent slept {sleeps} times in 4 s");
    fixture.runtime.interrupt(0);
    fixture
        .wait_until("the deadline fails the pod", |s| {
            phase(s, "late") == "Failed"
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn lost_session_reconnects_without_affecting_pods() {
    let fixture = Fixture::new().await;
    fixture.add_pod("web", single_container_spec("x:1"), json!({}));
    fixture
        .wait_until("the pod is running", |s| phase(s, "web") == "Running")
        .await;
    let before = fixture.running_containers().await;
    for n in 2..5 {
        fixture.server.drop_sessions();
        fixture
            .wait_until("the agent reconnects", |s| s.state().hellos.len() >= n)
            .await;
    }
    assert_eq!(fixture.running_containers().await, before);
    let boots: std::collections::BTreeSet<u64> = fixture
        .server
        .state()
        .hellos
        .iter()
        .map(|h| h.boot)
        .collect();
    assert_eq!(boots.len(), 1, "the agent did not restart");
    fixture
        .server
        .update_state(|s| s.pods.get_mut("web").unwrap()["status"]["phase"] = "Pending".into());
    fixture
        .wait_until("the overwritten status is reported again", |s| {
            phase(s, "web") == "Running"
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn readiness_follows_the_probe() {
    let fixture = Fixture::new().await;
    let spec = json!({
        "containers": [{
            "name": "c",
            "image": "x:1",
            "readinessProbe": { "tcpSocket": { "port": 80 }, "periodSeconds": 1 },
        }],
    });
    fixture.add_pod("good", spec.clone(), json!({}));
    fixture.add_pod("bad", spec, json!({"hollow.kontiki.dev/ready": "false"}));
    let ready = |s: &FakeServer, uid: &str| {
        s.state().pods[uid]["status"]["containerStatuses"][0]["ready"] == true
    };
    fixture
        .wait_until("the healthy pod is ready", |s| ready(s, "good"))
        .await;
    fixture
        .wait_until("the unhealthy pod is probed", |s| {
            s.state().events.iter().any(|e| e.starts_with("Unhealthy"))
        })
        .await;
    fixture
        .wait_until("the unhealthy pod runs", |s| phase(s, "bad") == "Running")
        .await;
    assert!(!ready(&fixture.server, "bad"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_post_start_hook_does_not_delay_deletion() {
    let fixture = Fixture::new().await;
    let hook = json!({"postStart": {"sleep": {"seconds": 600}}});
    fixture.add_pod(
        "slow",
        json!({"containers": [{"name": "c", "image": "x:1", "lifecycle": hook}]}),
        json!({}),
    );
    fixture
        .wait_until("the hook is running", |s| {
            s.state().events.iter().any(|e| e.starts_with("Started"))
        })
        .await;
    fixture.server.delete_pod("slow", 1);
    fixture
        .wait_until("the pod is deleted", |s| {
            !s.state().pods.contains_key("slow")
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn event_of_a_failed_hook_omits_its_output() {
    let fixture = Fixture::new().await;
    let hook = json!({"postStart": {"tcpSocket": {"port": "secret"}}});
    fixture.add_pod(
        "p",
        json!({"containers": [{"name": "c", "image": "x:1", "lifecycle": hook}]}),
        json!({}),
    );
    let event = |s: &FakeServer| {
        s.state()
            .events
            .iter()
            .find(|e| e.starts_with("FailedPostStartHook"))
            .cloned()
    };
    fixture
        .wait_until("the hook fails", |s| event(s).is_some())
        .await;
    assert!(
        event(&fixture.server)
            .unwrap()
            .ends_with("PostStartHook failed"),
        "{:?}",
        event(&fixture.server)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_image_pull_keeps_the_pod_pending() {
    let fixture = Fixture::new().await;
    fixture.add_pod(
        "never",
        json!({"containers": [{"name": "c", "image": "x:1", "imagePullPolicy": "Never"}]}),
        json!({}),
    );
    fixture.add_pod(
        "bad",
        single_container_spec("invalid.invalid/x:1"),
        json!({}),
    );
    let waiting = |s: &FakeServer, uid: &str| {
        s.state().pods[uid]["status"]["containerStatuses"][0]["state"]["waiting"]["reason"].clone()
    };
    fixture
        .wait_until("the reason is ErrImageNeverPull", |s| {
            waiting(s, "never") == "ErrImageNeverPull"
        })
        .await;
    fixture
        .wait_until("an ErrImageNeverPull event is recorded", |s| {
            s.state()
                .events
                .iter()
                .any(|e| e.starts_with("ErrImageNeverPull"))
        })
        .await;
    fixture
        .wait_until("the reason is ImagePullBackOff", |s| {
            waiting(s, "bad") == "ImagePullBackOff"
        })
        .await;
    assert_eq!(phase(&fixture.server, "bad"), "Pending");
    fixture.server.delete_pod("bad", 30);
    fixture
        .wait_until("the pending pod is deleted", |s| {
            !s.state().pods.contains_key("bad")
        })
        .await;
}

/// Simulates a runtime restart with hung shims: containers that the runtime has lost track of may
/// still be running.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_container_is_replaced_without_running_twice() {
    let fixture = Fixture::new().await;
    fixture.add_pod("db", single_container_spec("x:1"), json!({}));
    fixture
        .wait_until("the pod is running", |s| phase(s, "db") == "Running")
        .await;
    fixture.runtime.mark_containers_unknown();
    let restarts = |s: &FakeServer| {
        s.state().pods["db"]["status"]["containerStatuses"][0]["restartCount"].clone()
    };
    fixture
        .wait_until("a replacement container is running", |s| {
            restarts(s) == 1 && phase(s, "db") == "Running"
        })
        .await;
    let statuses = fixture.runtime.container_statuses();
    let alive = statuses
        .iter()
        .filter(|c| c.state() != wire::ContainerState::ContainerExited)
        .count();
    assert_eq!((statuses.len(), alive), (2, 1), "{statuses:#?}");
    let stopped = statuses.iter().find(|c| c.exit_code != 0).unwrap();
    let next = statuses.iter().find(|c| c.exit_code == 0).unwrap();
    assert!(
        stopped.finished_at <= next.started_at,
        "the old container exited before the new one started"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_with_node_name_goes_through_admission() {
    let fixture = Fixture::new().await;
    let node = json!({"metadata": {"name": "n1", "labels": {"disk": "ssd"}}, "spec": {}});
    fixture
        .server
        .update_state(|s| _ = s.objects.insert("nodes//n1".into(), node));
    let spec_with = |extra: Value| {
        let mut spec = single_container_spec("x:1");
        spec.as_object_mut()
            .unwrap()
            .extend(extra.as_object().unwrap().clone());
        spec
    };
    fixture.add_pod(
        "fits",
        spec_with(json!({"nodeSelector": {"disk": "ssd"}})),
        json!({}),
    );
    fixture.add_pod(
        "elsewhere",
        spec_with(json!({"nodeSelector": {"disk": "tape"}})),
        json!({}),
    );
    let large = json!({
        "containers": [{
            "name": "c",
            "image": "x:1",
            "resources": { "requests": { "cpu": "9" } },
        }],
    });
    fixture.add_pod("large", large, json!({}));
    fixture
        .wait_until("the pod that fits is running", |s| {
            phase(s, "fits") == "Running"
        })
        .await;
    for (pod, reason) in [("elsewhere", "NodeAffinity"), ("large", "OutOfcpu")] {
        fixture
            .wait_until(reason, |s| {
                phase(s, pod) == "Failed" && s.state().events.iter().any(|e| e.starts_with(reason))
            })
            .await;
        let state = fixture.server.state();
        let status = &state.pods[pod]["status"];
        assert_eq!(
            (&status["reason"], &status["containerStatuses"]),
            (&json!(reason), &Value::Null),
            "{status:#}"
        );
    }
    assert_eq!(fixture.running_containers().await.len(), 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn admission_accepts_only_one_of_several_competing_pods() {
    let fixture = Fixture::new().await;
    fixture.server.update_state(|s| {
        _ = s.objects.insert(
            "nodes//n1".into(),
            json!({"metadata": {"name": "n1"}, "spec": {}}),
        )
    });
    let over_half = json!({
        "containers": [{
            "name": "c",
            "image": "x:1",
            "resources": { "requests": { "cpu": "5" } },
        }],
    });
    let names = ["a", "b", "c", "d"];
    fixture.server.update_state(|s| {
        for name in names {
            s.pods.insert(
                name.into(),
                json!({
                    "metadata": { "name": name, "namespace": "d", "uid": name },
                    "spec": over_half,
                }),
            );
        }
    });
    let phases = |s: &FakeServer| names.map(|name| phase(s, name));
    fixture
        .wait_until("each pod is admitted or rejected", |s| {
            phases(s)
                .iter()
                .all(|phase| phase == "Running" || phase == "Failed")
        })
        .await;
    assert_eq!(
        phases(&fixture.server)
            .iter()
            .filter(|phase| *phase == "Running")
            .count(),
        1,
        "{:?}",
        phases(&fixture.server)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn running_pod_is_resized_and_gets_an_ephemeral_container() {
    let fixture = Fixture::new().await;
    let sized = |cpu: &str| {
        json!({
            "containers": [{
                "name": "c",
                "image": "x:1",
                "resources": { "requests": { "cpu": cpu } },
            }],
        })
    };
    fixture.add_pod("web", sized("1"), json!({}));
    fixture
        .wait_until("the pod is running", |s| phase(s, "web") == "Running")
        .await;
    let before = fixture.running_containers().await;
    fixture
        .server
        .update_state(|s| s.pods.get_mut("web").unwrap()["spec"] = sized("2"));
    let cpu = |s: &FakeServer| {
        s.state().pods["web"]["status"]["containerStatuses"][0]["resources"]["requests"]["cpu"]
            .clone()
    };
    fixture
        .wait_until("the container has two CPUs", |s| cpu(s) == "2")
        .await;
    let shares = fixture.runtime.container_statuses()[0]
        .resources
        .clone()
        .unwrap()
        .linux
        .unwrap()
        .cpu_shares;
    assert_eq!(
        (shares, fixture.running_containers().await),
        (2_048, before),
        "in place"
    );
    fixture
        .server
        .update_state(|s| s.pods.get_mut("web").unwrap()["spec"] = sized("99"));
    let condition = |s: &FakeServer| {
        s.state().pods["web"]["status"]["conditions"]
            .as_array()
            .unwrap()
            .iter()
            .any(|c| c["reason"] == "Infeasible")
    };
    fixture
        .wait_until("the resize is infeasible", condition)
        .await;
    assert_eq!(cpu(&fixture.server), "2");
    fixture.server.update_state(|s| {
        let mut spec = sized("2");
        spec["ephemeralContainers"] =
            json!([{"name": "look", "image": "x:2", "targetContainerName": "c"}]);
        s.pods.get_mut("web").unwrap()["spec"] = spec;
    });
    let ephemeral_running = |s: &FakeServer| {
        s.state().pods["web"]["status"]["ephemeralContainerStatuses"][0]["state"]["running"].clone()
    };
    fixture
        .wait_until("the ephemeral container is running", |s| {
            ephemeral_running(s).is_object()
        })
        .await;
    assert!(!condition(&fixture.server), "no resize is pending any more");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn volumes_of_an_idle_pod_are_refreshed_every_minute() {
    let fixture = Fixture::new().await;
    let mut spec = single_container_spec("x:1");
    spec["volumes"] = json!([{"name": "v", "configMap": {"name": "m"}}]);
    fixture.add_pod("idle", spec, json!({}));
    fixture
        .wait_until("the pod is running", |s| phase(s, "idle") == "Running")
        .await;
    for minute in 1..=3 {
        fixture.env.skipped_seconds.fetch_add(61, Ordering::Relaxed);
        fixture
            .wait_until("the next refresh starts", |_| {
                fixture.env.refreshes.load(Ordering::Relaxed) == minute
            })
            .await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn crash_is_noticed_after_the_wall_clock_was_set_back() {
    let fixture = Fixture::new().await;
    fixture.add_pod("web", single_container_spec("x:1"), json!({}));
    fixture
        .wait_until("the pod is running", |s| phase(s, "web") == "Running")
        .await;
    fixture
        .env
        .wall_offset_ms
        .store(-3_600_000, Ordering::Relaxed);
    fixture
        .runtime
        .stop_container(&fixture.running_containers().await[0], Duration::ZERO)
        .await
        .unwrap();
    fixture
        .wait_until("the container has restarted", |s| {
            s.state().pods["web"]["status"]["containerStatuses"][0]["restartCount"] == 1
        })
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_liveness_probe_kills_nothing_while_the_runtime_is_down() {
    let fixture = Fixture::new().await;
    let mut spec = single_container_spec("x:1");
    spec["containers"][0]["livenessProbe"] =
        json!({"exec": {"command": ["exit", "0"]}, "periodSeconds": 1, "failureThreshold": 1});
    fixture.add_pod("web", spec, json!({}));
    fixture
        .wait_until("the pod is running", |s| phase(s, "web") == "Running")
        .await;
    let before = fixture.running_containers().await;
    fixture.runtime.interrupt(i64::MAX);
    let errored = |s: &FakeServer| {
        s.state()
            .events
            .iter()
            .filter(|e| e.contains("Liveness probe errored"))
            .count()
    };
    fixture
        .wait_until("a probe is discarded", |s| errored(s) > 0)
        .await;
    fixture.runtime.interrupt(0);
    fixture.add_pod("later", single_container_spec("x:1"), json!({}));
    fixture
        .wait_until("the agent starts a new pod", |s| {
            phase(s, "later") == "Running"
        })
        .await;
    assert!(fixture.running_containers().await.contains(&before[0]));
    assert!(
        !fixture
            .server
            .state()
            .events
            .iter()
            .any(|e| e.starts_with("Killing"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_with_policy_never_fails_when_the_runtime_has_lost_its_containers() {
    let mut fixture = Fixture::new().await;
    fixture.add_pod(
        "once",
        json!({"restartPolicy": "Never", "containers": [{"name": "c", "image": "x:1"}]}),
        json!({}),
    );
    fixture
        .wait_until("the pod is running", |s| phase(s, "once") == "Running")
        .await;
    fixture.stop().await;
    let sandbox = fixture
        .runtime
        .list_sandboxes(None)
        .await
        .unwrap()
        .remove(0);
    fixture.runtime.remove_sandbox(&sandbox.id).await.unwrap();
    fixture.start();
    fixture
        .wait_until("the pod has failed", |s| phase(s, "once") == "Failed")
        .await;
    assert!(fixture.runtime.container_statuses().is_empty());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_that_the_control_plane_failed_is_stopped() {
    let fixture = Fixture::new().await;
    fixture.add_pod("web", single_container_spec("x:1"), json!({}));
    fixture
        .wait_until("the pod is running", |s| phase(s, "web") == "Running")
        .await;
    fixture
        .server
        .update_state(|s| s.pods.get_mut("web").unwrap()["status"]["phase"] = "Failed".into());
    fixture
        .wait_until("the container has stopped", |s| {
            s.state().pods["web"]["status"]["containerStatuses"][0]["state"]["terminated"]
                .is_object()
        })
        .await;
    assert_eq!(phase(&fixture.server, "web"), "Failed");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_all_rule_restarts_every_container_in_the_same_sandbox() {
    let fixture = Fixture::new().await;
    let rules = json!([{
        "action": "RestartAllContainers",
        "exitCodes": { "operator": "In", "values": [137] },
    }]);
    let containers = json!([
        { "name": "a", "image": "x:1", "restartPolicy": "Never", "restartPolicyRules": rules },
        { "name": "b", "image": "x:1" },
    ]);
    let init = json!([{"name": "init", "image": "x:1", "args": ["exit", "0"]}]);
    fixture.add_pod(
        "all",
        json!({"restartPolicy": "Never", "initContainers": init, "containers": containers}),
        json!({}),
    );
    fixture
        .wait_until("the pod is running", |s| phase(s, "all") == "Running")
        .await;
    let trigger = fixture
        .runtime
        .container_statuses()
        .into_iter()
        .find(|c| c.metadata.as_ref().unwrap().name == "a")
        .unwrap();
    fixture
        .runtime
        .stop_container(&trigger.id, Duration::ZERO)
        .await
        .unwrap();
    let restarted = |s: &FakeServer| {
        let status = s.state().pods["all"]["status"].clone();
        let statuses = [
            &status["initContainerStatuses"][0],
            &status["containerStatuses"][0],
            &status["containerStatuses"][1],
        ];
        statuses.iter().all(|c| {
            c["ready"] == true
                && c["restartCount"] == 1
                && c["lastState"]["terminated"]["reason"] == "RestartingAllContainers"
        })
    };
    fixture
        .wait_until("all containers have restarted", restarted)
        .await;
    assert_eq!(
        (
            fixture.runtime.list_sandboxes(None).await.unwrap().len(),
            fixture.runtime.container_statuses().len()
        ),
        (1, 3)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pod_level_memory_limit_is_resized_but_not_below_the_usage() {
    let fixture = Fixture::new().await;
    let resize = |memory: &str| {
        fixture.server.update_state(|s| {
            s.pods.get_mut("web").unwrap()["spec"]["resources"]["limits"]["memory"] = memory.into()
        })
    };
    let status = |s: &FakeServer| s.state().pods["web"]["status"].clone();
    let in_effect = || {
        fixture.runtime.container_statuses()[0]
            .resources
            .clone()
            .unwrap()
            .linux
            .unwrap()
            .memory_limit_in_bytes
    };
    let mut spec = single_container_spec("x:1");
    spec["resources"] = json!({"limits": {"memory": "64Mi"}});
    fixture.add_pod("web", spec, json!({"hollow.kontiki.dev/memory-mib": "10"}));
    fixture
        .wait_until("the pod is running", |s| phase(s, "web") == "Running")
        .await;
    resize("32Mi");
    fixture
        .wait_until("the pod is resized", |s| {
            status(s)["resources"]["limits"]["memory"] == "32Mi"
        })
        .await;
    fixture
        .wait_until("a ResizeCompleted event is recorded", |s| {
            s.state()
                .events
                .iter()
                .any(|e| e.starts_with("ResizeCompleted"))
        })
        .await;
    assert_eq!(in_effect(), 32 << 20);
    fixture
        .wait_until("the runtime has the new total", |_| {
            fixture.runtime.sandbox_memory_limits() == [32 << 20]
        })
        .await;
    resize("8Mi");
    fixture
        .wait_until("the resize is refused", |s| {
            status(s)["conditions"]
                .to_string()
                .contains("pod memory limit (8388608) below current usage")
        })
        .await;
    assert_eq!(
        (
            in_effect(),
            &status(&fixture.server)["resources"]["limits"]["memory"]
        ),
        (32 << 20, &json!("32Mi"))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deferred_resize_of_the_higher_priority_is_granted_first() {
    let fixture = Fixture::new().await;
    let sized = |priority: i32, cpu: &str| {
        let container =
            json!({"name": "c", "image": "x:1", "resources": {"requests": {"cpu": cpu}}});
        json!({"priority": priority, "containers": [container]})
    };
    let status = |s: &FakeServer, uid: &str| s.state().pods[uid]["status"].clone();
    let is_deferred = |s: &FakeServer, uid: &str| {
        status(s, uid)["conditions"]
            .to_string()
            .contains("Deferred")
    };
    for (name, priority, cpu) in [("a-low", 0, "1"), ("b-high", 9, "1"), ("filler", 0, "6")] {
        fixture.add_pod(name, sized(priority, cpu), json!({}));
        fixture
            .wait_until(name, |s| phase(s, name) == "Running")
            .await;
    }
    for (name, priority) in [("a-low", 0), ("b-high", 9)] {
        fixture
            .server
            .update_state(|s| s.pods.get_mut(name).unwrap()["spec"] = sized(priority, "5"));
        fixture.wait_until(name, |s| is_deferred(s, name)).await;
    }
    fixture.server.update_state(|s| _ = s.pods.remove("filler"));
    fixture
        .wait_until("one pod is resized", |s| {
            !is_deferred(s, "a-low") || !is_deferred(s, "b-high")
        })
        .await;
    assert_eq!(
        status(&fixture.server, "b-high")["allocatedResources"]["cpu"],
        "5"
    );
}

#[test]
fn corrected_image_does_not_wait_for_the_back_off_of_the_old_one() {
    let pod = |image: &str| {
        serde_json::from_value(json!({"spec": single_container_spec(image)})).unwrap()
    };
    let mut entry = super::PodEntry::new(pod("typo:1"), true, 0, 0);
    super::step_result::apply(
        &mut entry.state,
        super::Step::PullImage { name: "c".into() },
        Err(crate::pod::executor::step_error("ErrImagePull", "no")),
        0,
    );
    entry.update(pod("typo:1"), 1);
    assert_eq!(entry.state.blocked.len(), 1);
    entry.update(pod("x:1"), 2);
    assert!(entry.state.blocked.is_empty());
}

#[tokio::test]
async fn image_pulls_wait_for_the_limit() {
    let mut fixture = Fixture::new().await;
    fixture.stop().await;
    let pull_delay = Duration::from_millis(400);
    let options = HollowOptions {
        pull_delay,
        sandbox_delay: Duration::ZERO,
        start_delay: Duration::ZERO,
        ..HollowOptions::default()
    };
    fixture.runtime = Arc::new(HollowRuntime::new(fixture.env.clone(), options));
    let mut config = fixture.config();
    config.policy.max_parallel_image_pulls = std::num::NonZeroU16::new(1);
    let started_at = fixture.env.now_mono();
    fixture.start_with(config);
    let names = ["a", "b", "c", "d"];
    for name in names {
        fixture.add_pod(name, single_container_spec(&format!("{name}:1")), json!({}));
    }
    fixture
        .wait_until("all pods run", |s| {
            names.iter().all(|name| phase(s, name) == "Running")
        })
        .await;
    assert!(fixture.env.now_mono().since(started_at) >= 4 * pull_delay);
}

#[tokio::test]
async fn node_shutdown_terminates_regular_pods_before_critical_ones() {
    let mut fixture = Fixture::new().await;
    fixture.stop().await;
    let started = crate::agent::start::start(fixture.config(), Default::default());
    let crate::agent::start::Started {
        mut sync_loop,
        mut inputs,
        ..
    } = started.await.unwrap();
    let ctx = Arc::clone(&sync_loop.ctx);
    let sender = sync_loop.inputs.clone();
    let scenario = async {
        // This pod ignores SIGTERM, and its own grace period is longer than the node's.
        let slow = json!({"hollow.kontiki.dev/stop-ms": "600000"});
        fixture.add_pod("web", single_container_spec("x:1"), slow);
        let mut critical = single_container_spec("x:1");
        critical["priority"] = json!(2_000_001_000);
        fixture.add_pod("csi", critical, json!({}));
        fixture
            .wait_until("both pods run", |s| {
                phase(s, "web") == "Running" && phase(s, "csi") == "Running"
            })
            .await;
        ctx.is_shutting_down.send_replace(true);
        let policy = crate::ShutdownPolicy {
            grace_period: Duration::from_secs(11),
            critical_pods_grace_period: Duration::from_secs(10),
        };
        let started_at = fixture.env.now_mono();
        let critical_stopped_at = async {
            fixture
                .wait_until("the critical pod has failed", |s| {
                    phase(s, "csi") == "Failed"
                })
                .await;
            fixture.env.now_mono()
        };
        let ((), critical_stopped_at) = tokio::join!(
            super::shutdown_manager::terminate_pods(policy, &sender, fixture.env.as_ref()),
            critical_stopped_at
        );
        assert!(critical_stopped_at.since(started_at) >= Duration::from_secs(1));
        assert_eq!(fixture.running_containers().await, Vec::<String>::new());
        fixture.add_pod("late", single_container_spec("x:1"), json!({}));
        fixture
            .wait_until("all pods have failed", |s| {
                phase(s, "web") == "Failed" && phase(s, "late") == "Failed"
            })
            .await;
    };
    sync_loop.run(&mut inputs, scenario).await;
    let state = fixture.server.state();
    let reasons = ["web", "csi", "late"].map(|name| &state.pods[name]["status"]["reason"]);
    assert_eq!(reasons, ["Terminated", "Terminated", "NodeShutdown"]);
    let conditions = state.pods["web"]["status"]["conditions"]
        .as_array()
        .unwrap();
    assert!(conditions.iter().any(|c| c["type"] == "DisruptionTarget"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn exec_probe_fails_at_its_timeout() {
    let fixture = Fixture::new().await;
    let mut spec = single_container_spec("x:1");
    spec["containers"][0]["readinessProbe"] =
        json!({"exec": {"command": ["sleep", "600"]}, "periodSeconds": 1, "timeoutSeconds": 1});
    fixture.add_pod("web", spec, json!({}));
    let is_timeout = |event: &String| event.contains("command timed out after 1s");
    fixture
        .wait_until("the probe times out", |s| {
            s.state().events.iter().any(is_timeout)
        })
        .await;
}
