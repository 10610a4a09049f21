//! Translates pod and container security contexts to CRI: namespaces, users, capabilities, seccomp,
//! AppArmor and SELinux.
//!
//! Every requested restriction is passed to the runtime, or the pod is rejected. A pod never runs
//! with less isolation than it requested.

use std::path::Path;
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{
    AppArmorProfile, Container, Pod, PodSecurityContext, SELinuxOptions, SeccompProfile,
    SecurityContext,
};
use kontiki_proto::cri as wire;

use super::error::ContainerConfigError;
use super::settings::PodSettings;
use super::userns;
use crate::context::NodeSettings;
use crate::pod::lifecycle::restart_policy::{RESTART, RESTART_ALL};
use crate::pod_spec::ephemeral::{ephemeral_containers, target_container_name};
use crate::pod_spec::{containers, init_containers, spec};
use crate::runtime::RuntimeFeatures;
use crate::runtime::observed::ObservedPod;

/// Paths in `/proc` and `/sys` that are masked in containers. `READONLY_PATHS` lists those that are
/// read-only.
const MASKED_PATHS: [&str; 12] = [
    "/proc/asound",
    "/proc/acpi",
    "/proc/interrupts",
    "/proc/kcore",
    "/proc/keys",
    "/proc/latency_stats",
    "/proc/timer_list",
    "/proc/timer_stats",
    "/proc/sched_debug",
    "/proc/scsi",
    "/sys/firmware",
    "/sys/devices/virtual/powercap",
];
const READONLY_PATHS: [&str; 5] = [
    "/proc/bus",
    "/proc/fs",
    "/proc/irq",
    "/proc/sys",
    "/proc/sysrq-trigger",
];

fn int64(value: Option<i64>) -> Option<wire::Int64Value> {
    value.map(|value| wire::Int64Value { value })
}

/// Returns the `thermal_throttle` directory of each CPU. They are masked, because their counters
/// are a side channel that reveals other workloads' activity.
pub fn thermal_throttle_paths() -> Vec<String> {
    let cpus = std::fs::read_dir("/sys/devices/system/cpu")
        .into_iter()
        .flatten()
        .flatten()
        .map(|e| e.path());
    let paths = cpus
        .map(|cpu| cpu.join("thermal_throttle"))
        .filter(|path| path.is_dir());
    let mut paths: Vec<String> = paths
        .map(|path| path.to_string_lossy().into_owned())
        .collect();
    paths.sort();
    paths
}

fn id_mappings(userns_base: u32) -> Vec<wire::IdMapping> {
    vec![wire::IdMapping {
        host_id: userns_base,
        container_id: 0,
        length: userns::IDS_PER_POD,
    }]
}

/// Returns the namespace options of a pod's sandbox.
pub fn namespace_options(pod: &Pod, userns_base: Option<u32>) -> wire::NamespaceOption {
    let spec = spec(pod);
    let node_or = |use_host: Option<bool>, otherwise: wire::NamespaceMode| {
        i32::from(if use_host == Some(true) {
            wire::NamespaceMode::Node
        } else {
            otherwise
        })
    };
    let pid_mode = if spec.share_process_namespace == Some(true) {
        wire::NamespaceMode::Pod
    } else {
        wire::NamespaceMode::Container
    };
    wire::NamespaceOption {
        network: node_or(spec.host_network, wire::NamespaceMode::Pod),
        pid: node_or(spec.host_pid, pid_mode),
        ipc: node_or(spec.host_ipc, wire::NamespaceMode::Pod),
        userns_options: userns_base.map(|base| wire::UserNamespace {
            mode: wire::NamespaceMode::Pod.into(),
            uids: id_mappings(base),
            gids: id_mappings(base),
        }),
        ..Default::default()
    }
}

fn seccomp_profile(profile: Option<&SeccompProfile>, dir: &Path) -> Option<wire::SecurityProfile> {
    use wire::security_profile::ProfileType;
    let (kind, file) = match profile.map(|p| (p.type_.as_str(), p)) {
        Some(("RuntimeDefault", _)) => (ProfileType::RuntimeDefault, String::new()),
        // The runtime does not know the agent's profile directory, so it needs the full path.
        Some(("Localhost", p)) => (ProfileType::Localhost, seccomp_file(p, dir)),
        _ => (ProfileType::Unconfined, String::new()),
    };
    Some(wire::SecurityProfile {
        profile_type: kind.into(),
        localhost_ref: file,
    })
}

fn seccomp_file(profile: &SeccompProfile, dir: &Path) -> String {
    dir.join(profile.localhost_profile.as_deref().unwrap_or_default())
        .to_string_lossy()
        .into_owned()
}

fn selinux_options(options: Option<&SELinuxOptions>) -> Option<wire::SeLinuxOption> {
    let options = options?;
    let string_or_empty = |value: &Option<String>| value.clone().unwrap_or_default();
    let user = string_or_empty(&options.user);
    let role = string_or_empty(&options.role);
    let kind = string_or_empty(&options.type_);
    let level = string_or_empty(&options.level);
    Some(wire::SeLinuxOption {
        user,
        role,
        r#type: kind,
        level,
    })
}

/// Returns a container's AppArmor profile. In order of precedence: the container's field, the
/// legacy annotation, the pod's field.
fn effective_apparmor_profile(pod: &Pod, container: &Container) -> Option<AppArmorProfile> {
    let from_container = container
        .security_context
        .as_ref()
        .and_then(|s| s.app_armor_profile.clone());
    let from_pod = || {
        spec(pod)
            .security_context
            .as_ref()
            .and_then(|s| s.app_armor_profile.clone())
    };
    let from_annotation = || {
        let key = format!(
            "container.apparmor.security.beta.kubernetes.io/{}",
            container.name
        );
        let text = pod.metadata.annotations.as_ref()?.get(&key)?;
        let make_profile = |type_: &str, file: Option<&str>| AppArmorProfile {
            type_: type_.into(),
            localhost_profile: file.map(str::to_owned),
        };
        match text.as_str() {
            "runtime/default" => Some(make_profile("RuntimeDefault", None)),
            "unconfined" => Some(make_profile("Unconfined", None)),
            text => text
                .strip_prefix("localhost/")
                .map(|file| make_profile("Localhost", Some(file))),
        }
    };
    from_container.or_else(from_annotation).or_else(from_pod)
}

fn to_cri_apparmor(profile: Option<AppArmorProfile>) -> Option<wire::SecurityProfile> {
    use wire::security_profile::ProfileType;
    let profile = profile?;
    let kind = match profile.type_.as_str() {
        "RuntimeDefault" => ProfileType::RuntimeDefault,
        "Localhost" => ProfileType::Localhost,
        _ => ProfileType::Unconfined,
    };
    Some(wire::SecurityProfile {
        profile_type: kind.into(),
        localhost_ref: profile.localhost_profile.unwrap_or_default(),
    })
}

/// The kernel chooses its security modules at boot, so `/sys` is read only once.
static APPARMOR_ENABLED: LazyLock<bool> = LazyLock::new(|| {
    std::fs::read_to_string("/sys/module/apparmor/parameters/enabled")
        .is_ok_and(|text| text.starts_with('Y'))
});
static SELINUX_ENABLED: LazyLock<bool> =
    LazyLock::new(|| Path::new("/sys/fs/selinux/enforce").exists());

/// Returns whether AppArmor is enabled on the host.
pub fn is_apparmor_enabled() -> bool {
    *APPARMOR_ENABLED
}

/// Returns whether SELinux is enabled on the host.
pub fn is_selinux_enabled() -> bool {
    *SELINUX_ENABLED
}

/// Returns an event message for each field that the pod sets and this node ignores. Ignoring them
/// is harmless, and Kubernetes does the same.
pub fn ignored_field_messages(pod: &Pod, selinux_enabled: bool) -> Vec<String> {
    let spec = spec(pod);
    let pod_context = spec.security_context.as_ref();
    let container_contexts = || {
        init_containers(pod)
            .iter()
            .chain(containers(pod))
            .filter_map(|c| c.security_context.as_ref())
    };
    let sets_selinux = pod_context.is_some_and(|s| s.se_linux_options.is_some())
        || container_contexts().any(|s| s.se_linux_options.is_some());
    let sets_windows = pod_context.is_some_and(|s| s.windows_options.is_some())
        || container_contexts().any(|s| s.windows_options.is_some());
    let messages = [
        (
            sets_selinux && !selinux_enabled,
            "seLinuxOptions have no effect: the node's kernel does not use SELinux",
        ),
        (
            sets_windows,
            "windowsOptions have no effect: the node runs Linux",
        ),
        (
            spec.scheduling_group.is_some(),
            "schedulingGroup has no effect: pods are scheduled one by one",
        ),
    ];
    messages
        .into_iter()
        .filter(|(applies, _)| *applies)
        .map(|(_, message)| message.to_owned())
        .collect()
}

/// Returns whether any container of the pod must be confined by AppArmor.
pub fn requires_apparmor(pod: &Pod) -> bool {
    let all_containers = init_containers(pod).iter().chain(containers(pod));
    all_containers
        .filter_map(|c| effective_apparmor_profile(pod, c))
        .any(|profile| profile.type_ != "Unconfined")
}

fn supplemental_groups(security: Option<&PodSecurityContext>) -> Vec<i64> {
    let Some(security) = security else {
        return Vec::new();
    };
    security
        .supplemental_groups
        .iter()
        .flatten()
        .copied()
        .chain(security.fs_group)
        .collect()
}

/// Returns whether the pod has `supplementalGroupsPolicy: Strict`, so that its processes get only
/// the groups in its spec.
pub fn requires_strict_groups(pod: &Pod) -> bool {
    let security = spec(pod).security_context.as_ref();
    security.and_then(|s| s.supplemental_groups_policy.as_deref()) == Some("Strict")
}

fn groups_policy(pod: &Pod) -> i32 {
    let strict = requires_strict_groups(pod);
    i32::from(if strict {
        wire::SupplementalGroupsPolicy::Strict
    } else {
        wire::SupplementalGroupsPolicy::Merge
    })
}

pub fn is_privileged(container: &Container) -> bool {
    container
        .security_context
        .as_ref()
        .and_then(|s| s.privileged)
        == Some(true)
}

/// Builds the CRI security context of a pod's sandbox.
pub fn sandbox_security_context(
    pod: &Pod,
    userns_base: Option<u32>,
) -> wire::LinuxSandboxSecurityContext {
    let security = spec(pod).security_context.as_ref();
    let mut all_containers = init_containers(pod).iter().chain(containers(pod));
    // The runtime refuses a privileged container unless the sandbox configuration that is sent with
    // it is privileged.
    let has_privileged_ephemeral = ephemeral_containers(pod)
        .iter()
        .any(|c| c.security_context.as_ref().and_then(|s| s.privileged) == Some(true));
    let user = security.and_then(|s| s.run_as_user);
    wire::LinuxSandboxSecurityContext {
        namespace_options: Some(namespace_options(pod, userns_base)),
        selinux_options: selinux_options(security.and_then(|s| s.se_linux_options.as_ref())),
        run_as_user: int64(user),
        // The runtime rejects a group without a user. The sandbox has no files, so its group does
        // not matter.
        run_as_group: int64(
            security
                .and_then(|s| s.run_as_group)
                .filter(|_| user.is_some()),
        ),
        supplemental_groups: supplemental_groups(security),
        supplemental_groups_policy: groups_policy(pod),
        privileged: all_containers.any(is_privileged) || has_privileged_ephemeral,
        // The sandbox runs only the pause process, so the runtime's default profile is enough
        // regardless of the containers' profiles.
        seccomp: Some(wire::SecurityProfile::default()),
        ..Default::default()
    }
}

/// Builds the CRI security context of a container. `image` supplies the user if the spec does not.
pub fn container_security_context(
    pod: &Pod,
    container: &Container,
    node: &NodeSettings,
    settings: &PodSettings,
    image: &wire::Image,
) -> wire::LinuxContainerSecurityContext {
    let container_context: Option<&SecurityContext> = container.security_context.as_ref();
    let pod_context = spec(pod).security_context.as_ref();
    let privileged = is_privileged(container);
    let caps = container_context.and_then(|s| s.capabilities.as_ref());
    let node_default = node.seccomp_default.then(|| SeccompProfile {
        type_: "RuntimeDefault".into(),
        localhost_profile: None,
    });
    let profile = container_context
        .and_then(|s| s.seccomp_profile.as_ref())
        .or_else(|| pod_context.and_then(|s| s.seccomp_profile.as_ref()))
        .or(node_default.as_ref());
    let unmasked =
        privileged || container_context.and_then(|s| s.proc_mount.as_deref()) == Some("Unmasked");
    let paths = |list: &[&str]| {
        if unmasked {
            Vec::new()
        } else {
            list.iter().map(|&p| p.to_owned()).collect()
        }
    };
    let mut masked: Vec<String> = paths(&MASKED_PATHS);
    masked.extend(node.masked_paths.iter().filter(|_| !unmasked).cloned());
    let group = container_context
        .and_then(|s| s.run_as_group)
        .or_else(|| pod_context.and_then(|s| s.run_as_group));
    let mut user = container_context
        .and_then(|s| s.run_as_user)
        .or_else(|| pod_context.and_then(|s| s.run_as_user));
    let mut name = String::new();
    if user.is_none() && group.is_some() {
        // The runtime rejects a group without a user.
        name.clone_from(&image.username);
        user = image
            .uid
            .as_ref()
            .map(|uid| uid.value)
            .or_else(|| name.is_empty().then_some(0));
    }
    let mut namespaces = namespace_options(pod, settings.userns_base);
    if let Some(target) = &settings.target_container_id {
        (namespaces.pid, namespaces.target_id) =
            (wire::NamespaceMode::Target.into(), target.clone());
    }
    wire::LinuxContainerSecurityContext {
        capabilities: caps.map(|caps| wire::Capability {
            add_capabilities: caps.add.clone().unwrap_or_default(),
            drop_capabilities: caps.drop.clone().unwrap_or_default(),
            add_ambient_capabilities: Vec::new(),
        }),
        privileged,
        namespace_options: Some(namespaces),
        selinux_options: selinux_options(
            container_context
                .and_then(|s| s.se_linux_options.as_ref())
                .or_else(|| pod_context.and_then(|s| s.se_linux_options.as_ref())),
        ),
        run_as_user: int64(user),
        run_as_group: int64(group),
        run_as_username: if user.is_some() { String::new() } else { name },
        readonly_rootfs: container_context.and_then(|s| s.read_only_root_filesystem) == Some(true),
        supplemental_groups: supplemental_groups(pod_context),
        supplemental_groups_policy: groups_policy(pod),
        no_new_privs: container_context.and_then(|s| s.allow_privilege_escalation) == Some(false),
        masked_paths: masked,
        readonly_paths: paths(&READONLY_PATHS),
        seccomp: seccomp_profile(profile.filter(|_| !privileged), &node.seccomp_dir),
        apparmor: to_cri_apparmor(effective_apparmor_profile(pod, container)),
        ..Default::default()
    }
}

/// Sets recursive read-only mode on a container's mounts, and their ID mappings if the pod has a
/// user namespace.
///
/// # Errors
/// Fails if a mount has `recursiveReadOnly: Enabled` and the runtime does not support it.
pub fn apply_mount_options(
    container: &Container,
    mounts: &mut [wire::Mount],
    settings: &PodSettings,
    features: &RuntimeFeatures,
) -> Result<(), ContainerConfigError> {
    for volume_mount in container.volume_mounts.iter().flatten() {
        let supported = features
            .recursive_read_only
            .contains(&settings.runtime_handler);
        let recursive = match volume_mount.recursive_read_only.as_deref() {
            Some("Enabled") if !supported => {
                let detail = "recursive read-only mode, but it is not supported by the runtime";
                return Err(ContainerConfigError(format!(
                    "volume {:?} requested {detail}",
                    volume_mount.name
                )));
            }
            Some("Enabled" | "IfPossible") => supported,
            _ => false,
        };
        let path = volume_mount.mount_path.trim_start_matches('/');
        mounts
            .iter_mut()
            .filter(|m| m.container_path.trim_start_matches('/') == path)
            .for_each(|m| m.recursive_read_only = recursive);
    }
    for mount in mounts {
        if let Some(userns_base) = settings.userns_base {
            (mount.uid_mappings, mount.gid_mappings) =
                (id_mappings(userns_base), id_mappings(userns_base));
        }
    }
    Ok(())
}

/// Returns an error if the container uses a feature that this agent does not implement. The
/// container is then rejected instead of being run without it.
pub fn check_unsupported_fields(container: &Container) -> Option<ContainerConfigError> {
    let rule = &container
        .restart_policy_rules
        .iter()
        .flatten()
        .find(|rule| rule.action != RESTART && rule.action != RESTART_ALL)?
        .action;
    let detail = format!(
        "restart rule action {rule:?}; supported actions are {RESTART:?} and {RESTART_ALL:?}"
    );
    Some(ContainerConfigError(format!(
        "container {} uses the unsupported {detail}",
        container.name
    )))
}

/// Returns the ID of the container that an ephemeral container names in `targetContainerName`, if
/// it names one.
///
/// # Errors
/// Fails if the target container is not running.
pub fn target_container_id(
    pod: &Pod,
    container: &Container,
    observed: &ObservedPod,
) -> Result<Option<String>, ContainerConfigError> {
    let Some(name) = target_container_name(pod, &container.name) else {
        return Ok(None);
    };
    let id = observed
        .latest(name)
        .filter(|target| target.is_running())
        .map(|target| target.id.clone());
    id.map(Some)
        .ok_or_else(|| ContainerConfigError(format!("unable to find target container {name}")))
}

/// Returns an error if the container needs a `Localhost` seccomp profile that does not exist on the
/// node.
pub async fn check_seccomp_profile(
    pod: &Pod,
    container: &Container,
    dir: &Path,
) -> Option<ContainerConfigError> {
    let from_container = container
        .security_context
        .as_ref()
        .and_then(|s| s.seccomp_profile.as_ref());
    let profile = from_container.or_else(|| {
        spec(pod)
            .security_context
            .as_ref()?
            .seccomp_profile
            .as_ref()
    })?;
    let file = (profile.type_ == "Localhost").then(|| seccomp_file(profile, dir))?;
    let is_missing = !is_privileged(container)
        && !crate::host::blocking::with_path(Path::new(&file), |file| file.is_file()).await;
    is_missing.then(|| {
        ContainerConfigError(format!(
            "seccomp profile {file} does not exist on this node; install \
            the Localhost profile at that path"
        ))
    })
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn pod(spec: Value, container: Value) -> Pod {
        let mut spec = spec;
        let mut c = container;
        c["name"] = "c".into();
        spec["containers"] = json!([c]);
        serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap()
    }

    fn context(
        pod: &Pod,
        settings: &PodSettings,
        image: &wire::Image,
    ) -> wire::LinuxContainerSecurityContext {
        let node = NodeSettings {
            seccomp_dir: "/d/seccomp".into(),
            masked_paths: vec!["/sys/x".into()],
            ..NodeSettings::default()
        };
        container_security_context(pod, &containers(pod)[0], &node, settings, image)
    }

    fn context_for(security: Value) -> wire::LinuxContainerSecurityContext {
        context(
            &pod(json!({}), json!({"securityContext": security})),
            &PodSettings::default(),
            &wire::Image::default(),
        )
    }

    #[test]
    fn security_context_is_passed_to_the_runtime() {
        let profile = context_for(
            json!({"seccompProfile": {"type": "Localhost", "localhostProfile": "profiles/x.json"}}),
        )
        .seccomp
        .unwrap();
        assert_eq!(
            profile.localhost_ref, "/d/seccomp/profiles/x.json",
            "the runtime needs an absolute path"
        );
        let apparmor = context_for(
            json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": "mine"}}),
        )
        .apparmor
        .unwrap();
        assert_eq!(
            (apparmor.profile_type, apparmor.localhost_ref.as_str()),
            (2, "mine")
        );
        let selinux = context_for(json!({"seLinuxOptions": {"type": "spc_t", "level": "s0:c1"}}))
            .selinux_options
            .unwrap();
        assert_eq!(
            (selinux.r#type.as_str(), selinux.level.as_str()),
            ("spc_t", "s0:c1")
        );
        let default_context = context_for(json!({}));
        assert!(
            [
                "/proc/interrupts",
                "/sys/devices/virtual/powercap",
                "/sys/x"
            ]
            .iter()
            .all(|p| default_context.masked_paths.iter().any(|m| m == p))
        );
        assert!(
            context_for(json!({"procMount": "Unmasked"}))
                .masked_paths
                .is_empty()
                && context_for(json!({"privileged": true}))
                    .readonly_paths
                    .is_empty()
        );
        let strict = pod(
            json!({"securityContext": {"supplementalGroupsPolicy": "Strict"}}),
            json!({}),
        );
        let policy = i32::from(wire::SupplementalGroupsPolicy::Strict);
        assert_eq!(
            context(&strict, &PodSettings::default(), &wire::Image::default())
                .supplemental_groups_policy,
            policy
        );
        assert_eq!(
            sandbox_security_context(&strict, None).supplemental_groups_policy,
            policy
        );
    }

    #[test]
    fn legacy_apparmor_annotation_is_honoured() {
        let mut pod = pod(
            json!({"securityContext": {"appArmorProfile": {"type": "Unconfined"}}}),
            json!({}),
        );
        assert!(!requires_apparmor(&pod));
        let annotations = [(
            "container.apparmor.security.beta.kubernetes.io/c".to_owned(),
            "localhost/mine".to_owned(),
        )];
        pod.metadata.annotations = Some(annotations.into());
        assert!(requires_apparmor(&pod));
        assert_eq!(
            to_cri_apparmor(effective_apparmor_profile(&pod, &containers(&pod)[0]))
                .unwrap()
                .localhost_ref,
            "mine"
        );
    }

    #[test]
    fn run_as_group_falls_back_to_the_image_user() {
        let image = |uid: Option<i64>, name: &str| wire::Image {
            uid: int64(uid),
            username: name.into(),
            ..Default::default()
        };
        let run = |security: Value, image: &wire::Image| {
            let c = context(
                &pod(json!({}), json!({"securityContext": security})),
                &PodSettings::default(),
                image,
            );
            (
                c.run_as_user.map(|u| u.value),
                c.run_as_username,
                c.run_as_group.map(|g| g.value),
            )
        };
        let group = || json!({"runAsGroup": 7});
        assert_eq!(
            run(group(), &image(Some(5), "")),
            (Some(5), String::new(), Some(7))
        );
        assert_eq!(
            run(group(), &image(None, "nginx")),
            (None, "nginx".into(), Some(7))
        );
        assert_eq!(
            run(group(), &image(None, "")),
            (Some(0), String::new(), Some(7))
        );
        assert_eq!(
            run(json!({}), &image(Some(5), "")),
            (None, String::new(), None),
            "the image's user and group are left to the runtime"
        );
        let pod_level = pod(json!({"securityContext": {"runAsGroup": 7}}), json!({}));
        assert_eq!(
            sandbox_security_context(&pod_level, None).run_as_group,
            None
        );
    }

    #[test]
    fn user_namespace_pod_gets_idmapped_mounts() {
        let settings = PodSettings {
            userns_base: Some(userns::IDS_PER_POD),
            target_container_id: Some("id".into()),
            ..PodSettings::default()
        };
        let pod = pod(
            json!({"hostUsers": false}),
            json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}),
        );
        let namespaces = context(&pod, &settings, &wire::Image::default())
            .namespace_options
            .unwrap();
        assert_eq!(
            namespaces.userns_options.as_ref().unwrap().uids[0].host_id,
            65_536
        );
        assert_eq!(
            (namespaces.pid(), namespaces.target_id.as_str()),
            (wire::NamespaceMode::Target, "id")
        );
        let mut mounts = [wire::Mount {
            container_path: "/v".into(),
            ..Default::default()
        }];
        apply_mount_options(
            &containers(&pod)[0],
            &mut mounts,
            &settings,
            &RuntimeFeatures::default(),
        )
        .unwrap();
        assert_eq!(
            (
                mounts[0].uid_mappings[0].host_id,
                mounts[0].gid_mappings[0].length
            ),
            (65_536, 65_536)
        );
    }

    #[test]
    fn recursive_read_only_depends_on_runtime_support() {
        let supported = RuntimeFeatures {
            recursive_read_only: [String::new()].into(),
            ..RuntimeFeatures::default()
        };
        let table = [
            ("Enabled", &supported, Some(true)),
            ("IfPossible", &supported, Some(true)),
            ("Disabled", &supported, Some(false)),
        ];
        let unsupported = RuntimeFeatures::default();
        for (mode, features, expected) in table.into_iter().chain([
            ("Enabled", &unsupported, None),
            ("IfPossible", &unsupported, Some(false)),
        ]) {
            let mount = json!({
                "name": "v",
                "mountPath": "/v/",
                "readOnly": true,
                "recursiveReadOnly": mode,
            });
            let pod = pod(json!({}), json!({"volumeMounts": [mount]}));
            let mut mounts = [wire::Mount {
                container_path: "/v/".into(),
                ..Default::default()
            }];
            let result = apply_mount_options(
                &containers(&pod)[0],
                &mut mounts,
                &PodSettings::default(),
                features,
            );
            assert_eq!(
                result.ok().map(|()| mounts[0].recursive_read_only),
                expected,
                "{mode}"
            );
        }
    }

    #[test]
    fn unsupported_restart_rule_is_rejected() {
        let rejection = |container: Value| {
            check_unsupported_fields(&containers(&pod(json!({}), container))[0]).map(|e| e.0)
        };
        assert_eq!(rejection(json!({})), None);
        assert!(
            rejection(json!({"restartPolicyRules": [{"action": "Terminate"}]}))
                .unwrap()
                .contains("Terminate")
        );
    }

    #[test]
    fn ignored_fields_are_reported() {
        let pod = pod(
            json!({"schedulingGroup": {}}),
            json!({"securityContext": {"seLinuxOptions": {"type": "spc_t"}}}),
        );
        assert_eq!(
            (
                ignored_field_messages(&pod, false).len(),
                ignored_field_messages(&pod, true).len()
            ),
            (2, 1)
        );
    }

    #[test]
    fn privileged_ephemeral_container_makes_the_sandbox_configuration_privileged() {
        for privileged in [false, true] {
            let debugger =
                json!({"name": "debugger", "securityContext": {"privileged": privileged}});
            assert_eq!(
                sandbox_security_context(
                    &pod(json!({"ephemeralContainers": [debugger]}), json!({})),
                    None
                )
                .privileged,
                privileged
            );
        }
    }

    #[test]
    fn default_seccomp_profile_applies_unless_the_container_opts_out() {
        use wire::security_profile::ProfileType::{RuntimeDefault, Unconfined};
        let node = NodeSettings {
            seccomp_default: true,
            ..NodeSettings::default()
        };
        for (context, expected) in [
            ("{}", RuntimeDefault),
            (r#"{"privileged":true}"#, Unconfined),
            (r#"{"seccompProfile":{"type":"Unconfined"}}"#, Unconfined),
        ] {
            let container = Container {
                security_context: serde_json::from_str(context).unwrap(),
                ..Container::default()
            };
            let built = container_security_context(
                &Pod::default(),
                &container,
                &node,
                &PodSettings::default(),
                &wire::Image::default(),
            );
            assert_eq!(built.seccomp.unwrap().profile_type(), expected, "{context}");
        }
    }
}
