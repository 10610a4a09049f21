//! Applies the result of a finished step to the pod's in-memory state.

use crate::pod::executor::StepError;
use crate::pod::lifecycle::backoff::BackoffState;
use crate::pod::lifecycle::pod_state::{Blocked, PodFailure, PodState};
use crate::pod::lifecycle::step::Step;

/// Delay before a failed resize is retried.
const RESIZE_RETRY_DELAY_MS: i64 = 5_000;

/// Updates `pod_state` with the result of `step`.
pub(super) fn apply(pod_state: &mut PodState, step: Step, result: Result<(), StepError>, now: i64) {
    match (step, result) {
        (Step::Admit, Ok(())) => (pod_state.needs_admission, pod_state.pod_blocked) = (false, None),
        (Step::Admit | Step::PrepareVolumes, Err(e)) if e.is_permanent => {
            pod_state.failure = Some(PodFailure {
                reason: e.reason,
                message: e.message,
            })
        }
        (Step::PrepareVolumes, Ok(())) => {
            (pod_state.volumes_ready, pod_state.pod_blocked) = (true, None)
        }
        (Step::CreateSandbox { .. }, Ok(())) => pod_state.pod_blocked = None,
        (Step::Admit | Step::PrepareVolumes | Step::CreateSandbox { .. }, Err(e)) => {
            let previous = pod_state
                .pod_blocked
                .as_ref()
                .map_or(0, |b| b.backoff.failures);
            let backoff = BackoffState {
                failures: previous.saturating_add(1),
                last_update_ms: now,
            };
            pod_state.pod_blocked = Some(Blocked {
                reason: e.reason,
                message: e.message,
                image: e.image,
                until_ms: now + backoff.setup_delay_ms(),
                backoff,
            });
        }
        (Step::PullImage { name }, Ok(())) => {
            pod_state.image_ready.insert(name);
        }
        (Step::StartContainer { name, .. }, Ok(())) => {
            pod_state.image_ready.remove(&name);
            pod_state.blocked.remove(&name);
        }
        (Step::PullImage { name } | Step::StartContainer { name, .. }, Err(e)) => {
            pod_state.image_ready.remove(&name);
            // A missing object, file or preloaded image can appear at any time, so that delay stays
            // constant. A failing pull or command is likely to fail again.
            let is_local_error = matches!(
                e.reason.as_str(),
                "CreateContainerConfigError"
                    | "CreateContainerError"
                    | "ErrImageNeverPull"
                    | "ImageInspectError"
            );
            let previous = pod_state
                .blocked
                .get(&name)
                .map(|b| b.backoff)
                .unwrap_or_default();
            let next_backoff = if is_local_error {
                BackoffState::initial(now)
            } else {
                previous.advance(now, 0)
            };
            let until_ms = now + next_backoff.delay_ms();
            pod_state.blocked.insert(
                name,
                Blocked {
                    reason: e.reason,
                    message: e.message,
                    image: e.image,
                    until_ms,
                    backoff: next_backoff,
                },
            );
        }
        (Step::Resize(plan), Ok(())) => {
            let plan = *plan;
            pod_state
                .actuated
                .extend(plan.containers.into_iter().map(|c| (c.id, c.target)));
            pod_state.pod_actuated = Some(plan.pod);
            pod_state.resize_interrupted = false;
            pod_state.resize.error = None;
            pod_state.resize.retry_ms = 0;
        }
        (Step::Resize(_), Err(e)) => {
            pod_state.resize_interrupted = true;
            pod_state.resize.error = Some(e.message);
            pod_state.resize.retry_ms = now + RESIZE_RETRY_DELAY_MS;
        }
        (Step::StopContainer { id, .. }, _) => {
            pod_state.stop_deadlines.remove(&id);
        }
        (Step::StopSandbox { id }, Ok(())) => {
            pod_state.stopped_sandboxes.insert(id);
        }
        (Step::UnprepareClaims, Ok(())) => pod_state.claims_unprepared = true,
        (Step::ReleaseResources, Ok(())) => {
            (pod_state.holds_resources, pod_state.volumes_ready) = (false, false)
        }
        (Step::CleanUp, Ok(())) => {
            (
                pod_state.cleaned_up,
                pod_state.cleaned_up_ms,
                pod_state.volumes_ready,
            ) = (true, now, false)
        }
        (Step::UnprepareClaims, Err(_)) => {}
        (
            Step::ReleaseResources
            | Step::CleanUp
            | Step::StopSandbox { .. }
            | Step::PreStop { .. }
            | Step::Prune { .. }
            | Step::FailPod(_),
            _,
        ) => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failure_on_the_node_is_retried_without_a_growing_delay() {
        for (reason, delay_ms) in [
            ("ErrImagePull", 40_000),
            ("ErrImageNeverPull", 10_000),
            ("ImageInspectError", 10_000),
            ("CreateContainerError", 10_000),
        ] {
            let mut pod_state = PodState::default();
            for _ in 0..3 {
                let error = crate::pod::executor::step_error(reason, "");
                apply(
                    &mut pod_state,
                    Step::PullImage { name: "c".into() },
                    Err(error),
                    0,
                );
            }
            assert_eq!(pod_state.blocked["c"].until_ms, delay_ms, "{reason}");
        }
    }
}
