//! Measures the impact of each fault on the store: write unavailability, time to a new leader, time
//! to full service, failed requests and lost watch events.
//!
//! All figures are computed from the history, so a recorded run can be measured again.

use std::collections::BTreeMap;

use kontiki_experiment::fault::FaultKind;
use serde::Serialize;

use crate::check::store::change_log::{ChangeLog, watch_matches};
use crate::history::{
    FaultOutcome, FaultRecord, History, MemberSample, Nanos, OpResponse, Role, WatchFrame,
    WatchRecord,
};

/// How long after a fault has healed its effects are still attributed to it.
const ATTRIBUTION_PERIOD: Nanos = 5_000_000_000;

/// Faults with the same label that are at most this far apart count as one, because a single plan
/// entry can inject a fault in several parts.
const MAX_MERGE_GAP: Nanos = 100_000_000;

/// The measured impact of one fault.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct FaultImpact {
    /// The name of the plan's schedule entry.
    pub label: String,
    pub kind: FaultKind,
    /// Injection time, in seconds since the clients started.
    pub at_s: f64,
    /// The longest time without an acknowledged write, measured from the last write before the
    /// fault.
    pub write_gap_ms: f64,
    /// Start and end of the longest write gap.
    #[serde(skip)]
    pub write_gap: (Nanos, Nanos),
    /// The fault's ID in the history. For a fault in several parts, the ID of the first part.
    #[serde(skip)]
    pub fault_id: u32,
    /// Time until a new leader was observed. `None` if the leader did not change.
    pub leader_ms: Option<f64>,
    /// Time from healing until every server was observed as a leader or follower whose term is not
    /// behind another leader's. `None` if the run ended first.
    pub service_ms: Option<f64>,
    /// Number of requests that got an error or no response.
    pub failed: usize,
    /// Number of matching events that a watch skipped.
    pub lost: usize,
}

/// The median, 99th percentile and maximum of a set of values.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Percentiles {
    /// Number of values.
    pub n: usize,
    pub p50: f64,
    pub p99: f64,
    pub max: f64,
}

/// The combined impact of all faults of one schedule entry.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ImpactSummary {
    /// The name of the plan's schedule entry.
    pub label: String,
    /// Number of faults that took effect.
    pub n: usize,
    /// Time without an acknowledged write.
    pub write_gap_ms: Percentiles,
    /// Time to a new leader, for the faults that changed the leader.
    pub leader_ms: Percentiles,
    /// Time from healing to full service.
    pub service_ms: Percentiles,
    /// Number of failed requests.
    pub failed: usize,
    /// Number of lost watch events.
    pub lost: usize,
}

impl Percentiles {
    /// Computes the percentiles of `values` with the nearest-rank method.
    pub fn from_values(values: impl IntoIterator<Item = f64>) -> Self {
        let mut sorted: Vec<f64> = values.into_iter().collect();
        sorted.sort_by(f64::total_cmp);
        let percentile = |quantile: f64| {
            let index = (quantile * sorted.len() as f64).ceil() as usize;
            sorted.get(index.saturating_sub(1)).copied().unwrap_or(0.0)
        };
        Self {
            n: sorted.len(),
            p50: percentile(0.5),
            p99: percentile(0.99),
            max: percentile(1.0),
        }
    }

    pub(crate) fn to_table_cell(&self) -> String {
        if self.n == 0 {
            "—".into()
        } else {
            format!("{:.0} / {:.0} / {:.0}", self.p50, self.p99, self.max)
        }
    }
}

fn to_millis(ns: Nanos) -> f64 {
    ns as f64 / 1e6
}

/// Returns the start and end of the longest gap between acknowledgements that overlaps
/// `from..until`.
pub fn longest_gap(acks: &[Nanos], from: Nanos, until: Nanos) -> (Nanos, Nanos) {
    let (before, after) = acks.split_at(acks.partition_point(|at| *at <= from));
    let longer = |a: (Nanos, Nanos), b: (Nanos, Nanos)| if b.1 - b.0 > a.1 - a.0 { b } else { a };
    let mut last = before.last().copied().unwrap_or(from);
    let mut longest = (last, last);
    for &at in after {
        longest = longer(longest, (last, at));
        last = at;
        // A gap that starts inside the window counts in full, up to the first acknowledgement after
        // the window.
        if at >= until {
            return longest;
        }
    }
    longer(longest, (last, until.max(last)))
}

/// Counts the operations by outcome.
pub fn count_outcomes(history: &History) -> BTreeMap<&'static str, usize> {
    let mut counts = BTreeMap::new();
    for op in &history.ops {
        let outcome = match &op.response {
            OpResponse::Written { .. } => "written",
            OpResponse::Read { .. } => "read",
            OpResponse::CompareFailed { .. } => "compare false",
            OpResponse::NothingDeleted { .. } => "nothing deleted",
            OpResponse::Single { .. } => "done",
            OpResponse::Txn { .. } => "transaction",
            OpResponse::Lease { .. } => "lease",
            OpResponse::Compacted { .. } => "compacted",
            OpResponse::Unknown { .. } => "unknown",
            OpResponse::Refused { .. } if !op.response.is_failure() => "condition false",
            OpResponse::Refused { .. } => "refused",
        };
        *counts.entry(outcome).or_default() += 1;
    }
    counts
}

/// Measures the impact of every fault that took effect.
pub fn measure_faults(history: &History) -> Vec<FaultImpact> {
    let mut acks: Vec<Nanos> = history
        .ops
        .iter()
        .filter(|op| is_write(&op.response))
        .map(|op| op.ret)
        .collect();
    acks.sort_unstable();
    let faults = merge_faults(history);
    let end = history.end_time();
    let lost_events = lost_event_times(history);
    let mut impacts = Vec::new();
    for (index, &MergedFault { fault, healed_at }) in faults.iter().enumerate() {
        let next = faults.get(index + 1).map_or(end, |next| next.fault.at);
        let until = next
            .min(healed_at.saturating_add(ATTRIBUTION_PERIOD))
            .min(end)
            .max(fault.at);
        let in_window = |at: Nanos| at >= fault.at && at <= until;
        let write_gap = longest_gap(&acks, fault.at, until);
        impacts.push(FaultImpact {
            label: fault_label(fault).to_owned(),
            kind: fault.kind,
            at_s: fault.at as f64 / 1e9,
            write_gap_ms: to_millis(write_gap.1 - write_gap.0),
            write_gap,
            fault_id: fault.id,
            leader_ms: new_leader_time(history, fault.at, until).map(|at| to_millis(at - fault.at)),
            service_ms: full_service_time(history, healed_at).map(|at| to_millis(at - healed_at)),
            failed: history
                .ops
                .iter()
                .filter(|op| in_window(op.call) && op.response.is_failure())
                .count(),
            lost: lost_events.iter().filter(|at| in_window(**at)).count(),
        });
    }
    impacts
}

/// A fault that took effect, with all of its parts merged.
struct MergedFault<'a> {
    fault: &'a FaultRecord,
    healed_at: Nanos,
}

fn fault_label(fault: &FaultRecord) -> &str {
    if fault.detail.is_empty() {
        fault.kind.name()
    } else {
        &fault.detail
    }
}

fn merge_faults(history: &History) -> Vec<MergedFault<'_>> {
    let mut merged: Vec<MergedFault<'_>> = Vec::new();
    for fault in history
        .faults
        .iter()
        .filter(|f| matches!(f.outcome, FaultOutcome::Installed { .. }))
    {
        let healed_at = history.heal_time(fault);
        match merged.last_mut() {
            Some(last)
                if fault_label(last.fault) == fault_label(fault)
                    && fault.at <= last.healed_at.saturating_add(MAX_MERGE_GAP) =>
            {
                last.healed_at = last.healed_at.max(healed_at);
            }
            _ => merged.push(MergedFault { fault, healed_at }),
        }
    }
    merged
}

/// Groups impacts by schedule entry, in order of first appearance.
pub fn summarize(impacts: &[FaultImpact]) -> Vec<ImpactSummary> {
    let mut order: Vec<&str> = Vec::new();
    let mut groups: BTreeMap<&str, Vec<&FaultImpact>> = BTreeMap::new();
    for impact in impacts {
        if !groups.contains_key(impact.label.as_str()) {
            order.push(&impact.label);
        }
        groups.entry(&impact.label).or_default().push(impact);
    }
    let summary = |label: &str| {
        let group = &groups[label];
        ImpactSummary {
            label: label.to_owned(),
            n: group.len(),
            write_gap_ms: Percentiles::from_values(group.iter().map(|r| r.write_gap_ms)),
            leader_ms: Percentiles::from_values(group.iter().filter_map(|r| r.leader_ms)),
            service_ms: Percentiles::from_values(group.iter().filter_map(|r| r.service_ms)),
            failed: group.iter().map(|r| r.failed).sum(),
            lost: group.iter().map(|r| r.lost).sum(),
        }
    };
    order.into_iter().map(summary).collect()
}

/// Returns the cells of the impact table: a header row, then one row per summary. The terminal and
/// the report both show these cells.
pub fn table_cells(summaries: &[ImpactSummary]) -> Vec<[String; 7]> {
    let headings = [
        "fault",
        "n",
        "write gap, ms (p50 / p99 / max)",
        "new leader, ms",
        "full service after heal, ms",
        "failed requests",
        "events lost",
    ];
    let cells = |summary: &ImpactSummary| {
        [
            summary.label.clone(),
            summary.n.to_string(),
            summary.write_gap_ms.to_table_cell(),
            summary.leader_ms.to_table_cell(),
            summary.service_ms.to_table_cell(),
            summary.failed.to_string(),
            summary.lost.to_string(),
        ]
    };
    std::iter::once(headings.map(str::to_owned))
        .chain(summaries.iter().map(cells))
        .collect()
}

/// Formats the impact table as Markdown.
pub fn markdown_table(summaries: &[ImpactSummary]) -> String {
    let mut lines: Vec<String> = table_cells(summaries)
        .iter()
        .map(|cells| format!("| {} |\n", cells.join(" | ")))
        .collect();
    lines.insert(1, "|---|---|---|---|---|---|---|\n".to_owned());
    lines.concat()
}

fn is_write(response: &OpResponse) -> bool {
    matches!(response, OpResponse::Written { .. })
}

/// Returns when a leader was first observed in `from..=until` whose term is higher than that of
/// every leader up to `from`.
fn new_leader_time(history: &History, from: Nanos, until: Nanos) -> Option<Nanos> {
    let leader_samples = || history.samples.iter().filter(|s| s.role == Role::Leader);
    let previous_term = leader_samples()
        .filter(|s| s.at <= from)
        .map(|s| s.term)
        .max()?;
    leader_samples()
        .find(|s| s.at > from && s.at <= until && s.term > previous_term)
        .map(|s| s.at)
}

/// Returns the time by which every member had been observed serving after `from`.
///
/// A member whose term is older than another leader's does not count, because it has not yet
/// learned of the new term.
fn full_service_time(history: &History, from: Nanos) -> Option<Nanos> {
    let mut samples: Vec<&MemberSample> = history.samples.iter().collect();
    samples.sort_by_key(|sample| sample.at);
    let mut newest_term = 0;
    let mut first_serving = BTreeMap::new();
    for sample in samples {
        if sample.role == Role::Leader {
            newest_term = newest_term.max(sample.term);
        }
        if sample.at >= from
            && sample.term >= newest_term
            && matches!(sample.role, Role::Leader | Role::Follower | Role::Learner)
        {
            first_serving.entry(sample.member).or_insert(sample.at);
        }
    }
    let members = history.header.members.len();
    (first_serving.len() >= members && members > 0)
        .then(|| first_serving.into_values().max().unwrap_or(from))
}

/// Returns, for each event that a watch lost, the time at which the watch moved past it.
///
/// An event is lost if it matches the watch, lies between the watch's start and its last delivered
/// event, and was not delivered. A watch without a start revision does not expect events from
/// before its creation.
fn lost_event_times(history: &History) -> Vec<Nanos> {
    let mut watches: BTreeMap<u64, Vec<&WatchRecord>> = BTreeMap::new();
    history
        .watches
        .iter()
        .for_each(|frame| watches.entry(frame.watch).or_default().push(frame));
    let log = ChangeLog::new(&history.changes);
    let mut lost_times = Vec::new();
    for frames in watches.values() {
        let Some(WatchFrame::Requested(request)) = frames.first().map(|first| &first.frame) else {
            continue;
        };
        let mut start = (request.start > 0).then_some(request.start);
        let mut delivered = BTreeMap::new();
        for frame in frames {
            match &frame.frame {
                WatchFrame::Created { revision } => drop(start.get_or_insert(revision + 1)),
                WatchFrame::Events { events, .. } => delivered.extend(
                    events
                        .iter()
                        .map(|event| ((event.kv.mod_revision, event.kv.key.as_str()), frame.at)),
                ),
                _ => {}
            }
        }
        let (Some(start), Some(((last, _), _))) = (start, delivered.last_key_value()) else {
            continue;
        };
        for (revision, changes) in log
            .revisions_from(start)
            .take_while(|(revision, _)| revision <= last)
        {
            let lost = changes.iter().filter(|change| {
                watch_matches(request, change)
                    && !delivered.contains_key(&(revision, change.key.as_str()))
            });
            lost_times.extend(lost.map(|change| {
                delivered
                    .range((revision, change.key.as_str())..)
                    .next()
                    .map_or(0, |(_, at)| *at)
            }));
        }
    }
    lost_times
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{
        CONFLICT_PREFIX, Change, Header, HealRecord, ObservedEvent, ObservedKv, Op, OpRequest,
        WatchParams,
    };
    use crate::load::kv::KEY_PREFIX;
    use crate::load::watch::KEY_PREFIX_END;

    const SECOND: Nanos = 1_000_000_000;

    fn acked_write(ret: Nanos, revision: i64) -> Op {
        let request = OpRequest::Put {
            key: "chaos/k0".into(),
            value: format!("v{revision}"),
        };
        Op {
            client: 0,
            member: 0,
            call: ret - 1,
            ret,
            request,
            response: OpResponse::Written { revision },
        }
    }

    #[test]
    fn longest_gap_extends_beyond_the_fault_window() {
        let acks = [10, 20, 90, 95, 300];
        assert_eq!(
            longest_gap(&acks, 25, 100),
            (95, 300),
            "a gap that starts in the window counts in full"
        );
        assert_eq!(
            longest_gap(&acks, 25, 92),
            (20, 90),
            "the gap starts at the last write before the fault"
        );
        assert_eq!(longest_gap(&acks, 96, 400), (95, 300));
        assert_eq!(longest_gap(&[], 5, 9), (5, 9));
    }

    #[test]
    fn percentiles_use_nearest_rank() {
        let percentiles = Percentiles::from_values([3.0, 1.0, 2.0, 4.0]);
        assert_eq!(
            percentiles,
            Percentiles {
                n: 4,
                p50: 2.0,
                p99: 4.0,
                max: 4.0
            }
        );
        assert_eq!(Percentiles::from_values([]), Percentiles::default());
    }

    #[test]
    fn fault_impact_is_measured_from_history() {
        let leader = |at, member, term| MemberSample {
            at,
            member,
            term,
            role: Role::Leader,
            ..MemberSample::default()
        };
        let follower = |at, member, term| MemberSample {
            at,
            member,
            term,
            role: Role::Follower,
            ..MemberSample::default()
        };
        let mut history = History {
            header: Header {
                members: vec!["a".into(), "b".into()],
                ..Header::default()
            },
            ops: vec![
                acked_write(SECOND, 2),
                acked_write(3 * SECOND, 3),
                acked_write(9 * SECOND, 4),
            ],
            changes: (2..=4)
                .map(|r| Change::put(r, "chaos/k0", format!("v{r}")))
                .collect(),
            samples: vec![
                leader(SECOND, 0, 1),
                leader(2 * SECOND + SECOND / 2, 1, 2),
                follower(4 * SECOND + SECOND / 4, 0, 2),
                leader(4 * SECOND + SECOND / 8, 1, 2),
            ],
            faults: vec![FaultRecord {
                id: 1,
                at: 2 * SECOND,
                outcome: FaultOutcome::Installed { proof: "p".into() },
                ..FaultRecord::new(FaultKind::Crash)
            }],
            heals: vec![HealRecord {
                id: 1,
                at: 4 * SECOND,
                ..HealRecord::default()
            }],
            ended_at: Some(10 * SECOND),
            ..History::default()
        };
        let conflict = OpResponse::Refused {
            reason: format!("{CONFLICT_PREFIX}: another client wrote first"),
        };
        history.ops.push(Op {
            response: conflict,
            ..acked_write(3 * SECOND, 9)
        });
        history.ops.push(Op {
            response: OpResponse::Unknown { reason: "x".into() },
            ..acked_write(3 * SECOND, 9)
        });
        let event = |revision| ObservedEvent {
            kv: ObservedKv {
                key: "chaos/k0".into(),
                mod_revision: revision,
                ..ObservedKv::default()
            },
            ..ObservedEvent::default()
        };
        let frame = |at, frame| WatchRecord {
            watch: 1,
            client: 7,
            member: 0,
            at,
            frame,
        };
        let events = |at, revision| {
            frame(
                at,
                WatchFrame::Events {
                    revision,
                    events: vec![event(revision)],
                    fragment: false,
                },
            )
        };
        let request = WatchParams {
            key: KEY_PREFIX.into(),
            end: KEY_PREFIX_END.into(),
            start: 2,
            ..WatchParams::default()
        };
        history.watches = vec![
            frame(0, WatchFrame::Requested(request)),
            events(SECOND, 2),
            events(9 * SECOND, 4),
        ];
        let impact = measure_faults(&history).remove(0);
        assert_eq!(
            (impact.write_gap_ms, impact.leader_ms, impact.service_ms),
            (6_000.0, Some(500.0), Some(250.0))
        );
        assert_eq!((impact.failed, impact.lost), (1, 1));
        assert!(markdown_table(&summarize(&[impact])).contains(
            "| crash | 1 | 6000 / 6000 / 6000 | 500 / 500 / 500 | 250 / 250 / 250 | 1 | 1 |"
        ));
    }

    #[test]
    fn ineffective_faults_are_not_measured() {
        let mut history = History::default();
        history.faults.push(FaultRecord {
            ..FaultRecord::new(FaultKind::Crash)
        });
        assert_eq!(measure_faults(&history), []);
    }

    #[test]
    fn multi_part_fault_is_measured_once() {
        let fault = |id: u32, at| {
            let outcome = FaultOutcome::Installed { proof: "p".into() };
            FaultRecord {
                id,
                at,
                detail: "isolate".into(),
                outcome,
                ..FaultRecord::new(FaultKind::Partition)
            }
        };
        let heal = |id, at| HealRecord {
            id,
            at,
            ..HealRecord::default()
        };
        let history = History {
            faults: vec![fault(1, SECOND), fault(2, SECOND), fault(3, 8 * SECOND)],
            heals: vec![
                heal(1, 3 * SECOND),
                heal(2, 4 * SECOND),
                heal(3, 9 * SECOND),
            ],
            ended_at: Some(20 * SECOND),
            ..History::default()
        };
        let times: Vec<f64> = measure_faults(&history)
            .iter()
            .map(|impact| impact.at_s)
            .collect();
        assert_eq!(times, [1.0, 8.0]);
    }
}
