//! Reports a pod's status to the API, like the kubelet's status manager, and records backoff
//! events.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::mutant;
use kontiki_proto::node as pb;

use super::SyncLoop;
use super::entry::PodEntry;
use crate::api::events::NodeEventRecorder;
use crate::metrics::METRICS;
use crate::pod::lifecycle::conditions::RESIZE_IN_PROGRESS;
use crate::pod::lifecycle::decide::{is_in_backoff, should_terminate};
use crate::pod::lifecycle::status::{
    NodeStatusInputs, generate_pod_status, is_same_status, kubelet_owned_status,
    with_control_plane_fields,
};
use crate::pod::lifecycle::{full_name, is_condition_true, is_deleted};
use crate::pod_spec::{containers, init_containers, is_static_pod_uid};

/// How long the status shows `ErrImagePull` before it changes to `ImagePullBackOff`.
const IMAGE_PULL_BACKOFF_DELAY_MS: i64 = 2_000;
/// The API may lag behind the reported status. If it still differs after this delay, the status is
/// sent again.
const STATUS_RESEND_DELAY_MS: i64 = 3_000;
/// Interval at which `finished_deleting` is repeated until the API has removed the pod.
const FINISHED_RESEND_INTERVAL_MS: i64 = 5_000;

impl SyncLoop {
    /// Queues the pod's status for the session if it has changed or must be sent again.
    pub(super) fn report_status(&mut self, uid: &str, now: i64) {
        let Some(entry) = self.pods.get_mut(uid).filter(|e| e.in_source) else {
            return;
        };
        let node_inputs = NodeStatusInputs {
            runtime: self.ctx.runtime.name(),
            ips: &self.ctx.host_ips,
            wall_offset_ms: self.clock.wall_offset_ms(),
        };
        let mut new_status =
            generate_pod_status(&entry.pod, &entry.observed, &entry.state, &node_inputs, now);
        let time = self.ctx.env.now_mono();
        entry
            .devices
            .add_health(&mut new_status, &entry.pod, &self.ctx.devices, time);
        // Mutant M69: the node reports that a deleted pod has finished while its containers still
        // run.
        let finished = is_deleted(&entry.pod) && mutant!("M69", entry.state.cleaned_up, true);
        // The servers have marked the pod not ready, and the agent does not know better.
        if self.is_runtime_down && entry.status_diverged_since_ms.is_some() {
            entry.status_diverged_since_ms = Some(now);
        }
        let is_overwritten = entry
            .status_diverged_since_ms
            .is_some_and(|since| now - since >= STATUS_RESEND_DELAY_MS);
        if is_overwritten {
            entry.status_diverged_since_ms = None;
        }
        if let Some(since) = entry.status_diverged_since_ms {
            entry.wake_at(Some(since + STATUS_RESEND_DELAY_MS));
        }
        let is_changed = match (&entry.sent_status, &entry.pod.status) {
            (Some(sent), _) => !is_same_status(sent, &new_status),
            (None, Some(api_status)) => !is_same_status(api_status, &new_status),
            (None, None) => true,
        };
        let should_report_finished =
            finished && now - entry.finished_reported_ms >= FINISHED_RESEND_INTERVAL_MS;
        if finished {
            entry.wake_at(Some(now + FINISHED_RESEND_INTERVAL_MS));
        }
        if !is_changed && !should_report_finished && !is_overwritten {
            return;
        }
        if finished {
            entry.finished_reported_ms = now;
        }
        let key = entry.key();
        // Serialization cannot fail: a status consists of strings and numbers.
        let json = serde_json::to_vec(&kubelet_owned_status(&new_status)).unwrap_or_default();
        let mut pod = (*entry.pod).clone();
        let previous = pod.status.take().unwrap_or_default();
        if new_status.phase.as_deref() == Some("Running")
            && let Some(first_seen_ms) = entry.pending_since_ms.take()
        {
            let elapsed = Duration::from_millis((now - first_seen_ms).unsigned_abs());
            METRICS.pod_start_duration.observe(elapsed.as_secs_f64());
        }
        pod.status = Some(with_control_plane_fields(new_status.clone(), &previous));
        let has_resized = is_condition_true(&entry.pod, RESIZE_IN_PROGRESS)
            && !is_condition_true(&pod, RESIZE_IN_PROGRESS);
        if has_resized && !should_terminate(&pod, &entry.observed, &entry.state) {
            self.ctx.events.record_pod_event(
                &pod,
                None,
                "Normal",
                "ResizeCompleted",
                "Pod resize completed",
            );
        }
        entry.pod = Arc::new(pod);
        entry.sent_status = Some(new_status);
        let api_uid = if is_static_pod_uid(uid) {
            self.static_pods.borrow().mirror_uid(&entry.pod)
        } else {
            Some(uid.to_owned())
        };
        let Some(uid) = api_uid else { return };
        self.outbox.put(pb::PodStatus {
            namespace: key.namespace,
            name: key.name,
            uid,
            status_json: json.into(),
            finished_deleting: finished,
        });
    }
}

/// Changes `ErrImagePull` to `ImagePullBackOff` after a delay, and records `BackOff` events for
/// failed pulls and crashing containers.
///
/// Each backoff period is recorded once, so the event's count is the number of periods.
pub(super) fn report_backoffs(entry: &mut PodEntry, events: &NodeEventRecorder, now: i64) {
    let mut wake_ms = None;
    for (name, blocked) in entry
        .state
        .blocked
        .iter_mut()
        .filter(|(_, b)| b.reason == "ErrImagePull")
    {
        let switch_at_ms = blocked.backoff.last_update_ms + IMAGE_PULL_BACKOFF_DELAY_MS;
        if now < switch_at_ms {
            wake_ms = Some(wake_ms.map_or(switch_at_ms, |at: i64| at.min(switch_at_ms)));
            continue;
        }
        let image = &blocked.image;
        blocked.reason = "ImagePullBackOff".to_owned();
        blocked.message = format!("Back-off pulling image {image:?}: {}", blocked.message);
        events.record_pod_event(
            &entry.pod,
            Some(name),
            "Normal",
            "BackOff",
            &format!("Back-off pulling image {image:?}"),
        );
    }
    entry.wake_at(wake_ms);
    if should_terminate(&entry.pod, &entry.observed, &entry.state) {
        return;
    }
    for c in init_containers(&entry.pod)
        .iter()
        .chain(containers(&entry.pod))
    {
        let Some(observed) = entry
            .observed
            .current(&c.name)
            .filter(|s| is_in_backoff(&entry.pod, c, s, &entry.state, now))
        else {
            continue;
        };
        if entry.state.backoff_reported.insert(observed.id.clone()) {
            let message = format!(
                "Back-off restarting failed container {} in pod {}",
                c.name,
                full_name(&entry.pod)
            );
            events.record_pod_event(&entry.pod, Some(&c.name), "Warning", "BackOff", &message);
        }
    }
}
