//! Contract tests for [`PodRuntime`]: the behaviour that the sync loop relies on. Every
//! implementation must pass all of them. If the hollow runtime fails one, the simulation has a bug.
//!
//! The runtime under test may already have other pods. A test that passes leaves nothing behind.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::BoxFuture;
use kontiki_base::env::Env;

use super::{LogSource, PodRuntime, RuntimeError, label, wire};
use crate::time::parse_nanos;

/// The runtime under test and its environment.
#[derive(Clone)]
pub struct ContractFixture {
    pub runtime: Arc<dyn PodRuntime>,
    pub env: Arc<dyn Env>,
    /// A present image whose entrypoint is the demo binary.
    pub image: String,
    /// A log directory that the runtime can write to.
    pub log_dir: String,
    /// Parent cgroup of the test pods.
    pub cgroup_parent: String,
}

/// The name and function of a contract test.
pub type ContractTest = (&'static str, fn(ContractFixture) -> BoxFuture<'static, ()>);

pub const CONTRACT_TESTS: &[ContractTest] = &[
    (
        "a container is created, started, stopped and removed",
        |fixture| Box::pin(container_lifecycle(fixture)),
    ),
    ("exit codes are reported", |fixture| {
        Box::pin(exit_codes(fixture))
    }),
    (
        "stopping a container respects the grace period and is idempotent",
        |fixture| Box::pin(stop_is_idempotent(fixture)),
    ),
    ("duplicate names are rejected", |fixture| {
        Box::pin(duplicate_names(fixture))
    }),
    (
        "missing objects return NotFound, and removing them succeeds",
        |fixture| Box::pin(missing_objects(fixture)),
    ),
    ("lists can be filtered by pod", |fixture| {
        Box::pin(list_filters(fixture))
    }),
    ("every pod has a unique IP", |fixture| {
        Box::pin(unique_pod_ips(fixture))
    }),
    ("stopping a sandbox stops its containers", |fixture| {
        Box::pin(sandbox_stop(fixture))
    }),
    (
        "a container cannot be created from a missing image",
        |fixture| Box::pin(missing_image(fixture)),
    ),
    ("an unknown runtime handler is rejected", |fixture| {
        Box::pin(unknown_handler(fixture))
    }),
    ("commands run in containers", |fixture| {
        Box::pin(exec_commands(fixture))
    }),
    ("logs use the CRI log format", |fixture| {
        Box::pin(log_format(fixture))
    }),
];

impl ContractFixture {
    fn pod_config(&self, name: &str, attempt: u32) -> wire::PodSandboxConfig {
        let uid = format!("uid-{name}");
        wire::PodSandboxConfig {
            metadata: Some(wire::PodSandboxMetadata {
                name: name.into(),
                uid: uid.clone(),
                namespace: "suite".into(),
                attempt,
            }),
            hostname: name.into(),
            log_directory: format!("{}/{uid}", self.log_dir),
            labels: HashMap::from([(label::POD_UID.to_owned(), uid.clone())]),
            linux: Some(wire::LinuxPodSandboxConfig {
                cgroup_parent: format!("{}/pod{uid}", self.cgroup_parent),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    fn container_config(
        &self,
        pod: &wire::PodSandboxConfig,
        name: &str,
        args: &[&str],
    ) -> wire::ContainerConfig {
        wire::ContainerConfig {
            metadata: Some(wire::ContainerMetadata {
                name: name.into(),
                attempt: 0,
            }),
            image: Some(wire::ImageSpec {
                image: self.image.clone(),
                ..Default::default()
            }),
            args: args.iter().map(|&a| a.to_owned()).collect(),
            labels: pod.labels.clone(),
            log_path: format!("{name}/0.log"),
            linux: Some(wire::LinuxContainerConfig::default()),
            ..Default::default()
        }
    }

    async fn run_sandbox(&self, pod: &wire::PodSandboxConfig) -> String {
        self.runtime
            .run_sandbox(pod.clone(), String::new())
            .await
            .expect("failed to run the sandbox")
    }

    async fn run_container(
        &self,
        sandbox: &str,
        pod: &wire::PodSandboxConfig,
        name: &str,
        args: &[&str],
    ) -> String {
        let config = self.container_config(pod, name, args);
        let id = self
            .runtime
            .create_container(sandbox, config, pod.clone())
            .await
            .expect("failed to create the container");
        self.runtime
            .start_container(&id)
            .await
            .expect("failed to start the container");
        id
    }

    async fn remove_sandbox(&self, sandbox: &str) {
        self.runtime
            .stop_sandbox(sandbox)
            .await
            .expect("failed to stop the sandbox");
        self.runtime
            .remove_sandbox(sandbox)
            .await
            .expect("failed to remove the sandbox");
    }

    async fn container_status(&self, id: &str) -> wire::ContainerStatus {
        self.runtime
            .container_status(id)
            .await
            .expect("failed to get the container status")
    }

    /// Waits until a container has exited. The timeout allows for a slow host.
    async fn wait_for_exit(&self, id: &str) -> wire::ContainerStatus {
        for _ in 0..300 {
            let status = self.container_status(id).await;
            if status.state() == wire::ContainerState::ContainerExited {
                return status;
            }
            self.env.sleep(Duration::from_millis(100)).await;
        }
        panic!("container {id} did not exit");
    }
}

async fn container_lifecycle(fixture: ContractFixture) {
    let pod = fixture.pod_config("lives", 0);
    let sandbox = fixture.run_sandbox(&pod).await;
    let id = fixture
        .runtime
        .create_container(
            &sandbox,
            fixture.container_config(&pod, "c", &["sleep", "3600"]),
            pod.clone(),
        )
        .await
        .unwrap_or_else(|e| panic!("{e}"));
    assert_eq!(
        fixture.container_status(&id).await.state(),
        wire::ContainerState::ContainerCreated
    );
    fixture
        .runtime
        .start_container(&id)
        .await
        .expect("failed to start the container");
    let status = fixture.container_status(&id).await;
    assert_eq!(status.state(), wire::ContainerState::ContainerRunning);
    assert!(
        status.started_at >= status.created_at && status.created_at > 0,
        "{status:?}"
    );
    assert!(
        fixture.runtime.start_container(&id).await.is_err(),
        "a second start must fail"
    );
    fixture
        .runtime
        .stop_container(&id, Duration::ZERO)
        .await
        .expect("failed to stop the container");
    let status = fixture.wait_for_exit(&id).await;
    assert!(status.finished_at >= status.started_at, "{status:?}");
    fixture
        .runtime
        .remove_container(&id)
        .await
        .expect("failed to remove the container");
    assert!(
        fixture
            .runtime
            .container_status(&id)
            .await
            .is_err_and(|e| e.is_not_found())
    );
    fixture.remove_sandbox(&sandbox).await;
    assert!(
        fixture
            .runtime
            .sandbox_status(&sandbox)
            .await
            .is_err_and(|e| e.is_not_found())
    );
}

async fn exit_codes(fixture: ContractFixture) {
    let pod = fixture.pod_config("codes", 0);
    let sandbox = fixture.run_sandbox(&pod).await;
    for (name, code, reason) in [("zero", "0", "Completed"), ("seven", "7", "Error")] {
        let id = fixture
            .run_container(&sandbox, &pod, name, &["exit", code])
            .await;
        let status = fixture.wait_for_exit(&id).await;
        assert_eq!(
            (
                status.exit_code.to_string().as_str(),
                status.reason.as_str()
            ),
            (code, reason)
        );
    }
    fixture.remove_sandbox(&sandbox).await;
}

async fn stop_is_idempotent(fixture: ContractFixture) {
    let pod = fixture.pod_config("stopping", 0);
    let sandbox = fixture.run_sandbox(&pod).await;
    let id = fixture
        .run_container(&sandbox, &pod, "c", &["sleep", "3600"])
        .await;
    let (first, second) = tokio::join!(
        fixture.runtime.stop_container(&id, Duration::from_secs(1)),
        fixture.runtime.stop_container(&id, Duration::ZERO)
    );
    first
        .and(second)
        .expect("concurrent stops must both succeed");
    let status = fixture.wait_for_exit(&id).await;
    assert_ne!(status.exit_code, 0, "{status:?}");
    fixture
        .runtime
        .stop_container(&id, Duration::from_secs(1))
        .await
        .expect("stopping an exited container must succeed");
    assert_eq!(
        fixture.container_status(&id).await.finished_at,
        status.finished_at,
        "the finish time must not change"
    );
    fixture.remove_sandbox(&sandbox).await;
}

async fn duplicate_names(fixture: ContractFixture) {
    let pod = fixture.pod_config("names", 0);
    let sandbox = fixture.run_sandbox(&pod).await;
    let duplicate = fixture
        .runtime
        .run_sandbox(pod.clone(), String::new())
        .await;
    assert!(
        matches!(duplicate, Err(RuntimeError::AlreadyExists(_))),
        "{duplicate:?}"
    );
    let other = fixture.run_sandbox(&fixture.pod_config("names", 1)).await;
    assert_ne!(sandbox, other, "a new attempt must get a new sandbox");
    fixture
        .run_container(&sandbox, &pod, "c", &["sleep", "3600"])
        .await;
    let duplicate = fixture
        .runtime
        .create_container(
            &sandbox,
            fixture.container_config(&pod, "c", &[]),
            pod.clone(),
        )
        .await;
    assert!(
        matches!(duplicate, Err(RuntimeError::AlreadyExists(_))),
        "{duplicate:?}"
    );
    fixture.remove_sandbox(&sandbox).await;
    fixture.remove_sandbox(&other).await;
}

async fn missing_objects(fixture: ContractFixture) {
    assert!(
        fixture
            .runtime
            .sandbox_status("no-such")
            .await
            .is_err_and(|e| e.is_not_found())
    );
    assert!(
        fixture
            .runtime
            .container_status("no-such")
            .await
            .is_err_and(|e| e.is_not_found())
    );
    assert!(
        fixture
            .runtime
            .create_container(
                "no-such",
                fixture.container_config(&fixture.pod_config("x", 0), "c", &[]),
                fixture.pod_config("x", 0)
            )
            .await
            .is_err()
    );
    assert!(fixture.runtime.start_container("no-such").await.is_err());
    for result in [
        fixture.runtime.stop_sandbox("no-such").await,
        fixture.runtime.remove_sandbox("no-such").await,
        fixture
            .runtime
            .stop_container("no-such", Duration::ZERO)
            .await,
        fixture.runtime.remove_container("no-such").await,
        fixture.runtime.remove_image("kontiki.dev/no-such:1").await,
    ] {
        result.expect("stopping or removing a missing object must succeed");
    }
}

async fn list_filters(fixture: ContractFixture) {
    let one = fixture.pod_config("one", 0);
    let two = fixture.pod_config("two", 0);
    let first = fixture.run_sandbox(&one).await;
    let second = fixture.run_sandbox(&two).await;
    let id = fixture
        .run_container(&first, &one, "c", &["sleep", "3600"])
        .await;
    fixture
        .run_container(&second, &two, "c", &["sleep", "3600"])
        .await;
    let sandboxes = fixture
        .runtime
        .list_sandboxes(Some("uid-one"))
        .await
        .expect("failed to list sandboxes");
    assert_eq!(
        sandboxes.iter().map(|s| s.id.as_str()).collect::<Vec<_>>(),
        [first.as_str()]
    );
    let containers = fixture
        .runtime
        .list_containers(Some("uid-one"))
        .await
        .expect("failed to list containers");
    assert_eq!(
        containers
            .iter()
            .map(|c| (c.id.as_str(), c.pod_sandbox_id.as_str()))
            .collect::<Vec<_>>(),
        [(id.as_str(), first.as_str())]
    );
    let all = fixture
        .runtime
        .list_sandboxes(None)
        .await
        .expect("failed to list sandboxes");
    assert!(
        [&first, &second]
            .iter()
            .all(|id| all.iter().any(|s| s.id == **id))
    );
    fixture.remove_sandbox(&first).await;
    fixture.remove_sandbox(&second).await;
    assert!(
        fixture
            .runtime
            .list_containers(Some("uid-one"))
            .await
            .expect("failed to list containers")
            .is_empty()
    );
}

async fn unique_pod_ips(fixture: ContractFixture) {
    let mut ips = std::collections::BTreeSet::new();
    let mut sandboxes = Vec::new();
    for name in ["a", "b", "c"] {
        let sandbox = fixture.run_sandbox(&fixture.pod_config(name, 0)).await;
        let ip = fixture
            .runtime
            .sandbox_status(&sandbox)
            .await
            .expect("failed to get the sandbox status")
            .network
            .expect("the sandbox has no network status")
            .ip;
        assert!(
            ip.parse::<std::net::IpAddr>().is_ok() && ips.insert(ip.clone()),
            "{ip} in {ips:?}"
        );
        sandboxes.push(sandbox);
    }
    for sandbox in sandboxes {
        fixture.remove_sandbox(&sandbox).await;
    }
}

async fn sandbox_stop(fixture: ContractFixture) {
    let pod = fixture.pod_config("stop", 0);
    let sandbox = fixture.run_sandbox(&pod).await;
    let id = fixture
        .run_container(&sandbox, &pod, "c", &["sleep", "3600"])
        .await;
    fixture
        .runtime
        .stop_sandbox(&sandbox)
        .await
        .expect("failed to stop the sandbox");
    fixture
        .runtime
        .stop_sandbox(&sandbox)
        .await
        .expect("a second stop must succeed");
    assert_eq!(
        fixture.wait_for_exit(&id).await.state(),
        wire::ContainerState::ContainerExited
    );
    assert_eq!(
        fixture
            .runtime
            .sandbox_status(&sandbox)
            .await
            .expect("failed to get the sandbox status")
            .state(),
        wire::PodSandboxState::SandboxNotready
    );
    let late = fixture
        .runtime
        .create_container(
            &sandbox,
            fixture.container_config(&pod, "late", &[]),
            pod.clone(),
        )
        .await;
    // containerd 2 creates the container, and refuses only to start it.
    if let Ok(late) = late {
        assert!(
            fixture.runtime.start_container(&late).await.is_err(),
            "no container may start in a stopped sandbox"
        );
    }
    fixture
        .runtime
        .remove_sandbox(&sandbox)
        .await
        .expect("failed to remove the sandbox");
    assert!(
        fixture
            .runtime
            .container_status(&id)
            .await
            .is_err_and(|e| e.is_not_found()),
        "removing a sandbox must remove its containers"
    );
}

async fn missing_image(fixture: ContractFixture) {
    let missing = "kontiki.dev/never-built:9";
    assert_eq!(
        fixture
            .runtime
            .image_status(missing)
            .await
            .expect("failed to get the image status")
            .map(|i| i.id),
        None
    );
    let present = fixture
        .runtime
        .image_status(&fixture.image)
        .await
        .expect("failed to get the image status")
        .expect("the fixture's image must be present");
    assert!(
        present.repo_tags.contains(&fixture.image) && present.size > 0,
        "{present:?}"
    );
    assert!(
        fixture
            .runtime
            .list_images()
            .await
            .expect("failed to list images")
            .iter()
            .any(|i| i.id == present.id)
    );
    let pod = fixture.pod_config("images", 0);
    let sandbox = fixture.run_sandbox(&pod).await;
    let mut config = fixture.container_config(&pod, "c", &[]);
    config.image = Some(wire::ImageSpec {
        image: missing.into(),
        ..Default::default()
    });
    let result = fixture
        .runtime
        .create_container(&sandbox, config, pod.clone())
        .await;
    assert!(
        result.as_ref().is_err_and(RuntimeError::is_not_found),
        "{result:?}"
    );
    fixture.remove_sandbox(&sandbox).await;
}

async fn unknown_handler(fixture: ContractFixture) {
    let pod = fixture.pod_config("handlers", 0);
    assert!(
        fixture
            .runtime
            .run_sandbox(pod.clone(), "no-such-handler".into())
            .await
            .is_err()
    );
    let sandbox = fixture.run_sandbox(&pod).await;
    fixture.remove_sandbox(&sandbox).await;
}

async fn exec_commands(fixture: ContractFixture) {
    let pod = fixture.pod_config("commands", 0);
    let sandbox = fixture.run_sandbox(&pod).await;
    let id = fixture
        .run_container(&sandbox, &pod, "c", &["sleep", "3600"])
        .await;
    let run = |args: &[&str], seconds| {
        let args = args.iter().map(|&w| w.to_owned()).collect();
        fixture
            .runtime
            .exec_sync(&id, args, Duration::from_secs(seconds))
    };
    assert_eq!(
        run(&["/demo", "exit", "0"], 20)
            .await
            .expect("exec failed")
            .exit_code,
        0
    );
    assert_eq!(
        run(&["/demo", "exit", "5"], 20)
            .await
            .expect("exec failed")
            .exit_code,
        5
    );
    let slow = run(&["/demo", "sleep", "60"], 1).await;
    assert!(matches!(slow, Err(RuntimeError::Timeout(_))), "{slow:?}");
    fixture
        .runtime
        .stop_container(&id, Duration::ZERO)
        .await
        .expect("failed to stop the container");
    assert!(
        run(&["/demo", "exit", "0"], 20).await.is_err(),
        "exec in an exited container must fail"
    );
    fixture.remove_sandbox(&sandbox).await;
}

async fn log_format(fixture: ContractFixture) {
    let pod = fixture.pod_config("logs", 0);
    let sandbox = fixture.run_sandbox(&pod).await;
    let id = fixture.run_container(&sandbox, &pod, "c", &["serve"]).await;
    for attempt in 0.. {
        let text = match fixture
            .runtime
            .log_source(&id)
            .await
            .expect("failed to get the log source")
        {
            LogSource::Memory(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
            LogSource::File(path) => std::fs::read_to_string(path).unwrap_or_default(),
        };
        if let Some(line) = text.lines().next() {
            let parts: Vec<&str> = line.splitn(4, ' ').collect();
            assert!(parse_nanos(parts[0]).is_some(), "{line}");
            assert_eq!((parts[1], parts[2]), ("stdout", "F"), "{line}");
            assert!(!parts[3].is_empty(), "{line}");
            break;
        }
        assert!(attempt < 100, "the log is still empty");
        fixture.env.sleep(Duration::from_millis(100)).await;
    }
    fixture.remove_sandbox(&sandbox).await;
}

#[cfg(test)]
mod tests {
    use super::super::hollow::{HollowOptions, HollowRuntime};
    use super::*;

    const IMAGE: &str = "kontiki.dev/demo:1";

    fn options() -> HollowOptions {
        let short = Duration::from_millis(1);
        HollowOptions {
            images: vec![IMAGE.into()],
            sandbox_delay: short,
            start_delay: short,
            stop_delay: short,
            pull_delay: short,
        }
    }

    #[tokio::test]
    async fn hollow_runtime_passes_contract_tests() {
        let env: Arc<dyn Env> = Arc::new(kontiki_proto::env::SystemEnv::new());
        run_contract_tests(env.clone(), HollowRuntime::new(env, options())).await;
    }

    #[tokio::test]
    async fn hollow_runtime_with_journal_passes_contract_tests() {
        let env: Arc<dyn Env> = Arc::new(kontiki_proto::env::SystemEnv::new());
        let dir = tempfile::tempdir().unwrap();
        run_contract_tests(
            env.clone(),
            HollowRuntime::open(env, options(), &dir.path().join("ledger")).unwrap(),
        )
        .await;
    }

    async fn run_contract_tests(env: Arc<dyn Env>, runtime: HollowRuntime) {
        let image = IMAGE.to_owned();
        let runtime = Arc::new(runtime);
        runtime.set_pod_cidr("10.1.0.0/24").await.unwrap();
        let fixture = ContractFixture {
            runtime: Arc::clone(&runtime) as Arc<dyn PodRuntime>,
            env,
            image,
            log_dir: "/logs".into(),
            cgroup_parent: "/k".into(),
        };
        for (name, test) in CONTRACT_TESTS {
            eprintln!("{name}");
            test(fixture.clone()).await;
            assert!(
                runtime.list_sandboxes(None).await.unwrap().is_empty(),
                "{name}: a sandbox was left behind"
            );
        }
    }
}
