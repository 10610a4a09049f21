//! Static pods in the sync loop. Manifest files replace the API as their source, and their mirror
//! pods are never run.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_model::meta;
use parking_lot::Mutex;
use tokio::sync::mpsc;

use super::entry::PodEntry;
use super::{SyncInput, SyncLoop};
use crate::context::NodeContext;
use crate::host::blocking;
use crate::pod::static_pods::file_source::FileSource;
use crate::pod::static_pods::mirror::MirrorPod;
use crate::pod_spec::is_static_pod_uid;

const FILE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Reads the static pod manifests, and reports invalid ones in the log and as node events.
pub(crate) async fn read_manifests(
    source: &Arc<Mutex<FileSource>>,
    ctx: &NodeContext,
) -> std::io::Result<Vec<Pod>> {
    let source = Arc::clone(source);
    let read = blocking::run_unless_simulated(ctx.runtime.is_simulated(), move || {
        source.lock().read_pods()
    });
    let (pods, errors) = read.await?;
    for error in errors {
        tracing::warn!(error, "ignoring invalid static pod manifest");
        ctx.events
            .warn_node(&ctx.node.node_name, "InvalidStaticPod", &error);
    }
    Ok(pods)
}

/// Polls the manifests and notifies the sync loop whenever the pods differ from `current`. Never
/// returns.
pub(crate) async fn poll_manifests(
    source: Arc<Mutex<FileSource>>,
    mut current: Vec<Pod>,
    ctx: Arc<NodeContext>,
    inputs: mpsc::Sender<SyncInput>,
) {
    loop {
        ctx.env.sleep(FILE_CHECK_INTERVAL).await;
        match read_manifests(&source, &ctx).await {
            Ok(pods) if pods == current => {}
            Ok(pods) => {
                current.clone_from(&pods);
                let _ = inputs.send(SyncInput::StaticPods(pods)).await;
            }
            Err(error) => {
                tracing::warn!(
                    %error,
                    "cannot list static pod manifests; keeping the current static pods"
                )
            }
        }
    }
}

impl SyncLoop {
    /// Terminates static pods whose manifest is gone, and adds new ones. A changed pod starts after
    /// its old version has terminated.
    pub(super) fn sync_static_pods(&mut self, now: i64) {
        if !self.has_relisted || *self.ctx.is_shutting_down.borrow() {
            return;
        }
        let state = self.static_pods.borrow();
        for (_, entry) in self
            .pods
            .iter_mut()
            .filter(|(uid, entry)| entry.in_source && is_static_pod_uid(uid))
        {
            if !state
                .pods
                .iter()
                .any(|pod| pod.metadata.uid == entry.pod.metadata.uid)
            {
                entry.mark_deleted(now);
            }
        }
        let has_entry = |pod: &Pod| {
            self.pods.iter().any(|(uid, entry)| {
                is_static_pod_uid(uid) && entry.key() == meta::key(&pod.metadata)
            })
        };
        let new_pods: Vec<Pod> = state
            .pods
            .iter()
            .filter(|pod| !has_entry(pod))
            .cloned()
            .collect();
        drop(state);
        for pod in new_pods {
            let uid = meta::uid(&pod.metadata).0;
            let mut entry = PodEntry::new(pod, true, now, self.clock.wall_offset_ms());
            // Skip admission: the node's administrator placed the manifest, and an API server may
            // not be reachable.
            entry.state.needs_admission = false;
            self.pods.insert(uid.clone(), entry);
            self.spawn_observe(&uid);
        }
    }

    /// Returns whether a pod that is in the runtime but unknown to the loop is known to be absent
    /// from its source.
    pub(super) fn is_orphan(&self, uid: &str) -> bool {
        if is_static_pod_uid(uid) {
            !self
                .static_pods
                .borrow()
                .pods
                .iter()
                .any(|pod| pod.metadata.uid.as_deref() == Some(uid))
        } else {
            self.has_all_api_pods
        }
    }

    /// Applies a full or incremental update of the mirror pods from the API.
    pub(super) fn handle_mirror_pods(
        &mut self,
        pods: Vec<(MirrorPod, Pod)>,
        removed: &BTreeSet<&str>,
        full: bool,
        now: i64,
    ) {
        let previous = self.static_pods.borrow().mirrors.clone();
        let mut mirrors = previous.clone().unwrap_or_default();
        mirrors.retain(|uid, _| !full && !removed.contains(uid.as_str()));
        for (mirror, pod) in pods {
            let uid = meta::uid(&pod.metadata).0;
            if let Some(entry) = self
                .pods
                .values_mut()
                .find(|entry| entry.in_source && mirror.is_mirror_of(&entry.pod))
            {
                let is_new_mirror = previous
                    .as_ref()
                    .is_none_or(|known| !known.contains_key(&uid));
                entry.update(
                    Pod {
                        status: pod.status,
                        ..(*entry.pod).clone()
                    },
                    now,
                );
                if is_new_mirror {
                    entry.status_diverged_since_ms = Some(0);
                }
            }
            mirrors.insert(uid, mirror);
        }
        if previous.as_ref() != Some(&mirrors) {
            self.static_pods
                .send_modify(|state| state.mirrors = Some(mirrors));
        }
    }
}
