//! Observes what nodes with real containers do, independently of what their agents report.
//!
//! - `containers`: which containers run, according to containerd.
//! - `dataplane`: where each Service leads, according to the kernel and to the node's DNS server.
//! - `dns`: a DNS client.

mod containers;
mod dataplane;
mod dns;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use tokio::task::JoinSet;

use super::cluster::LocalCluster;
use crate::history::{Nanos, NodeActivity, NodeRecord, Record};
use crate::load::kv::RunContext;
use crate::plan::Workload;
use crate::sim::kube::mounts::Mounts;

const MOUNTS_INTERVAL: Duration = Duration::from_secs(1);

/// Records the activity of one node.
#[derive(Clone)]
struct NodeRecorder {
    run: Arc<RunContext>,
    node: String,
}

impl NodeRecorder {
    fn record(&self, at: Nanos, activity: NodeActivity) {
        self.run.recorder.record(Record::Node(NodeRecord {
            at,
            node: self.node.clone(),
            activity,
        }));
    }

    /// Returns when the run began, in nanoseconds since the Unix epoch.
    fn wall_origin(&self) -> i64 {
        (self.run.env.now_wall().0 * 1_000_000).saturating_sub_unsigned(self.run.now())
    }
}

/// The observers that the plan's workloads need. They stop when this is dropped.
pub(super) struct NodeObservers(JoinSet<Result<()>>);

impl NodeObservers {
    pub(super) fn start(
        workload: &Workload,
        cluster: &LocalCluster,
        run: &Arc<RunContext>,
    ) -> Result<Self> {
        let mut tasks = JoinSet::new();
        for node in &cluster.nodes {
            let Some(real) = &node.real else { continue };
            let recorder = NodeRecorder {
                run: run.clone(),
                node: node.name.clone(),
            };
            if workload.services || workload.mounts {
                let socket = real.machine.cri_socket().to_owned();
                tasks.spawn(containers::observe(socket, recorder.clone()));
            }
            if workload.services {
                let netns = cluster.scope.netns(&node.netns);
                let api = cluster.api_client()?;
                tasks.spawn(dataplane::observe(netns, api, recorder.clone()));
            }
            if workload.mounts {
                tasks.spawn(observe_mounts(real.machine.kubelet_dir()?, recorder));
            }
        }
        Ok(Self(tasks))
    }

    /// # Errors
    /// Fails if an observer has ended early, so that its records are incomplete.
    pub(super) async fn finish(mut self) -> Result<()> {
        while let Some(task) = self.0.try_join_next() {
            task.context("the observer of a node panicked")??;
        }
        self.0.shutdown().await;
        Ok(())
    }
}

async fn observe_mounts(kubelet_dir: PathBuf, recorder: NodeRecorder) -> Result<()> {
    let mut mounts = Mounts::new(kubelet_dir);
    mounts.wall_origin = recorder.wall_origin();
    loop {
        for activity in tokio::task::block_in_place(|| mounts.changes()) {
            recorder.record(recorder.run.now(), activity);
        }
        recorder.run.env.sleep(MOUNTS_INTERVAL).await;
    }
}
