//! Status validation for Pods (`ValidatePodStatusUpdate`).

use std::collections::{BTreeMap, BTreeSet};

use kontiki_tree::Value;

use crate::field::Errors;
use crate::json::{int_at, list_at, str_at};
use crate::validation::field_value::FieldValue;
use crate::validation::{names, net};

/// Each container list of the spec, and the corresponding list of statuses.
const CONTAINER_LISTS: [(&str, &str); 3] = [
    ("containers", "containerStatuses"),
    ("initContainers", "initContainerStatuses"),
    ("ephemeralContainers", "ephemeralContainerStatuses"),
];

pub fn validate_pod_status(new: &Value, old: &Value, errors: &mut Errors) {
    let status = FieldValue::from_field(new, "status");
    for condition in status.get("conditions").items() {
        condition
            .get("observedGeneration")
            .check_non_negative(errors);
        condition
            .get("type")
            .check_format(errors, names::qualified_name);
    }
    let nominated = status.get("nominatedNodeName");
    if !nominated.text().is_empty() && *nominated.value != old["status"]["nominatedNodeName"] {
        nominated.check_format(errors, names::dns1123_subdomain);
        if !str_at(old, &["spec", "nodeName"]).is_empty() {
            nominated.forbidden(
                errors,
                "may not be set on pods that are already bound to a node",
            );
        }
    }
    status.get("observedGeneration").check_non_negative(errors);
    if old["status"]["qosClass"].is_string() {
        status
            .get("qosClass")
            .check_immutable(errors, &old["status"]["qosClass"]);
    }
    for (spec_list, status_list) in CONTAINER_LISTS {
        let statuses = status.get(status_list);
        validate_container_state_transitions(
            &statuses,
            list_at(old, &["status", status_list]),
            &old["spec"],
            spec_list,
            errors,
        );
        statuses
            .items()
            .for_each(|container| validate_linux_user(&container.get("user").get("linux"), errors));
    }
    validate_resource_claim_statuses(&status.get("resourceClaimStatuses"), &new["spec"], errors);
    validate_extended_resource_claim_status(
        &status.get("extendedResourceClaimStatus"),
        &new["spec"],
        errors,
    );
    validate_ips(&status, errors);
}

/// A container that will not be restarted cannot leave the terminated state, unless the status
/// reports that a new instance follows it.
fn validate_container_state_transitions(
    statuses: &FieldValue<'_>,
    old: &[Value],
    spec: &Value,
    spec_list: &str,
    errors: &mut Errors,
) {
    let terminated = index_by_name(
        old.iter()
            .filter(|status| status["state"]["terminated"].is_object()),
    );
    // Init containers run again when the pod gets a new sandbox.
    let runs_again = spec_list == "initContainers" && spec["restartPolicy"] != "Never";
    if terminated.is_empty() || runs_again || can_restart_all(spec) {
        return;
    }
    let containers = index_by_name(list_at(spec, &[spec_list]).iter());
    for status in statuses
        .items()
        .filter(|status| !status.value["state"]["terminated"].is_object())
    {
        let name = str_at(status.value, &["name"]);
        let Some(old_status) = terminated.get(name) else {
            continue;
        };
        let exit_code = int_at(old_status, &["state", "terminated", "exitCode"]).unwrap_or(0);
        let will_restart = spec_list != "ephemeralContainers"
            && containers
                .get(name)
                .is_some_and(|c| should_restart(c, spec, exit_code));
        let is_new_instance = int_at(status.value, &["restartCount"]).unwrap_or(0)
            > int_at(old_status, &["restartCount"]).unwrap_or(0);
        let awaits_new_instance = status.value["state"]["waiting"].is_object()
            && status.value["lastState"]["terminated"].is_object();
        if !will_restart && !is_new_instance && !awaits_new_instance {
            status
                .get("state")
                .forbidden(errors, "may not be transitioned to non-terminated state");
        }
    }
}

fn index_by_name<'a>(items: impl Iterator<Item = &'a Value>) -> BTreeMap<&'a str, &'a Value> {
    items.map(|item| (str_at(item, &["name"]), item)).collect()
}

fn can_restart_all(spec: &Value) -> bool {
    let containers = list_at(spec, &["containers"])
        .iter()
        .chain(list_at(spec, &["initContainers"]));
    containers
        .flat_map(|c| list_at(c, &["restartPolicyRules"]))
        .any(|rule| rule["action"] == "RestartAllContainers")
}

fn should_restart(container: &Value, spec: &Value, exit_code: i64) -> bool {
    let rule_matches = |rule: &Value| {
        let is_listed = list_at(rule, &["exitCodes", "values"])
            .iter()
            .any(|code| *code == exit_code);
        is_listed == (rule["exitCodes"]["operator"] == "In")
    };
    list_at(container, &["restartPolicyRules"])
        .iter()
        .any(rule_matches)
        || match container["restartPolicy"]
            .as_str()
            .or(spec["restartPolicy"].as_str())
        {
            Some("Never") => false,
            Some("OnFailure") => exit_code != 0,
            _ => true,
        }
}

fn validate_linux_user(linux: &FieldValue<'_>, errors: &mut Errors) {
    if linux.is_set() {
        linux.get("uid").check_range(errors, 0, u32::MAX.into());
        let ids = [linux.get("gid")]
            .into_iter()
            .chain(linux.get("supplementalGroups").items());
        ids.for_each(|id| id.check_range(errors, 0, i32::MAX.into()));
    }
}

fn validate_resource_claim_statuses(statuses: &FieldValue<'_>, spec: &Value, errors: &mut Errors) {
    let claims = index_by_name(list_at(spec, &["resourceClaims"]).iter());
    let mut seen = BTreeSet::new();
    for status in statuses.items() {
        let name = status.get("name");
        if !claims.contains_key(name.text()) {
            name.invalid(
                errors,
                "must match the name of an entry in `spec.resourceClaims`",
            );
        }
        if !seen.insert(name.text()) {
            name.duplicate(errors);
        }
        status
            .get("resourceClaimName")
            .check_format_if_set(errors, names::dns1123_subdomain);
    }
}

fn validate_extended_resource_claim_status(
    status: &FieldValue<'_>,
    spec: &Value,
    errors: &mut Errors,
) {
    if !status.is_set() {
        return;
    }
    status
        .get("resourceClaimName")
        .check_format(errors, names::dns1123_subdomain);
    let mappings = status.get("requestMappings");
    if mappings.list().is_empty() {
        mappings.required(errors, "at least one request mapping is required");
    }
    let containers = index_by_name(
        list_at(spec, &["containers"])
            .iter()
            .chain(list_at(spec, &["initContainers"])),
    );
    let mut seen = BTreeSet::new();
    for mapping in mappings.items() {
        let fields = ["containerName", "resourceName", "requestName"].map(|name| mapping.get(name));
        let [container, resource, request] = &fields;
        match containers.get(container.text()) {
            None => container.invalid(
                errors,
                "must match the name of an entry in \
                spec.initContainers.name or spec.containers.name",
            ),
            Some(spec) if spec["resources"]["requests"][resource.text()].is_null() => resource
                .invalid(
                    errors,
                    "must match the extended resource name of an entry in \
                spec.initContainers.resources.requests or spec.containers.resources.requests",
                ),
            Some(_) => {}
        }
        request.check_format(errors, names::dns1123_label);
        if !seen.insert(fields.each_ref().map(|field| field.text().to_owned())) {
            fields.iter().for_each(|field| field.duplicate(errors));
        }
    }
}

fn validate_ips(status: &FieldValue<'_>, errors: &mut Errors) {
    for list in [status.get("podIPs"), status.get("hostIPs")] {
        list.items().for_each(|address| {
            net::validate_ip(
                &FieldValue::new(&address.value["ip"], address.path.clone()),
                errors,
            )
        });
        let count = list.list().len();
        let parsed = list
            .list()
            .iter()
            .map(|address| str_at(address, &["ip"]).parse().ok());
        if count > 2 || (count == 2 && net::is_dual_stack(parsed) == Some(false)) {
            list.invalid(errors, "may specify no more than one IP for each IP family");
        }
    }
    if let Some(first) = status
        .get("hostIPs")
        .items()
        .next()
        .filter(|first| first.value["ip"] != status.value["hostIP"])
    {
        first.get("ip").invalid(errors, "must be equal to `hostIP`");
    }
}
