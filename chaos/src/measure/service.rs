//! Measures for how long each fault stopped new Deployments, and how fast status followed the fault
//! and its repair.

use std::fmt::Write as _;

use serde::{Deserialize, Serialize};

use crate::check::users::{honest_status, service};
use crate::history::{FaultRecord, History, Nanos, StatusSample};

/// What users and operators noticed of one fault, in seconds.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
pub struct ServiceImpact {
    /// The longest time in which no new Deployment got a ready endpoint.
    pub without_service_s: Option<f64>,
    /// From the start of the fault until every healthy server named it. `None` if one never did.
    pub named_s: Option<f64>,
    /// From the repair until the status of every server was clean. `None` if one never was.
    pub clean_s: Option<f64>,
}

fn to_seconds(time: Nanos) -> f64 {
    time as f64 / 1e9
}

/// Formats a time in seconds, or a dash if there is none.
pub fn format_seconds(seconds: Option<f64>) -> String {
    seconds.map_or_else(|| "—".into(), |seconds| format!("{seconds:.1} s"))
}

/// Returns when the next fault after `fault` was injected.
pub fn next_fault_time(history: &History, fault: &FaultRecord) -> Nanos {
    let healed_at = history.heal_time(fault);
    let later = (history.faults.iter()).filter(|next| next.took_effect() && next.at > healed_at);
    later.map(|next| next.at).min().unwrap_or(Nanos::MAX)
}

pub fn measure(history: &History, fault: &FaultRecord) -> ServiceImpact {
    let next = next_fault_time(history, fault);
    let members = honest_status::polled_members(history);
    let healthy =
        (members.iter()).filter(|m| honest_status::is_healthy_during(history, fault, **m));
    let in_effect = (fault.onset(), history.repair_time(fault));
    let names = |sample: &StatusSample| honest_status::names(history, fault, &sample.problems);
    let repaired = (history.heal_time(fault), next);
    let without_service = service::longest_time_without_service(history, fault.at, next);
    ServiceImpact {
        without_service_s: (!history.rollouts.is_empty()).then(|| to_seconds(without_service)),
        named_s: time_until_lasting(history, healthy, in_effect, names),
        clean_s: time_until_lasting(history, members.iter(), repaired, StatusSample::is_clean),
    }
}

/// Returns the time from the start of a period until all further samples of `members` in the period
/// satisfied `condition`.
fn time_until_lasting<'a>(
    history: &History,
    members: impl Iterator<Item = &'a usize>,
    (from, until): (Nanos, Nanos),
    condition: impl Fn(&StatusSample) -> bool,
) -> Option<f64> {
    let lasting_since = |member: &usize| {
        let samples = (history.statuses.iter().rev())
            .filter(|s| s.member == *member && from <= s.at && s.returned_at <= until);
        let first = samples.take_while(|sample| condition(sample)).last()?;
        Some(first.returned_at)
    };
    let times: Option<Vec<Nanos>> = members.map(lasting_since).collect();
    times?.into_iter().max().map(|at| to_seconds(at - from))
}

/// Returns a Markdown table of all faults, and the longest time without service. It is empty if the
/// run measured neither service nor status.
pub fn summary(history: &History) -> String {
    let mut text = String::new();
    if history.rollouts.is_empty() && history.statuses.is_empty() {
        return text;
    }
    for fault in history.faults.iter().filter(|fault| fault.took_effect()) {
        if text.is_empty() {
            text += "\n| fault | without service | named by status after | clean after |\n";
            text += "|---|---|---|---|\n";
        }
        let impact = measure(history, fault);
        let times = [impact.without_service_s, impact.named_s, impact.clean_s].map(format_seconds);
        let _ = writeln!(text, "| {} | {} |", fault.detail, times.join(" | "));
    }
    if !history.rollouts.is_empty() {
        let longest = to_seconds(service::longest_time_without_service(
            history,
            0,
            Nanos::MAX,
        ));
        let _ = writeln!(text, "longest time without service: {longest:.1} s");
    }
    text
}
