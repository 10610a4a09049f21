//! Validation of pod and container security contexts, sysctls, seccomp and AppArmor profiles, and
//! OS-specific restrictions.

use std::collections::BTreeSet;

use kontiki_tree::{Map, Value};

use super::paths::validate_local_descending_path;
use crate::field::{Errors, Path};
use crate::json::{map_at, str_at};
use crate::validation::field_value::FieldValue;

const CONTAINER_LISTS: [&str; 3] = ["initContainers", "containers", "ephemeralContainers"];

/// Returns the init, regular and ephemeral containers, in the order in which upstream visits them.
pub(super) fn all_containers<'a>(spec: &FieldValue<'a>) -> impl Iterator<Item = FieldValue<'a>> {
    CONTAINER_LISTS
        .map(|l| spec.get(l))
        .into_iter()
        .flat_map(|l| l.items())
}

/// Validates user and group IDs, which must fit in 31 bits.
fn validate_unix_ids(context: &FieldValue<'_>, fields: &[&str], errors: &mut Errors) {
    fields
        .iter()
        .for_each(|f| context.get(f).check_range(errors, 0, i64::from(i32::MAX)));
}

pub fn validate_pod_security_context(spec: &FieldValue<'_>, errors: &mut Errors) {
    let context = spec.get("securityContext");
    validate_unix_ids(&context, &["fsGroup", "runAsUser", "runAsGroup"], errors);
    context
        .get("supplementalGroups")
        .items()
        .for_each(|g| g.check_range(errors, 0, i64::from(i32::MAX)));
    if spec.get("shareProcessNamespace").is_true() && spec.get("hostPID").is_true() {
        let path = context.path.child("shareProcessNamespace");
        errors.invalid(
            &path,
            true,
            "ShareProcessNamespace and HostPID cannot both be enabled",
        );
    }
    validate_sysctls(spec, &context.get("sysctls"), errors);
    context
        .get("fsGroupChangePolicy")
        .check_one_of_if_set(errors, &["Always", "OnRootMismatch"]);
    validate_seccomp_profile(&context.get("seccompProfile"), errors);
    validate_app_armor_profile(&context.get("appArmorProfile"), errors);
    context
        .get("supplementalGroupsPolicy")
        .check_one_of_if_set(errors, &["Merge", "Strict"]);
    context
        .get("seLinuxChangePolicy")
        .check_one_of_if_set(errors, &["MountOption", "Recursive"]);
}

/// Validates a container's security context. `uses_host_users` is true if the pod runs in the
/// host's user namespace.
pub fn validate_container_security_context(
    context: &FieldValue<'_>,
    uses_host_users: bool,
    errors: &mut Errors,
) {
    validate_unix_ids(context, &["runAsUser", "runAsGroup"], errors);
    let proc_mount = context.get("procMount");
    proc_mount.check_one_of_if_set(errors, &["Default", "Unmasked"]);
    if uses_host_users && proc_mount.text() == "Unmasked" {
        proc_mount.invalid(errors, "`hostUsers` must be false to use `Unmasked`");
    }
    validate_seccomp_profile(&context.get("seccompProfile"), errors);
    if *context.get("allowPrivilegeEscalation").value == Value::Bool(false) {
        if context.get("privileged").is_true() {
            context.invalid(
                errors,
                "cannot set `allowPrivilegeEscalation` to false and `privileged` to true",
            );
        }
        if context
            .get("capabilities")
            .get("add")
            .list()
            .iter()
            .any(|c| c == "CAP_SYS_ADMIN")
        {
            context.invalid(
                errors,
                "cannot set `allowPrivilegeEscalation` to false and \
                `capabilities.Add` CAP_SYS_ADMIN",
            );
        }
    }
    validate_app_armor_profile(&context.get("appArmorProfile"), errors);
}

/// Rejects host namespaces in a pod that has its own user namespace (`hostUsers: false`).
pub fn validate_host_users(spec: &FieldValue<'_>, errors: &mut Errors) {
    if *spec.get("hostUsers").value != Value::Bool(false) {
        return;
    }
    for (field, reported_field) in [
        ("hostNetwork", "hostNetwork"),
        ("hostPID", "HostPID"),
        ("hostIPC", "HostIPC"),
    ] {
        if spec.get(field).is_true() {
            errors.forbidden(
                &spec.path.child(reported_field),
                "when `hostUsers` is false",
            );
        }
    }
}

const SYSCTL_PATTERN: &str =
    "^([a-z0-9]([-_a-z0-9]*[a-z0-9])?[\\./])*[a-z0-9]([-_a-z0-9]*[a-z0-9])?$";
const MAX_SYSCTL_NAME_LEN: usize = 253;
/// Prefixes of the sysctls that belong to the IPC namespace.
const IPC_SYSCTL_PREFIXES: &[&str] = &[
    "kernel.sem",
    "kernel.shmall",
    "kernel.shmmax",
    "kernel.shmmni",
    "kernel.shm_rmid_forced",
    "kernel.msg",
    "fs.mqueue.",
];

fn is_valid_sysctl_name(name: &str) -> bool {
    let is_alphanumeric = |byte: &u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
    let is_segment = |segment: &str| {
        let bytes = segment.as_bytes();
        bytes.first().is_some_and(is_alphanumeric)
            && bytes.last().is_some_and(is_alphanumeric)
            && bytes
                .iter()
                .all(|c| is_alphanumeric(c) || matches!(c, b'-' | b'_'))
    };
    name.len() <= MAX_SYSCTL_NAME_LEN && name.split(['.', '/']).all(is_segment)
}

fn validate_sysctls(spec: &FieldValue<'_>, list: &FieldValue<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for name in list.items().map(|s| s.get("name")) {
        if name.check_required(errors) {
            if !is_valid_sysctl_name(name.text()) {
                name.invalid(
                    errors,
                    format!(
                        "must have at most {MAX_SYSCTL_NAME_LEN} characters \
                    and match regex {SYSCTL_PATTERN}"
                    ),
                );
            } else if !seen.insert(name.text()) {
                name.duplicate(errors);
            }
        }
        // Names may be written with slashes, as in /proc/sys.
        let dotted = name.text().replace('/', ".");
        let is_ipc = IPC_SYSCTL_PREFIXES.iter().any(|p| dotted.starts_with(p));
        if dotted.starts_with("net.") && spec.get("hostNetwork").is_true() {
            name.invalid(errors, "may not be specified when 'hostNetwork' is true");
        } else if is_ipc && spec.get("hostIPC").is_true() {
            name.invalid(errors, "may not be specified when 'hostIPC' is true");
        }
    }
}

const PROFILE_TYPES: &[&str] = &["Localhost", "RuntimeDefault", "Unconfined"];

fn validate_seccomp_profile(profile: &FieldValue<'_>, errors: &mut Errors) {
    if !profile.is_set() {
        return;
    }
    let profile_type = profile.get("type");
    let localhost_profile = profile.get("localhostProfile");
    match profile_type.text() {
        "" => profile_type.required(errors, "type is required when seccompProfile is set"),
        _ => profile_type.check_one_of(errors, PROFILE_TYPES),
    }
    match (
        profile_type.text() == "Localhost",
        localhost_profile.is_set(),
    ) {
        (true, false) => {
            localhost_profile.required(errors, "must be set when seccomp type is Localhost")
        }
        (true, true) => validate_local_descending_path(&localhost_profile, errors),
        (false, true) => errors.invalid(
            &localhost_profile.path,
            profile.value.clone(),
            "can only be set when seccomp type is Localhost",
        ),
        (false, false) => {}
    }
}

/// The longest path that Linux accepts.
const MAX_PATH_BYTES: usize = 4095;

pub(crate) fn validate_app_armor_profile(profile: &FieldValue<'_>, errors: &mut Errors) {
    if !profile.is_set() {
        return;
    }
    let profile_type = profile.get("type");
    let localhost_profile = profile.get("localhostProfile");
    match profile_type.text() {
        "Localhost" => {
            let text = localhost_profile.text();
            if text.trim() != text {
                localhost_profile.invalid(errors, "must not be padded with whitespace");
            } else if text.is_empty() {
                localhost_profile.required(errors, "must be set when AppArmor type is Localhost");
            }
            if text.len() > MAX_PATH_BYTES {
                errors.too_long(&localhost_profile.path, MAX_PATH_BYTES);
            }
        }
        "" => profile_type.required(errors, "type is required when appArmorProfile is set"),
        "RuntimeDefault" | "Unconfined" if localhost_profile.is_set() => {
            localhost_profile.invalid(errors, "can only be set when AppArmor type is Localhost")
        }
        _ => profile_type.check_one_of(errors, PROFILE_TYPES),
    }
}

/// The deprecated annotation for a pod's seccomp profile.
pub const SECCOMP_POD_ANNOTATION: &str = "seccomp.security.alpha.kubernetes.io/pod";
/// Prefix of the deprecated annotation for a container's seccomp profile. The container name
/// follows.
pub const SECCOMP_ANNOTATION_PREFIX: &str = "container.seccomp.security.alpha.kubernetes.io/";
/// Prefix of the deprecated annotation for a container's AppArmor profile. The container name
/// follows.
pub const APP_ARMOR_ANNOTATION_PREFIX: &str = "container.apparmor.security.beta.kubernetes.io/";

/// Validates the deprecated seccomp and AppArmor annotations, which security context fields have
/// replaced.
pub fn validate_profile_annotations(
    annotation_map: &Map,
    spec: &FieldValue<'_>,
    path: &Path,
    errors: &mut Errors,
) {
    for (key, value) in annotation_map {
        let profile = value.as_str().unwrap_or("");
        if key == SECCOMP_POD_ANNOTATION || key.starts_with(SECCOMP_ANNOTATION_PREFIX) {
            let localhost_profile = profile.strip_prefix("localhost/");
            if !["runtime/default", "docker/default", "unconfined"].contains(&profile)
                && localhost_profile.is_none()
            {
                errors.invalid(&path.child(key), profile, "must be a valid seccomp profile");
            }
        } else if let Some(container) = key.strip_prefix(APP_ARMOR_ANNOTATION_PREFIX) {
            if !all_containers(spec).any(|c| c.get("name").text() == container) {
                errors.invalid(&path.key(key), container, "container not found");
            }
            if !["", "runtime/default", "unconfined"].contains(&profile)
                && !profile.starts_with("localhost/")
            {
                let detail = format!(
                    "invalid AppArmor profile name: {}",
                    crate::json::go_quote(profile)
                );
                errors.invalid(&path.key(key), profile, detail);
            }
        }
    }
}

/// Validates on create that each deprecated profile annotation matches the corresponding field.
pub fn validate_annotations_match_fields(meta: &Value, spec: &FieldValue<'_>, errors: &mut Errors) {
    let Some(annotation_map) = map_at(meta, &["annotations"]) else {
        return;
    };
    let context = spec.get("securityContext");
    validate_annotation_matches_profile(
        "seccomp",
        annotation_map.get(SECCOMP_POD_ANNOTATION),
        &context.get("seccompProfile"),
        errors,
    );
    for container in all_containers(spec) {
        let name = container.get("name").text();
        let container_context = container.get("securityContext");
        validate_annotation_matches_profile(
            "seccomp",
            annotation_map.get(&format!("{SECCOMP_ANNOTATION_PREFIX}{name}")),
            &container_context.get("seccompProfile"),
            errors,
        );
        let profile = container_context.get("appArmorProfile");
        let effective_profile = if profile.is_set() {
            profile.value
        } else {
            context.get("appArmorProfile").value
        };
        validate_annotation_matches_profile(
            "apparmor",
            annotation_map.get(&format!("{APP_ARMOR_ANNOTATION_PREFIX}{name}")),
            &FieldValue::new(effective_profile, profile.path),
            errors,
        );
    }
}

fn validate_annotation_matches_profile(
    mechanism: &str,
    annotation: Option<&Value>,
    profile: &FieldValue<'_>,
    errors: &mut Errors,
) {
    let Some(text) = annotation
        .and_then(Value::as_str)
        .filter(|_| profile.is_set())
    else {
        return;
    };
    let is_same_type = match profile.get("type").text() {
        "Unconfined" => text == "unconfined",
        "RuntimeDefault" => {
            text == "runtime/default" || (mechanism == "seccomp" && text == "docker/default")
        }
        "Localhost" => text.starts_with("localhost/"),
        _ => true,
    };
    if !is_same_type {
        profile.get("type").forbidden(
            errors,
            &format!("{mechanism} type in annotation and field must match"),
        );
    } else if text
        .strip_prefix("localhost/")
        .is_some_and(|t| t != str_at(profile.value, &["localhostProfile"]))
    {
        profile.get("localhostProfile").forbidden(
            errors,
            &format!("{mechanism} profile in annotation and field must match"),
        );
    }
}

/// Fields of the pod spec and of security contexts that a Windows pod must not set.
const LINUX_ONLY_SPEC_FIELDS: &[&str] =
    &["hostUsers", "hostPID", "hostIPC", "shareProcessNamespace"];
const LINUX_ONLY_POD_CONTEXT_FIELDS: &[&str] = &[
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "fsGroup",
    "fsGroupChangePolicy",
    "sysctls",
    "runAsUser",
    "runAsGroup",
    "supplementalGroups",
    "supplementalGroupsPolicy",
    "seLinuxChangePolicy",
];
const LINUX_ONLY_CONTAINER_CONTEXT_FIELDS: &[&str] = &[
    "appArmorProfile",
    "seLinuxOptions",
    "seccompProfile",
    "capabilities",
    "readOnlyRootFilesystem",
    "privileged",
    "allowPrivilegeEscalation",
    "procMount",
    "runAsUser",
    "runAsGroup",
];

/// Validates `spec.os`, and rejects the fields that do not apply to that operating system.
pub fn validate_os(spec: &FieldValue<'_>, errors: &mut Errors) {
    let os = spec.get("os");
    if !os.is_set() {
        return;
    }
    let forbid = |parent: &FieldValue<'_>, fields: &[&str], detail: &str, errors: &mut Errors| {
        fields
            .iter()
            .map(|f| parent.get(f))
            .filter(FieldValue::is_set)
            .for_each(|f| f.forbidden(errors, detail));
    };
    let context = spec.get("securityContext");
    match os.get("name").text() {
        "" => os.get("name").required(errors, "cannot be empty"),
        "linux" => {
            let detail = "windows options cannot be set for a linux pod";
            forbid(&context, &["windowsOptions"], detail, errors);
            all_containers(spec).for_each(|c| {
                forbid(
                    &c.get("securityContext"),
                    &["windowsOptions"],
                    detail,
                    errors,
                )
            });
        }
        "windows" => {
            let detail = "cannot be set for a windows pod";
            forbid(spec, LINUX_ONLY_SPEC_FIELDS, detail, errors);
            forbid(&context, LINUX_ONLY_POD_CONTEXT_FIELDS, detail, errors);
            all_containers(spec).for_each(|c| {
                forbid(
                    &c.get("securityContext"),
                    LINUX_ONLY_CONTAINER_CONTEXT_FIELDS,
                    detail,
                    errors,
                )
            });
        }
        other => errors.unsupported(&os.path, other, &["linux", "windows"]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sysctl_name_format_is_validated() {
        for good in [
            "net.ipv4.tcp_syncookies",
            "kernel.shm_rmid_forced",
            "net/ipv4/conf/eth0.5/x",
            "a",
        ] {
            assert!(is_valid_sysctl_name(good), "{good}");
        }
        for bad in [
            "",
            "net..x",
            "Net.x",
            "net.x.",
            "net.x_",
            ".net",
            &"a".repeat(254),
        ] {
            assert!(!is_valid_sysctl_name(bad), "{bad}");
        }
    }
}
