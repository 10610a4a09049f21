//! How the containers of a pod are kept apart from the node and from each other. What a pod asks for reaches the runtime, or the pod is
//! refused: it never runs with less.

use std::path::Path;
use std::sync::LazyLock;

use k8s_openapi::api::core::v1::{AppArmorProfile, Container, Pod, PodSecurityContext, SELinuxOptions, SeccompProfile, SecurityContext};
use kontiki_proto::cri as wire;

use super::env::ConfigProblem;
use super::lifecycle::ephemeral::{ephemerals, target_of};
use super::lifecycle::policy::{RESTART, RESTART_ALL};
use super::lifecycle::seen::PodSeen;
use super::lifecycle::{containers, init_containers, spec};
use super::placement::{NodeSide, Placement};
use super::runtime::Features;
use super::userns;

/// Parts of `/proc` and `/sys` that a container does not get to see, and those that it cannot write.
const MASKED: [&str; 12] = [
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
const READONLY: [&str; 5] = ["/proc/bus", "/proc/fs", "/proc/irq", "/proc/sys", "/proc/sysrq-trigger"];

fn int64(value: Option<i64>) -> Option<wire::Int64Value> {
    value.map(|value| wire::Int64Value { value })
}

/// Counters that tell what other programs compute: those of every processor that this machine has.
pub fn thermal_paths() -> Vec<String> {
    let cpus = std::fs::read_dir("/sys/devices/system/cpu").into_iter().flatten().flatten().map(|e| e.path());
    let paths = cpus.map(|cpu| cpu.join("thermal_throttle")).filter(|path| path.is_dir());
    let mut paths: Vec<String> = paths.map(|path| path.to_string_lossy().into_owned()).collect();
    paths.sort();
    paths
}

fn mapping(first: u32) -> Vec<wire::IdMapping> {
    vec![wire::IdMapping { host_id: first, container_id: 0, length: userns::LENGTH }]
}

/// The namespaces of a pod's sandbox.
pub fn namespaces(pod: &Pod, users: Option<u32>) -> wire::NamespaceOption {
    let spec = spec(pod);
    let node =
        |on: Option<bool>, otherwise: wire::NamespaceMode| i32::from(if on == Some(true) { wire::NamespaceMode::Node } else { otherwise });
    let shared = if spec.share_process_namespace == Some(true) { wire::NamespaceMode::Pod } else { wire::NamespaceMode::Container };
    wire::NamespaceOption {
        network: node(spec.host_network, wire::NamespaceMode::Pod),
        pid: node(spec.host_pid, shared),
        ipc: node(spec.host_ipc, wire::NamespaceMode::Pod),
        userns_options: users.map(|first| wire::UserNamespace {
            mode: wire::NamespaceMode::Pod.into(),
            uids: mapping(first),
            gids: mapping(first),
        }),
        ..Default::default()
    }
}

fn seccomp(profile: Option<&SeccompProfile>, dir: &Path) -> Option<wire::SecurityProfile> {
    use wire::security_profile::ProfileType;
    let (kind, file) = match profile.map(|p| (p.type_.as_str(), p)) {
        Some(("RuntimeDefault", _)) => (ProfileType::RuntimeDefault, String::new()),
        // The runtime knows nothing of the agent's directory.
        Some(("Localhost", p)) => (ProfileType::Localhost, seccomp_file(p, dir)),
        _ => (ProfileType::Unconfined, String::new()),
    };
    Some(wire::SecurityProfile { profile_type: kind.into(), localhost_ref: file })
}

fn seccomp_file(profile: &SeccompProfile, dir: &Path) -> String {
    dir.join(profile.localhost_profile.as_deref().unwrap_or_default()).to_string_lossy().into_owned()
}

fn selinux(options: Option<&SELinuxOptions>) -> Option<wire::SeLinuxOption> {
    let options = options?;
    let word = |value: &Option<String>| value.clone().unwrap_or_default();
    let (user, role, kind, level) = (word(&options.user), word(&options.role), word(&options.type_), word(&options.level));
    Some(wire::SeLinuxOption { user, role, r#type: kind, level })
}

/// The AppArmor profile that a container asks for: its own, its pod's, or the one in the annotation that came before the field.
fn apparmor_of(pod: &Pod, c: &Container) -> Option<AppArmorProfile> {
    let own = c.security_context.as_ref().and_then(|s| s.app_armor_profile.clone());
    let shared = || spec(pod).security_context.as_ref().and_then(|s| s.app_armor_profile.clone());
    let noted = || {
        let key = format!("container.apparmor.security.beta.kubernetes.io/{}", c.name);
        let text = pod.metadata.annotations.as_ref()?.get(&key)?;
        let named = |type_: &str, file: Option<&str>| AppArmorProfile { type_: type_.into(), localhost_profile: file.map(str::to_owned) };
        match text.as_str() {
            "runtime/default" => Some(named("RuntimeDefault", None)),
            "unconfined" => Some(named("Unconfined", None)),
            text => text.strip_prefix("localhost/").map(|file| named("Localhost", Some(file))),
        }
    };
    own.or_else(noted).or_else(shared)
}

fn apparmor(profile: Option<AppArmorProfile>) -> Option<wire::SecurityProfile> {
    use wire::security_profile::ProfileType;
    let profile = profile?;
    let kind = match profile.type_.as_str() {
        "RuntimeDefault" => ProfileType::RuntimeDefault,
        "Localhost" => ProfileType::Localhost,
        _ => ProfileType::Unconfined,
    };
    Some(wire::SecurityProfile { profile_type: kind.into(), localhost_ref: profile.localhost_profile.unwrap_or_default() })
}

/// The kernel chooses its security modules at boot, so `/sys` is read only once.
static APPARMOR: LazyLock<bool> =
    LazyLock::new(|| std::fs::read_to_string("/sys/module/apparmor/parameters/enabled").is_ok_and(|text| text.starts_with('Y')));
static SELINUX: LazyLock<bool> = LazyLock::new(|| Path::new("/sys/fs/selinux/enforce").exists());

/// Whether this machine's kernel confines programs with AppArmor.
pub fn has_apparmor() -> bool {
    *APPARMOR
}

/// Whether this machine's kernel labels programs and files with SELinux.
pub fn has_selinux() -> bool {
    *SELINUX
}

/// What a pod says that means nothing here, and harms nobody by that: Kubernetes passes over it as well. People are told.
pub fn without_effect(pod: &Pod, selinux: bool) -> Vec<String> {
    let spec = spec(pod);
    let shared = spec.security_context.as_ref();
    let own = || init_containers(pod).iter().chain(containers(pod)).filter_map(|c| c.security_context.as_ref());
    let labels = shared.is_some_and(|s| s.se_linux_options.is_some()) || own().any(|s| s.se_linux_options.is_some());
    let windows = shared.is_some_and(|s| s.windows_options.is_some()) || own().any(|s| s.windows_options.is_some());
    let notes = [
        (labels && !selinux, "seLinuxOptions have no effect: the node's kernel does not use SELinux"),
        (windows, "windowsOptions have no effect: the node runs Linux"),
        (spec.scheduling_group.is_some(), "schedulingGroup has no effect: pods are scheduled one by one"),
    ];
    notes.into_iter().filter(|(holds, _)| *holds).map(|(_, note)| note.to_owned()).collect()
}

/// Whether a container of the pod is to be confined by AppArmor.
pub fn wants_apparmor(pod: &Pod) -> bool {
    let all = init_containers(pod).iter().chain(containers(pod));
    all.filter_map(|c| apparmor_of(pod, c)).any(|profile| profile.type_ != "Unconfined")
}

fn groups(security: Option<&PodSecurityContext>) -> Vec<i64> {
    let Some(security) = security else { return Vec::new() };
    security.supplemental_groups.iter().flatten().copied().chain(security.fs_group).collect()
}

/// Whether the pod's processes must have no groups but those that it names.
pub fn wants_strict_groups(pod: &Pod) -> bool {
    let security = spec(pod).security_context.as_ref();
    security.and_then(|s| s.supplemental_groups_policy.as_deref()) == Some("Strict")
}

fn groups_policy(pod: &Pod) -> i32 {
    let strict = wants_strict_groups(pod);
    i32::from(if strict { wire::SupplementalGroupsPolicy::Strict } else { wire::SupplementalGroupsPolicy::Merge })
}

/// Whether a container may do everything.
pub fn is_privileged(c: &Container) -> bool {
    c.security_context.as_ref().and_then(|s| s.privileged) == Some(true)
}

/// What the sandbox of a pod may do.
pub fn of_sandbox(pod: &Pod, users: Option<u32>) -> wire::LinuxSandboxSecurityContext {
    let security = spec(pod).security_context.as_ref();
    let mut all = init_containers(pod).iter().chain(containers(pod));
    // The runtime refuses a privileged container unless the sandbox configuration that is sent with it is privileged.
    let has_privileged_ephemeral = ephemerals(pod).iter().any(|c| c.security_context.as_ref().and_then(|s| s.privileged) == Some(true));
    let user = security.and_then(|s| s.run_as_user);
    wire::LinuxSandboxSecurityContext {
        namespace_options: Some(namespaces(pod, users)),
        selinux_options: selinux(security.and_then(|s| s.se_linux_options.as_ref())),
        run_as_user: int64(user),
        // A runtime takes no group without a user, and the sandbox has no files that a group could matter for.
        run_as_group: int64(security.and_then(|s| s.run_as_group).filter(|_| user.is_some())),
        supplemental_groups: groups(security),
        supplemental_groups_policy: groups_policy(pod),
        privileged: all.any(is_privileged) || has_privileged_ephemeral,
        // Nothing but a pause runs in it, whatever the containers need.
        seccomp: Some(wire::SecurityProfile::default()),
        ..Default::default()
    }
}

/// What a container may do. `image` says who it runs as if nobody else does.
pub fn of_container(pod: &Pod, c: &Container, node: &NodeSide, at: &Placement, image: &wire::Image) -> wire::LinuxContainerSecurityContext {
    let own: Option<&SecurityContext> = c.security_context.as_ref();
    let shared = spec(pod).security_context.as_ref();
    let privileged = is_privileged(c);
    let caps = own.and_then(|s| s.capabilities.as_ref());
    let profile = own.and_then(|s| s.seccomp_profile.as_ref()).or_else(|| shared.and_then(|s| s.seccomp_profile.as_ref()));
    let unmasked = privileged || own.and_then(|s| s.proc_mount.as_deref()) == Some("Unmasked");
    let paths = |list: &[&str]| if unmasked { Vec::new() } else { list.iter().map(|&p| p.to_owned()).collect() };
    let mut masked: Vec<String> = paths(&MASKED);
    masked.extend(node.masked.iter().filter(|_| !unmasked).cloned());
    let group = own.and_then(|s| s.run_as_group).or_else(|| shared.and_then(|s| s.run_as_group));
    let mut user = own.and_then(|s| s.run_as_user).or_else(|| shared.and_then(|s| s.run_as_user));
    let mut name = String::new();
    if user.is_none() && group.is_some() {
        // A runtime takes no group without a user.
        name.clone_from(&image.username);
        user = image.uid.as_ref().map(|uid| uid.value).or_else(|| name.is_empty().then_some(0));
    }
    let mut namespaces = namespaces(pod, at.users);
    if let Some(target) = &at.target {
        (namespaces.pid, namespaces.target_id) = (wire::NamespaceMode::Target.into(), target.clone());
    }
    wire::LinuxContainerSecurityContext {
        capabilities: caps.map(|caps| wire::Capability {
            add_capabilities: caps.add.clone().unwrap_or_default(),
            drop_capabilities: caps.drop.clone().unwrap_or_default(),
            add_ambient_capabilities: Vec::new(),
        }),
        privileged,
        namespace_options: Some(namespaces),
        selinux_options: selinux(
            own.and_then(|s| s.se_linux_options.as_ref()).or_else(|| shared.and_then(|s| s.se_linux_options.as_ref())),
        ),
        run_as_user: int64(user),
        run_as_group: int64(group),
        run_as_username: if user.is_some() { String::new() } else { name },
        readonly_rootfs: own.and_then(|s| s.read_only_root_filesystem) == Some(true),
        supplemental_groups: groups(shared),
        supplemental_groups_policy: groups_policy(pod),
        no_new_privs: own.and_then(|s| s.allow_privilege_escalation) == Some(false),
        masked_paths: masked,
        readonly_paths: paths(&READONLY),
        seccomp: seccomp(profile.filter(|_| !privileged), &node.seccomp_dir),
        apparmor: apparmor(apparmor_of(pod, c)),
        ..Default::default()
    }
}

/// Finishes the mounts of a container: what a read-only one is to its own mounts, and whose files it shows in a user namespace.
///
/// # Errors
/// If a mount has to be read-only all the way down, and the runtime cannot do that.
pub fn finish_mounts(c: &Container, mounts: &mut [wire::Mount], at: &Placement, features: &Features) -> Result<(), ConfigProblem> {
    for asked in c.volume_mounts.iter().flatten() {
        let able = features.recursive_read_only.contains(&at.handler);
        let recursive = match asked.recursive_read_only.as_deref() {
            Some("Enabled") if !able => {
                let why = "recursive read-only mode, but it is not supported by the runtime";
                return Err(ConfigProblem(format!("volume {:?} requested {why}", asked.name)));
            }
            Some("Enabled" | "IfPossible") => able,
            _ => false,
        };
        let path = asked.mount_path.trim_start_matches('/');
        mounts.iter_mut().filter(|m| m.container_path.trim_start_matches('/') == path).for_each(|m| m.recursive_read_only = recursive);
    }
    for mount in mounts {
        if let Some(first) = at.users {
            (mount.uid_mappings, mount.gid_mappings) = (mapping(first), mapping(first));
        }
    }
    Ok(())
}

/// What a container asks for and this agent has not built: it is refused with this, and not run without.
pub fn not_built(c: &Container) -> Option<ConfigProblem> {
    let rule = &c.restart_policy_rules.iter().flatten().find(|rule| rule.action != RESTART && rule.action != RESTART_ALL)?.action;
    let what = format!("the restart rule {rule:?}: only {RESTART:?} and {RESTART_ALL:?} are");
    Some(ConfigProblem(format!("container {} asks for what this node agent does not support, {what}", c.name)))
}

/// Why a container cannot look into another one's processes: the id of the one that it names, or what is wrong with it.
///
/// # Errors
/// The other one does not run.
pub fn target(pod: &Pod, c: &Container, seen: &PodSeen) -> Result<Option<String>, ConfigProblem> {
    let Some(name) = target_of(pod, &c.name) else { return Ok(None) };
    let found = seen.latest(name).filter(|target| target.is_running()).map(|target| target.id.clone());
    found.map(Some).ok_or_else(|| ConfigProblem(format!("unable to find target container {name}")))
}

/// The seccomp profile of the node that a container needs and that is not there.
pub async fn missing_profile(pod: &Pod, c: &Container, dir: &Path) -> Option<ConfigProblem> {
    let own = c.security_context.as_ref().and_then(|s| s.seccomp_profile.as_ref());
    let profile = own.or_else(|| spec(pod).security_context.as_ref()?.seccomp_profile.as_ref())?;
    let file = (profile.type_ == "Localhost").then(|| seccomp_file(profile, dir))?;
    let absent = !is_privileged(c) && !super::blocking::with_path(Path::new(&file), |file| file.is_file()).await;
    absent.then(|| {
        ConfigProblem(format!("seccomp profile {file} is not on this node: profiles of type Localhost are files in this directory"))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn pod(spec: Value, container: Value) -> Pod {
        let (mut spec, mut c) = (spec, container);
        c["name"] = "c".into();
        spec["containers"] = json!([c]);
        serde_json::from_value(json!({"metadata": {"name": "p"}, "spec": spec})).unwrap()
    }

    fn context(pod: &Pod, at: &Placement, image: &wire::Image) -> wire::LinuxContainerSecurityContext {
        let node = NodeSide { seccomp_dir: "/d/seccomp".into(), masked: vec!["/sys/x".into()], ..NodeSide::default() };
        of_container(pod, &containers(pod)[0], &node, at, image)
    }

    fn own(security: Value) -> wire::LinuxContainerSecurityContext {
        context(&pod(json!({}), json!({"securityContext": security})), &Placement::default(), &wire::Image::default())
    }

    #[test]
    fn what_a_pod_asks_for_reaches_the_runtime() {
        let profile = own(json!({"seccompProfile": {"type": "Localhost", "localhostProfile": "profiles/x.json"}})).seccomp.unwrap();
        assert_eq!(profile.localhost_ref, "/d/seccomp/profiles/x.json", "a runtime knows no relative path");
        let apparmor = own(json!({"appArmorProfile": {"type": "Localhost", "localhostProfile": "mine"}})).apparmor.unwrap();
        assert_eq!((apparmor.profile_type, apparmor.localhost_ref.as_str()), (2, "mine"));
        let selinux = own(json!({"seLinuxOptions": {"type": "spc_t", "level": "s0:c1"}})).selinux_options.unwrap();
        assert_eq!((selinux.r#type.as_str(), selinux.level.as_str()), ("spc_t", "s0:c1"));
        let usual = own(json!({}));
        assert!(["/proc/interrupts", "/sys/devices/virtual/powercap", "/sys/x"].iter().all(|p| usual.masked_paths.iter().any(|m| m == p)));
        assert!(
            own(json!({"procMount": "Unmasked"})).masked_paths.is_empty() && own(json!({"privileged": true})).readonly_paths.is_empty()
        );
        let strict = pod(json!({"securityContext": {"supplementalGroupsPolicy": "Strict"}}), json!({}));
        let policy = i32::from(wire::SupplementalGroupsPolicy::Strict);
        assert_eq!(context(&strict, &Placement::default(), &wire::Image::default()).supplemental_groups_policy, policy);
        assert_eq!(of_sandbox(&strict, None).supplemental_groups_policy, policy);
    }

    #[test]
    fn the_annotation_that_came_before_the_field_still_confines() {
        let mut pod = pod(json!({"securityContext": {"appArmorProfile": {"type": "Unconfined"}}}), json!({}));
        assert!(!wants_apparmor(&pod));
        let noted = [("container.apparmor.security.beta.kubernetes.io/c".to_owned(), "localhost/mine".to_owned())];
        pod.metadata.annotations = Some(noted.into());
        assert!(wants_apparmor(&pod));
        assert_eq!(apparmor(apparmor_of(&pod, &containers(&pod)[0])).unwrap().localhost_ref, "mine");
    }

    #[test]
    fn a_group_comes_with_a_user() {
        let image = |uid: Option<i64>, name: &str| wire::Image { uid: int64(uid), username: name.into(), ..Default::default() };
        let run = |security: Value, image: &wire::Image| {
            let c = context(&pod(json!({}), json!({"securityContext": security})), &Placement::default(), image);
            (c.run_as_user.map(|u| u.value), c.run_as_username, c.run_as_group.map(|g| g.value))
        };
        let group = || json!({"runAsGroup": 7});
        assert_eq!(run(group(), &image(Some(5), "")), (Some(5), String::new(), Some(7)));
        assert_eq!(run(group(), &image(None, "nginx")), (None, "nginx".into(), Some(7)));
        assert_eq!(run(group(), &image(None, "")), (Some(0), String::new(), Some(7)));
        assert_eq!(run(json!({}), &image(Some(5), "")), (None, String::new(), None), "the image's own group stays, too");
        let shared = pod(json!({"securityContext": {"runAsGroup": 7}}), json!({}));
        assert_eq!(of_sandbox(&shared, None).run_as_group, None);
    }

    #[test]
    fn a_pod_with_its_own_users_has_its_own_files() {
        let at = Placement { users: Some(userns::LENGTH), target: Some("id".into()), ..Placement::default() };
        let pod = pod(json!({"hostUsers": false}), json!({"volumeMounts": [{"name": "v", "mountPath": "/v"}]}));
        let namespaces = context(&pod, &at, &wire::Image::default()).namespace_options.unwrap();
        assert_eq!(namespaces.userns_options.as_ref().unwrap().uids[0].host_id, 65_536);
        assert_eq!((namespaces.pid(), namespaces.target_id.as_str()), (wire::NamespaceMode::Target, "id"));
        let mut mounts = [wire::Mount { container_path: "/v".into(), ..Default::default() }];
        finish_mounts(&containers(&pod)[0], &mut mounts, &at, &Features::default()).unwrap();
        assert_eq!((mounts[0].uid_mappings[0].host_id, mounts[0].gid_mappings[0].length), (65_536, 65_536));
    }

    #[test]
    fn read_only_all_the_way_down_or_not_at_all() {
        let able = Features { recursive_read_only: [String::new()].into(), ..Features::default() };
        let table = [("Enabled", &able, Some(true)), ("IfPossible", &able, Some(true)), ("Disabled", &able, Some(false))];
        let none = Features::default();
        for (word, features, expected) in table.into_iter().chain([("Enabled", &none, None), ("IfPossible", &none, Some(false))]) {
            let mount = json!({"name": "v", "mountPath": "/v/", "readOnly": true, "recursiveReadOnly": word});
            let pod = pod(json!({}), json!({"volumeMounts": [mount]}));
            let mut mounts = [wire::Mount { container_path: "/v/".into(), ..Default::default() }];
            let done = finish_mounts(&containers(&pod)[0], &mut mounts, &Placement::default(), features);
            assert_eq!(done.ok().map(|()| mounts[0].recursive_read_only), expected, "{word}");
        }
    }

    #[test]
    fn what_is_not_built_is_refused_by_name() {
        let refused = |container: Value| not_built(&containers(&pod(json!({}), container))[0]).map(|e| e.0);
        assert_eq!(refused(json!({})), None);
        assert!(refused(json!({"restartPolicyRules": [{"action": "Terminate"}]})).unwrap().contains("Terminate"));
    }

    #[test]
    fn people_hear_of_what_has_no_effect() {
        let pod = pod(json!({"schedulingGroup": {}}), json!({"securityContext": {"seLinuxOptions": {"type": "spc_t"}}}));
        assert_eq!((without_effect(&pod, false).len(), without_effect(&pod, true).len()), (2, 1));
    }

    #[test]
    fn privileged_ephemeral_container_makes_the_sandbox_configuration_privileged() {
        for privileged in [false, true] {
            let debugger = json!({"name": "debugger", "securityContext": {"privileged": privileged}});
            assert_eq!(of_sandbox(&pod(json!({"ephemeralContainers": [debugger]}), json!({})), None).privileged, privileged);
        }
    }
}
