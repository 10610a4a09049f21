//! What happened when in one run, for the HTML report. Times are in milliseconds.

use std::collections::BTreeMap;
use std::time::Duration;

use kontiki_experiment::fault::is_write;
use kontiki_experiment::lease::Call;
use kontiki_experiment::status::millis;
use serde::Serialize;

const MAX_SPANS_PER_LANE: usize = 500;
/// Beyond this, neighboring calls are merged, so that a hot loop stays visible for its whole length.
const MAX_MARKS_PER_RESOURCE: usize = 100;
/// Further resources share one lane.
const MAX_RESOURCES: usize = 128;
const OTHER_RESOURCES: &str = "other resources";
const MAX_TEXT_CHARS: usize = 200;

pub(super) enum Event {
    /// The step with this description begins, which ends the previous one.
    Step(String),
    OperatorUp,
    OperatorDown,
    /// The fault with this key begins.
    FaultBegan(String),
    FaultEnded(String),
    Call(Call),
    End,
}

#[derive(Clone, Default, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Timeline {
    length: u64,
    steps: Vec<Span>,
    /// When the operator ran. It is down at all other times.
    up: Vec<Span>,
    faults: Vec<Span>,
    calls: BTreeMap<String, Vec<Mark>>,
    /// When a lane first had no space for a span.
    truncated_at: Option<u64>,
}

#[derive(Clone, Serialize)]
struct Span {
    from: u64,
    to: Option<u64>,
    name: String,
}

/// One call, or several of which the most notable one is described.
#[derive(Clone, Serialize)]
struct Mark {
    from: u64,
    to: u64,
    count: u64,
    kind: CallKind,
    text: String,
}

/// Ordered from least to most notable.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "kebab-case")]
enum CallKind {
    Read,
    Write,
    Rejected,
    Fault,
}

impl Timeline {
    /// Records an event. `at` is the time since the run began.
    pub(super) fn record(&mut self, at: Duration, event: Event) {
        let at = millis(at);
        self.length = self.length.max(at);
        let (lane, name) = match event {
            Event::Step(description) => {
                close(&mut self.steps, at);
                (&mut self.steps, description)
            }
            Event::OperatorUp => (&mut self.up, String::new()),
            Event::FaultBegan(key) => (&mut self.faults, key),
            Event::OperatorDown => return close(&mut self.up, at),
            Event::FaultEnded(key) => {
                let name = clip(&key, MAX_TEXT_CHARS);
                return close(self.faults.iter_mut().filter(|span| span.name == name), at);
            }
            Event::Call(call) => return self.record_call(at, &call),
            Event::End => {
                let spans = self.steps.iter_mut().chain(&mut self.up);
                return close(spans.chain(&mut self.faults), at);
            }
        };
        let name = clip(&name, MAX_TEXT_CHARS);
        if lane
            .iter()
            .any(|span| span.to.is_none() && span.name == name)
        {
            return;
        }
        if lane.len() < MAX_SPANS_PER_LANE {
            lane.push(Span {
                from: at,
                to: None,
                name,
            });
        } else {
            self.truncated_at.get_or_insert(at);
        }
    }

    fn record_call(&mut self, at: u64, call: &Call) {
        let mut resource = clip(&call.resource, MAX_TEXT_CHARS);
        if self.calls.len() >= MAX_RESOURCES && !self.calls.contains_key(&resource) {
            resource = OTHER_RESOURCES.to_owned();
        }
        let kind = match call.code {
            _ if call.fault.is_some() => CallKind::Fault,
            400.. => CallKind::Rejected,
            _ if is_write(&call.verb) => CallKind::Write,
            _ => CallKind::Read,
        };
        let mark = Mark {
            from: at,
            to: at,
            count: 1,
            kind,
            text: clip(&describe_call(call), MAX_TEXT_CHARS),
        };
        let marks = self.calls.entry(resource).or_default();
        let index = marks.partition_point(|other| other.from <= at);
        marks.insert(index, mark);
        if marks.len() > MAX_MARKS_PER_RESOURCE {
            merge_closest(marks);
        }
    }
}

/// Ends the spans that are still open.
fn close<'a>(spans: impl IntoIterator<Item = &'a mut Span>, at: u64) {
    for span in spans {
        span.to.get_or_insert(at.max(span.from));
    }
}

/// Merges the two closest neighbors. Calls that a fault has hit are merged last.
fn merge_closest(marks: &mut Vec<Mark>) {
    let closest = (1..marks.len()).min_by_key(|&index| {
        let earlier = &marks[index - 1];
        let later = &marks[index];
        let has_fault = earlier.kind.max(later.kind) == CallKind::Fault;
        (has_fault, later.to - earlier.from)
    });
    let Some(index) = closest else { return };
    let later = marks.remove(index);
    let merged = &mut marks[index - 1];
    merged.to = merged.to.max(later.to);
    merged.count += later.count;
    if later.kind > merged.kind {
        merged.kind = later.kind;
        merged.text = later.text;
    }
}

pub(super) fn describe_call(call: &Call) -> String {
    let text = format!(
        "{} {} {} {}",
        call.code, call.verb, call.resource, call.name
    );
    let marker = if call.fault.is_some() {
        "  <- fault"
    } else {
        ""
    };
    format!("{}{marker}", text.trim_end())
}

/// Replaces what follows the first `max_chars` characters by an ellipsis.
pub(super) fn clip(text: &str, max_chars: usize) -> String {
    match text.char_indices().nth(max_chars) {
        Some((end, _)) => format!("{}…", &text[..end]),
        None => text.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn timeline_of(events: impl IntoIterator<Item = Event>) -> Timeline {
        let mut timeline = Timeline::default();
        for (at, event) in (0..).zip(events) {
            timeline.record(Duration::from_millis(at), event);
        }
        timeline
    }

    fn call(resource: &str, is_hit: bool) -> Event {
        Event::Call(Call {
            resource: resource.to_owned(),
            fault: is_hit.then(|| "api-error".to_owned()),
            ..Call::default()
        })
    }

    #[test]
    fn span_ends_with_its_own_event_or_with_the_run() {
        let timeline = timeline_of([
            Event::Step("start".into()),
            Event::OperatorUp,
            Event::OperatorUp,
            Event::Step("create".into()),
            Event::FaultBegan("a".into()),
            Event::FaultBegan("b".into()),
            Event::OperatorDown,
            Event::FaultEnded("a".into()),
            Event::OperatorUp,
            Event::End,
        ]);
        let times = |spans: &[Span]| -> Vec<(u64, u64)> {
            spans.iter().map(|s| (s.from, s.to.unwrap())).collect()
        };
        assert_eq!(times(&timeline.steps), [(0, 3), (3, 9)]);
        assert_eq!(times(&timeline.up), [(1, 6), (8, 9)]);
        assert_eq!(times(&timeline.faults), [(4, 7), (5, 9)]);
    }

    #[test]
    fn hot_loop_is_merged_and_does_not_hide_a_fault() {
        let timeline = timeline_of((0..2_000).map(|n| call("pods", n == 700)));
        let marks = &timeline.calls["pods"];
        assert_eq!(marks.len(), MAX_MARKS_PER_RESOURCE);
        assert_eq!(marks.iter().map(|mark| mark.count).sum::<u64>(), 2_000);
        assert_eq!(marks.last().unwrap().to, 1_999);
        let hit = marks.iter().find(|m| m.kind == CallKind::Fault).unwrap();
        assert_eq!((hit.from, hit.to), (700, 700));
    }

    #[test]
    fn lanes_and_spans_are_bounded() {
        let restart = |n: u32| {
            [
                Event::OperatorUp,
                call(&n.to_string(), false),
                Event::OperatorDown,
            ]
        };
        let timeline = timeline_of((0..1_000).flat_map(restart));
        assert_eq!(timeline.calls.len(), MAX_RESOURCES + 1);
        assert_eq!(timeline.up.len(), MAX_SPANS_PER_LANE);
        assert_eq!(timeline.truncated_at, Some(1_500));
    }
}
