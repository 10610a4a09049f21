//! The checks of the Pod Security Standards: one function per check, and a table with the level and
//! the first Kubernetes version of each.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use super::labels::{Level, Standard};
use crate::json::{at, bool_at, go_quote, list_at, map_at, str_at};

/// A check that a pod failed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    /// A short summary (upstream's `ForbiddenReason`).
    pub(super) reason: &'static str,
    /// The offending containers, fields or values; may be empty.
    pub(super) detail: String,
}

type Check = fn(&VersionedPod<'_>) -> Option<Violation>;

/// The levels at which a check applies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum AppliesTo {
    /// Baseline and restricted.
    Baseline,
    /// Baseline, and restricted before this minor version: from then on a restricted check
    /// overrides it.
    BaselineOverriddenSince(u32),
    /// Restricted only.
    Restricted,
}

/// Level, first minor version and check. Violations are reported in this order, which is
/// upstream's: by level, then by check ID.
const CHECKS: &[(AppliesTo, u32, Check)] = &[
    (AppliesTo::Baseline, 0, check_app_armor),
    (
        AppliesTo::BaselineOverriddenSince(22),
        0,
        check_capabilities_baseline,
    ),
    (AppliesTo::Baseline, 0, check_host_namespaces),
    (AppliesTo::BaselineOverriddenSince(0), 0, check_host_path),
    (AppliesTo::Baseline, 0, check_host_ports),
    (AppliesTo::Baseline, 34, check_probe_hosts),
    (AppliesTo::Baseline, 0, check_privileged),
    (
        AppliesTo::BaselineOverriddenSince(35),
        0,
        check_proc_mount_baseline,
    ),
    (AppliesTo::Baseline, 0, check_se_linux),
    (
        AppliesTo::BaselineOverriddenSince(19),
        0,
        check_seccomp_baseline,
    ),
    (AppliesTo::Baseline, 0, check_sysctls),
    (AppliesTo::Baseline, 0, check_host_process),
    (AppliesTo::Restricted, 8, check_privilege_escalation),
    (AppliesTo::Restricted, 22, check_capabilities_restricted),
    (AppliesTo::Restricted, 35, check_proc_mount_restricted),
    (AppliesTo::Restricted, 0, check_volume_types),
    (AppliesTo::Restricted, 0, check_run_as_non_root),
    (AppliesTo::Restricted, 23, check_run_as_user),
    (AppliesTo::Restricted, 19, check_seccomp_restricted),
];

/// A pod or pod template, with the minor version of the standard that it is checked against.
struct VersionedPod<'a> {
    metadata: &'a Value,
    spec: &'a Value,
    minor_version: u32,
}

/// Returns the violations of a standard by a pod or pod template.
pub(super) fn evaluate(pod: &Value, standard: Standard) -> Vec<Violation> {
    let pod = VersionedPod {
        metadata: &pod["metadata"],
        spec: &pod["spec"],
        minor_version: standard.version.unwrap_or(u32::MAX),
    };
    let applies = |applies_to: AppliesTo| match standard.level {
        Level::Privileged => false,
        Level::Baseline => applies_to != AppliesTo::Restricted,
        Level::Restricted => !matches!(
            applies_to,
            AppliesTo::BaselineOverriddenSince(version) if version <= pod.minor_version
        ),
    };
    let checks = CHECKS
        .iter()
        .filter(|(applies_to, since, _)| applies(*applies_to) && *since <= pod.minor_version);
    checks.filter_map(|(.., check)| check(&pod)).collect()
}

impl<'a> VersionedPod<'a> {
    fn containers(&self) -> impl Iterator<Item = &'a Value> + use<'a> {
        let spec = self.spec;
        ["initContainers", "containers", "ephemeralContainers"]
            .into_iter()
            .flat_map(move |list| list_at(spec, &[list]))
    }

    /// Returns the names of the containers that match `predicate`.
    fn containers_where(&self, predicate: impl Fn(&Value) -> bool) -> Vec<&'a str> {
        self.containers()
            .filter(|c| predicate(c))
            .map(|c| str_at(c, &["name"]))
            .collect()
    }

    /// Describes the security contexts that match `predicate`, such as `pod and container "c"`.
    /// Returns an empty string if none does.
    fn describe_setters(&self, predicate: impl Fn(&Value) -> bool) -> String {
        let mut setters = Vec::new();
        if predicate(&self.spec["securityContext"]) {
            setters.push("pod".to_owned());
        }
        let containers = self.containers_where(|c| predicate(&c["securityContext"]));
        if !containers.is_empty() {
            setters.push(noun_with_names("container", &containers));
        }
        setters.join(" and ")
    }

    /// Returns the non-empty strings at `path` in the security contexts of the pod and its
    /// containers.
    fn security_context_values(&self, path: &[&str]) -> BTreeSet<&'a str> {
        let contexts = std::iter::once(self.spec)
            .chain(self.containers())
            .map(|pod_or_container| &pod_or_container["securityContext"]);
        contexts
            .map(|context| str_at(context, path))
            .filter(|text| !text.is_empty())
            .collect()
    }

    /// Returns whether the pod is exempt from Linux-only checks, which Windows pods are since
    /// v1.25.
    fn is_windows(&self) -> bool {
        self.minor_version >= 25 && self.spec["os"]["name"] == "windows"
    }

    /// Returns whether the pod runs in a user namespace, where root is unprivileged on the host.
    /// The standards take this into account since v1.35.
    fn uses_user_namespace(&self) -> bool {
        self.minor_version >= 35 && self.spec["hostUsers"] == false
    }
}

fn join_quoted<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names
        .into_iter()
        .map(go_quote)
        .collect::<Vec<_>>()
        .join(", ")
}

/// Formats a noun with names, such as `container "a"` or `containers "a", "b"`.
fn noun_with_names(noun: &str, names: &[&str]) -> String {
    format!(
        "{noun}{} {}",
        if names.len() == 1 { "" } else { "s" },
        join_quoted(names.iter().copied())
    )
}

/// Returns a violation unless `offenders` is empty.
fn violation_by(
    reason: &'static str,
    offenders: &str,
    describe: impl FnOnce() -> String,
) -> Option<Violation> {
    (!offenders.is_empty()).then(|| Violation {
        reason,
        detail: format!("{offenders} {}", describe()),
    })
}

fn container_violation(
    reason: &'static str,
    names: &[&str],
    describe: impl FnOnce() -> String,
) -> Option<Violation> {
    (!names.is_empty()).then(|| Violation {
        reason,
        detail: format!("{} {}", noun_with_names("container", names), describe()),
    })
}

fn check_app_armor(pod: &VersionedPod<'_>) -> Option<Violation> {
    const ANNOTATION_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";
    let allowed = |kind: &str| ["", "RuntimeDefault", "Localhost"].contains(&kind);
    let kind = |context: &Value| !allowed(str_at(context, &["appArmorProfile", "type"]));
    let is_allowed_annotation = |value: &str| {
        value.is_empty() || value == "runtime/default" || value.starts_with("localhost/")
    };
    let annotations = map_at(pod.metadata, &["annotations"]).into_iter().flatten();
    let annotations: Vec<String> = annotations
        .filter_map(|(key, value)| Some((key, value.as_str()?)))
        .filter(|(key, value)| key.starts_with(ANNOTATION_PREFIX) && !is_allowed_annotation(value))
        .map(|(key, value)| format!("{key}={}", go_quote(value)))
        .collect();
    let mut values: Vec<&str> = pod
        .security_context_values(&["appArmorProfile", "type"])
        .into_iter()
        .filter(|kind| !allowed(kind))
        .collect();
    values.extend(annotations.iter().map(String::as_str));
    let setters = pod.describe_setters(kind);
    let offenders = match (setters.is_empty(), annotations.len()) {
        (_, 0) => setters,
        (no_setters, n) => format!(
            "{setters}{}annotation{}",
            if no_setters { "" } else { " and " },
            if n == 1 { "" } else { "s" }
        ),
    };
    let reason = if values.len() == 1 {
        "forbidden AppArmor profile"
    } else {
        "forbidden AppArmor profiles"
    };
    violation_by(reason, &offenders, || {
        format!(
            "must not set AppArmor profile type to {}",
            join_quoted(values.iter().copied())
        )
    })
}

fn check_host_namespaces(pod: &VersionedPod<'_>) -> Option<Violation> {
    let shared = ["hostNetwork", "hostPID", "hostIPC"]
        .into_iter()
        .filter(|field| bool_at(pod.spec, &[field]));
    let shared: Vec<String> = shared.map(|field| format!("{field}=true")).collect();
    (!shared.is_empty()).then(|| Violation {
        reason: "host namespaces",
        detail: shared.join(", "),
    })
}

fn check_host_ports(pod: &VersionedPod<'_>) -> Option<Violation> {
    let ports = |c: &Value| {
        list_at(c, &["ports"])
            .iter()
            .filter_map(|p| p["hostPort"].as_i64())
            .filter(|n| *n != 0)
            .collect::<Vec<_>>()
    };
    let names = pod.containers_where(|c| !ports(c).is_empty());
    // The ports are sorted as strings, not as numbers.
    let all_ports: BTreeSet<String> = pod
        .containers()
        .flat_map(ports)
        .map(|n| n.to_string())
        .collect();
    container_violation("hostPort", &names, || {
        let verb = if names.len() == 1 { "uses" } else { "use" };
        let plural = if all_ports.len() == 1 { "" } else { "s" };
        format!(
            "{verb} hostPort{plural} {}",
            all_ports
                .iter()
                .map(String::as_str)
                .collect::<Vec<_>>()
                .join(", ")
        )
    })
}

/// Forbids `host` in probes and lifecycle handlers. The node runs them, so they could reach
/// anything that the node can, including its loopback addresses.
fn check_probe_hosts(pod: &VersionedPod<'_>) -> Option<Violation> {
    const HANDLERS: [&[&str]; 5] = [
        &["livenessProbe"],
        &["readinessProbe"],
        &["startupProbe"],
        &["lifecycle", "postStart"],
        &["lifecycle", "preStop"],
    ];
    fn handler_hosts(container: &Value) -> BTreeSet<&str> {
        let handlers = HANDLERS.iter().map(|path| at(container, path));
        let hosts = handlers.flat_map(|handler| {
            ["httpGet", "tcpSocket"].map(|action| str_at(handler, &[action, "host"]))
        });
        hosts.filter(|host| !host.is_empty()).collect()
    }
    let mut names = pod.containers_where(|c| !handler_hosts(c).is_empty());
    names.sort_unstable();
    let all_hosts: BTreeSet<&str> = pod.containers().flat_map(handler_hosts).collect();
    container_violation("probe or lifecycle host", &names, || {
        let verb = if names.len() == 1 { "uses" } else { "use" };
        let plural = if all_hosts.len() == 1 { "" } else { "s" };
        format!(
            "{verb} probe or lifecycle host{plural} {}",
            join_quoted(all_hosts.iter().copied())
        )
    })
}

fn check_privileged(pod: &VersionedPod<'_>) -> Option<Violation> {
    let names = pod.containers_where(|c| bool_at(c, &["securityContext", "privileged"]));
    container_violation("privileged", &names, || {
        "must not set securityContext.privileged=true".into()
    })
}

/// Baseline allows any `procMount` in a user namespace. Restricted does not.
fn check_proc_mount_baseline(pod: &VersionedPod<'_>) -> Option<Violation> {
    if pod.uses_user_namespace() {
        None
    } else {
        check_proc_mount_restricted(pod)
    }
}

fn check_proc_mount_restricted(pod: &VersionedPod<'_>) -> Option<Violation> {
    let is_non_default =
        |c: &Value| !["", "Default"].contains(&str_at(c, &["securityContext", "procMount"]));
    let mount_types = pod.security_context_values(&["procMount"]);
    container_violation("procMount", &pod.containers_where(is_non_default), || {
        let mount_types = mount_types
            .iter()
            .copied()
            .filter(|kind| *kind != "Default");
        format!(
            "must not set securityContext.procMount to {}",
            join_quoted(mount_types)
        )
    })
}

fn check_se_linux(pod: &VersionedPod<'_>) -> Option<Violation> {
    let allowed = |kind: &str| {
        ["", "container_t", "container_init_t", "container_kvm_t"].contains(&kind)
            || kind == "container_engine_t" && pod.minor_version >= 31
    };
    let is_set =
        |context: &Value, field: &str| !str_at(context, &["seLinuxOptions", field]).is_empty();
    let is_forbidden = |context: &Value| {
        !allowed(str_at(context, &["seLinuxOptions", "type"]))
            || is_set(context, "user")
            || is_set(context, "role")
    };
    violation_by(
        "seLinuxOptions",
        &pod.describe_setters(is_forbidden),
        || {
            let types: Vec<&str> = pod
                .security_context_values(&["seLinuxOptions", "type"])
                .into_iter()
                .filter(|kind| !allowed(kind))
                .collect();
            let mut problems = Vec::new();
            if !types.is_empty() {
                problems.push(noun_with_names("type", &types));
            }
            for field in ["user", "role"] {
                if !pod
                    .security_context_values(&["seLinuxOptions", field])
                    .is_empty()
                {
                    problems.push(format!("{field} may not be set"));
                }
            }
            format!(
                "set forbidden securityContext.seLinuxOptions: {}",
                problems.join("; ")
            )
        },
    )
}

/// The sysctls that are isolated per pod, each with the first minor version that allows it.
const SAFE_SYSCTLS: &[(u32, &str)] = &[
    (0, "kernel.shm_rmid_forced"),
    (0, "net.ipv4.ip_local_port_range"),
    (0, "net.ipv4.ip_unprivileged_port_start"),
    (0, "net.ipv4.ping_group_range"),
    (0, "net.ipv4.tcp_syncookies"),
    (27, "net.ipv4.ip_local_reserved_ports"),
    (29, "net.ipv4.tcp_fin_timeout"),
    (29, "net.ipv4.tcp_keepalive_intvl"),
    (29, "net.ipv4.tcp_keepalive_probes"),
    (29, "net.ipv4.tcp_keepalive_time"),
    (32, "net.ipv4.tcp_rmem"),
    (32, "net.ipv4.tcp_wmem"),
    (37, "net.ipv4.tcp_notsent_lowat"),
    (37, "net.ipv4.tcp_slow_start_after_idle"),
];

fn check_sysctls(pod: &VersionedPod<'_>) -> Option<Violation> {
    let allowed = |name: &str| {
        SAFE_SYSCTLS
            .iter()
            .any(|(since, safe)| *safe == name && *since <= pod.minor_version)
    };
    let names = list_at(pod.spec, &["securityContext", "sysctls"])
        .iter()
        .map(|sysctl| str_at(sysctl, &["name"]));
    let names: Vec<&str> = names.filter(|name| !allowed(name)).collect();
    (!names.is_empty()).then(|| Violation {
        reason: "forbidden sysctls",
        detail: names.join(", "),
    })
}

fn check_host_process(pod: &VersionedPod<'_>) -> Option<Violation> {
    let offenders =
        pod.describe_setters(|context| bool_at(context, &["windowsOptions", "hostProcess"]));
    violation_by("hostProcess", &offenders, || {
        "must not set securityContext.windowsOptions.hostProcess=true".into()
    })
}

/// The capabilities that container runtimes grant by default.
const BASELINE_CAPABILITIES: [&str; 13] = [
    "AUDIT_WRITE",
    "CHOWN",
    "DAC_OVERRIDE",
    "FOWNER",
    "FSETID",
    "KILL",
    "MKNOD",
    "NET_BIND_SERVICE",
    "SETFCAP",
    "SETGID",
    "SETPCAP",
    "SETUID",
    "SYS_CHROOT",
];

/// Returns the names of the containers that add capabilities outside `allowed`, and those
/// capabilities.
fn forbidden_capabilities<'a>(
    pod: &VersionedPod<'a>,
    allowed: &[&str],
) -> (Vec<&'a str>, BTreeSet<&'a str>) {
    fn added_by(container: &Value) -> impl Iterator<Item = &str> {
        list_at(container, &["securityContext", "capabilities", "add"])
            .iter()
            .filter_map(Value::as_str)
    }
    let names =
        pod.containers_where(|c| added_by(c).any(|capability| !allowed.contains(&capability)));
    let forbidden = pod
        .containers()
        .flat_map(added_by)
        .filter(|capability| !allowed.contains(capability))
        .collect();
    (names, forbidden)
}

fn check_capabilities_baseline(pod: &VersionedPod<'_>) -> Option<Violation> {
    let (names, forbidden) = forbidden_capabilities(pod, &BASELINE_CAPABILITIES);
    container_violation("non-default capabilities", &names, || {
        format!(
            "must not include {} in securityContext.capabilities.add",
            join_quoted(forbidden.iter().copied())
        )
    })
}

fn check_host_path(pod: &VersionedPod<'_>) -> Option<Violation> {
    let names = list_at(pod.spec, &["volumes"])
        .iter()
        .filter(|v| v["hostPath"].is_object())
        .map(|v| str_at(v, &["name"]));
    let names: Vec<&str> = names.collect();
    (!names.is_empty()).then(|| Violation {
        reason: "hostPath volumes",
        detail: noun_with_names("volume", &names),
    })
}

fn is_allowed_seccomp_type(kind: &str) -> bool {
    ["RuntimeDefault", "Localhost"].contains(&kind)
}

/// Before v1.19, annotations selected the seccomp profile.
fn check_seccomp_baseline(pod: &VersionedPod<'_>) -> Option<Violation> {
    if pod.minor_version >= 19 {
        return check_seccomp_type(pod);
    }
    let container_keys = pod.containers().map(|c| {
        format!(
            "container.seccomp.security.alpha.kubernetes.io/{}",
            str_at(c, &["name"])
        )
    });
    let mut forbidden = BTreeSet::new();
    for key in container_keys.chain(["seccomp.security.alpha.kubernetes.io/pod".to_owned()]) {
        let Some(profile) = pod.metadata["annotations"][&key].as_str() else {
            continue;
        };
        if !matches!(profile, "runtime/default" | "docker/default")
            && !profile.starts_with("localhost/")
        {
            forbidden.insert(format!("{key}={}", go_quote(profile)));
        }
    }
    let plural = if forbidden.len() == 1 { "" } else { "s" };
    let forbidden: Vec<String> = forbidden.into_iter().collect();
    let detail = format!("forbidden annotation{plural} {}", forbidden.join(", "));
    (!forbidden.is_empty()).then_some(Violation {
        reason: "seccompProfile",
        detail,
    })
}

fn check_seccomp_type(pod: &VersionedPod<'_>) -> Option<Violation> {
    let is_forbidden = |context: &Value| {
        context["seccompProfile"].is_object()
            && !is_allowed_seccomp_type(str_at(context, &["seccompProfile", "type"]))
    };
    violation_by(
        "seccompProfile",
        &pod.describe_setters(is_forbidden),
        || {
            let types = pod
                .security_context_values(&["seccompProfile", "type"])
                .into_iter()
                .filter(|kind| !is_allowed_seccomp_type(kind));
            format!(
                "must not set securityContext.seccompProfile.type to {}",
                join_quoted(types)
            )
        },
    )
}

fn check_seccomp_restricted(pod: &VersionedPod<'_>) -> Option<Violation> {
    if pod.is_windows() {
        return None;
    }
    if let Some(violation) = check_seccomp_type(pod) {
        return Some(violation);
    }
    let is_set = |pod_or_container: &Value| {
        is_allowed_seccomp_type(str_at(
            pod_or_container,
            &["securityContext", "seccompProfile", "type"],
        ))
    };
    let names = if is_set(pod.spec) {
        Vec::new()
    } else {
        pod.containers_where(|c| !is_set(c))
    };
    (!names.is_empty()).then(|| Violation {
        reason: "seccompProfile",
        detail: format!(
            "pod or {} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \
             \"Localhost\"",
            noun_with_names("container", &names)
        ),
    })
}

fn check_privilege_escalation(pod: &VersionedPod<'_>) -> Option<Violation> {
    if pod.is_windows() {
        return None;
    }
    let names = pod.containers_where(|c| c["securityContext"]["allowPrivilegeEscalation"] != false);
    container_violation("allowPrivilegeEscalation != false", &names, || {
        "must set securityContext.allowPrivilegeEscalation=false".into()
    })
}

fn check_capabilities_restricted(pod: &VersionedPod<'_>) -> Option<Violation> {
    if pod.is_windows() {
        return None;
    }
    let missing_drop_all = pod.containers_where(|c| {
        !list_at(c, &["securityContext", "capabilities", "drop"])
            .iter()
            .any(|name| name == "ALL")
    });
    let (names, forbidden) = forbidden_capabilities(pod, &["NET_BIND_SERVICE"]);
    let mut details = Vec::new();
    if !missing_drop_all.is_empty() {
        details.push(format!(
            "{} must set securityContext.capabilities.drop=[\"ALL\"]",
            noun_with_names("container", &missing_drop_all)
        ));
    }
    if !names.is_empty() {
        let forbidden = join_quoted(forbidden.iter().copied());
        details.push(format!(
            "{} must not include {forbidden} in securityContext.capabilities.add",
            noun_with_names("container", &names)
        ));
    }
    (!details.is_empty()).then(|| Violation {
        reason: "unrestricted capabilities",
        detail: details.join("; "),
    })
}

const ALLOWED_VOLUME_TYPES: [&str; 9] = [
    "configMap",
    "csi",
    "downwardAPI",
    "emptyDir",
    "ephemeral",
    "image",
    "persistentVolumeClaim",
    "projected",
    "secret",
];

fn check_volume_types(pod: &VersionedPod<'_>) -> Option<Violation> {
    let list = list_at(pod.spec, &["volumes"]);
    let kind = |volume: &Value| {
        let source = volume
            .as_object()
            .into_iter()
            .flatten()
            .find(|(_, source)| source.is_object());
        source.map_or("unknown", |(key, _)| key.as_str()).to_owned()
    };
    let forbidden: Vec<(&str, String)> = list
        .iter()
        .map(|v| (str_at(v, &["name"]), kind(v)))
        .filter(|(_, kind)| !ALLOWED_VOLUME_TYPES.contains(&kind.as_str()))
        .collect();
    let (names, kinds): (Vec<&str>, BTreeSet<&str>) = forbidden
        .iter()
        .map(|(name, kind)| (*name, kind.as_str()))
        .unzip();
    (!names.is_empty()).then(|| {
        let kinds: Vec<&str> = kinds.into_iter().collect();
        let verb = if names.len() == 1 { "uses" } else { "use" };
        Violation {
            reason: "restricted volume types",
            detail: format!(
                "{} {verb} {}",
                noun_with_names("volume", &names),
                noun_with_names("restricted volume type", &kinds)
            ),
        }
    })
}

fn check_run_as_non_root(pod: &VersionedPod<'_>) -> Option<Violation> {
    if pod.uses_user_namespace() {
        return None;
    }
    let offenders = pod.describe_setters(|context| context["runAsNonRoot"] == false);
    let explicit = violation_by("runAsNonRoot != true", &offenders, || {
        "must not set securityContext.runAsNonRoot=false".into()
    });
    if explicit.is_some() {
        return explicit;
    }
    let is_set =
        |pod_or_container: &Value| bool_at(pod_or_container, &["securityContext", "runAsNonRoot"]);
    let names = if is_set(pod.spec) {
        Vec::new()
    } else {
        pod.containers_where(|c| !is_set(c))
    };
    (!names.is_empty()).then(|| Violation {
        reason: "runAsNonRoot != true",
        detail: format!(
            "pod or {} must set securityContext.runAsNonRoot=true",
            noun_with_names("container", &names)
        ),
    })
}

fn check_run_as_user(pod: &VersionedPod<'_>) -> Option<Violation> {
    if pod.uses_user_namespace() {
        return None;
    }
    let offenders = pod.describe_setters(|context| context["runAsUser"].as_i64() == Some(0));
    violation_by("runAsUser=0", &offenders, || {
        "must not set runAsUser=0".into()
    })
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    fn restricted_pod() -> Value {
        json!({
            "metadata": { "name": "p" },
            "spec": {
                "securityContext": {
                    "runAsNonRoot": true,
                    "seccompProfile": { "type": "RuntimeDefault" },
                },
                "containers": [{
                    "name": "c",
                    "securityContext": {
                        "allowPrivilegeEscalation": false,
                        "capabilities": { "drop": ["ALL"] },
                    },
                }],
                "volumes": [{ "name": "v", "emptyDir": {} }],
            },
        })
    }

    fn violation_messages(pod: &Value, level: Level, version: Option<u32>) -> Vec<String> {
        evaluate(pod, Standard { level, version })
            .into_iter()
            .map(|v| format!("{} ({})", v.reason, v.detail))
            .collect()
    }

    #[test]
    fn restricted_accepts_hardened_pod_and_rejects_default_pod() {
        assert_eq!(
            violation_messages(&restricted_pod(), Level::Restricted, None),
            [""; 0]
        );
        let plain = json!({"metadata": {}, "spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
        assert_eq!(violation_messages(&plain, Level::Baseline, None), [""; 0]);
        assert_eq!(
            violation_messages(&plain, Level::Restricted, None),
            [
                "allowPrivilegeEscalation != false (containers \"a\", \"b\" must set \
                 securityContext.allowPrivilegeEscalation=false)",
                "unrestricted capabilities (containers \"a\", \"b\" must set \
                 securityContext.capabilities.drop=[\"ALL\"])",
                "runAsNonRoot != true (pod or containers \"a\", \"b\" must set \
                 securityContext.runAsNonRoot=true)",
                "seccompProfile (pod or containers \"a\", \"b\" must set \
                 securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")",
            ]
        );
        assert_eq!(violation_messages(&plain, Level::Privileged, None), [""; 0]);
    }

    #[test]
    fn each_forbidden_field_is_reported() {
        type Case = (fn(&mut Value), &'static str, bool);
        let cases: &[Case] = &[
            (
                |p| p["spec"]["hostPID"] = json!(true),
                "host namespaces (hostPID=true)",
                true,
            ),
            (
                |p| p["spec"]["containers"][0]["ports"] = json!([{"hostPort": 80}]),
                "hostPort (container \"c\" uses hostPort 80)",
                true,
            ),
            (
                |p| {
                    p["spec"]["containers"][0]["livenessProbe"] =
                        json!({"httpGet": {"host": "10.0.0.1"}})
                },
                "probe or lifecycle host (container \"c\" uses probe or lifecycle host \
                 \"10.0.0.1\")",
                true,
            ),
            (
                |p| p["spec"]["containers"][0]["securityContext"]["privileged"] = json!(true),
                "privileged (container \"c\" must not set securityContext.privileged=true)",
                true,
            ),
            (
                |p| p["spec"]["containers"][0]["securityContext"]["procMount"] = json!("Unmasked"),
                "procMount (container \"c\" must not set securityContext.procMount to \
                 \"Unmasked\")",
                true,
            ),
            (
                |p| {
                    p["spec"]["securityContext"]["seLinuxOptions"] =
                        json!({"type": "x_t", "user": "u"})
                },
                "seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type \"x_t\"; \
                 user may not be set)",
                true,
            ),
            (
                |p| {
                    p["spec"]["securityContext"]["sysctls"] =
                        json!([{"name": "kernel.msgmax"}, {"name": "net.ipv4.tcp_syncookies"}])
                },
                "forbidden sysctls (kernel.msgmax)",
                true,
            ),
            (
                |p| p["spec"]["securityContext"]["windowsOptions"] = json!({"hostProcess": true}),
                "hostProcess (pod must not set securityContext.windowsOptions.hostProcess=true)",
                true,
            ),
            (
                |p| p["spec"]["securityContext"]["appArmorProfile"] = json!({"type": "Unconfined"}),
                "forbidden AppArmor profile (pod must not set AppArmor profile type to \
                 \"Unconfined\")",
                true,
            ),
            (
                |p| {
                    p["spec"]["containers"][0]["securityContext"]["capabilities"]["add"] =
                        json!(["SYS_ADMIN"])
                },
                "unrestricted capabilities (container \"c\" must not include \"SYS_ADMIN\" in \
                 securityContext.capabilities.add)",
                false,
            ),
            (
                |p| p["spec"]["volumes"][0] = json!({"name": "v", "hostPath": {"path": "/"}}),
                "restricted volume types (volume \"v\" uses restricted volume type \"hostPath\")",
                false,
            ),
            (
                |p| p["spec"]["securityContext"]["seccompProfile"]["type"] = json!("Unconfined"),
                "seccompProfile (pod must not set securityContext.seccompProfile.type to \
                 \"Unconfined\")",
                true,
            ),
            (
                |p| p["spec"]["securityContext"]["runAsUser"] = json!(0),
                "runAsUser=0 (pod must not set runAsUser=0)",
                false,
            ),
            (
                |p| p["spec"]["containers"][0]["securityContext"]["runAsNonRoot"] = json!(false),
                "runAsNonRoot != true (container \"c\" must not set \
                 securityContext.runAsNonRoot=false)",
                false,
            ),
        ];
        for (change, expected, at_baseline) in cases {
            let mut pod = restricted_pod();
            change(&mut pod);
            assert_eq!(
                violation_messages(&pod, Level::Restricted, None),
                [*expected]
            );
            let baseline = violation_messages(&pod, Level::Baseline, None);
            assert!(
                if *at_baseline {
                    baseline == [*expected]
                } else {
                    !baseline.contains(&(*expected).to_owned())
                },
                "{baseline:?}"
            );
        }
    }

    #[test]
    fn baseline_reports_its_own_reasons_for_overridden_checks() {
        let mut pod = restricted_pod();
        pod["spec"]["containers"][0]["securityContext"]["capabilities"]["add"] =
            json!(["SYS_ADMIN", "CHOWN"]);
        pod["spec"]["volumes"] = json!([
            { "name": "a", "hostPath": { "path": "/" } },
            { "name": "b", "hostPath": { "path": "/" } },
        ]);
        assert_eq!(
            violation_messages(&pod, Level::Baseline, None),
            [
                "non-default capabilities (container \"c\" must not include \"SYS_ADMIN\" in \
                 securityContext.capabilities.add)",
                "hostPath volumes (volumes \"a\", \"b\")",
            ]
        );
    }

    #[test]
    fn older_version_runs_only_checks_of_that_version() {
        let mut pod = restricted_pod();
        pod["spec"]["securityContext"]["runAsUser"] = json!(0);
        pod["spec"]["securityContext"]["sysctls"] = json!([{"name": "net.ipv4.tcp_rmem"}]);
        assert_eq!(
            violation_messages(&pod, Level::Restricted, Some(22)),
            ["forbidden sysctls (net.ipv4.tcp_rmem)"]
        );
        assert_eq!(violation_messages(&pod, Level::Restricted, None).len(), 1);
        pod["spec"]["hostUsers"] = json!(false);
        assert_eq!(
            violation_messages(&pod, Level::Restricted, None),
            [""; 0],
            "root is allowed in a user namespace"
        );
    }

    fn reasons(pod: &Value, level: Level, minor: u32) -> Vec<&'static str> {
        evaluate(
            pod,
            Standard {
                level,
                version: Some(minor),
            },
        )
        .iter()
        .map(|violation| violation.reason)
        .collect()
    }

    #[test]
    fn restricted_is_at_least_as_strict_as_baseline_at_every_version() {
        let changes: [fn(&mut Value); 4] = [
            |pod| {
                pod["spec"]["containers"][0]["securityContext"]["capabilities"]["add"] =
                    json!(["SYS_ADMIN"])
            },
            |pod| pod["spec"]["containers"][0]["securityContext"]["procMount"] = json!("Unmasked"),
            |pod| pod["spec"]["volumes"][0] = json!({"name": "v", "hostPath": {"path": "/"}}),
            |pod| {
                pod["metadata"]["annotations"] =
                    json!({"seccomp.security.alpha.kubernetes.io/pod": "unconfined"});
                pod["spec"]["securityContext"]["seccompProfile"]["type"] = json!("Unconfined");
            },
        ];
        for change in changes {
            let mut pod = restricted_pod();
            change(&mut pod);
            for minor in 0..=37 {
                assert_eq!(
                    reasons(&pod, Level::Baseline, minor).len(),
                    1,
                    "v1.{minor}: {pod}"
                );
                assert_eq!(
                    reasons(&pod, Level::Restricted, minor).len(),
                    1,
                    "v1.{minor}: {pod}"
                );
            }
        }
    }

    #[test]
    fn proc_mount_in_a_user_namespace_passes_only_baseline_since_1_35() {
        let mut pod = restricted_pod();
        pod["spec"]["hostUsers"] = json!(false);
        pod["spec"]["containers"][0]["securityContext"]["procMount"] = json!("Unmasked");
        assert_eq!(reasons(&pod, Level::Baseline, 34), ["procMount"]);
        assert_eq!(reasons(&pod, Level::Baseline, 35), [""; 0]);
        assert_eq!(reasons(&pod, Level::Restricted, 34), ["procMount"]);
        assert_eq!(reasons(&pod, Level::Restricted, 35), ["procMount"]);
    }

    #[test]
    fn probe_hosts_include_loopback_addresses_since_1_34() {
        let mut pod = restricted_pod();
        pod["spec"]["containers"][0]["readinessProbe"] =
            json!({"tcpSocket": {"host": "127.0.0.1"}});
        pod["spec"]["containers"][0]["lifecycle"] =
            json!({"preStop": {"httpGet": {"host": "::1"}}});
        assert_eq!(reasons(&pod, Level::Baseline, 33), [""; 0]);
        let expected = r#"probe or lifecycle host (container "c" uses probe or lifecycle hosts "127.0.0.1", "::1")"#;
        assert_eq!(
            violation_messages(&pod, Level::Baseline, Some(34)),
            [expected]
        );
    }

    #[test]
    fn seccomp_annotations_are_checked_before_1_19() {
        let mut pod = restricted_pod();
        let key = "container.seccomp.security.alpha.kubernetes.io/c";
        pod["metadata"]["annotations"] = json!({
            key: "unconfined",
            "seccomp.security.alpha.kubernetes.io/pod": "docker/default",
        });
        assert_eq!(
            violation_messages(&pod, Level::Baseline, Some(18)),
            [format!(
                "seccompProfile (forbidden annotation {key}=\"unconfined\")"
            )]
        );
        assert_eq!(reasons(&pod, Level::Baseline, 19), [""; 0]);
    }

    #[test]
    fn violations_are_reported_in_the_order_of_their_check_ids() {
        let pod = json!({
            "spec": {
                "hostIPC": true,
                "hostNetwork": true,
                "volumes": [{ "name": "v", "hostPath": { "path": "/" } }],
                "containers": [{
                    "name": "c",
                    "securityContext": {
                        "privileged": true,
                        "capabilities": { "add": ["NET_RAW"] },
                    },
                }],
            },
        });
        assert_eq!(
            reasons(&pod, Level::Baseline, 36),
            [
                "non-default capabilities",
                "host namespaces",
                "hostPath volumes",
                "privileged"
            ]
        );
        assert_eq!(
            violation_messages(&pod, Level::Baseline, None)[1],
            "host namespaces (hostNetwork=true, hostIPC=true)"
        );
    }
}
