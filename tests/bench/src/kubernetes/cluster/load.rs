//! The steps of the load. Each returns when the cluster has converged: the pods run, and
//! Deployment statuses and EndpointSlices are up to date.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use futures::{TryStreamExt as _, stream};
use kontiki_client::kube::Method;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};

use super::api::TimedClient;
use super::convergence::{DeploymentList, EndpointSliceList};
use super::node;
use super::tracker::Tracker;
use super::workload::{App, RUN_KEY, scaled_replicas};
use crate::kubernetes::servers::is_kontiki;

/// Maximum number of concurrent requests of the load, and of nodes that register at once.
const CONCURRENCY: usize = 32;
const POLL_INTERVAL: Duration = Duration::from_millis(10);
/// A list that shows unfinished work is repeated after this many times its duration, so that
/// polling adds little load.
const LIST_BACKOFF_FACTOR: u32 = 4;

/// The cluster under test, and the load on it.
pub(super) struct Load {
    pub(super) api: TimedClient,
    /// Identifies the run. Namespace and node names begin with it.
    pub(super) run: String,
    pub(super) tracker: Arc<Tracker>,
    /// Maximum number of pods per second that the requests create, scale or roll.
    pub(super) rate: Option<u32>,
}

pub(super) async fn wait_until(condition: impl Fn() -> bool) {
    while !condition() {
        sleep(POLL_INTERVAL).await;
    }
}

async fn poll(condition: impl AsyncFn() -> Result<bool>) -> Result<()> {
    loop {
        let start = Instant::now();
        if condition().await? {
            return Ok(());
        }
        sleep((start.elapsed() * LIST_BACKOFF_FACTOR).max(POLL_INTERVAL * 10)).await;
    }
}

fn by_namespace(apps: &[App]) -> impl Iterator<Item = &[App]> {
    apps.chunk_by(|a, b| a.namespace == b.namespace)
}

pub(super) fn total_pods(apps: &[App]) -> u64 {
    apps.iter().map(|app| u64::from(app.replicas)).sum()
}

impl Load {
    /// Starts the nodes in `tasks`, and waits until all have registered.
    pub(super) async fn register_nodes(
        &self,
        tasks: &mut JoinSet<Result<()>>,
        count: u32,
        pods_only: bool,
    ) -> Result<()> {
        let is_kontiki = is_kontiki(&self.api.kube).await?;
        let kube = self.api.kube.without_read_timeout();
        let mut started = 0;
        while self.tracker.nodes.get() < u64::from(count) {
            if started < count && u64::from(started) < self.tracker.nodes.get() + CONCURRENCY as u64
            {
                tasks.spawn(node::run(
                    kube.clone(),
                    is_kontiki,
                    self.run.clone(),
                    started,
                    pods_only,
                    self.tracker.clone(),
                ));
                started += 1;
                continue;
            }
            if let Some(outcome) = tasks.try_join_next() {
                outcome.context("a simulated node panicked")??;
            }
            sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    pub(super) fn nodes_path(&self) -> String {
        format!("/api/v1/nodes?labelSelector={RUN_KEY}%3D{}", self.run)
    }

    /// Creates a namespace, and waits until it admits pods.
    pub(super) async fn create_namespace(&self, name: &str) -> Result<()> {
        let namespace = json!({"metadata": {"name": name, "labels": {RUN_KEY: self.run}}});
        self.api
            .write(Method::POST, "/api/v1/namespaces", &namespace)
            .await?;
        let accounts = format!("/api/v1/namespaces/{name}/serviceaccounts");
        poll(async || Ok(!self.api.list_as_json(&accounts).await?.is_empty())).await
    }

    /// Runs `action` on all apps concurrently, within the rate limit.
    async fn for_each(&self, apps: &[App], action: impl AsyncFn(&App) -> Result<()>) -> Result<()> {
        let next_start = Cell::new(Instant::now());
        let paced = |app: &'_ App| {
            let start = next_start.get();
            if let Some(rate) = self.rate {
                next_start.set(start + Duration::from_secs(app.replicas.into()) / rate);
            }
            tokio::time::sleep_until(start)
        };
        stream::iter(apps.iter().map(Ok))
            .try_for_each_concurrent(CONCURRENCY, |app| async {
                paced(app).await;
                action(app).await
            })
            .await
    }

    pub(super) async fn create_namespaces(&self, apps: &[App]) -> Result<()> {
        let creations = by_namespace(apps).map(|apps| self.create_namespace(&apps[0].namespace));
        futures::future::try_join_all(creations).await.map(drop)
    }

    /// Creates the apps. Returns the time until all pods were bound.
    pub(super) async fn create(&self, apps: &[App]) -> Result<Duration> {
        let start = Instant::now();
        self.for_each(apps, async |app| {
            for (path, object) in app.objects(&self.run) {
                self.api.write(Method::POST, &path, &object).await?;
            }
            Ok(())
        })
        .await?;
        let pods = total_pods(apps);
        wait_until(|| self.tracker.bound.get() >= pods).await;
        let until_bound = start.elapsed();
        self.wait_converged(apps).await.map(|()| until_bound)
    }

    /// Scales every app to between half and one and a half times its size.
    pub(super) async fn scale(&self, apps: &mut [App]) -> Result<()> {
        for (index, app) in apps.iter_mut().enumerate() {
            app.replicas = scaled_replicas(app.replicas, index);
        }
        self.patch_deployments(apps, |app| json!({"replicas": app.replicas}))
            .await
    }

    /// Replaces every pod with a rolling update.
    pub(super) async fn roll(&self, apps: &[App]) -> Result<()> {
        let template = json!({"metadata": {"annotations": {"kontiki.dev/bench-rolled": "true"}}});
        self.patch_deployments(apps, |_| json!({"template": template}))
            .await
    }

    async fn patch_deployments(&self, apps: &[App], spec: impl Fn(&App) -> Value) -> Result<()> {
        self.for_each(apps, async |app| {
            self.api
                .write(
                    Method::PATCH,
                    &app.deployment_path(),
                    &json!({"spec": spec(app)}),
                )
                .await
        })
        .await?;
        self.wait_converged(apps).await
    }

    async fn wait_converged(&self, apps: &[App]) -> Result<()> {
        for apps in by_namespace(apps) {
            let path = apps[0].collection("apis/apps/v1", "deployments");
            poll(async || Ok(self.api.list::<DeploymentList>(&path).await?.are_complete())).await?;
            let path = apps[0].collection("apis/discovery.k8s.io/v1", "endpointslices");
            let with_service = apps.iter().filter(|app| app.has_service);
            let expected: usize = with_service.map(|app| app.replicas as usize).sum();
            poll(async || {
                let slices: EndpointSliceList = self.api.list(&path).await?;
                Ok(slices.count_endpoints() == expected)
            })
            .await?;
        }
        let pods = total_pods(apps);
        wait_until(|| [self.tracker.bound.get(), self.tracker.running.get()] == [pods; 2]).await;
        Ok(())
    }

    /// Deletes the namespaces of this run whose names end with `suffix`, and waits until they are
    /// gone.
    pub(super) async fn delete_namespaces(&self, suffix: &str) -> Result<()> {
        let existing = async || {
            let path = format!("/api/v1/namespaces?labelSelector={RUN_KEY}%3D{}", self.run);
            let namespaces = self.api.list_as_json(&path).await?;
            let names = namespaces
                .iter()
                .filter_map(|namespace| namespace["metadata"]["name"].as_str());
            anyhow::Ok(
                names
                    .filter(|name| name.ends_with(suffix))
                    .map(str::to_owned)
                    .collect::<BTreeSet<_>>(),
            )
        };
        for name in existing().await? {
            self.api
                .write(
                    Method::DELETE,
                    &format!("/api/v1/namespaces/{name}"),
                    &Value::Null,
                )
                .await?;
        }
        poll(async || Ok(existing().await?.is_empty())).await
    }

    pub(super) async fn delete_nodes(&self) -> Result<()> {
        let nodes = self.api.list_as_json(&self.nodes_path()).await?;
        let names = nodes
            .iter()
            .filter_map(|node| node["metadata"]["name"].as_str());
        stream::iter(names.map(Ok))
            .try_for_each_concurrent(CONCURRENCY, async |name| {
                self.api
                    .write(
                        Method::DELETE,
                        &format!("/api/v1/nodes/{name}"),
                        &Value::Null,
                    )
                    .await
            })
            .await
    }
}
