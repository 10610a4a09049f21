//! Validation of regular, init and ephemeral containers.

use std::collections::BTreeSet;

use super::{DeclaredNames, SpecOwner, env, handlers, mounts, resources, security};
use crate::field::Errors;
use crate::json::is_semantically_empty;
use crate::validation::field_value::FieldValue;
use crate::validation::names;

/// Validates the regular, init and ephemeral containers of a pod spec.
pub fn validate_containers(
    spec: &FieldValue<'_>,
    declared: &DeclaredNames<'_>,
    owner: SpecOwner<'_>,
    errors: &mut Errors,
) {
    let regular = spec.get("containers");
    let init = spec.get("initContainers");
    if regular.list().is_empty() {
        regular.required(errors, "");
    }
    let grace_period = spec.get("terminationGracePeriodSeconds").int();
    let mut seen_names = BTreeSet::new();
    for container in regular.items() {
        validate_container_common(&container, spec, declared, errors);
        validate_unique_name(&container, &mut seen_names, errors);
        handlers::validate_probes_and_hooks(&container, grace_period, errors);
        validate_restart_policy(&container, errors);
    }
    validate_host_port_conflicts(regular.items(), errors);
    for container in init.items() {
        validate_container_common(&container, spec, declared, errors);
        validate_restart_policy(&container, errors);
        validate_unique_name(&container, &mut seen_names, errors);
        validate_host_port_conflicts(std::iter::once(container.clone()), errors);
        if container.get("restartPolicy").text() == "Always" {
            handlers::validate_probes_and_hooks(&container, grace_period, errors);
        } else {
            validate_init_resize_policy(&container, errors);
            for field in [
                "lifecycle",
                "livenessProbe",
                "readinessProbe",
                "startupProbe",
            ]
            .map(|f| container.get(f))
            .iter()
            .filter(|f| f.is_set())
            {
                field.forbidden(
                    errors,
                    "may not be set for init containers without restartPolicy=Always",
                );
            }
        }
    }
    validate_ephemeral_containers(spec, declared, &mut seen_names, errors);
    if spec.get("hostNetwork").is_true() {
        validate_host_network_ports(&regular, owner.is_pod, errors);
    }
}

/// An init container that runs to completion cannot be restarted for a resize.
fn validate_init_resize_policy(container: &FieldValue<'_>, errors: &mut Errors) {
    for policy in container
        .get("resizePolicy")
        .items()
        .map(|p| p.get("restartPolicy"))
        .filter(|p| p.text() == "RestartContainer")
    {
        policy.invalid(
            errors,
            "must not be set to 'RestartContainer' for non-sidecar initContainers",
        );
    }
}

/// Validates a container's `restartPolicy` and its `restartPolicyRules`, which take precedence over
/// the policy.
fn validate_restart_policy(container: &FieldValue<'_>, errors: &mut Errors) {
    let policy = container.get("restartPolicy");
    let rules = container.get("restartPolicyRules");
    policy.check_one_of_if_set(errors, &["Always", "Never", "OnFailure"]);
    if !policy.is_set() && !rules.list().is_empty() {
        policy.required(
            errors,
            "must specify restartPolicy when restart rules are used",
        );
    }
    rules.check_max_items(errors, 20);
    for rule in rules.items() {
        rule.get("action")
            .check_one_of(errors, &["Restart", "RestartAllContainers"]);
        let exit_codes = rule.get("exitCodes");
        if exit_codes.is_set() {
            exit_codes
                .get("operator")
                .check_one_of(errors, &["In", "NotIn"]);
            exit_codes.get("values").check_max_items(errors, 255);
        } else {
            exit_codes.required(errors, "must be specified");
        }
    }
}

fn validate_unique_name<'a>(
    container: &FieldValue<'a>,
    seen_names: &mut BTreeSet<&'a str>,
    errors: &mut Errors,
) {
    let name = container.get("name");
    if !name.text().is_empty() && !seen_names.insert(name.text()) {
        name.duplicate(errors);
    }
}

/// Fields that an ephemeral container may have.
const EPHEMERAL_CONTAINER_FIELDS: &[&str] = &[
    "name",
    "image",
    "command",
    "args",
    "workingDir",
    "envFrom",
    "env",
    "volumeMounts",
    "volumeDevices",
    "terminationMessagePath",
    "terminationMessagePolicy",
    "imagePullPolicy",
    "securityContext",
    "stdin",
    "stdinOnce",
    "tty",
    "targetContainerName",
];

fn validate_ephemeral_containers<'a>(
    spec: &FieldValue<'a>,
    declared: &DeclaredNames<'_>,
    seen_names: &mut BTreeSet<&'a str>,
    errors: &mut Errors,
) {
    let non_ephemeral_names = seen_names.clone();
    for container in spec.get("ephemeralContainers").items() {
        validate_container_common(&container, spec, declared, errors);
        validate_image_is_trimmed(&container, errors);
        validate_unique_name(&container, seen_names, errors);
        let target = container.get("targetContainerName");
        if !target.text().is_empty() && !non_ephemeral_names.contains(target.text()) {
            errors.not_found(&target.path, target.text());
        }
        for (field, _) in container.map().into_iter().flatten().filter(|(k, v)| {
            !EPHEMERAL_CONTAINER_FIELDS.contains(&k.as_str()) && !is_semantically_empty(v)
        }) {
            container
                .get(field)
                .forbidden(errors, "cannot be set for an Ephemeral Container");
        }
        for mount in container.get("volumeMounts").items() {
            for path in ["subPath", "subPathExpr"]
                .map(|f| mount.get(f))
                .iter()
                .filter(|p| !p.text().is_empty())
            {
                path.forbidden(errors, "cannot be set for an Ephemeral Container");
            }
        }
    }
}

/// Rejects whitespace around an image name. Templates are exempt, because their image may be a
/// placeholder.
pub fn validate_image_is_trimmed(container: &FieldValue<'_>, errors: &mut Errors) {
    let image = container.get("image");
    if image.text().trim() != image.text() {
        image.invalid(errors, "must not have leading or trailing whitespace");
    }
}

fn validate_container_common(
    container: &FieldValue<'_>,
    spec: &FieldValue<'_>,
    declared: &DeclaredNames<'_>,
    errors: &mut Errors,
) {
    container
        .get("name")
        .check_required_format(errors, names::dns1123_label);
    container.get("image").check_required(errors);
    container
        .get("terminationMessagePolicy")
        .check_one_of(errors, &["File", "FallbackToLogsOnError"]);
    validate_ports(&container.get("ports"), errors);
    env::validate_env(container, &declared.volumes, errors);
    mounts::validate_mounts_and_devices(container, &declared.volumes, errors);
    container
        .get("imagePullPolicy")
        .check_one_of(errors, &["Always", "IfNotPresent", "Never"]);
    resources::validate_container_resources(
        &container.get("resources"),
        &declared.resource_claims,
        errors,
    );
    validate_resize_policy(
        &container.get("resizePolicy"),
        spec.get("restartPolicy").text(),
        errors,
    );
    security::validate_container_security_context(
        &container.get("securityContext"),
        spec.get("hostUsers").value != &kontiki_tree::Value::Bool(false),
        errors,
    );
}

pub const PROTOCOLS: &[&str] = &["SCTP", "TCP", "UDP"];

fn validate_ports(ports: &FieldValue<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for port in ports.items() {
        let name = port.get("name");
        if !name.text().is_empty() {
            let details = names::port_name(name.text());
            if details.is_empty() && !seen.insert(name.text()) {
                name.duplicate(errors);
            }
            details
                .into_iter()
                .for_each(|detail| name.invalid(errors, detail));
        }
        let container_port = port.get("containerPort");
        let host_port = port.get("hostPort");
        if container_port.int().unwrap_or(0) == 0 {
            container_port.required(errors, "")
        } else {
            container_port.check_port(errors)
        }
        if host_port.int().unwrap_or(0) != 0 {
            host_port.check_port(errors);
        }
        port.get("protocol").check_one_of(errors, PROTOCOLS);
    }
}

/// Rejects a host port that is used twice among containers that run at the same time.
fn validate_host_port_conflicts<'a>(
    containers: impl Iterator<Item = FieldValue<'a>>,
    errors: &mut Errors,
) {
    let mut seen = BTreeSet::new();
    for port in containers.flat_map(|container| container.get("ports").items()) {
        let host_port = port.get("hostPort");
        let Some(number) = host_port.int().filter(|number| *number != 0) else {
            continue;
        };
        let key = format!(
            "{}/{}/{number}",
            port.get("protocol").text(),
            port.get("hostIP").text()
        );
        if !seen.insert(key.clone()) {
            errors.duplicate(&host_port.path, key);
        }
    }
}

/// Validates that `hostPort` equals `containerPort` in a `hostNetwork` pod. A template may leave
/// `hostPort` unset.
fn validate_host_network_ports(containers: &FieldValue<'_>, is_pod: bool, errors: &mut Errors) {
    for port in containers
        .items()
        .flat_map(|container| container.get("ports").items())
    {
        let container_port = port.get("containerPort").int().unwrap_or(0);
        let host_port = port.get("hostPort").int().unwrap_or(0);
        if (is_pod || host_port != 0) && host_port != container_port {
            errors.invalid(
                &port.path.child("hostPort"),
                host_port,
                "must match `containerPort` when `hostNetwork` is true",
            );
        }
    }
}

fn validate_resize_policy(list: &FieldValue<'_>, pod_restart_policy: &str, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for entry in list.items() {
        let name = entry.get("resourceName");
        let policy = entry.get("restartPolicy");
        if !seen.insert(name.text()) {
            errors.duplicate(&entry.path, name.text());
        }
        // Upstream reports these errors at the path of the list.
        FieldValue::new(name.value, list.path.clone()).check_one_of(errors, &["cpu", "memory"]);
        FieldValue::new(policy.value, list.path.clone())
            .check_one_of(errors, &["NotRequired", "RestartContainer"]);
        if pod_restart_policy == "Never" && policy.text() != "NotRequired" {
            errors.invalid(
                &list.path,
                policy.text(),
                "must be 'NotRequired' when pod `restartPolicy` is 'Never'",
            );
        }
    }
}
