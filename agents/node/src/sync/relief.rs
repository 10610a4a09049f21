//! Keeps a real node from running out: removes images and what finished pods have left, and has the loop evict pods.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Mono;
use kontiki_base::object::ObjectKey;
use kontiki_control::plan::PatchType;
use kontiki_control::{Kind, meta};
use serde_json::{Value, json};
use tokio::sync::{Mutex, mpsc, oneshot};

use super::Input;
use super::evict::{Census, Order};
use crate::cgroup::{self, aside};
use crate::lifecycle::{containers, grace_seconds, init_containers, spec};
use crate::pressure::alarm::{Alarm, Shortage};
use crate::pressure::gauge::{self, Levels, Usage};
use crate::pressure::images::Ages;
use crate::pressure::policy::{Condition, Signal};
use crate::pressure::rank;
use crate::runtime::{ImageStore, RuntimeError};
use crate::work::Workshop;

/// Levels are cheap to read, and memory goes fast.
const LEVELS_EVERY: Duration = Duration::from_secs(1);
/// The files of pods that have a limit are counted this often.
const LIMITS_EVERY: Duration = Duration::from_secs(10);
/// Images are looked at this often.
const IMAGES_EVERY: Duration = Duration::from_secs(60);
/// The Node object lists so many of them.
const IMAGES_SHOWN: usize = 50;
/// What was freed takes a moment to show.
const SETTLE: Duration = Duration::from_secs(2);

struct Relief {
    shop: Arc<Workshop>,
    inputs: mpsc::Sender<Input>,
    store: ImageStore,
    ages: Mutex<Ages>,
}

/// Runs for ever.
pub(super) async fn run(shop: Arc<Workshop>, inputs: mpsc::Sender<Input>) {
    let store = loop {
        match shop.runtime.image_store().await {
            Ok(store) => break store,
            Err(error) => tracing::debug!(%error, "the runtime does not say where its images are"),
        }
        shop.env.sleep(LEVELS_EVERY).await;
    };
    let relief = Relief { shop, inputs, store, ages: Mutex::default() };
    tokio::join!(relief.watch_levels(), relief.watch_limits(), relief.watch_images());
}

impl Relief {
    async fn order(&self, order: Order) {
        // Without the loop the agent is ending.
        let _ = self.inputs.send(Input::Relief(order)).await;
    }

    async fn census(&self) -> Census {
        let (ask, answer) = oneshot::channel();
        self.order(Order::Count(ask)).await;
        answer.await.unwrap_or_default()
    }

    async fn levels(&self) -> Levels {
        let (data, images) = (self.shop.data_dir.clone(), self.store.dir.clone());
        let (root, limit) = (self.shop.node.cgroup_parent.clone(), self.shop.for_pods.memory_bytes);
        let driver = if limit > 0 { self.shop.cgroup_driver().await.ok() } else { None };
        aside(move || {
            let left_to_pods = driver.and_then(|driver| cgroup::working_set(&root, driver)).map(|used| limit - used);
            gauge::levels(&data, images.as_deref(), left_to_pods)
        })
        .await
    }

    /// What pods use. Only what counts for the condition is measured: to walk directories takes long.
    async fn measure(&self, pods: Vec<Arc<Pod>>, of: Condition) -> Result<Vec<(Arc<Pod>, Usage)>, RuntimeError> {
        if pods.is_empty() {
            return Ok(Vec::new());
        }
        let (stats, driver, shop) = (self.shop.runtime.list_stats().await?, self.shop.cgroup_driver().await?, Arc::clone(&self.shop));
        let measured = aside(move || {
            let one = |pod: Arc<Pod>| {
                let mut usage = Usage::of(&pod, &stats);
                match of {
                    Condition::MemoryPressure => {}
                    Condition::DiskPressure => usage.count_files(&pod, &shop.data_dir, &shop.log_dir),
                    Condition::PIDPressure => usage.pids = cgroup::pids(&shop.node.cgroup_parent, driver, &pod),
                }
                (pod, usage)
            };
            pods.into_iter().map(one).collect()
        });
        Ok(measured.await)
    }

    async fn watch_levels(&self) {
        let (mut alarm, mut rests_until) = (Alarm::default(), Mono::default());
        loop {
            let (levels, now) = (self.levels().await, self.shop.env.now_mono());
            let due = alarm.read(&self.shop.policy.eviction, &levels, now);
            let conditions = alarm.conditions();
            if *self.shop.pressure.borrow() != conditions {
                tracing::info!(?conditions, ?levels, "the pressure on the node has changed");
                self.shop.pressure.send_replace(conditions);
            }
            if !due.is_empty() && now >= rests_until {
                if let Err(error) = self.relieve(&due).await {
                    tracing::warn!(%error, "the node is short of something, and the runtime does not help");
                }
                rests_until = self.shop.env.now_mono().plus(SETTLE);
            }
            self.shop.env.sleep(LEVELS_EVERY).await;
        }
    }

    /// Does one thing, the most harmless: the next reading says whether it was enough.
    async fn relieve(&self, due: &[Shortage]) -> Result<(), RuntimeError> {
        let census = self.census().await;
        if !census.leaving.is_empty() {
            if due.iter().any(|short| !short.soft) {
                self.order(Order::Hurry(census.leaving)).await;
            }
            return Ok(());
        }
        let image_dir = self.store.dir.clone();
        let data_dir = self.shop.data_dir.clone();
        let apart = aside(move || image_dir.is_some_and(|images| gauge::are_apart(&images, &data_dir))).await;
        for short in due {
            let condition = short.signal.condition();
            if condition == Condition::DiskPressure {
                let images_help = !apart || matches!(short.signal, Signal::ImageBytes | Signal::ImageInodes);
                if images_help && self.collect_images(&census, i64::MAX).await? {
                    return Ok(());
                }
                if !census.finished.is_empty() {
                    self.order(Order::Purge(census.finished)).await;
                    return Ok(());
                }
            }
            let pods = self.measure(census.running.clone(), condition).await?;
            let Some((pod, message)) = rank::victim(&pods, short, apart) else { continue };
            let most = if short.soft { self.shop.policy.eviction.max_pod_grace } else { 0 };
            let grace = if most < 0 { grace_seconds(pod) } else { most };
            self.order(Order::Evict { uid: meta::uid(&pod.metadata).0, message, grace, disrupted: true }).await;
            break;
        }
        Ok(())
    }

    async fn watch_limits(&self) {
        loop {
            self.shop.env.sleep(LIMITS_EVERY).await;
            let mut pods = self.census().await.running;
            pods.retain(|pod| rank::has_storage_limit(pod) && !rank::is_critical(pod));
            // A runtime that does not answer shows in the node's readiness.
            for (pod, usage) in self.measure(pods, Condition::DiskPressure).await.unwrap_or_default() {
                if let Some(message) = rank::over_limit(&pod, &usage) {
                    self.order(Order::Evict { uid: meta::uid(&pod.metadata).0, message, grace: 0, disrupted: false }).await;
                }
            }
        }
    }

    async fn watch_images(&self) {
        let mut shown = Value::Null;
        loop {
            self.shop.env.sleep(IMAGES_EVERY).await;
            self.show_images(&mut shown).await;
            let Some(policy) = self.shop.policy.images else { continue };
            let Some(disk) = self.levels().await.remove(&Signal::ImageBytes) else { continue };
            let beyond = |percent: u8| disk.capacity - disk.available - disk.capacity / 100 * i64::from(percent);
            let bytes = if beyond(policy.high) >= 0 { beyond(policy.low) } else { 0 };
            if let Err(error) = self.collect_images(&self.census().await, bytes).await {
                tracing::warn!(%error, "unused images cannot be removed now");
            }
        }
    }

    /// Lists the largest images in the Node object, for the scheduler. What fails is done at the next look.
    async fn show_images(&self, shown: &mut Value) {
        let Ok(mut all) = self.shop.runtime.list_images().await else { return };
        all.sort_by(|a, b| (b.size, &a.id).cmp(&(a.size, &b.id)));
        let rows =
            all.into_iter().take(IMAGES_SHOWN).map(|i| json!({"sizeBytes": i.size, "names": ([i.repo_digests, i.repo_tags].concat())}));
        let (patch, node) = (json!({"status": {"images": rows.collect::<Value>()}}), ObjectKey::new("", &self.shop.node.node_name));
        if patch != *shown && self.shop.objects.client().patch(Kind::Node, &node, "status", PatchType::Merge, &patch).await.is_ok() {
            *shown = patch;
        }
    }

    /// Notes which images are in use, and removes so many bytes of others. Whether any has gone.
    async fn collect_images(&self, census: &Census, mut bytes: i64) -> Result<bool, RuntimeError> {
        let Some(policy) = self.shop.policy.images else { return Ok(false) };
        let (runtime, mut ages) = (&self.shop.runtime, self.ages.lock().await);
        let mut names: BTreeSet<&String> = self.store.sandbox_image.iter().collect();
        for pod in &census.running {
            names.extend(init_containers(pod).iter().chain(containers(pod)).filter_map(|c| c.image.as_ref()));
            names.extend(spec(pod).volumes.iter().flatten().filter_map(|volume| volume.image.as_ref()?.reference.as_ref()));
        }
        let mut used: BTreeSet<String> = runtime.list_containers(None).await?.into_iter().flat_map(|c| [c.image_ref, c.image_id]).collect();
        for name in names {
            match runtime.image_status(name).await {
                Err(error @ (RuntimeError::Timeout(_) | RuntimeError::Unreachable(_))) => return Err(error),
                // A pod may name what is no image.
                found => used.extend(found.ok().flatten().map(|image| image.id)),
            }
        }
        let mut removed = false;
        for image in ages.spare(runtime.list_images().await?, &used, policy.minimum_age, self.shop.env.now_mono()) {
            if bytes <= 0 {
                break;
            }
            match runtime.remove_image(&image.id).await {
                Ok(()) => {
                    tracing::info!(tags = ?image.repo_tags, bytes = image.size, "an unused image is removed");
                    (bytes, removed) = (bytes.saturating_sub_unsigned(image.size), true);
                }
                Err(error) => tracing::warn!(tags = ?image.repo_tags, %error, "an unused image cannot be removed"),
            }
        }
        Ok(removed)
    }
}
