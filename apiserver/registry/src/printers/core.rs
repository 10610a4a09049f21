//! Table printers for the core API group, and for Events in both of their groups.

use std::collections::BTreeSet;

use kontiki_tree::Value;

use super::format::{
    NONE, UNKNOWN, UNSET, age, container_images, container_names, find_condition,
    format_access_modes, format_labels, format_quantity, format_scalar, int_or_zero,
    is_being_deleted, is_condition_true, join, join_with_more, load_balancer_addresses, name,
    non_empty_or, strings_at, text_or,
};
use super::{AGE, Column, NAME, NAME_AGE, Printer, int as integer, row, text, wide};
use crate::duration;
use crate::json::{at, bool_at, list_at, map_at, str_at};

pub(super) fn printer(group: &str, kind: &str) -> Option<Printer> {
    Some(match (group, kind) {
        ("", "Pod") => super::pod::POD,
        ("", "PodTemplate") => POD_TEMPLATE,
        ("", "ReplicationController") => REPLICATION_CONTROLLER,
        ("", "Service") => SERVICE,
        ("", "Endpoints") => ENDPOINTS,
        ("", "Node") => NODE,
        ("" | "events", "Event") => EVENT,
        ("", "Namespace") => NAMESPACE,
        ("", "Secret") => SECRET,
        ("", "ConfigMap") => CONFIG_MAP,
        ("", "ServiceAccount") => NAME_AGE,
        ("", "PersistentVolume") => PV,
        ("", "PersistentVolumeClaim") => PVC,
        ("", "ComponentStatus") => COMPONENT_STATUS,
        ("", "ResourceQuota") => RESOURCE_QUOTA,
        (_, "Status") => STATUS,
        _ => return None,
    })
}

const POD_TEMPLATE: Printer = Printer {
    columns: &[NAME, text("Containers"), text("Images"), text("Pod Labels")],
    cells: |obj, _| {
        let spec = at(obj, &["template", "spec"]);
        row![
            name(obj),
            container_names(spec),
            container_images(spec),
            format_labels(at(obj, &["template", "metadata", "labels"]))
        ]
    },
};

const REPLICATION_CONTROLLER: Printer = Printer {
    columns: &[
        NAME,
        integer("Desired"),
        integer("Current"),
        integer("Ready"),
        AGE,
        wide("Containers"),
        wide("Images"),
        wide("Selector"),
    ],
    cells: |obj, now| {
        let spec = at(obj, &["spec", "template", "spec"]);
        row![
            name(obj),
            int_or_zero(obj, &["spec", "replicas"]),
            int_or_zero(obj, &["status", "replicas"]),
            int_or_zero(obj, &["status", "readyReplicas"]),
            age(obj, now),
            container_names(spec),
            container_images(spec),
            format_labels(at(obj, &["spec", "selector"])),
        ]
    },
};

const SERVICE: Printer = Printer {
    columns: &[
        NAME,
        text("Type"),
        text("Cluster-IP"),
        text("External-IP"),
        text("Port(s)"),
        AGE,
        wide("Selector"),
    ],
    cells: |obj, now| {
        let ip = strings_at(obj, &["spec", "clusterIPs"])
            .next()
            .unwrap_or("");
        let service_type = str_at(obj, &["spec", "type"]);
        row![
            name(obj),
            service_type,
            non_empty_or(ip, NONE),
            service_external_ip(obj, service_type),
            service_ports(obj),
            age(obj, now),
            format_labels(at(obj, &["spec", "selector"]))
        ]
    },
};

fn service_external_ip(obj: &Value, service_type: &str) -> String {
    let external_ips = join(strings_at(obj, &["spec", "externalIPs"]), ",");
    match service_type {
        "ClusterIP" | "NodePort" => non_empty_or(&external_ips, NONE).to_owned(),
        "LoadBalancer" => {
            let addresses = [load_balancer_addresses(obj), external_ips];
            let text = join(
                addresses
                    .iter()
                    .map(String::as_str)
                    .filter(|s| !s.is_empty()),
                ",",
            );
            non_empty_or(&text, "<pending>").to_owned()
        }
        "ExternalName" => str_at(obj, &["spec", "externalName"]).to_owned(),
        _ => UNKNOWN.into(),
    }
}

fn service_ports(obj: &Value) -> String {
    let port = |p: &Value| {
        let port = int_or_zero(p, &["port"]);
        let node_port = int_or_zero(p, &["nodePort"]);
        let protocol = str_at(p, &["protocol"]);
        if node_port > 0 {
            format!("{port}:{node_port}/{protocol}")
        } else {
            format!("{port}/{protocol}")
        }
    };
    let ports: Vec<_> = list_at(obj, &["spec", "ports"]).iter().map(port).collect();
    if ports.is_empty() {
        NONE.into()
    } else {
        ports.join(",")
    }
}

const ENDPOINTS: Printer = Printer {
    columns: &[NAME, text("Endpoints"), AGE],
    cells: |obj, now| row![name(obj), format_endpoints(obj), age(obj, now)],
};

fn format_endpoints(obj: &Value) -> String {
    let subsets = list_at(obj, &["subsets"]);
    if subsets.is_empty() {
        return NONE.into();
    }
    let mut host_ports = Vec::new();
    for subset in subsets {
        let addresses = list_at(subset, &["addresses"]);
        let ports = list_at(subset, &["ports"]);
        let ips = || addresses.iter().map(|a| str_at(a, &["ip"]));
        if ports.is_empty() {
            host_ports.extend(ips().map(str::to_owned));
        }
        for port in ports {
            let number = int_or_zero(port, &["port"]);
            host_ports.extend(ips().map(|ip| {
                if ip.contains(':') {
                    format!("[{ip}]:{number}")
                } else {
                    format!("{ip}:{number}")
                }
            }));
        }
    }
    join_with_more(&host_ports, 3)
}

const NODE: Printer = Printer {
    columns: &[
        NAME,
        text("Status"),
        text("Roles"),
        AGE,
        text("Version"),
        wide("Internal-IP"),
        wide("External-IP"),
        wide("OS-Image"),
        wide("Kernel-Version"),
        wide("Container-Runtime"),
    ],
    cells: |obj, now| {
        let info = |field| str_at(obj, &["status", "nodeInfo", field]);
        let address = |address_type: &str| {
            let found = list_at(obj, &["status", "addresses"])
                .iter()
                .find(|a| str_at(a, &["type"]) == address_type);
            non_empty_or(found.map_or("", |a| str_at(a, &["address"])), NONE)
        };
        let kernel = match info("architecture") {
            "" => non_empty_or(info("kernelVersion"), UNKNOWN).to_owned(),
            arch if info("kernelVersion").is_empty() => format!("{UNKNOWN} ({arch})"),
            arch => format!("{} ({arch})", info("kernelVersion")),
        };
        row![
            name(obj),
            node_status(obj),
            node_roles(obj),
            age(obj, now),
            info("kubeletVersion"),
            address("InternalIP"),
            address("ExternalIP"),
            non_empty_or(info("osImage"), UNKNOWN),
            kernel,
            non_empty_or(info("containerRuntimeVersion"), UNKNOWN),
        ]
    },
};

fn node_status(obj: &Value) -> String {
    let ready = match find_condition(obj, "Ready") {
        None => "Unknown",
        Some(_) if is_condition_true(obj, "Ready") => "Ready",
        Some(_) => "NotReady",
    };
    let cordoned = if bool_at(obj, &["spec", "unschedulable"]) {
        ",SchedulingDisabled"
    } else {
        ""
    };
    format!("{ready}{cordoned}")
}

fn node_roles(obj: &Value) -> String {
    let mut roles = BTreeSet::new();
    for (key, value) in map_at(obj, &["metadata", "labels"]).into_iter().flatten() {
        match key.strip_prefix("node-role.kubernetes.io/") {
            Some(role) => roles.insert(role),
            None if key == "kubernetes.io/role" => roles.insert(value.as_str().unwrap_or("")),
            None => false,
        };
    }
    let text = join(roles.into_iter().filter(|r| !r.is_empty()), ",");
    non_empty_or(&text, NONE).to_owned()
}

const EVENT: Printer = Printer {
    columns: &[
        text("Last Seen"),
        text("Type"),
        text("Reason"),
        text("Object"),
        wide("Subobject"),
        wide("Source"),
        text("Message"),
        wide("First Seen"),
        wide("Count"),
        Column {
            priority: 1,
            ..NAME
        },
    ],
    cells: event_cells,
};

/// Returns the cells of an Event from either API. Core `v1` and `events.k8s.io/v1` use different
/// names for some fields.
fn event_cells(obj: &Value, now: i64) -> Vec<Value> {
    let either_field = |a: &str, b: &str| -> Value {
        if at(obj, &[a]).is_null() {
            at(obj, &[b]).clone()
        } else {
            at(obj, &[a]).clone()
        }
    };
    let text = |a: &str, b: &str| format_scalar(&either_field(a, b));
    let first_seen = match text("firstTimestamp", "deprecatedFirstTimestamp") {
        timestamp if timestamp.is_empty() => text("eventTime", "eventTime"),
        timestamp => timestamp,
    };
    let last_seen = match (
        str_at(obj, &["series", "lastObservedTime"]),
        text("lastTimestamp", "deprecatedLastTimestamp"),
    ) {
        ("", timestamp) if timestamp.is_empty() => first_seen.clone(),
        ("", timestamp) => timestamp,
        (observed, _) => observed.to_owned(),
    };
    let count = [
        at(obj, &["series", "count"]).clone(),
        either_field("count", "deprecatedCount"),
    ]
    .iter()
    .filter_map(Value::as_i64)
    .find(|n| *n != 0);
    let involved = either_field("involvedObject", "regarding");
    let source = either_field("source", "deprecatedSource");
    let component = non_empty_or(str_at(&source, &["component"]), "").to_owned();
    let component = if component.is_empty() {
        text("reportingController", "reportingComponent")
    } else {
        component
    };
    let host = non_empty_or(
        str_at(&source, &["host"]),
        str_at(obj, &["reportingInstance"]),
    )
    .to_owned();
    let kind = str_at(&involved, &["kind"]).to_lowercase();
    let object = match str_at(&involved, &["name"]) {
        "" => kind,
        name => format!("{kind}/{name}"),
    };
    row![
        duration::format_age(&last_seen, now),
        str_at(obj, &["type"]),
        str_at(obj, &["reason"]),
        object,
        str_at(&involved, &["fieldPath"]),
        if host.is_empty() {
            component
        } else {
            format!("{component}, {host}")
        },
        text("message", "note").trim(),
        duration::format_age(&first_seen, now),
        count.unwrap_or(1),
        name(obj),
    ]
}

const NAMESPACE: Printer = Printer {
    columns: &[NAME, text("Status"), AGE],
    cells: |obj, now| row![name(obj), str_at(obj, &["status", "phase"]), age(obj, now)],
};

fn entry_count(obj: &Value, field: &str) -> usize {
    map_at(obj, &[field]).map_or(0, kontiki_tree::Map::len)
}

const SECRET: Printer = Printer {
    columns: &[NAME, text("Type"), text("Data"), AGE],
    cells: |obj, now| {
        row![
            name(obj),
            str_at(obj, &["type"]),
            entry_count(obj, "data"),
            age(obj, now)
        ]
    },
};

const CONFIG_MAP: Printer = Printer {
    columns: &[NAME, text("Data"), AGE],
    cells: |obj, now| {
        row![
            name(obj),
            entry_count(obj, "data") + entry_count(obj, "binaryData"),
            age(obj, now)
        ]
    },
};

/// Returns the StorageClass name. The deprecated beta annotation takes precedence over the field.
fn storage_class(obj: &Value) -> &str {
    let annotated = str_at(
        obj,
        &[
            "metadata",
            "annotations",
            "volume.beta.kubernetes.io/storage-class",
        ],
    );
    non_empty_or(annotated, str_at(obj, &["spec", "storageClassName"]))
}

fn volume_phase(obj: &Value) -> &str {
    if is_being_deleted(obj) {
        "Terminating"
    } else {
        str_at(obj, &["status", "phase"])
    }
}

const PV: Printer = Printer {
    columns: &[
        NAME,
        text("Capacity"),
        text("Access Modes"),
        text("Reclaim Policy"),
        text("Status"),
        text("Claim"),
        text("StorageClass"),
        text("VolumeAttributesClass"),
        text("Reason"),
        AGE,
        wide("VolumeMode"),
    ],
    cells: |obj, now| {
        let claim = at(obj, &["spec", "claimRef"]);
        let claim = if claim.is_object() {
            format!(
                "{}/{}",
                str_at(claim, &["namespace"]),
                str_at(claim, &["name"])
            )
        } else {
            String::new()
        };
        row![
            name(obj),
            format_quantity(at(obj, &["spec", "capacity", "storage"])),
            format_access_modes(at(obj, &["spec", "accessModes"])),
            str_at(obj, &["spec", "persistentVolumeReclaimPolicy"]),
            volume_phase(obj),
            claim,
            storage_class(obj),
            text_or(obj, &["spec", "volumeAttributesClassName"], UNSET),
            str_at(obj, &["status", "reason"]),
            age(obj, now),
            text_or(obj, &["spec", "volumeMode"], UNSET),
        ]
    },
};

const PVC: Printer = Printer {
    columns: &[
        NAME,
        text("Status"),
        text("Volume"),
        text("Capacity"),
        text("Access Modes"),
        text("StorageClass"),
        text("VolumeAttributesClass"),
        AGE,
        wide("VolumeMode"),
    ],
    cells: |obj, now| {
        let volume = str_at(obj, &["spec", "volumeName"]);
        let if_bound = |text: String| {
            if volume.is_empty() {
                String::new()
            } else {
                text
            }
        };
        row![
            name(obj),
            volume_phase(obj),
            volume,
            if_bound(format_quantity(at(obj, &["status", "capacity", "storage"]))),
            if_bound(format_access_modes(at(obj, &["status", "accessModes"]))),
            storage_class(obj),
            text_or(obj, &["spec", "volumeAttributesClassName"], UNSET),
            age(obj, now),
            text_or(obj, &["spec", "volumeMode"], UNSET),
        ]
    },
};

const COMPONENT_STATUS: Printer = Printer {
    columns: &[NAME, text("Status"), text("Message"), text("Error")],
    cells: |obj, _| {
        let healthy = list_at(obj, &["conditions"])
            .iter()
            .find(|c| str_at(c, &["type"]) == "Healthy");
        let status = match healthy.map(|c| str_at(c, &["status"])) {
            None => "Unknown",
            Some("True") => "Healthy",
            Some(_) => "Unhealthy",
        };
        let field = |name| healthy.map_or("", |c| str_at(c, &[name]));
        row![name(obj), status, field("message"), field("error")]
    },
};

const RESOURCE_QUOTA: Printer = Printer {
    columns: &[NAME, text("Request"), text("Limit"), AGE],
    cells: |obj, now| {
        let mut requests = Vec::new();
        let mut limits = Vec::new();
        let mut hard: Vec<_> = map_at(obj, &["status", "hard"])
            .into_iter()
            .flatten()
            .collect();
        hard.sort_by_key(|(resource, _)| resource.as_str());
        for (resource, hard_limit) in hard {
            let used = at(obj, &["status", "used", resource]);
            let used = if used.is_null() {
                "0".into()
            } else {
                format_quantity(used)
            };
            let text = format!("{resource}: {used}/{}", format_quantity(hard_limit));
            if resource.split('.').next() == Some("limits") {
                limits.push(text)
            } else {
                requests.push(text)
            }
        }
        row![
            name(obj),
            requests.join(", "),
            limits.join(", "),
            age(obj, now)
        ]
    },
};

const STATUS: Printer = Printer {
    columns: &[text("Status"), text("Reason"), text("Message")],
    cells: |obj, _| {
        row![
            str_at(obj, &["status"]),
            str_at(obj, &["reason"]),
            str_at(obj, &["message"])
        ]
    },
};
