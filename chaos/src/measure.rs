//! What a fault cost, fault by fault: the window without a write, the time to a new leader, the time to full service, requests that
//! failed, events that were lost. All of it from the history, so that a recorded run can be measured again.

use std::collections::BTreeMap;

use serde::Serialize;

use crate::check::log::{Log, wants};
use crate::history::{Answer, At, Fault, FaultOutcome, Frame, History, Role, Sample, Watch};

/// What is seen later than this after a fault has ended is not counted as its consequence.
const AFTERMATH: At = 5_000_000_000;

/// Faults of one name that follow each other so closely are one: what a plan strikes with may have several parts.
const TOGETHER: At = 100_000_000;

/// One fault, and what it cost. Times in milliseconds.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Row {
    /// The entry's name in the plan.
    pub label: String,
    /// The fault's name.
    pub kind: String,
    /// When, in seconds since the clients began.
    pub at_s: f64,
    /// The longest time without an acknowledged write, from the last one before the fault on.
    pub write_gap_ms: f64,
    /// When that time began and ended.
    #[serde(skip)]
    pub write_gap: (At, At),
    /// The fault's id in the history; of a fault in several parts, that of the first.
    #[serde(skip)]
    pub fault: u32,
    /// Until another leader was seen; `None`: the leader stayed.
    pub leader_ms: Option<f64>,
    /// From the fault's end until every server was seen to follow or lead again, in no older term than another; `None`: not before the run
    /// ended.
    pub service_ms: Option<f64>,
    /// Requests that were answered with an error, or not at all.
    pub failed: usize,
    /// Events that a watch had asked for, and passed over.
    pub lost: usize,
}

/// Several values of one figure.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct Spread {
    /// How many.
    pub n: usize,
    /// Half were not larger.
    pub p50: f64,
    /// Ninety-nine of a hundred were not larger.
    pub p99: f64,
    /// None was larger.
    pub max: f64,
}

/// All faults of one kind.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Summary {
    /// The entry's name in the plan.
    pub label: String,
    /// How many took effect.
    pub n: usize,
    /// Milliseconds without an acknowledged write.
    pub write_gap_ms: Spread,
    /// Milliseconds until another leader, where the leader changed.
    pub leader_ms: Spread,
    /// Milliseconds from the fault's end to full service.
    pub service_ms: Spread,
    /// Requests that failed.
    pub failed: usize,
    /// Events that were lost.
    pub lost: usize,
}

impl Spread {
    /// Of these values, by nearest rank.
    pub fn of(values: impl IntoIterator<Item = f64>) -> Self {
        let mut all: Vec<f64> = values.into_iter().collect();
        all.sort_by(f64::total_cmp);
        let rank = |share: f64| {
            let index = (share * all.len() as f64).ceil() as usize;
            all.get(index.saturating_sub(1)).copied().unwrap_or(0.0)
        };
        Self { n: all.len(), p50: rank(0.5), p99: rank(0.99), max: rank(1.0) }
    }

    pub(crate) fn cell(&self) -> String {
        if self.n == 0 { "—".into() } else { format!("{:.0} / {:.0} / {:.0}", self.p50, self.p99, self.max) }
    }
}

fn ms(ns: At) -> f64 {
    ns as f64 / 1e6
}

/// The longest time without an acknowledgement that touches `from..until`: its beginning and its end.
pub fn longest_gap(acks: &[At], from: At, until: At) -> (At, At) {
    let (before, after) = acks.split_at(acks.partition_point(|at| *at <= from));
    let longer = |a: (At, At), b: (At, At)| if b.1 - b.0 > a.1 - a.0 { b } else { a };
    let mut last = before.last().copied().unwrap_or(from);
    let mut longest = (last, last);
    for &at in after {
        longest = longer(longest, (last, at));
        last = at;
        // A gap that begins in the window counts whole; the first acknowledgement after the window ends it.
        if at >= until {
            return longest;
        }
    }
    longer(longest, (last, until.max(last)))
}

/// How many operations had each outcome.
pub fn outcomes(history: &History) -> BTreeMap<&'static str, usize> {
    let mut counts = BTreeMap::new();
    for op in &history.ops {
        let outcome = match &op.answer {
            Answer::Written { .. } => "written",
            Answer::Read { .. } => "read",
            Answer::CompareFailed { .. } => "compare false",
            Answer::NothingDeleted { .. } => "nothing deleted",
            Answer::Did { .. } => "done",
            Answer::Txn { .. } => "transaction",
            Answer::Lease { .. } => "lease",
            Answer::Compacted { .. } => "compacted",
            Answer::Unknown { .. } => "unknown",
            Answer::Refused { .. } if !op.answer.is_failure() => "condition false",
            Answer::Refused { .. } => "refused",
        };
        *counts.entry(outcome).or_default() += 1;
    }
    counts
}

/// The cost of every fault that took effect.
pub fn rows(history: &History) -> Vec<Row> {
    let mut acks: Vec<At> = history.ops.iter().filter(|op| is_write(&op.answer)).map(|op| op.ret).collect();
    acks.sort_unstable();
    let struck = strikes(history);
    let end = history.end();
    let missing = missing_events(history);
    let mut rows = Vec::new();
    for (index, &Strike { fault, healed }) in struck.iter().enumerate() {
        let next = struck.get(index + 1).map_or(end, |next| next.fault.at);
        let until = next.min(healed.saturating_add(AFTERMATH)).min(end).max(fault.at);
        let within = |at: At| at >= fault.at && at <= until;
        let write_gap = longest_gap(&acks, fault.at, until);
        rows.push(Row {
            label: label(fault).to_owned(),
            kind: fault.kind.clone(),
            at_s: fault.at as f64 / 1e9,
            write_gap_ms: ms(write_gap.1 - write_gap.0),
            write_gap,
            fault: fault.id,
            leader_ms: new_leader(history, fault.at, until).map(|at| ms(at - fault.at)),
            service_ms: all_back(history, healed).map(|at| ms(at - healed)),
            failed: history.ops.iter().filter(|op| within(op.call) && op.answer.is_failure()).count(),
            lost: missing.iter().filter(|at| within(**at)).count(),
        });
    }
    rows
}

/// A fault that took effect, with all its parts.
struct Strike<'a> {
    fault: &'a Fault,
    healed: At,
}

fn label(fault: &Fault) -> &str {
    if fault.detail.is_empty() { &fault.kind } else { &fault.detail }
}

fn strikes(history: &History) -> Vec<Strike<'_>> {
    let mut strikes: Vec<Strike<'_>> = Vec::new();
    for fault in history.faults.iter().filter(|f| matches!(f.outcome, FaultOutcome::Installed { .. })) {
        let healed = history.healed(fault);
        match strikes.last_mut() {
            Some(last) if label(last.fault) == label(fault) && fault.at <= last.healed.saturating_add(TOGETHER) => {
                last.healed = last.healed.max(healed);
            }
            _ => strikes.push(Strike { fault, healed }),
        }
    }
    strikes
}

/// Rows of the same entry together, in the order of their first appearance.
pub fn summarize(rows: &[Row]) -> Vec<Summary> {
    let mut order: Vec<&str> = Vec::new();
    let mut groups: BTreeMap<&str, Vec<&Row>> = BTreeMap::new();
    for row in rows {
        if !groups.contains_key(row.label.as_str()) {
            order.push(&row.label);
        }
        groups.entry(&row.label).or_default().push(row);
    }
    let summary = |label: &str| {
        let group = &groups[label];
        Summary {
            label: label.to_owned(),
            n: group.len(),
            write_gap_ms: Spread::of(group.iter().map(|r| r.write_gap_ms)),
            leader_ms: Spread::of(group.iter().filter_map(|r| r.leader_ms)),
            service_ms: Spread::of(group.iter().filter_map(|r| r.service_ms)),
            failed: group.iter().map(|r| r.failed).sum(),
            lost: group.iter().map(|r| r.lost).sum(),
        }
    };
    order.into_iter().map(summary).collect()
}

/// The table as text: a row of headings, and a row for each kind of fault. The terminal and the report both show these cells.
pub fn table(summaries: &[Summary]) -> Vec<[String; 7]> {
    let headings = [
        "fault",
        "n",
        "without a write, ms (p50 / p99 / max)",
        "new leader, ms",
        "full service after heal, ms",
        "failed requests",
        "events lost",
    ];
    let row = |summary: &Summary| {
        [
            summary.label.clone(),
            summary.n.to_string(),
            summary.write_gap_ms.cell(),
            summary.leader_ms.cell(),
            summary.service_ms.cell(),
            summary.failed.to_string(),
            summary.lost.to_string(),
        ]
    };
    std::iter::once(headings.map(str::to_owned)).chain(summaries.iter().map(row)).collect()
}

/// The table, in Markdown.
pub fn markdown(summaries: &[Summary]) -> String {
    let mut lines: Vec<String> = table(summaries).iter().map(|cells| format!("| {} |\n", cells.join(" | "))).collect();
    lines.insert(1, "|---|---|---|---|---|---|---|\n".to_owned());
    lines.concat()
}

fn is_write(answer: &Answer) -> bool {
    matches!(answer, Answer::Written { .. })
}

/// When a leader of a later term than the last one before `from` was first seen.
fn new_leader(history: &History, from: At, until: At) -> Option<At> {
    let leads = || history.samples.iter().filter(|s| s.role == Role::Leader);
    let before = leads().filter(|s| s.at <= from).map(|s| s.term).max()?;
    leads().find(|s| s.at > from && s.at <= until && s.term > before).map(|s| s.at)
}

/// When every member had been seen to serve after `from`. Who leads or follows in an older term than another leads does not know yet.
fn all_back(history: &History, from: At) -> Option<At> {
    let mut samples: Vec<&Sample> = history.samples.iter().collect();
    samples.sort_by_key(|sample| sample.at);
    let (mut newest, mut first) = (0, BTreeMap::new());
    for sample in samples {
        if sample.role == Role::Leader {
            newest = newest.max(sample.term);
        }
        if sample.at >= from && sample.term >= newest && matches!(sample.role, Role::Leader | Role::Follower | Role::Learner) {
            first.entry(sample.member).or_insert(sample.at);
        }
    }
    let members = history.header.members.len();
    (first.len() >= members && members > 0).then(|| first.into_values().max().unwrap_or(from))
}

/// For each watch, what it wanted between its start and the last event that it saw, and did not get: the times at which it went past them.
/// Who begins anew from then on does not want what was before.
fn missing_events(history: &History) -> Vec<At> {
    let mut watches: BTreeMap<u64, Vec<&Watch>> = BTreeMap::new();
    history.watches.iter().for_each(|frame| watches.entry(frame.watch).or_default().push(frame));
    let log = Log::new(&history.changes);
    let mut missing = Vec::new();
    for frames in watches.values() {
        let Some(Frame::Asked(ask)) = frames.first().map(|first| &first.frame) else { continue };
        let mut start = (ask.start > 0).then_some(ask.start);
        let mut seen = BTreeMap::new();
        for frame in frames {
            match &frame.frame {
                Frame::Created { revision } => drop(start.get_or_insert(revision + 1)),
                Frame::Events { events, .. } => {
                    seen.extend(events.iter().map(|event| ((event.kv.modified, event.kv.key.as_str()), frame.at)))
                }
                _ => {}
            }
        }
        let (Some(start), Some(((last, _), _))) = (start, seen.last_key_value()) else { continue };
        for (revision, changes) in log.from(start).take_while(|(revision, _)| revision <= last) {
            let lost = changes.iter().filter(|change| wants(ask, change) && !seen.contains_key(&(revision, change.key.as_str())));
            missing.extend(lost.map(|change| seen.range((revision, change.key.as_str())..).next().map_or(0, |(_, at)| *at)));
        }
    }
    missing
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Ask, CONFLICT, Change, Header, Heal, Op, Seen, SeenEvent, WatchAsk};
    use crate::load::kv::PREFIX;
    use crate::load::watch::PREFIX_END;

    const S: At = 1_000_000_000;

    fn write(ret: At, revision: i64) -> Op {
        let ask = Ask::Put { key: "chaos/k0".into(), value: format!("v{revision}") };
        Op { client: 0, member: 0, call: ret - 1, ret, ask, answer: Answer::Written { revision } }
    }

    #[test]
    fn gaps_are_measured_across_the_fault() {
        let acks = [10, 20, 90, 95, 300];
        assert_eq!(longest_gap(&acks, 25, 100), (95, 300), "the gap that begins in the window counts whole");
        assert_eq!(longest_gap(&acks, 25, 92), (20, 90), "from the last write before the fault");
        assert_eq!(longest_gap(&acks, 96, 400), (95, 300));
        assert_eq!(longest_gap(&[], 5, 9), (5, 9));
    }

    #[test]
    fn ranks_are_nearest_ranks() {
        let spread = Spread::of([3.0, 1.0, 2.0, 4.0]);
        assert_eq!(spread, Spread { n: 4, p50: 2.0, p99: 4.0, max: 4.0 });
        assert_eq!(Spread::of([]), Spread::default());
    }

    #[test]
    fn a_fault_is_measured_from_the_history() {
        let lead = |at, member, term| Sample { at, member, term, role: Role::Leader, ..Sample::default() };
        let follow = |at, member, term| Sample { at, member, term, role: Role::Follower, ..Sample::default() };
        let mut history = History {
            header: Header { members: vec!["a".into(), "b".into()], ..Header::default() },
            ops: vec![write(S, 2), write(3 * S, 3), write(9 * S, 4)],
            changes: (2..=4).map(|r| Change::put(r, "chaos/k0", format!("v{r}"))).collect(),
            samples: vec![lead(S, 0, 1), lead(2 * S + S / 2, 1, 2), follow(4 * S + S / 4, 0, 2), lead(4 * S + S / 8, 1, 2)],
            faults: vec![Fault {
                id: 1,
                at: 2 * S,
                kind: "crash".into(),
                outcome: FaultOutcome::Installed { proof: "p".into() },
                ..Fault::default()
            }],
            heals: vec![Heal { id: 1, at: 4 * S, ..Heal::default() }],
            ended: Some(10 * S),
            ..History::default()
        };
        let conflict = Answer::Refused { why: format!("{CONFLICT}: somebody was faster") };
        history.ops.push(Op { answer: conflict, ..write(3 * S, 9) });
        history.ops.push(Op { answer: Answer::Unknown { why: "x".into() }, ..write(3 * S, 9) });
        let event =
            |revision| SeenEvent { kv: Seen { key: "chaos/k0".into(), modified: revision, ..Seen::default() }, ..SeenEvent::default() };
        let frame = |at, frame| Watch { watch: 1, client: 7, member: 0, at, frame };
        let events = |at, revision| frame(at, Frame::Events { revision, events: vec![event(revision)], fragment: false });
        let ask = WatchAsk { key: PREFIX.into(), end: PREFIX_END.into(), start: 2, ..WatchAsk::default() };
        history.watches = vec![frame(0, Frame::Asked(ask)), events(S, 2), events(9 * S, 4)];
        let row = rows(&history).remove(0);
        assert_eq!((row.write_gap_ms, row.leader_ms, row.service_ms), (6_000.0, Some(500.0), Some(250.0)));
        assert_eq!((row.failed, row.lost), (1, 1));
        assert!(markdown(&summarize(&[row])).contains("| crash | 1 | 6000 / 6000 / 6000 | 500 / 500 / 500 | 250 / 250 / 250 | 1 | 1 |"));
    }

    #[test]
    fn what_did_not_take_effect_is_not_measured() {
        let mut history = History::default();
        history.faults.push(Fault { kind: "crash".into(), ..Fault::default() });
        assert_eq!(rows(&history), []);
    }

    #[test]
    fn parts_of_a_fault_are_measured_as_one() {
        let fault = |id: u32, at| {
            let outcome = FaultOutcome::Installed { proof: "p".into() };
            Fault { id, at, kind: "partition".into(), detail: "isolate".into(), outcome, ..Fault::default() }
        };
        let heal = |id, at| Heal { id, at, ..Heal::default() };
        let history = History {
            faults: vec![fault(1, S), fault(2, S), fault(3, 8 * S)],
            heals: vec![heal(1, 3 * S), heal(2, 4 * S), heal(3, 9 * S)],
            ended: Some(20 * S),
            ..History::default()
        };
        let times: Vec<f64> = rows(&history).iter().map(|row| row.at_s).collect();
        assert_eq!(times, [1.0, 8.0]);
    }
}
