//! Features that a node declares in `status.declaredFeatures`. During an upgrade they keep pods
//! away from agents that cannot run them.

/// The agent resizes `spec.resources` of a running pod.
pub const POD_LEVEL_RESIZE: &str = "InPlacePodLevelResourcesVerticalScaling";
/// The agent resizes an init container that is not a sidecar.
pub const INIT_CONTAINER_RESIZE: &str = "InPlacePodVerticalScalingInitContainers";
/// The agent supports restart rules with the action `RestartAllContainers`.
pub const RESTART_ALL_CONTAINERS: &str = "RestartAllContainersOnContainerExits";

/// The annotation of a Node whose agent runs with `--behind-nat`. Its value is `true`.
pub const BEHIND_NAT_ANNOTATION: &str = "kontiki.dev/behind-nat";

/// The features that this version's node agent declares, sorted as the API requires.
pub const DECLARED: [&str; 3] = [
    POD_LEVEL_RESIZE,
    INIT_CONTAINER_RESIZE,
    RESTART_ALL_CONTAINERS,
];
