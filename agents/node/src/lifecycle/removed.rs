//! Containers that the pod's status knows and the runtime no longer does.
//!
//! A runtime loses its containers when its state is wiped, and the agent removes them when it cleans up. The status still says that they
//! ran. They are added to what the runtime shows as exited containers, so restart policies, restart counts and the phase treat them like
//! any other container: a pod with `restartPolicy: Never` fails and does not run a second time.

use k8s_openapi::api::core::v1::{ContainerState, ContainerStateTerminated, ContainerStatus, Pod};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;

use super::ephemeral::any_container;
use super::seen::{ContainerSeen, PodSeen, SeenState};
use super::{container_hash, reported_containers, restart_all};
use crate::time::from_time;

/// The terminated state of a container whose exit nobody saw.
pub fn unknown_termination() -> ContainerStateTerminated {
    ContainerStateTerminated {
        exit_code: 137,
        reason: Some("ContainerStatusUnknown".to_owned()),
        message: Some("The container could not be located when the pod was terminated".to_owned()),
        ..ContainerStateTerminated::default()
    }
}

/// Adds the containers that only the pod's status still knows.
pub fn restore(pod: &Pod, seen: &mut PodSeen) {
    let missing: Vec<ContainerSeen> = reported_containers(pod)
        .filter_map(|reported| from_status(pod, reported))
        .filter(|c| seen.latest(&c.name).is_none_or(|latest| latest.is_exited() && latest.attempt < c.attempt))
        .collect();
    seen.containers.extend(missing);
    seen.sort();
    restart_all::mark_removed(pod, seen);
}

/// The last instance of a container that is known to have run.
fn from_status(pod: &Pod, reported: &ContainerStatus) -> Option<ContainerSeen> {
    let terminated = |state: &Option<ContainerState>| state.as_ref().and_then(|s| s.terminated.clone());
    let (_, id) = reported.container_id.as_deref()?.split_once("://")?;
    let end = if reported.state.as_ref()?.running.is_some() {
        unknown_termination()
    } else {
        // A container that waits for its restart shows its exit as the last state.
        terminated(&reported.state).or_else(|| terminated(&reported.last_state))?
    };
    let millis = |time: &Option<Time>| time.as_ref().map_or(0, from_time);
    let recursive = reported.volume_mounts.iter().flatten().filter(|m| m.recursive_read_only.as_deref() == Some("Enabled"));
    Some(ContainerSeen {
        id: id.to_owned(),
        sandbox: String::new(),
        name: reported.name.clone(),
        attempt: u32::try_from(reported.restart_count).unwrap_or(0),
        state: SeenState::Exited {
            code: end.exit_code,
            started_ms: millis(&end.started_at),
            finished_ms: millis(&end.finished_at),
            reason: end.reason.unwrap_or_default(),
            message: end.message.unwrap_or_default(),
        },
        image: reported.image.clone(),
        image_id: reported.image_id.clone(),
        hash: container_hash(any_container(pod, &reported.name)?.as_ref()),
        created_ms: 0,
        resources: None,
        pod_resources: None,
        user: reported.user.clone(),
        sealed: recursive.map(|m| m.mount_path.clone()).collect(),
    })
}
