//! What the end of a step means for what is remembered of a pod.

use crate::lifecycle::backoff::Backoff;
use crate::lifecycle::memory::{Blocked, PodMemory, Verdict};
use crate::lifecycle::step::Step;
use crate::work::StepError;

/// A pod whose volumes or sandbox cannot be made is tried again after this, then after twice that, and so on up to the second.
const POD_RETRY_MS: (i64, i64) = (250, 8_000);
/// Other resources that the runtime did not give a container are asked for again after this.
const RESIZE_RETRY_MS: i64 = 5_000;

/// Notes how a step has ended.
pub(super) fn note(memory: &mut PodMemory, step: Step, result: Result<(), StepError>, now: i64) {
    match (step, result) {
        (Step::Admit, Ok(())) => (memory.to_admit, memory.pod_blocked) = (false, None),
        (Step::Admit, Err(e)) if e.is_final => memory.verdict = Some(Verdict { reason: e.reason, message: e.message }),
        (Step::PrepareVolumes, Ok(())) => (memory.volumes_ready, memory.pod_blocked) = (true, None),
        (Step::CreateSandbox { .. }, Ok(())) => memory.pod_blocked = None,
        (Step::Admit | Step::PrepareVolumes | Step::CreateSandbox { .. }, Err(e)) => {
            let before = memory.pod_blocked.as_ref().map_or(0, |b| b.backoff.delay_ms);
            let delay_ms = (before * 2).clamp(POD_RETRY_MS.0, POD_RETRY_MS.1);
            let backoff = Backoff { delay_ms, charged_ms: now };
            memory.pod_blocked = Some(Blocked { reason: e.reason, message: e.message, image: e.image, until_ms: now + delay_ms, backoff });
        }
        (Step::PullImage { name }, Ok(())) => {
            memory.image_ready.insert(name);
        }
        (Step::StartContainer { name, .. }, Ok(())) => {
            memory.image_ready.remove(&name);
            memory.blocked.remove(&name);
        }
        (Step::PullImage { name } | Step::StartContainer { name, .. }, Err(e)) => {
            memory.image_ready.remove(&name);
            // What a container refers to may be made at any time; an image or a command that fails is likely to fail again.
            let missing = e.reason == "CreateContainerConfigError";
            let before = memory.blocked.get(&name).map(|b| b.backoff).unwrap_or_default();
            let charged = if missing { Backoff::resumed(now) } else { before.charge(now, 0) };
            let until_ms = now + charged.delay_ms;
            memory.blocked.insert(name, Blocked { reason: e.reason, message: e.message, image: e.image, until_ms, backoff: charged });
        }
        (Step::Resize(plan), Ok(())) => {
            let plan = *plan;
            memory.resized.extend(plan.containers.into_iter().map(|c| (c.id, c.to)));
            memory.pod_actuated = Some(plan.pod);
            memory.resize_interrupted = false;
            memory.resize.error = None;
            memory.resize.retry_ms = 0;
        }
        (Step::Resize(_), Err(e)) => {
            memory.resize_interrupted = true;
            memory.resize.error = Some(e.message);
            memory.resize.retry_ms = now + RESIZE_RETRY_MS;
        }
        (Step::StopContainer { id, .. }, _) => {
            memory.stopping.remove(&id);
        }
        (Step::StopSandbox { id }, Ok(())) => {
            memory.released.insert(id);
        }
        (Step::UnprepareClaims, Ok(())) => memory.claims_unprepared = true,
        (Step::Release, Ok(())) => (memory.holds, memory.volumes_ready) = (false, false),
        (Step::CleanUp, Ok(())) => (memory.cleaned, memory.cleaned_ms, memory.volumes_ready) = (true, now, false),
        (Step::UnprepareClaims, Err(_)) => {}
        (Step::Release | Step::CleanUp | Step::StopSandbox { .. } | Step::PreStop { .. } | Step::Prune { .. } | Step::GiveUp(_), _) => {}
    }
}
