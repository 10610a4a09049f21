//! Measures how soon the API answered at its floating address after each fault.

use std::collections::BTreeMap;
use std::fmt::Write as _;

use super::service::format_seconds;
use crate::history::{FaultRecord, History, Nanos};

/// Returns the time from a fault until another machine had the address, if that happened before the
/// repair.
fn time_to_move(history: &History, fault: &FaultRecord) -> Option<Nanos> {
    let in_effect = fault.onset()..history.repair_time(fault);
    let mut owners = history.owners.iter();
    let next =
        owners.find(|o| in_effect.contains(&o.from) && !fault.members.contains(&o.member))?;
    Some(next.from - in_effect.start)
}

/// Returns the time from a fault until the first response after the last failed request. It is 0 if
/// no request failed.
fn time_to_answer(history: &History, fault: &FaultRecord) -> Option<Nanos> {
    let onset = fault.onset();
    let in_effect = onset..history.repair_time(fault);
    let attempts = || history.attempts.iter();
    let Some(failed) = attempts().rfind(|a| !a.succeeded && in_effect.contains(&a.at)) else {
        return Some(0);
    };
    let later = attempts().filter(|a| a.succeeded && a.at > failed.at);
    Some(later.map(|attempt| attempt.returned_at).min()? - onset)
}

/// Formats the median and the maximum. A missing time counts as the longest.
fn median_and_max(times: impl Iterator<Item = Option<Nanos>>) -> String {
    let mut times = Vec::from_iter(times);
    times.sort_by_key(|time| time.unwrap_or(Nanos::MAX));
    let format = |time: Option<Nanos>| format_seconds(time.map(|time| time as f64 / 1e9));
    format!(
        "{} | {}",
        format(times[times.len() / 2]),
        format(times[times.len() - 1])
    )
}

/// Returns a table with one row for each name of a fault. It is empty for a run without a floating
/// address.
pub fn summary(history: &History) -> String {
    let mut by_name: BTreeMap<&str, Vec<&FaultRecord>> = BTreeMap::new();
    for fault in history.faults.iter().filter(|fault| fault.took_effect()) {
        by_name.entry(&fault.detail).or_default().push(fault);
    }
    if history.attempts.is_empty() || by_name.is_empty() {
        return String::new();
    }
    let mut text = String::from(
        "\n| fault | count | floating address moved: median | max | API answered: median | max |\n\
         |---|---|---|---|---|---|\n",
    );
    for (name, faults) in by_name {
        let moved = median_and_max(faults.iter().map(|fault| time_to_move(history, fault)));
        let answered = median_and_max(faults.iter().map(|fault| time_to_answer(history, fault)));
        let _ = writeln!(text, "| {name} | {} | {moved} | {answered} |", faults.len());
    }
    text
}
