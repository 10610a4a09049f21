//! The status of a Pod (`ValidatePodStatusUpdate`).

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use crate::field::Errors;
use crate::val::{int_at, list_at, str_at};
use crate::validate::part::Part;
use crate::validate::{names, net};

/// The lists of containers in the spec, and those of their statuses.
const CONTAINER_LISTS: [(&str, &str); 3] = [
    ("containers", "containerStatuses"),
    ("initContainers", "initContainerStatuses"),
    ("ephemeralContainers", "ephemeralContainerStatuses"),
];

/// A Pod.
pub fn pod(new: &Value, old: &Value, e: &mut Errors) {
    let status = Part::of(new, "status");
    for condition in status.get("conditions").items() {
        condition.get("observedGeneration").non_negative(e);
        condition.get("type").must(e, names::qualified_name);
    }
    let nominated = status.get("nominatedNodeName");
    if !nominated.text().is_empty() && *nominated.v != old["status"]["nominatedNodeName"] {
        nominated.must(e, names::dns1123_subdomain);
        if !str_at(old, &["spec", "nodeName"]).is_empty() {
            nominated.forbidden(e, "may not be set on pods that are already bound to a node");
        }
    }
    status.get("observedGeneration").non_negative(e);
    if old["status"]["qosClass"].is_string() {
        status.get("qosClass").immutable(e, &old["status"]["qosClass"]);
    }
    for (spec_list, status_list) in CONTAINER_LISTS {
        let statuses = status.get(status_list);
        finished_containers_stay_terminated(&statuses, list_at(old, &["status", status_list]), &old["spec"], spec_list, e);
        statuses.items().for_each(|container| user(&container.get("user").get("linux"), e));
    }
    resource_claims(&status.get("resourceClaimStatuses"), &new["spec"], e);
    extended_resource_claim(&status.get("extendedResourceClaimStatus"), &new["spec"], e);
    addresses(&status, e);
}

/// A container that will not be restarted cannot leave the terminated state, unless the status reports that a new instance follows it.
fn finished_containers_stay_terminated(statuses: &Part<'_>, old: &[Value], spec: &Value, spec_list: &str, e: &mut Errors) {
    let terminated = by_name(old.iter().filter(|status| status["state"]["terminated"].is_object()));
    // Init containers run again when the pod gets a new sandbox.
    let runs_again = spec_list == "initContainers" && spec["restartPolicy"] != "Never";
    if terminated.is_empty() || runs_again || can_restart_all(spec) {
        return;
    }
    let containers = by_name(list_at(spec, &[spec_list]).iter());
    for status in statuses.items().filter(|status| !status.v["state"]["terminated"].is_object()) {
        let name = str_at(status.v, &["name"]);
        let Some(before) = terminated.get(name) else { continue };
        let exit_code = int_at(before, &["state", "terminated", "exitCode"]).unwrap_or(0);
        let restarts = spec_list != "ephemeralContainers" && containers.get(name).is_some_and(|c| should_restart(c, spec, exit_code));
        let is_new_instance = int_at(status.v, &["restartCount"]).unwrap_or(0) > int_at(before, &["restartCount"]).unwrap_or(0);
        let awaits_new_instance = status.v["state"]["waiting"].is_object() && status.v["lastState"]["terminated"].is_object();
        if !restarts && !is_new_instance && !awaits_new_instance {
            status.get("state").forbidden(e, "may not be transitioned to non-terminated state");
        }
    }
}

fn by_name<'a>(items: impl Iterator<Item = &'a Value>) -> BTreeMap<&'a str, &'a Value> {
    items.map(|item| (str_at(item, &["name"]), item)).collect()
}

fn can_restart_all(spec: &Value) -> bool {
    let containers = list_at(spec, &["containers"]).iter().chain(list_at(spec, &["initContainers"]));
    containers.flat_map(|c| list_at(c, &["restartPolicyRules"])).any(|rule| rule["action"] == "RestartAllContainers")
}

fn should_restart(container: &Value, spec: &Value, exit_code: i64) -> bool {
    let matches = |rule: &Value| {
        let is_listed = list_at(rule, &["exitCodes", "values"]).iter().any(|code| *code == exit_code);
        is_listed == (rule["exitCodes"]["operator"] == "In")
    };
    list_at(container, &["restartPolicyRules"]).iter().any(matches)
        || match container["restartPolicy"].as_str().or(spec["restartPolicy"].as_str()) {
            Some("Never") => false,
            Some("OnFailure") => exit_code != 0,
            _ => true,
        }
}

fn user(linux: &Part<'_>, e: &mut Errors) {
    if linux.is_set() {
        let ids = [linux.get("uid"), linux.get("gid")].into_iter().chain(linux.get("supplementalGroups").items());
        ids.for_each(|id| id.within(e, 0, i32::MAX.into()));
    }
}

fn resource_claims(statuses: &Part<'_>, spec: &Value, e: &mut Errors) {
    let claims = by_name(list_at(spec, &["resourceClaims"]).iter());
    let mut seen = BTreeSet::new();
    for status in statuses.items() {
        let name = status.get("name");
        if !claims.contains_key(name.text()) {
            name.invalid(e, "must match the name of an entry in `spec.resourceClaims`");
        }
        if !seen.insert(name.text()) {
            name.duplicate(e);
        }
        status.get("resourceClaimName").form(e, names::dns1123_subdomain);
    }
}

fn extended_resource_claim(status: &Part<'_>, spec: &Value, e: &mut Errors) {
    if !status.is_set() {
        return;
    }
    status.get("resourceClaimName").must(e, names::dns1123_subdomain);
    let mappings = status.get("requestMappings");
    if mappings.list().is_empty() {
        mappings.required(e, "at least one request mapping is required");
    }
    let containers = by_name(list_at(spec, &["containers"]).iter().chain(list_at(spec, &["initContainers"])));
    for mapping in mappings.items() {
        let container = mapping.get("containerName");
        if !containers.contains_key(container.text()) {
            container.invalid(e, "must match the name of an entry in spec.initContainers.name or spec.containers.name");
        }
        mapping.get("requestName").must(e, names::dns1123_label);
    }
}

fn addresses(status: &Part<'_>, e: &mut Errors) {
    for list in [status.get("podIPs"), status.get("hostIPs")] {
        list.items().for_each(|address| net::ip(&Part::new(&address.v["ip"], address.path.clone()), e));
        let count = list.list().len();
        let parsed = list.list().iter().map(|address| str_at(address, &["ip"]).parse().ok());
        if count > 2 || (count == 2 && net::is_dual_stack(parsed) == Some(false)) {
            list.invalid(e, "may specify no more than one IP for each IP family");
        }
    }
    if let Some(first) = status.get("hostIPs").items().next().filter(|first| first.v["ip"] != status.v["hostIP"]) {
        first.get("ip").invalid(e, "must be equal to `hostIP`");
    }
}
