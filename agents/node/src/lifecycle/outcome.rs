//! Whether a pod has finished, and with which result.

use k8s_openapi::api::core::v1::{Container, Pod};

use super::memory::PodMemory;
use super::policy::{RestartPolicy, returns};
use super::seen::{ContainerSeen, PodSeen};
use super::{containers, init_containers, is_deleted, is_sidecar, restart_all, spec, usable_sandbox};

/// How the pod as a whole stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// Something runs, or will.
    Open,
    /// Everything has ended well.
    Succeeded,
    /// Everything has ended, not all of it well; or the agent has given up.
    Failed,
}

/// The pod's result. Its containers may still be running: the reported phase follows only after they have stopped.
pub fn outcome(pod: &Pod, seen: &PodSeen, memory: &PodMemory) -> Outcome {
    match pod.status.as_ref().and_then(|s| s.phase.as_deref()) {
        // What has been reported once as ended never comes back.
        Some("Succeeded") => return Outcome::Succeeded,
        Some("Failed") => return Outcome::Failed,
        _ if memory.verdict.is_some() => return Outcome::Failed,
        _ => {}
    }
    if is_deleted(pod) {
        return if kontiki_base::mutant!("M92", memory.could_run(seen), true) { Outcome::Open } else { by_exit_codes(pod, seen) };
    }
    if restart_all::overrides_completion(pod, seen) {
        return Outcome::Open;
    }
    let final_code = |c: &Container| seen.latest(&c.name).filter(|s| !returns(pod, c, s, memory)).and_then(ContainerSeen::exit_code);
    if init_containers(pod).iter().filter(|c| !is_sidecar(c)).any(|c| final_code(c).is_some_and(|code| code != 0)) {
        return Outcome::Failed;
    }
    let all_finished = !containers(pod).is_empty() && containers(pod).iter().all(|c| final_code(c).is_some());
    if all_finished || cannot_resume(pod, seen, memory) { by_exit_codes(pod, seen) } else { Outcome::Open }
}

/// A pod succeeds if every regular container has run and exited with 0. Sidecars do not count.
fn by_exit_codes(pod: &Pod, seen: &PodSeen) -> Outcome {
    let succeeded = |c: &Container| seen.latest(&c.name).and_then(ContainerSeen::exit_code) == Some(0);
    if containers(pod).iter().all(succeeded) { Outcome::Succeeded } else { Outcome::Failed }
}

/// Whether a pod with `restartPolicy: Never` has lost its sandbox after a container ran. A new sandbox would run its init containers a
/// second time. Restart policies and rules of single containers take precedence.
fn cannot_resume(pod: &Pod, seen: &PodSeen, memory: &PodMemory) -> bool {
    if RestartPolicy::of(spec(pod)) != RestartPolicy::Never || usable_sandbox(pod, seen).is_some() || memory.could_run(seen) {
        return false;
    }
    let run_once = || init_containers(pod).iter().filter(|c| !is_sidecar(c)).chain(containers(pod));
    let has_run = run_once().any(|c| seen.latest(&c.name).is_some_and(ContainerSeen::is_exited));
    has_run && !run_once().any(|c| seen.latest(&c.name).is_some_and(|s| returns(pod, c, s, memory)))
}
