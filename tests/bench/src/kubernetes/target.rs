//! [`TargetServer`]: an API server under test, and its resource usage.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result};
use kontiki_client::kube::{KubeClient, Method, StatusError};
use serde_json::json;

use super::load::{FLOOD_USERS, LoadArgs, PodLoad, Workload};
use super::metrics::server_usage;
use crate::process::procfs::ProcessUsage;

/// Creates a namespace for a benchmark and returns its name, which is generated if `name` is
/// `None`.
pub(super) async fn create_namespace(kube: &KubeClient, name: Option<&str>) -> Result<String> {
    let metadata = name.map_or_else(
        || json!({"generateName": "bench-"}),
        |name| json!({"name": name}),
    );
    let created = kube
        .send(
            Method::POST,
            "/api/v1/namespaces",
            &json!({"metadata": metadata}),
        )
        .await?;
    let namespace = created["metadata"]["name"]
        .as_str()
        .context("the new namespace has no name")?
        .to_owned();
    eprintln!("using namespace {namespace}; delete it if the benchmark is interrupted");
    Ok(namespace)
}

/// A measured API server, with the namespace that the benchmark created on it.
pub(super) struct TargetServer {
    pub(super) kube: KubeClient,
    pub(super) namespace: String,
    /// Processes whose resource usage is added to the server's.
    etcd_pids: BTreeSet<u32>,
}

impl TargetServer {
    pub(super) async fn set_up(
        kube: KubeClient,
        name: Option<&str>,
        etcd_pid: Option<u32>,
    ) -> Result<Self> {
        let namespace = create_namespace(&kube, name).await?;
        let target = Self {
            kube,
            namespace,
            etcd_pids: etcd_pid.into_iter().collect(),
        };
        let rbac = format!(
            "/apis/rbac.authorization.k8s.io/v1/namespaces/{}",
            target.namespace
        );
        let role = json!({
            "metadata": { "name": "bench" },
            "rules": [{ "apiGroups": [""], "resources": ["pods"], "verbs": ["list", "patch"] }],
        });
        target
            .kube
            .send(Method::POST, &format!("{rbac}/roles"), &role)
            .await?;
        let subjects = FLOOD_USERS.map(|name| json!({"kind": "User", "name": name}));
        let binding = json!({
            "metadata": { "name": "bench" },
            "roleRef": { "kind": "Role", "name": "bench" },
            "subjects": subjects,
        });
        target
            .kube
            .send(Method::POST, &format!("{rbac}/rolebindings"), &binding)
            .await?;
        // A server without controllers does not create the default ServiceAccount, and admits no
        // pod without it.
        match target
            .kube
            .send(
                Method::POST,
                &target.path("/serviceaccounts"),
                &json!({"metadata": {"name": "default"}}),
            )
            .await
        {
            Err(error) if !matches!(error.downcast_ref(), Some(StatusError { code: 409, .. })) => {
                Err(error)
            }
            _ => Ok(target),
        }
    }

    pub(super) fn path(&self, suffix: &str) -> String {
        format!("/api/v1/namespaces/{}{suffix}", self.namespace)
    }

    pub(super) fn pods(&self, size: LoadArgs) -> PodLoad<'_> {
        PodLoad {
            kube: &self.kube,
            namespace: &self.namespace,
            size,
        }
    }

    /// Returns the CPU time so far in microseconds, and the resident memory in bytes.
    pub(super) async fn usage(&self) -> Result<(f64, f64)> {
        let server = server_usage(&self.kube).await?;
        let etcd = ProcessUsage::read(&self.etcd_pids);
        Ok((
            (server.cpu_us + etcd.cpu_us) as f64,
            (server.resident_bytes + etcd.resident_bytes) as f64,
        ))
    }

    /// Runs one round of a workload. Returns the table columns: operations per second, p50 and p99
    /// in ms, and CPU µs per operation.
    pub(super) async fn run_round(
        &self,
        workload: Workload,
        size: LoadArgs,
        round: u32,
    ) -> Result<[f64; 4]> {
        let before = self.usage().await?.0;
        let result = self.pods(size).run_round(workload, round).await?;
        let count = f64::from(result.count);
        let millis = |fraction| result.latency.quantile(fraction) as f64 / 1e6;
        Ok([
            count / result.elapsed.as_secs_f64(),
            millis(0.5),
            millis(0.99),
            (self.usage().await?.0 - before) / count,
        ])
    }
}
