//! Table printers for RBAC, certificates, scheduling, RuntimeClasses, admission, flow control,
//! CRDs, APIServices, storage versions and resource metrics.

use kontiki_tree::Value;

use super::format::{
    NONE, UNKNOWN, UNSET, age, creation_timestamp, find_condition, format_labels, format_quantity,
    format_scalar_or, format_selector, is_condition_true, join_with_more_or_unset, name, text_or,
};
use super::workload::format_subjects;
use super::{
    AGE, CREATED, Column, NAME, NAME_AGE, Printer, column, flag, int as integer, row, text, wide,
};
use crate::duration;
use crate::json::{at, bool_at, list_at, map_at, str_at};
use crate::quantity::Quantity;

pub(super) fn printer(group: &str, kind: &str) -> Option<Printer> {
    Some(match (group, kind) {
        ("rbac", "RoleBinding" | "ClusterRoleBinding") => ROLE_BINDING,
        ("certificates", "CertificateSigningRequest") => CSR,
        ("certificates", "ClusterTrustBundle") => TRUST_BUNDLE,
        ("certificates", "PodCertificateRequest") => POD_CERTIFICATE,
        ("scheduling", "PriorityClass") => PRIORITY_CLASS,
        ("scheduling", "Workload") => NAME_AGE,
        ("scheduling", "PodGroup") => POD_GROUP,
        ("node", "RuntimeClass") => RUNTIME_CLASS,
        (
            "admissionregistration",
            "MutatingWebhookConfiguration" | "ValidatingWebhookConfiguration",
        ) => WEBHOOKS,
        ("admissionregistration", "ValidatingAdmissionPolicy") => VALIDATING_POLICY,
        ("admissionregistration", "MutatingAdmissionPolicy") => MUTATING_POLICY,
        (
            "admissionregistration",
            "ValidatingAdmissionPolicyBinding" | "MutatingAdmissionPolicyBinding",
        ) => POLICY_BINDING,
        ("flowcontrol", "FlowSchema") => FLOW_SCHEMA,
        ("flowcontrol", "PriorityLevelConfiguration") => PRIORITY_LEVEL,
        ("apiextensions", "CustomResourceDefinition") => CRD,
        ("apiregistration", "APIService") => API_SERVICE,
        ("internal", "StorageVersion") => STORAGE_VERSION,
        ("storagemigration", "StorageVersionMigration") => STORAGE_VERSION_MIGRATION,
        ("metrics", "NodeMetrics" | "PodMetrics") => METRICS,
        _ => return None,
    })
}

const ROLE_BINDING: Printer = Printer {
    columns: &[
        NAME,
        text("Role"),
        AGE,
        wide("Users"),
        wide("Groups"),
        wide("ServiceAccounts"),
    ],
    cells: |obj, now| {
        let role = format!(
            "{}/{}",
            str_at(obj, &["roleRef", "kind"]),
            str_at(obj, &["roleRef", "name"])
        );
        row![
            name(obj),
            role,
            age(obj, now),
            format_subjects(obj, "User"),
            format_subjects(obj, "Group"),
            format_subjects(obj, "ServiceAccount")
        ]
    },
};

const CSR: Printer = Printer {
    columns: &[
        NAME,
        AGE,
        text("SignerName"),
        text("Requestor"),
        text("RequestedDuration"),
        text("Condition"),
    ],
    cells: |obj, now| {
        let duration = at(obj, &["spec", "expirationSeconds"])
            .as_i64()
            .map_or_else(|| NONE.into(), duration::format_human);
        row![
            name(obj),
            age(obj, now),
            str_at(obj, &["spec", "signerName"]),
            str_at(obj, &["spec", "username"]),
            duration,
            csr_status(obj)
        ]
    },
};

fn csr_status(obj: &Value) -> String {
    let has = |kind| find_condition(obj, kind).is_some();
    let mut state = match () {
        () if has("Denied") => "Denied",
        () if has("Approved") => "Approved",
        () => "Pending",
    }
    .to_owned();
    if has("Failed") {
        state.push_str(",Failed");
    }
    if !str_at(obj, &["status", "certificate"]).is_empty() {
        state.push_str(",Issued");
    }
    state
}

const CRD: Printer = Printer {
    columns: &[
        NAME,
        text("Scope"),
        text("Versions"),
        CREATED,
        wide("Group"),
        wide("Kind"),
        wide("ShortNames"),
        column("Established", "boolean", 1),
    ],
    cells: |obj, _| {
        let short_names = list_at(obj, &["spec", "names", "shortNames"]);
        let short_names: Vec<&str> = short_names.iter().filter_map(Value::as_str).collect();
        row![
            name(obj),
            str_at(obj, &["spec", "scope"]),
            served_versions(obj),
            creation_timestamp(obj),
            str_at(obj, &["spec", "group"]),
            str_at(obj, &["spec", "names", "kind"]),
            short_names.join(","),
            crate::strategy::crd::is_established(obj),
        ]
    },
};

fn served_versions(crd: &Value) -> String {
    let label = |version: &Value| {
        let suffix = if version["storage"] == true {
            "(storage)"
        } else {
            ""
        };
        format!("{}{suffix}", str_at(version, &["name"]))
    };
    let versions = list_at(crd, &["spec", "versions"]).iter();
    let mut labels: Vec<String> = versions
        .filter(|v| v["served"] == true)
        .map(label)
        .collect();
    labels.sort();
    labels.join(",")
}

const TRUST_BUNDLE: Printer = Printer {
    columns: &[NAME, text("SignerName")],
    cells: |obj, _| row![name(obj), text_or(obj, &["spec", "signerName"], NONE)],
};

const POD_CERTIFICATE: Printer = Printer {
    columns: &[
        NAME,
        text("PodName"),
        text("ServiceAccountName"),
        text("NodeName"),
        text("SignerName"),
        text("State"),
        text("UnverifiedUserAnnotations"),
    ],
    cells: |obj, _| {
        let spec = |field| str_at(obj, &["spec", field]);
        let states = ["Issued", "Denied", "Failed"];
        let state = list_at(obj, &["status", "conditions"])
            .iter()
            .rev()
            .map(|c| str_at(c, &["type"]))
            .find(|t| states.contains(t));
        row![
            name(obj),
            spec("podName"),
            spec("serviceAccountName"),
            spec("nodeName"),
            spec("signerName"),
            state.unwrap_or("Pending"),
            format_labels(at(obj, &["spec", "unverifiedUserAnnotations"])),
        ]
    },
};

const PRIORITY_CLASS: Printer = Printer {
    columns: &[
        NAME,
        integer("Value"),
        flag("Global-Default"),
        AGE,
        text("PreemptionPolicy"),
    ],
    cells: |obj, now| {
        let value = at(obj, &["value"]).as_i64().unwrap_or(0);
        row![
            name(obj),
            value,
            bool_at(obj, &["globalDefault"]),
            age(obj, now),
            str_at(obj, &["preemptionPolicy"])
        ]
    },
};

const POD_GROUP: Printer = Printer {
    columns: &[NAME, text("Policy"), text("Workload"), text("Status"), AGE],
    cells: |obj, now| {
        let policy = at(obj, &["spec", "schedulingPolicy"]);
        let policy = match () {
            () if policy.get("gang").is_some() => "Gang",
            () if policy.get("basic").is_some() => "Basic",
            () => NONE,
        };
        let template = at(obj, &["spec", "podGroupTemplateRef", "workload"]);
        let status = list_at(obj, &["status", "conditions"])
            .first()
            .map_or("", |c| str_at(c, &["reason"]));
        row![
            name(obj),
            policy,
            text_or(template, &["workloadName"], NONE),
            status,
            age(obj, now)
        ]
    },
};

const RUNTIME_CLASS: Printer = Printer {
    columns: &[NAME, text("Handler"), AGE],
    cells: |obj, now| row![name(obj), str_at(obj, &["handler"]), age(obj, now)],
};

const WEBHOOKS: Printer = Printer {
    columns: &[NAME, integer("Webhooks"), AGE],
    cells: |obj, now| row![name(obj), list_at(obj, &["webhooks"]).len(), age(obj, now)],
};

fn param_kind(obj: &Value) -> String {
    let kind = at(obj, &["spec", "paramKind"]);
    if kind.is_object() {
        format!(
            "{}/{}",
            str_at(kind, &["apiVersion"]),
            str_at(kind, &["kind"])
        )
    } else {
        UNSET.into()
    }
}

const VALIDATING_POLICY: Printer = Printer {
    columns: &[NAME, integer("Validations"), text("ParamKind"), AGE],
    cells: |obj, now| {
        row![
            name(obj),
            list_at(obj, &["spec", "validations"]).len(),
            param_kind(obj),
            age(obj, now)
        ]
    },
};

const MUTATING_POLICY: Printer = Printer {
    columns: &[NAME, integer("Mutations"), text("ParamKind"), AGE],
    cells: |obj, now| {
        row![
            name(obj),
            list_at(obj, &["spec", "mutations"]).len(),
            param_kind(obj),
            age(obj, now)
        ]
    },
};

const POLICY_BINDING: Printer = Printer {
    columns: &[NAME, text("PolicyName"), text("ParamRef"), AGE],
    cells: |obj, now| {
        let param = at(obj, &["spec", "paramRef"]);
        let text = match (str_at(param, &["namespace"]), str_at(param, &["name"])) {
            _ if param.is_null() => UNSET.into(),
            (_, "") => format_selector(at(param, &["selector"])),
            ("", name) => format!("*/{name}"),
            (namespace, name) => format!("{namespace}/{name}"),
        };
        row![
            name(obj),
            str_at(obj, &["spec", "policyName"]),
            text,
            age(obj, now)
        ]
    },
};

const FLOW_SCHEMA: Printer = Printer {
    columns: &[
        NAME,
        text("PriorityLevel"),
        text("MatchingPrecedence"),
        text("DistinguisherMethod"),
        AGE,
        Column {
            description: "Whether the priority level exists",
            ..text("MissingPL")
        },
    ],
    cells: |obj, now| {
        row![
            name(obj),
            str_at(obj, &["spec", "priorityLevelConfiguration", "name"]),
            at(obj, &["spec", "matchingPrecedence"])
                .as_i64()
                .unwrap_or(0),
            text_or(obj, &["spec", "distinguisherMethod", "type"], NONE),
            age(obj, now),
            find_condition(obj, "Dangling").map_or("?", |c| str_at(c, &["status"])),
        ]
    },
};

const PRIORITY_LEVEL: Printer = Printer {
    columns: &[
        NAME,
        text("Type"),
        text("NominalConcurrencyShares"),
        text("Queues"),
        text("HandSize"),
        text("QueueLengthLimit"),
        AGE,
    ],
    cells: |obj, now| {
        let or_none = |v: &Value| if v.is_null() { NONE.into() } else { v.clone() };
        let shares = ["limited", "exempt"]
            .iter()
            .map(|kind| at(obj, &["spec", kind, "nominalConcurrencyShares"]))
            .find(|v| !v.is_null());
        let queuing = |field| {
            or_none(at(
                obj,
                &["spec", "limited", "limitResponse", "queuing", field],
            ))
        };
        row![
            name(obj),
            str_at(obj, &["spec", "type"]),
            or_none(shares.unwrap_or(&Value::Null)),
            queuing("queues"),
            queuing("handSize"),
            queuing("queueLengthLimit"),
            age(obj, now),
        ]
    },
};

const API_SERVICE: Printer = Printer {
    columns: &[NAME, text("Service"), text("Available"), AGE],
    cells: |obj, now| {
        let service = at(obj, &["spec", "service"]);
        let service = if service.is_object() {
            format!(
                "{}/{}",
                str_at(service, &["namespace"]),
                str_at(service, &["name"])
            )
        } else {
            "Local".into()
        };
        let available = match find_condition(obj, "Available") {
            None => "Unknown".into(),
            Some(c)
                if !is_condition_true(obj, "Available") && !str_at(c, &["reason"]).is_empty() =>
            {
                format!("{} ({})", str_at(c, &["status"]), str_at(c, &["reason"]))
            }
            Some(c) => str_at(c, &["status"]).to_owned(),
        };
        row![name(obj), service, available, age(obj, now)]
    },
};

const STORAGE_VERSION: Printer = Printer {
    columns: &[
        NAME,
        text("CommonEncodingVersion"),
        text("StorageVersions"),
        AGE,
    ],
    cells: |obj, now| {
        let versions: Vec<String> = list_at(obj, &["status", "storageVersions"])
            .iter()
            .map(|v| {
                format!(
                    "{}={}",
                    str_at(v, &["apiServerID"]),
                    str_at(v, &["encodingVersion"])
                )
            })
            .collect();
        row![
            name(obj),
            format_scalar_or(at(obj, &["status", "commonEncodingVersion"]), UNSET),
            join_with_more_or_unset(&versions, 3),
            age(obj, now)
        ]
    },
};

const STORAGE_VERSION_MIGRATION: Printer = Printer {
    columns: &[NAME, text("Resource"), text("Status")],
    cells: |obj, _| {
        let resource = at(obj, &["spec", "resource"]);
        let parts = [
            str_at(resource, &["resource"]),
            str_at(resource, &["group"]),
        ];
        let resource = super::format::join(parts.into_iter().filter(|p| !p.is_empty()), ".");
        let status = ["Succeeded", "Failed", "Running"]
            .into_iter()
            .find(|kind| is_condition_true(obj, kind));
        row![name(obj), resource, status.unwrap_or("Unknown")]
    },
};

/// Upstream prints one column per resource. CPU and memory are the only resources that are
/// reported.
const METRICS: Printer = Printer {
    columns: &[
        NAME,
        Column {
            format: "quantity",
            ..text("cpu")
        },
        Column {
            format: "quantity",
            ..text("memory")
        },
        Column {
            format: "duration",
            ..text("Window")
        },
    ],
    cells: |obj, _| {
        row![
            name(obj),
            format_usage(obj, "cpu"),
            format_usage(obj, "memory"),
            text_or(obj, &["window"], UNKNOWN)
        ]
    },
};

fn format_usage(obj: &Value, resource: &str) -> String {
    if map_at(obj, &["usage"]).is_some() {
        return format_quantity(at(obj, &["usage", resource]));
    }
    let parse = |v: &Value| v.as_str().and_then(|s| Quantity::parse(s).ok());
    let container_usage = list_at(obj, &["containers"])
        .iter()
        .filter_map(|c| parse(at(c, &["usage", resource])));
    container_usage
        .reduce(|a, b| a.add(&b))
        .map_or_else(String::new, |q| q.to_string())
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn csr_status_reflects_conditions_and_certificate() {
        let csr = |conditions: &[&str], certificate: &str| {
            let conditions: Vec<_> = conditions.iter().map(|t| json!({"type": t})).collect();
            csr_status(&json!({"status": {"conditions": conditions, "certificate": certificate}}))
        };
        assert_eq!(csr(&[], ""), "Pending");
        assert_eq!(csr(&["Approved"], "x"), "Approved,Issued");
        assert_eq!(csr(&["Approved", "Denied", "Failed"], ""), "Denied,Failed");
    }

    #[test]
    fn pod_metrics_usage_is_sum_of_containers() {
        let pod = json!({"containers": [{"usage": {"cpu": "5m"}}, {"usage": {"cpu": "10m"}}]});
        assert_eq!(format_usage(&pod, "cpu"), "15m");
        assert_eq!(
            format_usage(&json!({"usage": {"memory": "1Gi"}}), "memory"),
            "1Gi"
        );
    }
}
