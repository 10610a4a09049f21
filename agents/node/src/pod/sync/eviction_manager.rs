//! The eviction manager and image garbage collector of a real (not simulated) node.
//!
//! Under pressure it empties the trash of local volumes, removes unused images and the remains of
//! finished pods, and requests evictions from the sync loop.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;
use kontiki_model::plan::PatchType;
use kontiki_model::{Kind, meta};
use serde_json::{Value, json};
use tokio::sync::{Mutex, mpsc, oneshot};

use super::SyncInput;
use super::evict::{EvictionRequest, PodSnapshot};
use crate::cgroups::run_blocking;
use crate::context::NodeContext;
use crate::eviction::headroom::Headroom;
use crate::eviction::policy::{PressureCondition, Signal};
use crate::eviction::rank;
use crate::eviction::stats::{self, PodUsage, SignalObservations};
use crate::eviction::thresholds::{MetThreshold, ThresholdTracker, is_disk_low};
use crate::images::gc::{AgeSince, ImageRecords};
use crate::metrics::METRICS;
use crate::pod::lifecycle::grace_period_seconds;
use crate::pod_spec::{containers, init_containers, spec};
use crate::runtime::{ImageStore, RuntimeError};
use crate::{cgroups, volumes};

/// Short, because signals are cheap to read and memory can run out quickly.
const MONITORING_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between disk usage measurements of pods that have a storage limit.
const STORAGE_LIMIT_CHECK_INTERVAL: Duration = Duration::from_secs(10);
const IMAGE_GC_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of images listed in the Node's status.
const MAX_NODE_STATUS_IMAGES: usize = 50;
/// Pause after each reclaim action, because freed resources take a moment to appear in the signals.
const RECLAIM_DELAY: Duration = Duration::from_secs(2);
/// How long emptying the trash may delay evictions, once for each time that the disk is low.
const TRASH_TIMEOUT: Duration = Duration::from_secs(10);

pub(super) struct EvictionManager {
    ctx: Arc<NodeContext>,
    inputs: mpsc::Sender<SyncInput>,
    image_store: ImageStore,
    image_records: Mutex<ImageRecords>,
}

/// Runs the eviction manager. Never returns.
pub(crate) async fn run(ctx: Arc<NodeContext>, inputs: mpsc::Sender<SyncInput>) {
    let image_store = loop {
        match ctx.runtime.image_store().await {
            Ok(image_store) => break image_store,
            Err(error) => {
                tracing::debug!(
                    %error,
                    "cannot get the image file system from the container runtime; retrying"
                )
            }
        }
        ctx.env.sleep(MONITORING_INTERVAL).await;
    };
    let manager = EvictionManager::new(ctx, inputs, image_store);
    tokio::join!(
        manager.monitor_thresholds(),
        manager.monitor_storage_limits(),
        manager.run_image_gc()
    );
}

impl EvictionManager {
    pub(super) fn new(
        ctx: Arc<NodeContext>,
        inputs: mpsc::Sender<SyncInput>,
        image_store: ImageStore,
    ) -> Self {
        Self {
            ctx,
            inputs,
            image_store,
            image_records: Mutex::default(),
        }
    }

    async fn send_request(&self, request: EvictionRequest) {
        // The send fails only if the sync loop has stopped, which means that the agent is shutting
        // down.
        let _ = self.inputs.send(SyncInput::Eviction(request)).await;
    }

    async fn list_pods(&self) -> PodSnapshot {
        let (reply_tx, reply_rx) = oneshot::channel();
        self.send_request(EvictionRequest::ListPods(reply_tx)).await;
        reply_rx.await.unwrap_or_default()
    }

    async fn observe(&self) -> SignalObservations {
        let root_dir = self.ctx.root_dir.clone();
        let image_dir = self.image_store.dir.clone();
        let root = self.ctx.node.cgroup_parent.clone();
        let limit = self.ctx.root_cgroup_limits.memory_bytes;
        let driver = if limit > 0 {
            self.ctx.cgroup_driver().await.ok()
        } else {
            None
        };
        run_blocking(move || {
            let pods_memory_available = driver
                .and_then(|driver| cgroups::working_set(&root, driver))
                .map(|used| limit - used);
            stats::observe_signals(&root_dir, image_dir.as_deref(), pods_memory_available)
        })
        .await
    }

    /// Measures the pods' usage. Measures only what is relevant to `condition`, because walking
    /// directories is slow.
    pub(super) async fn measure_pods(
        &self,
        pods: Vec<Arc<Pod>>,
        condition: PressureCondition,
    ) -> Result<Vec<(Arc<Pod>, PodUsage)>, RuntimeError> {
        if pods.is_empty() {
            return Ok(Vec::new());
        }
        let stats = self.ctx.runtime.list_stats().await?;
        let driver = self.ctx.cgroup_driver().await?;
        let ctx = Arc::clone(&self.ctx);
        let measured = run_blocking(move || {
            let measure_pod = |pod: Arc<Pod>| {
                let mut usage = PodUsage::of(&pod, &stats);
                match condition {
                    PressureCondition::MemoryPressure => {
                        usage.memory =
                            cgroups::pod_working_set(&ctx.node.cgroup_parent, driver, &pod)
                                .unwrap_or(usage.memory)
                    }
                    PressureCondition::DiskPressure => {
                        usage.measure_logs_and_volumes(&pod, &ctx.root_dir, &ctx.log_dir)
                    }
                    PressureCondition::PIDPressure => {
                        usage.pids = cgroups::pod_pid_count(&ctx.node.cgroup_parent, driver, &pod)
                    }
                }
                (pod, usage)
            };
            pods.into_iter().map(measure_pod).collect()
        });
        Ok(measured.await)
    }

    /// Runs before the thresholds are evaluated, so that deleted volumes do not taint the node.
    /// Returns false on a timeout, which leaves the rest to the periodic purge.
    async fn shrink_trash(&self) -> bool {
        let headroom = Headroom {
            eviction: self.ctx.policy.eviction.clone(),
            image_dir: self.image_store.dir.clone(),
        };
        let purge = async {
            // The trash may hold volumes that were restored while the agent was off.
            let mut synced = self.ctx.volumes_synced.subscribe();
            if synced.wait_for(|is_synced| *is_synced).await.is_ok() {
                volumes::purge_trash(&self.ctx.root_dir, i64::MIN, Arc::new(headroom)).await;
            }
        };
        tokio::select! {
            () = purge => true,
            () = self.ctx.env.sleep(TRASH_TIMEOUT) => false,
        }
    }

    async fn monitor_thresholds(&self) {
        let mut tracker = ThresholdTracker::default();
        let mut should_wait_for_trash = true;
        let mut paused_until = MonoTime::default();
        loop {
            let mut observations = self.observe().await;
            if !is_disk_low(&self.ctx.policy.eviction, &observations) {
                should_wait_for_trash = true;
            } else if should_wait_for_trash {
                should_wait_for_trash = self.shrink_trash().await;
                observations = self.observe().await;
            }
            let now = self.ctx.env.now_mono();
            let met_thresholds = tracker.evaluate(&self.ctx.policy.eviction, &observations, now);
            let conditions = tracker.conditions();
            if *self.ctx.pressure.borrow() != conditions {
                tracing::info!(
                    ?conditions,
                    ?observations,
                    "node pressure conditions changed"
                );
                self.ctx.pressure.send_replace(conditions);
            }
            if !met_thresholds.is_empty() && now >= paused_until {
                if let Err(error) = self.reclaim(&met_thresholds).await {
                    tracing::warn!(
                        %error,
                        "cannot reclaim resources under node pressure: container runtime request \
                         failed"
                    );
                }
                paused_until = self.ctx.env.now_mono().plus(RECLAIM_DELAY);
            }
            self.ctx.env.sleep(MONITORING_INTERVAL).await;
        }
    }

    async fn has_dedicated_image_fs(&self) -> bool {
        let image_dir = self.image_store.dir.clone();
        let root_dir = self.ctx.root_dir.clone();
        run_blocking(move || {
            image_dir.is_some_and(|dir| stats::are_on_different_devices(&dir, &root_dir))
        })
        .await
    }

    /// Takes the single least disruptive reclaim action. The next observation shows whether it was
    /// enough.
    pub(super) async fn reclaim(
        &self,
        met_thresholds: &[MetThreshold],
    ) -> Result<(), RuntimeError> {
        let snapshot = self.list_pods().await;
        if !snapshot.evicting.is_empty() {
            if met_thresholds.iter().any(|met| !met.soft) {
                self.send_request(EvictionRequest::SkipGracePeriod(snapshot.evicting))
                    .await;
            }
            return Ok(());
        }
        let dedicated_image_fs = self.has_dedicated_image_fs().await;
        for met in met_thresholds {
            let message = format!("Attempting to reclaim {}", met.signal.resource());
            self.warn("EvictionThresholdMet", &message);
            let condition = met.signal.condition();
            if condition == PressureCondition::DiskPressure {
                let should_remove_images = !dedicated_image_fs
                    || matches!(
                        met.signal,
                        Signal::ImageFsAvailable | Signal::ImageFsInodesFree
                    );
                // Pulling a recently used image again costs less than evicting a pod.
                if should_remove_images
                    && self
                        .remove_unused_images(&snapshot, i64::MAX, AgeSince::FirstDetection)
                        .await?
                {
                    return Ok(());
                }
                if !snapshot.finished.is_empty() {
                    self.send_request(EvictionRequest::Purge(snapshot.finished))
                        .await;
                    return Ok(());
                }
            }
            let pods = self
                .measure_pods(snapshot.active.clone(), condition)
                .await?;
            let Some((pod, message)) = rank::select_victim(&pods, met, dedicated_image_fs) else {
                continue;
            };
            let max_grace = if met.soft {
                self.ctx.policy.eviction.max_pod_grace_seconds
            } else {
                0
            };
            let grace = if max_grace < 0 {
                grace_period_seconds(pod)
            } else {
                max_grace
            };
            METRICS.record_eviction(met.signal.name());
            self.send_request(EvictionRequest::Evict {
                uid: meta::uid(&pod.metadata).0,
                message,
                grace,
                disrupted: true,
            })
            .await;
            break;
        }
        Ok(())
    }

    async fn monitor_storage_limits(&self) {
        loop {
            self.ctx.env.sleep(STORAGE_LIMIT_CHECK_INTERVAL).await;
            let mut pods = self.list_pods().await.active;
            pods.retain(|pod| rank::has_storage_limit(pod) && !rank::is_critical(pod));
            // Ignore errors: an unresponsive runtime is reported through the node's readiness.
            for (pod, usage) in self
                .measure_pods(pods, PressureCondition::DiskPressure)
                .await
                .unwrap_or_default()
            {
                let dedicated_image_fs = self.has_dedicated_image_fs().await;
                if let Some(message) = rank::check_storage_limits(&pod, &usage, dedicated_image_fs)
                {
                    METRICS.record_eviction("ephemeralpodfs.limit");
                    self.send_request(EvictionRequest::Evict {
                        uid: meta::uid(&pod.metadata).0,
                        message,
                        grace: 0,
                        disrupted: false,
                    })
                    .await;
                }
            }
        }
    }

    async fn run_image_gc(&self) {
        let mut last_reported = Value::Null;
        loop {
            self.ctx.env.sleep(IMAGE_GC_INTERVAL).await;
            self.report_images(&mut last_reported).await;
            if let Err(error) = self.collect_images().await {
                tracing::warn!(%error, "image garbage collection failed; retrying");
            }
        }
    }

    pub(super) async fn collect_images(&self) -> Result<(), RuntimeError> {
        let Some(policy) = self.ctx.policy.image_gc else {
            return Ok(());
        };
        let Some(disk) = self.observe().await.remove(&Signal::ImageFsAvailable) else {
            return Ok(());
        };
        let bytes_above =
            |percent: u8| disk.capacity - disk.available - disk.capacity / 100 * i64::from(percent);
        let is_full = bytes_above(policy.high_threshold_percent) >= 0;
        let bytes_to_free = if is_full {
            bytes_above(policy.low_threshold_percent)
        } else {
            0
        };
        let has_removed = self
            .remove_unused_images(&self.list_pods().await, bytes_to_free, AgeSince::LastUse)
            .await?;
        if is_full && !has_removed {
            let message = format!(
                "The image file system is more than {}% full, and no image can be removed",
                policy.high_threshold_percent
            );
            self.warn("FreeDiskSpaceFailed", &message);
        }
        Ok(())
    }

    fn warn(&self, reason: &str, message: &str) {
        let node = &self.ctx.node.node_name;
        self.ctx.events.warn_node(node, reason, message);
    }

    /// Lists the largest images in the Node's status, for the scheduler. A failure is retried in
    /// the next interval.
    async fn report_images(&self, last_reported: &mut Value) {
        let Ok(mut images) = self.ctx.runtime.list_images().await else {
            return;
        };
        images.sort_by(|a, b| (b.size, &a.id).cmp(&(a.size, &b.id)));
        let entries = images.into_iter().take(MAX_NODE_STATUS_IMAGES).map(
            |i| json!({"sizeBytes": i.size, "names": ([i.repo_digests, i.repo_tags].concat())}),
        );
        let patch = json!({"status": {"images": entries.collect::<Value>()}});
        let node = ObjectKey::new("", &self.ctx.node.node_name);
        if patch != *last_reported
            && self
                .ctx
                .objects
                .client()
                .patch(Kind::Node, &node, "status", PatchType::Merge, &patch)
                .await
                .is_ok()
        {
            *last_reported = patch;
        }
    }

    /// Records which images are in use, and removes unused images until `bytes_to_free` are freed.
    /// Returns whether any image was removed.
    async fn remove_unused_images(
        &self,
        snapshot: &PodSnapshot,
        mut bytes_to_free: i64,
        since: AgeSince,
    ) -> Result<bool, RuntimeError> {
        let Some(policy) = self.ctx.policy.image_gc else {
            return Ok(false);
        };
        let runtime = &self.ctx.runtime;
        let mut image_records = self.image_records.lock().await;
        let mut names: BTreeSet<&String> = self.image_store.sandbox_image.iter().collect();
        for pod in &snapshot.active {
            names.extend(
                init_containers(pod)
                    .iter()
                    .chain(containers(pod))
                    .filter_map(|c| c.image.as_ref()),
            );
            names.extend(
                spec(pod)
                    .volumes
                    .iter()
                    .flatten()
                    .filter_map(|volume| volume.image.as_ref()?.reference.as_ref()),
            );
        }
        let mut used: BTreeSet<String> = runtime
            .list_containers(None)
            .await?
            .into_iter()
            .flat_map(|c| [c.image_ref, c.image_id])
            .collect();
        for name in names {
            match runtime.image_status(name).await {
                Err(error @ (RuntimeError::Timeout(_) | RuntimeError::Unreachable(_))) => {
                    return Err(error);
                }
                // Ignore other errors, because a pod may have an invalid image reference.
                found => used.extend(found.ok().flatten().map(|image| image.id)),
            }
        }
        let mut removed = false;
        for image in image_records.removable_images(
            runtime.list_images().await?,
            &used,
            policy.minimum_age,
            since,
            self.ctx.env.now_mono(),
        ) {
            if bytes_to_free <= 0 {
                break;
            }
            match runtime.remove_image(&image.id).await {
                Ok(()) => {
                    tracing::info!(
                        tags = ?image.repo_tags,
                        bytes = image.size,
                        "removed unused image"
                    );
                    (bytes_to_free, removed) =
                        (bytes_to_free.saturating_sub_unsigned(image.size), true);
                }
                Err(error) => {
                    tracing::warn!(tags = ?image.repo_tags, %error, "cannot remove unused image")
                }
            }
        }
        Ok(removed)
    }
}
