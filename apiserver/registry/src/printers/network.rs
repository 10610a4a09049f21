//! Table printers for the `networking`, `discovery` and `coordination` API groups.

use kontiki_tree::Value;

use super::format::{
    NONE, age, format_scalar, format_selector, join, join_with_more_or_unset,
    load_balancer_addresses, name, strings_at, text_or,
};
use super::{AGE, NAME, Printer, row, text};
use crate::json::{at, list_at, str_at};

pub(super) fn printer(group: &str, kind: &str) -> Option<Printer> {
    Some(match (group, kind) {
        ("networking" | "extensions", "Ingress") => INGRESS,
        ("networking", "IngressClass") => INGRESS_CLASS,
        ("networking", "NetworkPolicy") => NETWORK_POLICY,
        ("networking", "ServiceCIDR") => SERVICE_CIDR,
        ("networking", "IPAddress") => IP_ADDRESS,
        ("discovery", "EndpointSlice") => ENDPOINT_SLICE,
        ("coordination", "Lease") => LEASE,
        ("coordination", "LeaseCandidate") => LEASE_CANDIDATE,
        _ => return None,
    })
}

const INGRESS: Printer = Printer {
    columns: &[
        NAME,
        text("Class"),
        text("Hosts"),
        text("Address"),
        text("Ports"),
        AGE,
    ],
    cells: |obj, now| {
        let ports = if list_at(obj, &["spec", "tls"]).is_empty() {
            "80"
        } else {
            "80, 443"
        };
        row![
            name(obj),
            text_or(obj, &["spec", "ingressClassName"], NONE),
            format_hosts(obj),
            load_balancer_addresses(obj),
            ports,
            age(obj, now)
        ]
    },
};

fn format_hosts(obj: &Value) -> String {
    let hosts: Vec<&str> = list_at(obj, &["spec", "rules"])
        .iter()
        .map(|r| str_at(r, &["host"]))
        .filter(|h| !h.is_empty())
        .collect();
    let shown = join(hosts.iter().take(3).copied(), ",");
    match hosts.len() {
        0 => "*".into(),
        n if n > 3 => format!(
            "{shown} + {} more...",
            list_at(obj, &["spec", "rules"]).len() - 3
        ),
        _ => shown,
    }
}

const INGRESS_CLASS: Printer = Printer {
    columns: &[NAME, text("Controller"), text("Parameters"), AGE],
    cells: |obj, now| {
        let is_default = str_at(
            obj,
            &[
                "metadata",
                "annotations",
                "ingressclass.kubernetes.io/is-default-class",
            ],
        ) == "true";
        let parameters = at(obj, &["spec", "parameters"]);
        let parameters = match (parameters.is_object(), str_at(parameters, &["apiGroup"])) {
            (false, _) => NONE.into(),
            (true, "") => format!(
                "{}/{}",
                str_at(parameters, &["kind"]),
                str_at(parameters, &["name"])
            ),
            (true, group) => format!(
                "{}.{group}/{}",
                str_at(parameters, &["kind"]),
                str_at(parameters, &["name"])
            ),
        };
        row![
            name_with_default_marker(obj, is_default),
            str_at(obj, &["spec", "controller"]),
            parameters,
            age(obj, now)
        ]
    },
};

/// Returns the object's name, followed by `(default)` if it is the default class.
pub(super) fn name_with_default_marker(obj: &Value, is_default: bool) -> String {
    format!(
        "{}{}",
        name(obj),
        if is_default { " (default)" } else { "" }
    )
}

const NETWORK_POLICY: Printer = Printer {
    columns: &[NAME, text("Pod-Selector"), AGE],
    cells: |obj, now| {
        row![
            name(obj),
            format_selector(at(obj, &["spec", "podSelector"])),
            age(obj, now)
        ]
    },
};

const SERVICE_CIDR: Printer = Printer {
    columns: &[NAME, text("CIDRs"), AGE],
    cells: |obj, now| {
        row![
            name(obj),
            join(strings_at(obj, &["spec", "cidrs"]), ","),
            age(obj, now)
        ]
    },
};

/// Like Kubernetes, this printer sends one more cell than it has columns. Clients drop the extra
/// cell.
const IP_ADDRESS: Printer = Printer {
    columns: &[NAME, text("ParentRef")],
    cells: |obj, now| {
        let parent = at(obj, &["spec", "parentRef"]);
        let text = if parent.is_object() {
            let resource = str_at(parent, &["resource"]).to_lowercase();
            let kind = match str_at(parent, &["group"]) {
                "" => resource,
                group => format!("{resource}.{}", group.to_lowercase()),
            };
            let parts = [
                kind.as_str(),
                str_at(parent, &["namespace"]),
                str_at(parent, &["name"]),
            ];
            join(parts.into_iter().filter(|p| !p.is_empty()), "/")
        } else {
            NONE.into()
        };
        row![name(obj), text, age(obj, now)]
    },
};

const ENDPOINT_SLICE: Printer = Printer {
    columns: &[
        NAME,
        text("AddressType"),
        text("Ports"),
        text("Endpoints"),
        AGE,
    ],
    cells: |obj, now| {
        let port = |p: &Value| match (at(p, &["port"]), str_at(p, &["name"])) {
            (Value::Null, "") => "*".into(),
            (Value::Null, name) => name.to_owned(),
            (number, _) => format_scalar(number),
        };
        let ports: Vec<String> = list_at(obj, &["ports"]).iter().map(port).collect();
        let addresses: Vec<String> = list_at(obj, &["endpoints"])
            .iter()
            .flat_map(|e| strings_at(e, &["addresses"]))
            .map(str::to_owned)
            .collect();
        row![
            name(obj),
            str_at(obj, &["addressType"]),
            join_with_more_or_unset(&ports, 3),
            join_with_more_or_unset(&addresses, 3),
            age(obj, now)
        ]
    },
};

const LEASE: Printer = Printer {
    columns: &[NAME, text("Holder"), AGE],
    cells: |obj, now| {
        row![
            name(obj),
            str_at(obj, &["spec", "holderIdentity"]),
            age(obj, now)
        ]
    },
};

const LEASE_CANDIDATE: Printer = Printer {
    columns: &[
        NAME,
        text("LeaseName"),
        text("BinaryVersion"),
        text("EmulationVersion"),
        AGE,
    ],
    cells: |obj, now| {
        let spec = |field| str_at(obj, &["spec", field]);
        row![
            name(obj),
            spec("leaseName"),
            spec("binaryVersion"),
            spec("emulationVersion"),
            age(obj, now)
        ]
    },
};
