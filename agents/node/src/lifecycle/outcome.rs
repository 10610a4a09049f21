//! How a pod as a whole stands.

use k8s_openapi::api::core::v1::Pod;

use super::memory::PodMemory;
use super::policy::returns;
use super::seen::PodSeen;
use super::{containers, init_containers, is_sidecar};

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

/// Whether the pod has run its course.
pub fn outcome(pod: &Pod, seen: &PodSeen, memory: &PodMemory) -> Outcome {
    match pod.status.as_ref().and_then(|s| s.phase.as_deref()) {
        // What has been reported once as ended never comes back.
        Some("Succeeded") => return Outcome::Succeeded,
        Some("Failed") => return Outcome::Failed,
        _ if memory.verdict.is_some() => return Outcome::Failed,
        _ => {}
    }
    let plain_inits = init_containers(pod).iter().filter(|c| !is_sidecar(c));
    let init_failed = plain_inits.filter_map(|c| Some((c, seen.current(&c.name)?))).any(|(c, seen)| {
        // One that ended well is through, whatever its policy says.
        seen.exit_code().is_some_and(|code| code != 0) && !returns(pod, c, seen, memory)
    });
    if init_failed {
        return Outcome::Failed;
    }
    let mut codes = Vec::new();
    for c in containers(pod) {
        match seen.latest(&c.name).and_then(|s| Some((s, s.exit_code()?))) {
            Some((seen, code)) if !returns(pod, c, seen, memory) => codes.push(code),
            _ => return Outcome::Open,
        }
    }
    match codes.iter().all(|code| *code == 0) {
        _ if codes.is_empty() => Outcome::Open,
        true => Outcome::Succeeded,
        false => Outcome::Failed,
    }
}
