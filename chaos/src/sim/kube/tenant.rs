//! The owner of a [`Workload`], which creates it and keeps changing it until the run ends.
//!
//! Requests that servers must coordinate on, such as evictions and quota admission, are sent to all
//! servers concurrently.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::future::join_all;
use kontiki_base::code::Code;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::{ATTEMPT_TIMEOUT, DeleteOptions, Scope, key_of, to_wire_resource};
use kontiki_client::rest::{Method, Request};
use kontiki_client::{ApiError, Client};
use kontiki_control::Kind;
use kontiki_control::load_balancer::SUBNETS_ANNOTATION;
use kontiki_control::plan::PatchType;
use kontiki_proto::api as pb;
use serde_json::{Value, json};

use super::signer;
use super::workloads::{FLAKY_CONFIG_MAP, LOAD_BALANCERS, TOLERATED_TAINT, TRANSACTION_SIZE};
use crate::check::kube::idempotency::KEY_LABEL;
use crate::check::kube::node_lifecycle::is_suspected;
use crate::sim::runtime::rng::RngStream;
use crate::sim::schedule::workload::Workload;

/// The client retries an eviction that a PDB refuses. A tenant gives up after this time.
const EVICTION_TIMEOUT: Duration = Duration::from_millis(500);

/// The owner of one workload.
pub struct Tenant {
    pub workload: Workload,
    /// One client per server.
    pub clients: Vec<Client>,
    pub rng: RngStream,
}

fn kind_of(object: &Value) -> Kind {
    let string_field = |field: &str| object[field].as_str().unwrap_or_default();
    Kind::from_gvk(string_field("apiVersion"), string_field("kind"))
        .expect("workloads are made of built-in kinds")
}

impl Tenant {
    /// Runs until `stop` is set. A `steady` tenant only creates its objects. Responses are ignored,
    /// because the checks examine what was stored.
    pub async fn run(mut self, steady: bool, stop: &AtomicBool) {
        let objects = self.workload.objects();
        // Wait for the nodes, because pods are spread only over those that are ready.
        tokio::time::sleep(Duration::from_secs(if steady { 7 } else { 1 })).await;
        for object in &objects {
            while !stop.load(Ordering::Relaxed) && self.create(object).await.is_err() {
                tokio::time::sleep(Duration::from_millis(200)).await;
            }
        }
        while self.workload == Workload::Addresses
            && !stop.load(Ordering::Relaxed)
            && self.publish_subnets().await.is_err()
        {
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        while self.workload == Workload::Reaper
            && !stop.load(Ordering::Relaxed)
            && !matches!(self.delete_suspected_node().await, Ok(true))
        {
            tokio::time::sleep(Duration::from_secs(1)).await;
        }
        if self.workload == Workload::Backlog {
            // Wait for the nodes to become ready and for the namespace to get its ServiceAccount.
            tokio::time::sleep(Duration::from_secs(1)).await;
            while !stop.load(Ordering::Relaxed) && self.create_backlog().await.is_err() {
                tokio::time::sleep(Duration::from_millis(500)).await;
            }
            return;
        }
        let is_long_running = self.workload == Workload::Mounts;
        let Some(primary) = objects.last().filter(|_| !steady || is_long_running) else {
            return;
        };
        for turn in 0.. {
            tokio::time::sleep(Duration::from_millis(self.rng.between(500, 5_000))).await;
            if stop.load(Ordering::Relaxed) {
                break;
            }
            let _ = self.apply_random_change(primary, turn).await;
        }
        if self.workload == Workload::Front {
            let _ = self.shrink_and_replace(primary).await;
        }
    }

    /// Scales the Deployment down permanently, and then replaces a pod. In every other case, a new
    /// pod follows a shrinking EndpointSlice within a second, which would also correct a proxy that
    /// had missed the change.
    async fn shrink_and_replace(&mut self, deployment: &Value) -> Result<(), ApiError> {
        for replicas in [4, 3] {
            self.patch(deployment, json!({ "spec": { "replicas": replicas } }))
                .await?;
            tokio::time::sleep(Duration::from_millis(1_500)).await;
        }
        self.delete_random_pod().await
    }

    async fn apply_random_change(&mut self, primary: &Value, turn: u64) -> Result<(), ApiError> {
        match (self.workload, self.rng.below(4)) {
            (Workload::Front, 0) => {
                self.recreate(&self.workload.service(turn.is_multiple_of(2)))
                    .await
            }
            (Workload::Front, _) => self.drain().await,
            (Workload::Addresses, 0) => {
                self.recreate(&self.workload.load_balancer(turn % LOAD_BALANCERS)).await
            }
            (Workload::Batch, 0) => self.recreate(primary).await,
            (Workload::Batch | Workload::Writers | Workload::Reaper, _) => Ok(()),
            (Workload::Transactions, _) => {
                self.create_once_everywhere(turn).await;
                if turn.is_multiple_of(4) {
                    self.migrate_secrets(turn).await?;
                }
                self.transact(turn).await
            }
            (Workload::Deadlines, 0) => self.delete_random_pod().await,
            (Workload::Deadlines, _) => {
                self.create(&self.workload.slow_pod(&format!("p{turn}")))
                    .await
            }
            // Only the compromised node touches these objects.
            (Workload::Rogue, _) => Ok(()),
            (Workload::Mounts, _) => self.update_mounted_objects(turn).await,
            (Workload::Experiments, _) => {
                let (collection, object) = self.workload.experiment(turn);
                let request = Request::new(Method::POST, collection, object);
                self.clients[0].send(&request, ATTEMPT_TIMEOUT).await.map(drop)
            }
            (Workload::Quota, _) => self.create_pods_concurrently(turn).await,
            (Workload::Guard, _) => {
                let level = if turn.is_multiple_of(2) { "baseline" } else { "privileged" };
                self.patch(primary, json!({
                    "metadata": { "labels": { "pod-security.kubernetes.io/enforce": level } },
                })).await?;
                self.create_pods_concurrently(turn).await
            }
            (Workload::Devices, _) if turn.is_multiple_of(2) => self.taint_device(turn / 2).await,
            // A rolling update would wait forever for another device.
            (Workload::Devices, 0 | 1) => self.patch(primary, json!({
                "spec": { "replicas": 1 + turn % 3 },
            })).await,
            (Workload::Fenced | Workload::Disks, 0) => self.patch(primary, json!({
                "spec": { "replicas": 1 + turn % 3 },
            })).await,
            (_, 1) => {
                self.patch(primary, json!({
                    "spec": {
                        "template": { "metadata": { "annotations": { "turn": turn.to_string() } } },
                    },
                })).await
            }
            _ => self.delete_random_pod().await,
        }
    }

    /// Lets the nodes hold addresses. Their agents do not say so, because they have no link.
    async fn publish_subnets(&self) -> Result<(), ApiError> {
        let (_, nodes) = self.clients[0].list(Kind::Node, &Scope::default()).await?;
        let patch = json!({ "metadata": { "annotations": { SUBNETS_ANNOTATION: "10.0.0.0/24" } } });
        for node in nodes {
            let key = key_of(&node.parse()?);
            self.clients[0]
                .patch(Kind::Node, &key, "", PatchType::Merge, &patch)
                .await?;
        }
        Ok(())
    }

    /// Returns whether a node was suspected.
    async fn delete_suspected_node(&self) -> Result<bool, ApiError> {
        let client = &self.clients[0];
        for node in client.list(Kind::Node, &Scope::default()).await?.1 {
            let node = node.parse()?;
            if is_suspected(&node) {
                let options = DeleteOptions::default();
                client.delete(Kind::Node, &key_of(&node), &options).await?;
                return Ok(true);
            }
        }
        Ok(false)
    }

    async fn create(&self, object: &Value) -> Result<(), ApiError> {
        match self.clients[0].create(kind_of(object), object).await {
            Err(error) if error.code != Code::AlreadyExists => {
                assert!(
                    !matches!(error.code, Code::Invalid | Code::BadRequest),
                    "the API server rejected a workload object: {error}"
                );
                Err(error)
            }
            _ => Ok(()),
        }
    }

    async fn recreate(&self, object: &Value) -> Result<(), ApiError> {
        let options = DeleteOptions {
            propagation_policy: "Background",
            ..DeleteOptions::default()
        };
        let _ = self.clients[0]
            .delete(kind_of(object), &key_of(object), &options)
            .await;
        self.create(object).await
    }

    async fn patch(&self, object: &Value, patch: Value) -> Result<(), ApiError> {
        self.clients[0]
            .patch(
                kind_of(object),
                &key_of(object),
                "",
                PatchType::Merge,
                &patch,
            )
            .await
            .map(drop)
    }

    async fn pods(&self) -> Result<Vec<ObjectKey>, ApiError> {
        let (_, pods) = self.clients[0]
            .list(
                Kind::Pod,
                &Scope {
                    namespace: self.workload.name(),
                    ..Scope::default()
                },
            )
            .await?;
        pods.iter().map(|pod| Ok(key_of(&pod.parse()?))).collect()
    }

    async fn delete_random_pod(&mut self) -> Result<(), ApiError> {
        let pods = self.pods().await?;
        if pods.is_empty() {
            return Ok(());
        }
        self.clients[0]
            .delete(Kind::Pod, self.rng.pick(&pods), &DeleteOptions::default())
            .await
            .map(drop)
    }

    /// Moves the DeviceTaintRule to a device that is in use, and varies its taint.
    async fn taint_device(&mut self, round: u64) -> Result<(), ApiError> {
        let (_, claims) = self.clients[0]
            .list(Kind::ResourceClaim, &Scope::default())
            .await?;
        let mut devices = Vec::new();
        for claim in &claims {
            let claim: Value = claim.parse()?;
            devices.extend(
                claim
                    .pointer("/status/allocation/devices/results/0/device")
                    .cloned(),
            );
        }
        if devices.is_empty() {
            return Ok(());
        }
        let (key, effect) = match round % 4 {
            2 => (TOLERATED_TAINT, "NoExecute"),
            3 => ("broken", "NoSchedule"),
            _ => ("broken", "NoExecute"),
        };
        let spec = json!({
            "deviceSelector": { "device": self.rng.pick(&devices) },
            "taint": { "key": key, "effect": effect },
        });
        self.patch(&self.workload.device_taint_rule(), json!({ "spec": spec }))
            .await
    }

    /// Creates all pods of the backlog in one transaction, so that the scheduler finds them
    /// together.
    async fn create_backlog(&self) -> Result<(), ApiError> {
        let write = |pod: Value| {
            let object = pb::Object {
                api_version: "v1".into(),
                kind: "Pod".into(),
                raw: pod.to_string().into(),
                ..pb::Object::default()
            };
            let request = pb::CreateRequest {
                resource: Some(to_wire_resource(Kind::Pod)),
                namespace: self.workload.name(),
                object: Some(object),
                ..pb::CreateRequest::default()
            };
            pb::Write {
                write: Some(pb::write::Write::Create(request)),
            }
        };
        match self.clients[0]
            .transact(
                self.workload
                    .backlog_pods()
                    .into_iter()
                    .map(write)
                    .collect(),
            )
            .await
        {
            Err(error) if error.code != Code::AlreadyExists => Err(error),
            _ => Ok(()),
        }
    }

    /// Sends one create with a generated name to all servers at once, with one idempotency key.
    async fn create_once_everywhere(&self, turn: u64) {
        let key = format!("turn-{turn}");
        let metadata = json!({
            "generateName": "once-",
            "namespace": self.workload.name(),
            "labels": { KEY_LABEL: key },
        });
        let secret = json!({ "apiVersion": "v1", "kind": "Secret", "metadata": metadata });
        join_all(
            self.clients
                .iter()
                .map(|client| client.create_once(Kind::Secret, &secret, &key)),
        )
        .await;
    }

    /// Starts a storage migration of all Secrets.
    async fn migrate_secrets(&self, turn: u64) -> Result<(), ApiError> {
        let collection = "/apis/storagemigration.k8s.io/v1/storageversionmigrations";
        let migration = json!({
            "metadata": { "name": format!("secrets-{turn}") },
            "spec": { "resource": { "resource": "secrets" } },
        });
        let request = Request::new(Method::POST, collection, migration);
        self.clients[0]
            .send(&request, ATTEMPT_TIMEOUT)
            .await
            .map(drop)
    }

    /// Changes all ConfigMaps in one transaction, three times in a row.
    async fn transact(&mut self, turn: u64) -> Result<(), ApiError> {
        for round in 0..3 {
            let client = self.rng.pick(&self.clients);
            let patch = json!({ "data": { "turn": format!("{turn}.{round}") } });
            let write = |index| {
                let key = ObjectKey::new(self.workload.name(), format!("part-{index}"));
                client.patch_write(Kind::ConfigMap, &key, "", PatchType::Merge, &patch)
            };
            client
                .transact((0..TRANSACTION_SIZE).map(write).collect())
                .await?;
        }
        Ok(())
    }

    /// Changes the mounted ConfigMap and Secret about once a minute. The other ConfigMap is missing
    /// for about five minutes in every ten.
    async fn update_mounted_objects(&self, turn: u64) -> Result<(), ApiError> {
        let name = self.workload.name();
        let flaky = self.workload.config_map(FLAKY_CONFIG_MAP);
        match turn % 220 {
            10 => self.clients[0]
                .delete(Kind::ConfigMap, &key_of(&flaky), &DeleteOptions::default())
                .await
                .map(drop),
            130 => self.create(&flaky).await,
            step if step % 10 == 1 => signer::sign_pending(&self.clients[0]).await,
            step if step.is_multiple_of(20) => {
                let key = ObjectKey::new(name.clone(), name);
                let values = json!({ "turn": turn.to_string() });
                self.clients[0]
                    .patch(
                        Kind::ConfigMap,
                        &key,
                        "",
                        PatchType::Merge,
                        &json!({ "data": values }),
                    )
                    .await?;
                self.clients[0]
                    .patch(
                        Kind::Secret,
                        &key,
                        "",
                        PatchType::Merge,
                        &json!({ "stringData": values }),
                    )
                    .await
                    .map(drop)
            }
            _ => Ok(()),
        }
    }

    /// Evicts all pods concurrently, each through a different server.
    async fn drain(&self) -> Result<(), ApiError> {
        let mut evictions = Vec::new();
        for (index, pod) in self.pods().await?.into_iter().enumerate() {
            let client = &self.clients[index % self.clients.len()];
            let body = json!({
                "apiVersion": "policy/v1",
                "kind": "Eviction",
                "metadata": { "name": pod.name, "namespace": pod.namespace },
            });
            evictions.push(async move {
                client
                    .create_subresource(Kind::Pod, &pod, "eviction", &body)
                    .await
            });
        }
        let _ = tokio::time::timeout(EVICTION_TIMEOUT, join_all(evictions)).await;
        Ok(())
    }

    /// Creates one pod through every server concurrently, and then deletes a pod to free quota.
    async fn create_pods_concurrently(&mut self, turn: u64) -> Result<(), ApiError> {
        let mut creations = Vec::new();
        for (index, client) in self.clients.iter().enumerate() {
            let pod = self.workload.gated_pod(&format!("p{turn}-{index}"));
            creations.push(async move { client.create(Kind::Pod, &pod).await });
        }
        join_all(creations).await;
        self.delete_random_pod().await
    }
}
