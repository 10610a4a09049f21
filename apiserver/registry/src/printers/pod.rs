//! The table printer for Pods, including the algorithm that derives the Status column from the
//! container statuses.

use std::collections::BTreeSet;

use kontiki_tree::{Value, json};

use super::format::{
    NONE, age, find_condition, int_or_zero, is_being_deleted, is_condition_true, name,
    non_empty_or, text_or,
};
use super::{AGE, Column, NAME, Printer, row, text, wide};
use crate::json::{at, bool_at, list_at, str_at};
use crate::partial_json::Fields::{self, All, Only};
use crate::{duration, time};

const COLUMNS: &[Column] = &[
    NAME,
    text("Ready"),
    text("Status"),
    text("Restarts"),
    AGE,
    wide("IP"),
    wide("Node"),
    wide("Nominated Node"),
    wide("Readiness Gates"),
];

pub(super) const POD: Printer = Printer {
    columns: COLUMNS,
    cells,
};

/// The fields that `cells` and `row_condition` read.
pub(super) const FIELDS: Fields = Only(&[
    (
        "metadata",
        Only(&[
            ("name", All),
            ("creationTimestamp", All),
            ("deletionTimestamp", All),
        ]),
    ),
    (
        "spec",
        Only(&[
            ("containers", Only(&[])),
            (
                "initContainers",
                Only(&[("name", All), ("restartPolicy", All)]),
            ),
            ("nodeName", All),
            ("readinessGates", All),
        ]),
    ),
    (
        "status",
        Only(&[
            (
                "conditions",
                Only(&[("type", All), ("status", All), ("reason", All)]),
            ),
            ("containerStatuses", CONTAINER_STATUS_FIELDS),
            ("initContainerStatuses", CONTAINER_STATUS_FIELDS),
            ("nominatedNodeName", All),
            ("phase", All),
            ("podIPs", All),
            ("reason", All),
        ]),
    ),
]);

const CONTAINER_STATUS_FIELDS: Fields = Only(&[
    ("lastState", All),
    ("name", All),
    ("ready", All),
    ("restartCount", All),
    ("started", All),
    ("state", All),
]);

/// The status reason, ready count and restarts, accumulated over a pod's containers.
#[derive(Default)]
struct PodSummary {
    reason: String,
    ready: usize,
    restarts: i64,
    last_restart: Option<i64>,
    is_initializing: bool,
}

impl PodSummary {
    fn add_restarts(&mut self, container: &Value) {
        self.restarts += int_or_zero(container, &["restartCount"]);
        let finished = time::parse_instant(str_at(
            container,
            &["lastState", "terminated", "finishedAt"],
        ))
        .map(|t| t.0);
        self.last_restart = self.last_restart.max(finished);
    }
}

fn cells(pod: &Value, now: i64) -> Vec<Value> {
    let init_containers = list_at(pod, &["spec", "initContainers"]);
    let is_sidecar = |c: &Value| str_at(c, &["restartPolicy"]) == "Always";
    let total = list_at(pod, &["spec", "containers"]).len()
        + init_containers.iter().filter(|c| is_sidecar(c)).count();
    let summary = summarize(pod);
    let restarts = match summary.last_restart {
        Some(restarted_at) if summary.restarts != 0 => format!(
            "{} ({} ago)",
            summary.restarts,
            duration::format_human(now.saturating_sub(restarted_at))
        ),
        _ => summary.restarts.to_string(),
    };
    let ip = list_at(pod, &["status", "podIPs"])
        .first()
        .map_or("", |ip| str_at(ip, &["ip"]));
    row![
        name(pod),
        format!("{}/{total}", summary.ready),
        summary.reason,
        restarts,
        age(pod, now),
        non_empty_or(ip, NONE),
        text_or(pod, &["spec", "nodeName"], NONE),
        text_or(pod, &["status", "nominatedNodeName"], NONE),
        format_readiness_gates(pod),
    ]
}

fn format_readiness_gates(pod: &Value) -> String {
    let gates = list_at(pod, &["spec", "readinessGates"]);
    if gates.is_empty() {
        return NONE.into();
    }
    let conditions = list_at(pod, &["status", "conditions"]).iter();
    let true_conditions: BTreeSet<&str> = conditions
        .filter(|c| str_at(c, &["status"]) == "True")
        .map(|c| str_at(c, &["type"]))
        .collect();
    let satisfied = gates
        .iter()
        .filter(|g| true_conditions.contains(str_at(g, &["conditionType"])))
        .count();
    format!("{satisfied}/{}", gates.len())
}

fn summarize(pod: &Value) -> PodSummary {
    let phase = str_at(pod, &["status", "phase"]);
    let status_reason = str_at(pod, &["status", "reason"]);
    let mut summary = PodSummary {
        reason: non_empty_or(status_reason, phase).to_owned(),
        ..PodSummary::default()
    };
    if find_condition(pod, "PodScheduled")
        .is_some_and(|c| str_at(c, &["reason"]) == "SchedulingGated")
    {
        summary.reason = "SchedulingGated".into();
    }
    let sidecars = summarize_init_containers(pod, &mut summary);
    if !summary.is_initializing || is_condition_true(pod, "Initialized") {
        (summary.restarts, summary.last_restart) = (sidecars.restarts, sidecars.last_restart);
        summarize_containers(pod, &mut summary);
    }
    if is_being_deleted(pod) {
        if status_reason == "NodeLost" {
            summary.reason = "Unknown".into();
        } else if phase != "Succeeded" && phase != "Failed" {
            summary.reason = "Terminating".into();
        }
    }
    summary
}

/// Returns a terminated container's reason, or else text such as `Signal:9` or `ExitCode:1`.
fn termination_reason(terminated: &Value) -> String {
    let reason = str_at(terminated, &["reason"]);
    let signal = int_or_zero(terminated, &["signal"]);
    match () {
        () if !reason.is_empty() => reason.to_owned(),
        () if signal != 0 => format!("Signal:{signal}"),
        () => format!("ExitCode:{}", int_or_zero(terminated, &["exitCode"])),
    }
}

/// Adds the init container statuses to `summary`. Returns the restarts of the sidecars alone.
fn summarize_init_containers(pod: &Value, summary: &mut PodSummary) -> PodSummary {
    let init_containers = list_at(pod, &["spec", "initContainers"]);
    let sidecar_names: BTreeSet<&str> = init_containers
        .iter()
        .filter(|c| str_at(c, &["restartPolicy"]) == "Always")
        .map(|c| str_at(c, &["name"]))
        .collect();
    let mut sidecars = PodSummary::default();
    for (i, status) in list_at(pod, &["status", "initContainerStatuses"])
        .iter()
        .enumerate()
    {
        summary.add_restarts(status);
        let is_sidecar = sidecar_names.contains(str_at(status, &["name"]));
        if is_sidecar {
            sidecars.add_restarts(status);
        }
        let terminated = at(status, &["state", "terminated"]);
        let waiting = str_at(status, &["state", "waiting", "reason"]);
        if terminated.is_object() && int_or_zero(terminated, &["exitCode"]) == 0 {
            continue;
        }
        if is_sidecar && bool_at(status, &["started"]) {
            summary.ready += usize::from(bool_at(status, &["ready"]));
            continue;
        }
        summary.reason = if terminated.is_object() {
            format!("Init:{}", termination_reason(terminated))
        } else if !waiting.is_empty() && waiting != "PodInitializing" {
            format!("Init:{waiting}")
        } else {
            format!("Init:{i}/{}", init_containers.len())
        };
        summary.is_initializing = true;
        break;
    }
    sidecars
}

fn summarize_containers(pod: &Value, summary: &mut PodSummary) {
    let mut has_running = false;
    let mut failure_reason = None;
    for status in list_at(pod, &["status", "containerStatuses"]).iter().rev() {
        summary.add_restarts(status);
        let terminated = at(status, &["state", "terminated"]);
        let waiting = str_at(status, &["state", "waiting", "reason"]);
        if !waiting.is_empty() {
            waiting.clone_into(&mut summary.reason);
        } else if terminated.is_object() {
            summary.reason = termination_reason(terminated);
            if int_or_zero(terminated, &["exitCode"]) != 0 {
                failure_reason = Some(summary.reason.clone());
            }
        } else if bool_at(status, &["ready"]) && at(status, &["state", "running"]).is_object() {
            has_running = true;
            summary.ready += 1;
        }
    }
    // Some containers have completed while others may still run, so report the state of the pod as
    // a whole.
    if summary.reason == "Completed" {
        if has_running && is_condition_true(pod, "Ready") {
            summary.reason = "Running".into();
        } else if let Some(reason) = failure_reason {
            summary.reason = reason;
        } else if has_running {
            summary.reason = "NotReady".into();
        }
    }
}

/// Returns the `Completed` table row condition for a pod that has succeeded or failed.
pub(super) fn row_condition(pod: &Value) -> Option<Value> {
    let (phase, message) = match str_at(pod, &["status", "phase"]) {
        phase @ "Succeeded" => (phase, "The pod has completed successfully."),
        phase @ "Failed" => (phase, "The pod failed."),
        _ => return None,
    };
    Some(json!({"type": "Completed", "status": "True", "reason": phase, "message": message}))
}
