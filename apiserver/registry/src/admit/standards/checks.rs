//! What the standards check, as a table: a function for each field that matters, with the first release that had the check.

use std::collections::BTreeSet;

use serde_json::Value;

use super::labels::{Level, Standard};
use crate::val::{at, bool_at, go_quote, list_at, map_at, str_at};

/// Something that a pod does and may not.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    /// What, in a few words.
    pub(super) reason: &'static str,
    /// Where; may be empty.
    pub(super) detail: String,
}

type Check = fn(&Pod<'_>) -> Option<Violation>;

/// The levels at which a check applies.
#[derive(Clone, Copy, PartialEq, Eq)]
enum On {
    /// Baseline and restricted.
    Baseline,
    /// Baseline, and restricted before this minor version: from then on a restricted check overrides it.
    BaselineOverriddenSince(u32),
    /// Restricted only.
    Restricted,
}

/// Level, first minor version and check. Violations are reported in this order, which is upstream's: by level, then by check ID.
const CHECKS: &[(On, u32, Check)] = &[
    (On::Baseline, 0, app_armor),
    (On::BaselineOverriddenSince(22), 0, added_capabilities),
    (On::Baseline, 0, host_namespaces),
    (On::BaselineOverriddenSince(0), 0, host_path),
    (On::Baseline, 0, host_ports),
    (On::Baseline, 34, hosts_of_probes),
    (On::Baseline, 0, privileged),
    (On::BaselineOverriddenSince(35), 0, proc_mount_baseline),
    (On::Baseline, 0, se_linux),
    (On::BaselineOverriddenSince(19), 0, seccomp_baseline),
    (On::Baseline, 0, sysctls),
    (On::Baseline, 0, host_process),
    (On::Restricted, 8, escalation),
    (On::Restricted, 22, capabilities),
    (On::Restricted, 35, proc_mount),
    (On::Restricted, 0, volumes),
    (On::Restricted, 0, non_root),
    (On::Restricted, 23, root_user),
    (On::Restricted, 19, seccomp_profile),
];

/// A pod, or a template of one, as of a release.
struct Pod<'a> {
    metadata: &'a Value,
    spec: &'a Value,
    release: u32,
}

/// What a pod, or a template, violates.
pub(super) fn of(pod: &Value, standard: Standard) -> Vec<Violation> {
    let pod = Pod { metadata: &pod["metadata"], spec: &pod["spec"], release: standard.version.unwrap_or(u32::MAX) };
    let applies = |on: On| match standard.level {
        Level::Privileged => false,
        Level::Baseline => on != On::Restricted,
        Level::Restricted => !matches!(on, On::BaselineOverriddenSince(version) if version <= pod.release),
    };
    let checks = CHECKS.iter().filter(|(on, since, _)| applies(*on) && *since <= pod.release);
    checks.filter_map(|(.., check)| check(&pod)).collect()
}

impl<'a> Pod<'a> {
    fn containers(&self) -> impl Iterator<Item = &'a Value> + use<'a> {
        let spec = self.spec;
        ["initContainers", "containers", "ephemeralContainers"].into_iter().flat_map(move |list| list_at(spec, &[list]))
    }

    /// The names of the containers that do something.
    fn that(&self, does: impl Fn(&Value) -> bool) -> Vec<&'a str> {
        self.containers().filter(|c| does(c)).map(|c| str_at(c, &["name"])).collect()
    }

    /// The pod and those of its containers whose security context does something: `pod and container "c"`.
    fn setters(&self, does: impl Fn(&Value) -> bool) -> String {
        let mut setters = Vec::new();
        if does(&self.spec["securityContext"]) {
            setters.push("pod".to_owned());
        }
        let containers = self.that(|c| does(&c["securityContext"]));
        if !containers.is_empty() {
            setters.push(named("container", &containers));
        }
        setters.join(" and ")
    }

    /// Every value at a path below the security contexts of the pod and its containers.
    fn values(&self, path: &[&str]) -> BTreeSet<&'a str> {
        let contexts = std::iter::once(self.spec).chain(self.containers()).map(|holder| &holder["securityContext"]);
        contexts.map(|context| str_at(context, path)).filter(|text| !text.is_empty()).collect()
    }

    fn on_windows(&self) -> bool {
        self.release >= 25 && self.spec["os"]["name"] == "windows"
    }

    /// Who is root in a user namespace is nobody outside of it.
    fn has_own_users(&self) -> bool {
        self.release >= 35 && self.spec["hostUsers"] == false
    }
}

fn quoted<'a>(names: impl IntoIterator<Item = &'a str>) -> String {
    names.into_iter().map(go_quote).collect::<Vec<_>>().join(", ")
}

/// `container "a"`, `containers "a", "b"`.
fn named(what: &str, names: &[&str]) -> String {
    format!("{what}{} {}", if names.len() == 1 { "" } else { "s" }, quoted(names.iter().copied()))
}

/// There is a violation if there is somebody who does it.
fn found(reason: &'static str, by: &str, what: impl FnOnce() -> String) -> Option<Violation> {
    (!by.is_empty()).then(|| Violation { reason, detail: format!("{by} {}", what()) })
}

fn of_containers(reason: &'static str, names: &[&str], what: impl FnOnce() -> String) -> Option<Violation> {
    (!names.is_empty()).then(|| Violation { reason, detail: format!("{} {}", named("container", names), what()) })
}

fn app_armor(pod: &Pod<'_>) -> Option<Violation> {
    const BETA: &str = "container.apparmor.security.beta.kubernetes.io/";
    let allowed = |kind: &str| ["", "RuntimeDefault", "Localhost"].contains(&kind);
    let kind = |context: &Value| !allowed(str_at(context, &["appArmorProfile", "type"]));
    let old = |value: &str| value.is_empty() || value == "runtime/default" || value.starts_with("localhost/");
    let annotations = map_at(pod.metadata, &["annotations"]).into_iter().flatten();
    let annotations: Vec<String> = annotations
        .filter_map(|(key, value)| Some((key, value.as_str()?)))
        .filter(|(key, value)| key.starts_with(BETA) && !old(value))
        .map(|(key, value)| format!("{key}={}", go_quote(value)))
        .collect();
    let mut values: Vec<&str> = pod.values(&["appArmorProfile", "type"]).into_iter().filter(|kind| !allowed(kind)).collect();
    values.extend(annotations.iter().map(String::as_str));
    let setters = pod.setters(kind);
    let by = match (setters.is_empty(), annotations.len()) {
        (_, 0) => setters,
        (none, n) => format!("{setters}{}annotation{}", if none { "" } else { " and " }, if n == 1 { "" } else { "s" }),
    };
    let reason = if values.len() == 1 { "forbidden AppArmor profile" } else { "forbidden AppArmor profiles" };
    found(reason, &by, || format!("must not set AppArmor profile type to {}", quoted(values.iter().copied())))
}

fn host_namespaces(pod: &Pod<'_>) -> Option<Violation> {
    let shared = ["hostNetwork", "hostPID", "hostIPC"].into_iter().filter(|field| bool_at(pod.spec, &[field]));
    let shared: Vec<String> = shared.map(|field| format!("{field}=true")).collect();
    (!shared.is_empty()).then(|| Violation { reason: "host namespaces", detail: shared.join(", ") })
}

fn host_ports(pod: &Pod<'_>) -> Option<Violation> {
    let ports = |c: &Value| list_at(c, &["ports"]).iter().filter_map(|p| p["hostPort"].as_i64()).filter(|n| *n != 0).collect::<Vec<_>>();
    let users = pod.that(|c| !ports(c).is_empty());
    // As texts, and in their order.
    let all: BTreeSet<String> = pod.containers().flat_map(ports).map(|n| n.to_string()).collect();
    of_containers("hostPort", &users, || {
        let (use_, s) = (if users.len() == 1 { "uses" } else { "use" }, if all.len() == 1 { "" } else { "s" });
        format!("{use_} hostPort{s} {}", all.iter().map(String::as_str).collect::<Vec<_>>().join(", "))
    })
}

/// The node runs probes and lifecycle handlers, so any `host` reaches what the node can reach. That includes its loopback addresses.
fn hosts_of_probes(pod: &Pod<'_>) -> Option<Violation> {
    const HANDLERS: [&[&str]; 5] =
        [&["livenessProbe"], &["readinessProbe"], &["startupProbe"], &["lifecycle", "postStart"], &["lifecycle", "preStop"]];
    fn others(container: &Value) -> BTreeSet<&str> {
        let handlers = HANDLERS.iter().map(|path| at(container, path));
        let hosts = handlers.flat_map(|handler| ["httpGet", "tcpSocket"].map(|way| str_at(handler, &[way, "host"])));
        hosts.filter(|host| !host.is_empty()).collect()
    }
    let mut users = pod.that(|c| !others(c).is_empty());
    users.sort_unstable();
    let all: BTreeSet<&str> = pod.containers().flat_map(others).collect();
    of_containers("probe or lifecycle host", &users, || {
        let (use_, s) = (if users.len() == 1 { "uses" } else { "use" }, if all.len() == 1 { "" } else { "s" });
        format!("{use_} probe or lifecycle host{s} {}", quoted(all.iter().copied()))
    })
}

fn privileged(pod: &Pod<'_>) -> Option<Violation> {
    let names = pod.that(|c| bool_at(c, &["securityContext", "privileged"]));
    of_containers("privileged", &names, || "must not set securityContext.privileged=true".into())
}

/// Baseline allows any `procMount` in a user namespace. Restricted does not.
fn proc_mount_baseline(pod: &Pod<'_>) -> Option<Violation> {
    if pod.has_own_users() { None } else { proc_mount(pod) }
}

fn proc_mount(pod: &Pod<'_>) -> Option<Violation> {
    let own = |c: &Value| !["", "Default"].contains(&str_at(c, &["securityContext", "procMount"]));
    let all = pod.values(&["procMount"]);
    of_containers("procMount", &pod.that(own), || {
        let all = all.iter().copied().filter(|kind| *kind != "Default");
        format!("must not set securityContext.procMount to {}", quoted(all))
    })
}

fn se_linux(pod: &Pod<'_>) -> Option<Violation> {
    let allowed = |kind: &str| {
        ["", "container_t", "container_init_t", "container_kvm_t"].contains(&kind) || kind == "container_engine_t" && pod.release >= 31
    };
    let set = |context: &Value, field: &str| !str_at(context, &["seLinuxOptions", field]).is_empty();
    let wrong = |context: &Value| !allowed(str_at(context, &["seLinuxOptions", "type"])) || set(context, "user") || set(context, "role");
    found("seLinuxOptions", &pod.setters(wrong), || {
        let types: Vec<&str> = pod.values(&["seLinuxOptions", "type"]).into_iter().filter(|kind| !allowed(kind)).collect();
        let mut what = Vec::new();
        if !types.is_empty() {
            what.push(named("type", &types));
        }
        for field in ["user", "role"] {
            if !pod.values(&["seLinuxOptions", field]).is_empty() {
                what.push(format!("{field} may not be set"));
            }
        }
        format!("set forbidden securityContext.seLinuxOptions: {}", what.join("; "))
    })
}

/// Settings of the kernel that are a pod's own, and the first release that knew so.
const SYSCTLS: &[(u32, &str)] = &[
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
];

fn sysctls(pod: &Pod<'_>) -> Option<Violation> {
    let allowed = |name: &str| SYSCTLS.iter().any(|(since, safe)| *safe == name && *since <= pod.release);
    let names = list_at(pod.spec, &["securityContext", "sysctls"]).iter().map(|s| str_at(s, &["name"]));
    let names: Vec<&str> = names.filter(|name| !allowed(name)).collect();
    (!names.is_empty()).then(|| Violation { reason: "forbidden sysctls", detail: names.join(", ") })
}

fn host_process(pod: &Pod<'_>) -> Option<Violation> {
    let by = pod.setters(|context| bool_at(context, &["windowsOptions", "hostProcess"]));
    found("hostProcess", &by, || "must not set securityContext.windowsOptions.hostProcess=true".into())
}

/// What runtimes give to containers by themselves.
const USUAL: [&str; 13] = [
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

/// The capabilities that containers add beyond those allowed, and who does.
fn added<'a>(pod: &Pod<'a>, allowed: &[&str]) -> (Vec<&'a str>, BTreeSet<&'a str>) {
    fn add(container: &Value) -> impl Iterator<Item = &str> {
        list_at(container, &["securityContext", "capabilities", "add"]).iter().filter_map(Value::as_str)
    }
    let names = pod.that(|c| add(c).any(|capability| !allowed.contains(&capability)));
    let all = pod.containers().flat_map(add).filter(|capability| !allowed.contains(capability)).collect();
    (names, all)
}

fn added_capabilities(pod: &Pod<'_>) -> Option<Violation> {
    let (names, all) = added(pod, &USUAL);
    of_containers("non-default capabilities", &names, || {
        format!("must not include {} in securityContext.capabilities.add", quoted(all.iter().copied()))
    })
}

fn host_path(pod: &Pod<'_>) -> Option<Violation> {
    let names = list_at(pod.spec, &["volumes"]).iter().filter(|v| v["hostPath"].is_object()).map(|v| str_at(v, &["name"]));
    let names: Vec<&str> = names.collect();
    (!names.is_empty()).then(|| Violation { reason: "hostPath volumes", detail: named("volume", &names) })
}

fn is_profile(kind: &str) -> bool {
    ["RuntimeDefault", "Localhost"].contains(&kind)
}

/// Before v1.19, annotations selected the seccomp profile.
fn seccomp_baseline(pod: &Pod<'_>) -> Option<Violation> {
    if pod.release >= 19 {
        return seccomp(pod);
    }
    let container_keys = pod.containers().map(|c| format!("container.seccomp.security.alpha.kubernetes.io/{}", str_at(c, &["name"])));
    let mut forbidden = BTreeSet::new();
    for key in container_keys.chain(["seccomp.security.alpha.kubernetes.io/pod".to_owned()]) {
        let Some(profile) = pod.metadata["annotations"][&key].as_str() else { continue };
        if !matches!(profile, "runtime/default" | "docker/default") && !profile.starts_with("localhost/") {
            forbidden.insert(format!("{key}={}", go_quote(profile)));
        }
    }
    let plural = if forbidden.len() == 1 { "" } else { "s" };
    let forbidden: Vec<String> = forbidden.into_iter().collect();
    let detail = format!("forbidden annotation{plural} {}", forbidden.join(", "));
    (!forbidden.is_empty()).then_some(Violation { reason: "seccompProfile", detail })
}

fn seccomp(pod: &Pod<'_>) -> Option<Violation> {
    let wrong = |context: &Value| context["seccompProfile"].is_object() && !is_profile(str_at(context, &["seccompProfile", "type"]));
    found("seccompProfile", &pod.setters(wrong), || {
        let all = pod.values(&["seccompProfile", "type"]).into_iter().filter(|kind| !is_profile(kind));
        format!("must not set securityContext.seccompProfile.type to {}", quoted(all))
    })
}

fn seccomp_profile(pod: &Pod<'_>) -> Option<Violation> {
    if pod.on_windows() {
        return None;
    }
    if let Some(violation) = seccomp(pod) {
        return Some(violation);
    }
    let set = |holder: &Value| is_profile(str_at(holder, &["securityContext", "seccompProfile", "type"]));
    let names = if set(pod.spec) { Vec::new() } else { pod.that(|c| !set(c)) };
    (!names.is_empty()).then(|| Violation {
        reason: "seccompProfile",
        detail: format!(
            "pod or {} must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\"",
            named("container", &names)
        ),
    })
}

fn escalation(pod: &Pod<'_>) -> Option<Violation> {
    if pod.on_windows() {
        return None;
    }
    let names = pod.that(|c| c["securityContext"]["allowPrivilegeEscalation"] != false);
    of_containers("allowPrivilegeEscalation != false", &names, || "must set securityContext.allowPrivilegeEscalation=false".into())
}

fn capabilities(pod: &Pod<'_>) -> Option<Violation> {
    if pod.on_windows() {
        return None;
    }
    let keeps = pod.that(|c| !list_at(c, &["securityContext", "capabilities", "drop"]).iter().any(|name| name == "ALL"));
    let (names, all) = added(pod, &["NET_BIND_SERVICE"]);
    let mut details = Vec::new();
    if !keeps.is_empty() {
        details.push(format!("{} must set securityContext.capabilities.drop=[\"ALL\"]", named("container", &keeps)));
    }
    if !names.is_empty() {
        let all = quoted(all.iter().copied());
        details.push(format!("{} must not include {all} in securityContext.capabilities.add", named("container", &names)));
    }
    (!details.is_empty()).then(|| Violation { reason: "unrestricted capabilities", detail: details.join("; ") })
}

const VOLUMES: [&str; 9] =
    ["configMap", "csi", "downwardAPI", "emptyDir", "ephemeral", "image", "persistentVolumeClaim", "projected", "secret"];

fn volumes(pod: &Pod<'_>) -> Option<Violation> {
    let list = list_at(pod.spec, &["volumes"]);
    let kind = |volume: &Value| {
        let source = volume.as_object().into_iter().flatten().find(|(_, source)| source.is_object());
        source.map_or("unknown", |(key, _)| key.as_str()).to_owned()
    };
    let wrong: Vec<(&str, String)> =
        list.iter().map(|v| (str_at(v, &["name"]), kind(v))).filter(|(_, kind)| !VOLUMES.contains(&kind.as_str())).collect();
    let (names, kinds): (Vec<&str>, BTreeSet<&str>) = wrong.iter().map(|(name, kind)| (*name, kind.as_str())).unzip();
    (!names.is_empty()).then(|| {
        let kinds: Vec<&str> = kinds.into_iter().collect();
        let use_ = if names.len() == 1 { "uses" } else { "use" };
        Violation {
            reason: "restricted volume types",
            detail: format!("{} {use_} {}", named("volume", &names), named("restricted volume type", &kinds)),
        }
    })
}

fn non_root(pod: &Pod<'_>) -> Option<Violation> {
    if pod.has_own_users() {
        return None;
    }
    let by = pod.setters(|context| context["runAsNonRoot"] == false);
    let explicit = found("runAsNonRoot != true", &by, || "must not set securityContext.runAsNonRoot=false".into());
    if explicit.is_some() {
        return explicit;
    }
    let set = |holder: &Value| bool_at(holder, &["securityContext", "runAsNonRoot"]);
    let names = if set(pod.spec) { Vec::new() } else { pod.that(|c| !set(c)) };
    (!names.is_empty()).then(|| Violation {
        reason: "runAsNonRoot != true",
        detail: format!("pod or {} must set securityContext.runAsNonRoot=true", named("container", &names)),
    })
}

fn root_user(pod: &Pod<'_>) -> Option<Violation> {
    if pod.has_own_users() {
        return None;
    }
    let by = pod.setters(|context| context["runAsUser"].as_i64() == Some(0));
    found("runAsUser=0", &by, || "must not set runAsUser=0".into())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn careful() -> Value {
        json!({
            "metadata": {"name": "p"},
            "spec": {
                "securityContext": {"runAsNonRoot": true, "seccompProfile": {"type": "RuntimeDefault"}},
                "containers": [{"name": "c", "securityContext": {"allowPrivilegeEscalation": false, "capabilities": {"drop": ["ALL"]}}}],
                "volumes": [{"name": "v", "emptyDir": {}}],
            },
        })
    }

    fn said(pod: &Value, level: Level, version: Option<u32>) -> Vec<String> {
        of(pod, Standard { level, version }).into_iter().map(|v| format!("{} ({})", v.reason, v.detail)).collect()
    }

    #[test]
    fn a_careful_pod_passes_and_a_plain_one_is_told_what_it_lacks() {
        assert_eq!(said(&careful(), Level::Restricted, None), [""; 0]);
        let plain = json!({"metadata": {}, "spec": {"containers": [{"name": "a"}, {"name": "b"}]}});
        assert_eq!(said(&plain, Level::Baseline, None), [""; 0]);
        assert_eq!(
            said(&plain, Level::Restricted, None),
            [
                "allowPrivilegeEscalation != false (containers \"a\", \"b\" must set securityContext.allowPrivilegeEscalation=false)",
                "unrestricted capabilities (containers \"a\", \"b\" must set securityContext.capabilities.drop=[\"ALL\"])",
                "runAsNonRoot != true (pod or containers \"a\", \"b\" must set securityContext.runAsNonRoot=true)",
                "seccompProfile (pod or containers \"a\", \"b\" must set securityContext.seccompProfile.type to \"RuntimeDefault\" or \"Localhost\")",
            ]
        );
        assert_eq!(said(&plain, Level::Privileged, None), [""; 0]);
    }

    #[test]
    fn every_field_that_matters() {
        type Case = (fn(&mut Value), &'static str, bool);
        let cases: &[Case] = &[
            (|p| p["spec"]["hostPID"] = json!(true), "host namespaces (hostPID=true)", true),
            (|p| p["spec"]["containers"][0]["ports"] = json!([{"hostPort": 80}]), "hostPort (container \"c\" uses hostPort 80)", true),
            (
                |p| p["spec"]["containers"][0]["livenessProbe"] = json!({"httpGet": {"host": "10.0.0.1"}}),
                "probe or lifecycle host (container \"c\" uses probe or lifecycle host \"10.0.0.1\")",
                true,
            ),
            (
                |p| p["spec"]["containers"][0]["securityContext"]["privileged"] = json!(true),
                "privileged (container \"c\" must not set securityContext.privileged=true)",
                true,
            ),
            (
                |p| p["spec"]["containers"][0]["securityContext"]["procMount"] = json!("Unmasked"),
                "procMount (container \"c\" must not set securityContext.procMount to \"Unmasked\")",
                true,
            ),
            (
                |p| p["spec"]["securityContext"]["seLinuxOptions"] = json!({"type": "x_t", "user": "u"}),
                "seLinuxOptions (pod set forbidden securityContext.seLinuxOptions: type \"x_t\"; user may not be set)",
                true,
            ),
            (
                |p| p["spec"]["securityContext"]["sysctls"] = json!([{"name": "kernel.msgmax"}, {"name": "net.ipv4.tcp_syncookies"}]),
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
                "forbidden AppArmor profile (pod must not set AppArmor profile type to \"Unconfined\")",
                true,
            ),
            (
                |p| p["spec"]["containers"][0]["securityContext"]["capabilities"]["add"] = json!(["SYS_ADMIN"]),
                "unrestricted capabilities (container \"c\" must not include \"SYS_ADMIN\" in securityContext.capabilities.add)",
                false,
            ),
            (
                |p| p["spec"]["volumes"][0] = json!({"name": "v", "hostPath": {"path": "/"}}),
                "restricted volume types (volume \"v\" uses restricted volume type \"hostPath\")",
                false,
            ),
            (
                |p| p["spec"]["securityContext"]["seccompProfile"]["type"] = json!("Unconfined"),
                "seccompProfile (pod must not set securityContext.seccompProfile.type to \"Unconfined\")",
                true,
            ),
            (|p| p["spec"]["securityContext"]["runAsUser"] = json!(0), "runAsUser=0 (pod must not set runAsUser=0)", false),
            (
                |p| p["spec"]["containers"][0]["securityContext"]["runAsNonRoot"] = json!(false),
                "runAsNonRoot != true (container \"c\" must not set securityContext.runAsNonRoot=false)",
                false,
            ),
        ];
        for (change, want, at_baseline) in cases {
            let mut pod = careful();
            change(&mut pod);
            assert_eq!(said(&pod, Level::Restricted, None), [*want]);
            let baseline = said(&pod, Level::Baseline, None);
            assert!(if *at_baseline { baseline == [*want] } else { !baseline.contains(&(*want).to_owned()) }, "{baseline:?}");
        }
    }

    #[test]
    fn baseline_has_words_of_its_own_for_what_restricted_covers() {
        let mut pod = careful();
        pod["spec"]["containers"][0]["securityContext"]["capabilities"]["add"] = json!(["SYS_ADMIN", "CHOWN"]);
        pod["spec"]["volumes"] = json!([{"name": "a", "hostPath": {"path": "/"}}, {"name": "b", "hostPath": {"path": "/"}}]);
        assert_eq!(
            said(&pod, Level::Baseline, None),
            [
                "non-default capabilities (container \"c\" must not include \"SYS_ADMIN\" in securityContext.capabilities.add)",
                "hostPath volumes (volumes \"a\", \"b\")",
            ]
        );
    }

    #[test]
    fn an_older_standard_checks_what_it_knew() {
        let mut pod = careful();
        pod["spec"]["securityContext"]["runAsUser"] = json!(0);
        pod["spec"]["securityContext"]["sysctls"] = json!([{"name": "net.ipv4.tcp_rmem"}]);
        assert_eq!(said(&pod, Level::Restricted, Some(22)), ["forbidden sysctls (net.ipv4.tcp_rmem)"]);
        assert_eq!(said(&pod, Level::Restricted, None).len(), 1);
        pod["spec"]["hostUsers"] = json!(false);
        assert_eq!(said(&pod, Level::Restricted, None), [""; 0], "root in a user namespace is nobody outside");
    }

    fn reasons(pod: &Value, level: Level, minor: u32) -> Vec<&'static str> {
        of(pod, Standard { level, version: Some(minor) }).iter().map(|violation| violation.reason).collect()
    }

    #[test]
    fn restricted_refuses_whatever_baseline_refuses_at_every_version() {
        let changes: [fn(&mut Value); 4] = [
            |pod| pod["spec"]["containers"][0]["securityContext"]["capabilities"]["add"] = json!(["SYS_ADMIN"]),
            |pod| pod["spec"]["containers"][0]["securityContext"]["procMount"] = json!("Unmasked"),
            |pod| pod["spec"]["volumes"][0] = json!({"name": "v", "hostPath": {"path": "/"}}),
            |pod| {
                pod["metadata"]["annotations"] = json!({"seccomp.security.alpha.kubernetes.io/pod": "unconfined"});
                pod["spec"]["securityContext"]["seccompProfile"]["type"] = json!("Unconfined");
            },
        ];
        for change in changes {
            let mut pod = careful();
            change(&mut pod);
            for minor in 0..=37 {
                assert_eq!(reasons(&pod, Level::Baseline, minor).len(), 1, "v1.{minor}: {pod}");
                assert_eq!(reasons(&pod, Level::Restricted, minor).len(), 1, "v1.{minor}: {pod}");
            }
        }
    }

    #[test]
    fn proc_mount_in_a_user_namespace_passes_only_baseline_since_1_35() {
        let mut pod = careful();
        pod["spec"]["hostUsers"] = json!(false);
        pod["spec"]["containers"][0]["securityContext"]["procMount"] = json!("Unmasked");
        assert_eq!(reasons(&pod, Level::Baseline, 34), ["procMount"]);
        assert_eq!(reasons(&pod, Level::Baseline, 35), [""; 0]);
        assert_eq!(reasons(&pod, Level::Restricted, 34), ["procMount"]);
        assert_eq!(reasons(&pod, Level::Restricted, 35), ["procMount"]);
    }

    #[test]
    fn probe_hosts_include_loopback_addresses_since_1_34() {
        let mut pod = careful();
        pod["spec"]["containers"][0]["readinessProbe"] = json!({"tcpSocket": {"host": "127.0.0.1"}});
        pod["spec"]["containers"][0]["lifecycle"] = json!({"preStop": {"httpGet": {"host": "::1"}}});
        assert_eq!(reasons(&pod, Level::Baseline, 33), [""; 0]);
        let expected = r#"probe or lifecycle host (container "c" uses probe or lifecycle hosts "127.0.0.1", "::1")"#;
        assert_eq!(said(&pod, Level::Baseline, Some(34)), [expected]);
    }

    #[test]
    fn seccomp_annotations_are_checked_before_1_19() {
        let mut pod = careful();
        let key = "container.seccomp.security.alpha.kubernetes.io/c";
        pod["metadata"]["annotations"] = json!({key: "unconfined", "seccomp.security.alpha.kubernetes.io/pod": "docker/default"});
        assert_eq!(said(&pod, Level::Baseline, Some(18)), [format!("seccompProfile (forbidden annotation {key}=\"unconfined\")")]);
        assert_eq!(reasons(&pod, Level::Baseline, 19), [""; 0]);
    }

    #[test]
    fn violations_are_reported_in_the_order_of_their_check_ids() {
        let pod = json!({"spec": {
            "hostIPC": true, "hostNetwork": true,
            "volumes": [{"name": "v", "hostPath": {"path": "/"}}],
            "containers": [{"name": "c", "securityContext": {"privileged": true, "capabilities": {"add": ["NET_RAW"]}}}],
        }});
        assert_eq!(reasons(&pod, Level::Baseline, 36), ["non-default capabilities", "host namespaces", "hostPath volumes", "privileged"]);
        assert_eq!(said(&pod, Level::Baseline, None)[1], "host namespaces (hostNetwork=true, hostIPC=true)");
    }
}
