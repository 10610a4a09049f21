//! Table printers for the `apps`, `batch`, `autoscaling` and `policy` API groups.

use kontiki_tree::Value;

use super::format::{
    NONE, UNSET, age, container_images, container_names, format_labels, format_scalar_or,
    format_selector, int_or_zero, is_being_deleted, is_condition_true, join, kind_dot_group, name,
    text_or,
};
use super::{AGE, NAME, Printer, flag, int as integer, row, text, wide};
use crate::json::{at, bool_at, list_at, str_at};
use crate::{duration, selector, time};

pub(super) fn printer(group: &str, kind: &str) -> Option<Printer> {
    Some(match (group, kind) {
        ("apps" | "extensions", "Deployment") => DEPLOYMENT,
        ("apps" | "extensions", "ReplicaSet") => REPLICA_SET,
        ("apps", "StatefulSet") => STATEFUL_SET,
        ("apps" | "extensions", "DaemonSet") => DAEMON_SET,
        ("apps", "ControllerRevision") => CONTROLLER_REVISION,
        ("batch", "Job") => JOB,
        ("batch", "CronJob") => CRON_JOB,
        ("autoscaling", "HorizontalPodAutoscaler") => super::hpa::HPA,
        ("autoscaling", "Scale") => SCALE,
        ("policy", "PodDisruptionBudget") => PDB,
        _ => return None,
    })
}

fn template_spec(obj: &Value) -> &Value {
    at(obj, &["spec", "template", "spec"])
}

fn format_ready_replicas(obj: &Value) -> String {
    format!(
        "{}/{}",
        int_or_zero(obj, &["status", "readyReplicas"]),
        int_or_zero(obj, &["spec", "replicas"])
    )
}

const DEPLOYMENT: Printer = Printer {
    columns: &[
        NAME,
        text("Ready"),
        text("Up-to-date"),
        text("Available"),
        AGE,
        wide("Containers"),
        wide("Images"),
        wide("Selector"),
    ],
    cells: |obj, now| {
        row![
            name(obj),
            format_ready_replicas(obj),
            int_or_zero(obj, &["status", "updatedReplicas"]),
            int_or_zero(obj, &["status", "availableReplicas"]),
            age(obj, now),
            container_names(template_spec(obj)),
            container_images(template_spec(obj)),
            selector::format_object(at(obj, &["spec", "selector"]))
                .unwrap_or_else(|| "<invalid>".into()),
        ]
    },
};

const REPLICA_SET: Printer = Printer {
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
        row![
            name(obj),
            int_or_zero(obj, &["spec", "replicas"]),
            int_or_zero(obj, &["status", "replicas"]),
            int_or_zero(obj, &["status", "readyReplicas"]),
            age(obj, now),
            container_names(template_spec(obj)),
            container_images(template_spec(obj)),
            format_selector(at(obj, &["spec", "selector"])),
        ]
    },
};

const STATEFUL_SET: Printer = Printer {
    columns: &[NAME, text("Ready"), AGE, wide("Containers"), wide("Images")],
    cells: |obj, now| {
        row![
            name(obj),
            format_ready_replicas(obj),
            age(obj, now),
            container_names(template_spec(obj)),
            container_images(template_spec(obj))
        ]
    },
};

const DAEMON_SET: Printer = Printer {
    columns: &[
        NAME,
        integer("Desired"),
        integer("Current"),
        integer("Ready"),
        integer("Up-to-date"),
        integer("Available"),
        text("Node Selector"),
        AGE,
        wide("Containers"),
        wide("Images"),
        wide("Selector"),
    ],
    cells: |obj, now| {
        let status = |field| int_or_zero(obj, &["status", field]);
        row![
            name(obj),
            status("desiredNumberScheduled"),
            status("currentNumberScheduled"),
            status("numberReady"),
            status("updatedNumberScheduled"),
            status("numberAvailable"),
            format_labels(at(template_spec(obj), &["nodeSelector"])),
            age(obj, now),
            container_names(template_spec(obj)),
            container_images(template_spec(obj)),
            format_selector(at(obj, &["spec", "selector"])),
        ]
    },
};

const CONTROLLER_REVISION: Printer = Printer {
    columns: &[NAME, text("Controller"), text("Revision"), AGE],
    cells: |obj, now| {
        let owner = list_at(obj, &["metadata", "ownerReferences"])
            .iter()
            .find(|r| bool_at(r, &["controller"]));
        let owner = owner.map_or_else(
            || NONE.into(),
            |r| {
                format!(
                    "{}/{}",
                    kind_dot_group(str_at(r, &["kind"]), str_at(r, &["apiVersion"])),
                    str_at(r, &["name"])
                )
            },
        );
        row![
            name(obj),
            owner,
            int_or_zero(obj, &["revision"]),
            age(obj, now)
        ]
    },
};

const JOB: Printer = Printer {
    columns: &[
        NAME,
        text("Status"),
        text("Completions"),
        text("Duration"),
        AGE,
        wide("Containers"),
        wide("Images"),
        wide("Selector"),
    ],
    cells: |obj, now| {
        row![
            name(obj),
            job_status(obj),
            job_completions(obj),
            job_duration(obj, now),
            age(obj, now),
            container_names(template_spec(obj)),
            container_images(template_spec(obj)),
            format_selector(at(obj, &["spec", "selector"])),
        ]
    },
};

fn job_status(obj: &Value) -> &'static str {
    match () {
        () if is_condition_true(obj, "Complete") => "Complete",
        () if is_condition_true(obj, "Failed") => "Failed",
        () if is_being_deleted(obj) => "Terminating",
        () if is_condition_true(obj, "Suspended") => "Suspended",
        () if is_condition_true(obj, "FailureTarget") => "FailureTarget",
        () if is_condition_true(obj, "SuccessCriteriaMet") => "SuccessCriteriaMet",
        () => "Running",
    }
}

fn job_completions(obj: &Value) -> String {
    let succeeded = int_or_zero(obj, &["status", "succeeded"]);
    let parallelism = int_or_zero(obj, &["spec", "parallelism"]);
    match at(obj, &["spec", "completions"]).as_i64() {
        Some(completions) => format!("{succeeded}/{completions}"),
        None if parallelism > 1 => format!("{succeeded}/1 of {parallelism}"),
        None => format!("{succeeded}/1"),
    }
}

fn job_duration(obj: &Value, now: i64) -> String {
    let time = |field| time::parse_instant(str_at(obj, &["status", field])).map(|t| t.0);
    match (time("startTime"), time("completionTime")) {
        (None, _) => String::new(),
        (Some(start), end) => duration::format_human(end.unwrap_or(now).saturating_sub(start)),
    }
}

const CRON_JOB: Printer = Printer {
    columns: &[
        NAME,
        text("Schedule"),
        text("Timezone"),
        flag("Suspend"),
        integer("Active"),
        text("Last Schedule"),
        AGE,
        wide("Containers"),
        wide("Images"),
        wide("Selector"),
    ],
    cells: |obj, now| {
        let job_spec = at(obj, &["spec", "jobTemplate", "spec"]);
        let suspended = match at(obj, &["spec", "suspend"]).as_bool() {
            Some(true) => "True",
            Some(false) => "False",
            None => UNSET,
        };
        let last_schedule = str_at(obj, &["status", "lastScheduleTime"]);
        row![
            name(obj),
            str_at(obj, &["spec", "schedule"]),
            text_or(obj, &["spec", "timeZone"], NONE),
            suspended,
            list_at(obj, &["status", "active"]).len(),
            if last_schedule.is_empty() {
                NONE.into()
            } else {
                duration::format_age(last_schedule, now)
            },
            age(obj, now),
            container_names(job_pod_spec(job_spec)),
            container_images(job_pod_spec(job_spec)),
            format_selector(at(job_spec, &["selector"])),
        ]
    },
};

fn job_pod_spec(job_spec: &Value) -> &Value {
    at(job_spec, &["template", "spec"])
}

const SCALE: Printer = Printer {
    columns: &[text("Name"), integer("Desired"), integer("Available"), AGE],
    cells: |obj, now| {
        row![
            name(obj),
            int_or_zero(obj, &["spec", "replicas"]),
            int_or_zero(obj, &["status", "replicas"]),
            age(obj, now)
        ]
    },
};

const PDB: Printer = Printer {
    columns: &[
        NAME,
        text("Min Available"),
        text("Max Unavailable"),
        integer("Allowed Disruptions"),
        AGE,
    ],
    cells: |obj, now| {
        let limit = |field| format_scalar_or(at(obj, &["spec", field]), "N/A");
        row![
            name(obj),
            limit("minAvailable"),
            limit("maxUnavailable"),
            int_or_zero(obj, &["status", "disruptionsAllowed"]),
            age(obj, now)
        ]
    },
};

/// Joins the names of a role binding's subjects of one kind.
pub(super) fn format_subjects(obj: &Value, kind: &str) -> String {
    let names: Vec<String> = list_at(obj, &["subjects"])
        .iter()
        .filter(|s| str_at(s, &["kind"]) == kind)
        .map(|s| match kind {
            "ServiceAccount" => format!("{}/{}", str_at(s, &["namespace"]), str_at(s, &["name"])),
            _ => str_at(s, &["name"]).to_owned(),
        })
        .collect();
    join(names.iter().map(String::as_str), ", ")
}
