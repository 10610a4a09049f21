//! Static pods in the loop: files take the API's place, and their mirrors are never run.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_control::meta;
use tokio::sync::mpsc;

use super::entry::Entry;
use super::{Input, Node, blocking};
use crate::statics::folder::Folder;
use crate::statics::manifest::is_static;
use crate::statics::mirror::Mirror;
use crate::work::Workshop;

/// The files are read this often.
const READ_EVERY: Duration = Duration::from_secs(1);

/// Reads the files, and tells people what is wrong with them.
pub(super) async fn read(folder: &Arc<Mutex<Folder>>, shop: &Workshop) -> std::io::Result<Vec<Pod>> {
    let folder = Arc::clone(folder);
    let read = blocking::run(shop.runtime.simulated(), move || folder.lock().unwrap_or_else(PoisonError::into_inner).read());
    let (pods, wrong) = read.await?;
    for why in wrong {
        tracing::warn!(why, "a manifest is not used");
        shop.events.warn_node(&shop.node.node_name, "InvalidStaticPod", &why);
    }
    Ok(pods)
}

/// Tells the loop when the files say something else than `known`, for ever.
pub(super) async fn follow(folder: Arc<Mutex<Folder>>, mut known: Vec<Pod>, shop: Arc<Workshop>, inputs: mpsc::Sender<Input>) {
    loop {
        shop.env.sleep(READ_EVERY).await;
        match read(&folder, &shop).await {
            Ok(pods) if pods == known => {}
            Ok(pods) => {
                known.clone_from(&pods);
                let _ = inputs.send(Input::Static(pods)).await;
            }
            Err(error) => tracing::warn!(%error, "the manifests cannot be listed: static pods stay as they are"),
        }
    }
}

impl Node {
    /// Ends the static pods that no file has, and takes the new ones. One that has changed begins when the old one has ended.
    pub(super) fn follow_files(&mut self, now: i64) {
        if !self.listed {
            return;
        }
        let statics = self.statics.borrow();
        for (_, entry) in self.pods.iter_mut().filter(|(uid, entry)| entry.in_api && is_static(uid)) {
            if !statics.pods.iter().any(|pod| pod.metadata.uid == entry.pod.metadata.uid) {
                entry.lost(now);
            }
        }
        let taken = |pod: &Pod| self.pods.iter().any(|(uid, entry)| is_static(uid) && entry.key() == meta::key(&pod.metadata));
        let new: Vec<Pod> = statics.pods.iter().filter(|pod| !taken(pod)).cloned().collect();
        drop(statics);
        for pod in new {
            let uid = meta::uid(&pod.metadata).0;
            let mut entry = Entry::new(pod, true, now, self.clock.wall_offset_ms());
            // The node's owner has put it there, and there may be no server to ask.
            entry.memory.to_admit = false;
            self.pods.insert(uid.clone(), entry);
            self.look_at(&uid);
        }
    }

    /// Whether a pod that the runtime has and the loop has not is nobody's.
    pub(super) fn is_orphan(&self, uid: &str) -> bool {
        if is_static(uid) { !self.statics.borrow().pods.iter().any(|pod| pod.metadata.uid.as_deref() == Some(uid)) } else { self.complete }
    }

    /// What the API says of mirrors.
    pub(super) fn take_mirrors(&mut self, pods: Vec<(Mirror, Pod)>, removed: &BTreeSet<&str>, full: bool, now: i64) {
        let before = self.statics.borrow().mirrors.clone();
        let mut mirrors = before.clone().unwrap_or_default();
        mirrors.retain(|uid, _| !full && !removed.contains(uid.as_str()));
        for (mirror, pod) in pods {
            let uid = meta::uid(&pod.metadata).0;
            if let Some(entry) = self.pods.values_mut().find(|entry| entry.in_api && mirror.shows(&entry.pod)) {
                let fresh = before.as_ref().is_none_or(|known| !known.contains_key(&uid));
                entry.update(Pod { status: pod.status, ..(*entry.pod).clone() }, now);
                if fresh {
                    entry.differs_since_ms = Some(0);
                }
            }
            mirrors.insert(uid, mirror);
        }
        if before.as_ref() != Some(&mirrors) {
            self.statics.send_modify(|statics| statics.mirrors = Some(mirrors));
        }
    }
}
