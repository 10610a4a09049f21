//! The faults `dependency` and `reconcile-bug`, which break what a server calls: something outside
//! it, or a controller.

use std::time::Duration;

use kontiki_control::plural::counted;
use kontiki_experiment::fault::{Bug, Dependency, Failure};
use serde_json::{Value, json};
use tokio::task::JoinSet;

use super::{FaultTargets, InjectError, Injector, Proof};
use crate::load::deployment::workload_manifest;
use crate::load::rest::Request;

/// How often each target gets a request that needs the broken dependency.
const REQUEST_INTERVAL: Duration = Duration::from_millis(500);

/// Longer than any timeout with which a server calls a dependency.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(35);

const RETRY_TIMEOUT: Duration = Duration::from_secs(60);

/// Makes the reconciles of an object fail, on servers that were started with
/// `KONTIKI_RECONCILE_FAULTS=1`.
const RECONCILE_ANNOTATION: &str = "chaos.kontiki.dev/reconcile";

impl Injector {
    pub(super) async fn break_dependency(
        &self,
        targets: &FaultTargets,
        (which, how): (Dependency, Failure),
        duration: Duration,
        id: u32,
    ) -> Proof {
        let dependencies = &self.cluster.dependencies;
        let mut servers = targets.servers.clone();
        servers.retain(|server| !self.cluster.is_witness(*server));
        let failed_calls = || -> u64 {
            let calls = servers.iter().map(|s| dependencies.failed_calls(which, *s));
            calls.sum()
        };
        let set_failure = |how| {
            for server in &servers {
                dependencies.set_failure(which, *server, how);
            }
        };
        let before = failed_calls();
        set_failure(Some(how));
        self.hold(id, duration, self.keep_using(which, &servers))
            .await;
        let by_servers = failed_calls() - before;
        // Only one server at a time writes backups, so the others may not have come across it.
        if which == Dependency::BackupDirectory && by_servers == 0 {
            for server in &servers {
                self.write_sentinel(which, *server).await;
            }
        }
        set_failure(None);
        match (by_servers, failed_calls() - before) {
            (_, 0) => Err(InjectError::Unproven("no target called it".into())),
            (0, _) => Ok("a sentinel write failed; no target used the directory".into()),
            (calls, _) => Ok(format!("it failed {}", counted(calls, "call"))),
        }
    }

    /// Keeps making the servers use a dependency, so that they can notice its failure. Never
    /// completes.
    async fn keep_using(&self, which: Dependency, servers: &[usize]) {
        let needing = self.cluster.dependencies.requests_that_need(which);
        let mut requests = JoinSet::new();
        loop {
            for server in servers {
                for request in needing.clone() {
                    let client = self.clients[*server].clone();
                    // These requests are expected to fail.
                    requests
                        .spawn(async move { drop(client.send(&request, REQUEST_TIMEOUT).await) });
                }
                if which == Dependency::Stderr {
                    // The server logs that the connection ended without a TLS handshake.
                    let connect = tokio::net::TcpStream::connect(self.cluster.servers[*server].api);
                    requests.spawn(async move { drop(connect.await) });
                }
            }
            while requests.try_join_next().is_some() {}
            self.run.env.sleep(REQUEST_INTERVAL).await;
        }
    }

    /// Writes a file where a server has a dependency. The file system counts it if that fails.
    async fn write_sentinel(&self, which: Dependency, server: usize) {
        let Some(fs) = self.cluster.dependencies.file_system(which, server) else {
            return;
        };
        let path = fs.path().join("sentinel");
        let write = tokio::task::spawn_blocking(move || std::fs::write(path, "sentinel"));
        let _ = tokio::time::timeout(REQUEST_INTERVAL, write).await;
    }

    pub(super) async fn reconcile_bug(&self, how: Bug, duration: Duration, id: u32) -> Proof {
        let deployments = "/apis/apps/v1/namespaces/default/deployments";
        let name = format!("reconcile-bug-{id}");
        let path = format!("{deployments}/{name}");
        let mut deployment = workload_manifest("Deployment", &name, "default", 1);
        deployment["metadata"]["annotations"] = json!({RECONCILE_ANNOTATION: how});
        let api = self.api();
        let create = Request::create(deployments, &deployment);
        api.retry(&create, RETRY_TIMEOUT).await?;
        self.hold(id, duration, std::future::pending()).await;
        let stored = api.retry(&Request::get(&path), RETRY_TIMEOUT).await;
        api.retry(&Request::delete(&path), RETRY_TIMEOUT).await?;
        let stored: Value = serde_json::from_slice(&stored?)?;
        if stored["status"]["observedGeneration"].is_null() {
            return Ok(format!("no reconcile of the Deployment {name} completed"));
        }
        Err(InjectError::Unproven(format!(
            "the Deployment was reconciled: the servers ignore {RECONCILE_ANNOTATION}"
        )))
    }
}
