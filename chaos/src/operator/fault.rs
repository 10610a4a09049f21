//! The faults of an operator test. Each is keyed to a step of the scenario and to an API call
//! within that step, not to a time, so that it hits the same place in every run.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::ValueEnum;
use clap::builder::PossibleValue;
use kontiki_experiment::duration::HumanDuration;
use kontiki_experiment::fault::{Fault, FaultKind, VERBS, is_write};
use kontiki_experiment::lease::{Call, ClientLease};

/// A watch fault of this length holds events back until its lease is deleted.
const UNTIL_RELEASED: HumanDuration = HumanDuration::secs(3_600);

/// A fault that the search can try.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct SearchFault {
    pub(super) kind: FaultKind,
    /// The fault's name. Flags and keys take no parameters, so that of `api-error` has its code.
    name: &'static str,
    /// The status code of `api-error`, and otherwise 0.
    code: u16,
}

/// The faults in the order in which the search tries them.
pub(super) const SEARCH_ORDER: [SearchFault; 14] = [
    SearchFault::of(FaultKind::LostResponse),
    SearchFault::of(FaultKind::ClientKill),
    SearchFault::of(FaultKind::Down),
    SearchFault::of(FaultKind::TimeTravel),
    SearchFault::of(FaultKind::MissedState),
    SearchFault::CONFLICT,
    SearchFault::of(FaultKind::WatchLag),
    SearchFault::of(FaultKind::WatchExpired),
    SearchFault::of(FaultKind::WatchCut),
    SearchFault::api_error("error-500", 500),
    SearchFault::of(FaultKind::StaleList),
    SearchFault::api_error("error-429", 429),
    SearchFault::api_error("error-503", 503),
    SearchFault::of(FaultKind::ApiDelay),
];

impl ValueEnum for SearchFault {
    fn value_variants<'a>() -> &'a [Self] {
        &SEARCH_ORDER
    }

    fn to_possible_value(&self) -> Option<PossibleValue> {
        Some(self.name.into())
    }
}

impl SearchFault {
    pub(super) const CONFLICT: Self = Self::api_error("error-409", 409);

    pub(super) const fn of(kind: FaultKind) -> Self {
        Self {
            kind,
            name: kind.name(),
            code: 0,
        }
    }

    const fn api_error(name: &'static str, code: u16) -> Self {
        Self {
            kind: FaultKind::ApiError,
            name,
            code,
        }
    }

    /// Clients treat 429 and 503 much like 500, so the faults from there on rarely find anything new.
    pub(super) fn defaults() -> Vec<Self> {
        let all = SEARCH_ORDER.into_iter();
        all.take_while(|fault| fault.code != 429).collect()
    }

    /// Returns the API server's faults. `lag` is the length of those that take time.
    fn api_faults(self, lag: Duration) -> Vec<Fault> {
        let by = HumanDuration(lag);
        match self.kind {
            FaultKind::Down => Vec::new(),
            FaultKind::TimeTravel => {
                vec![Fault::StaleList {}, Fault::WatchLag { by: UNTIL_RELEASED }]
            }
            FaultKind::MissedState => vec![Fault::WatchExpired {
                after: UNTIL_RELEASED,
            }],
            FaultKind::ApiError => vec![Fault::ApiError { code: self.code }],
            FaultKind::ApiDelay => vec![Fault::ApiDelay { by }],
            FaultKind::WatchLag => vec![Fault::WatchLag { by }],
            FaultKind::WatchExpired => vec![Fault::WatchExpired { after: by }],
            kind => Vec::from_iter(kind.with_defaults()),
        }
    }

    /// Returns whether a key of this kind names one call.
    pub(super) fn hits_one_call(self) -> bool {
        !matches!(
            self.kind,
            FaultKind::Down
                | FaultKind::MissedState
                | FaultKind::WatchLag
                | FaultKind::WatchExpired
                | FaultKind::WatchCut
                | FaultKind::StaleList
        )
    }

    /// Returns whether the fault holds events back until the harness ends it.
    pub(super) fn holds_events(self) -> bool {
        matches!(self.kind, FaultKind::MissedState | FaultKind::TimeTravel)
    }

    /// Returns whether a hit among `calls` has disturbed the operator. Another writer disturbs only
    /// a write that has a precondition.
    pub(super) fn has_effect(self, calls: &[Call]) -> bool {
        self != Self::CONFLICT || calls.iter().any(|c| c.fault.is_some() && c.code >= 400)
    }

    fn applies_to_verb(self, verb: &str) -> bool {
        if self.kind == FaultKind::TimeTravel {
            return is_write(verb);
        }
        let faults = self.api_faults(Duration::ZERO);
        faults.iter().any(|fault| fault.applies_to_verb(verb))
    }

    /// Returns the calls of a step that this fault can hit, numbered as the API server counts them.
    pub(super) fn aims(self, calls: &[Call]) -> impl Iterator<Item = (Aim, &Call)> {
        let needs_effect = matches!(
            self.kind,
            FaultKind::LostResponse | FaultKind::ClientKill | FaultKind::TimeTravel
        );
        let mut counts = BTreeMap::new();
        calls
            .iter()
            .filter(move |call| is_work(call) && self.applies_to_verb(&call.verb))
            .filter(move |call| !needs_effect || (call.code < 300 && !call.is_dry_run))
            .map(move |call| {
                let count = counts.entry((&call.verb, &call.resource)).or_insert(0);
                *count += 1;
                let aim = Aim::Call {
                    verb: call.verb.clone(),
                    resource: call.resource.clone(),
                    number: *count,
                };
                (aim, call)
            })
    }
}

impl fmt::Display for SearchFault {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }
}

/// What a fault hits within its step.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Aim {
    Everything,
    Resource(String),
    /// The `number`-th call with this verb and resource, counted from 1.
    Call {
        verb: String,
        resource: String,
        number: u32,
    },
}

/// Written as `KIND@STEP`, `KIND@STEP:RESOURCE` or `KIND@STEP:VERB:RESOURCE:NUMBER`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct FaultKey {
    pub(super) fault: SearchFault,
    /// 0 is the start of the operator, and 1 is the scenario's first step.
    pub(super) step: usize,
    pub(super) aim: Aim,
}

/// The faults of one run.
pub(super) type Schedule = Vec<FaultKey>;

impl FaultKey {
    /// Returns the leases that inject the fault, without their user and TTL. The fault has hit when
    /// the first one has.
    pub(super) fn leases(&self, lag: Duration) -> Vec<ClientLease> {
        let faults = self.fault.api_faults(lag).into_iter();
        faults.map(|fault| self.lease(fault)).collect()
    }

    fn lease(&self, fault: Fault) -> ClientLease {
        let mut lease = ClientLease {
            fault: Some(fault),
            ..ClientLease::default()
        };
        match &self.aim {
            // Its call only marks the time to go back to.
            _ if self.fault.kind == FaultKind::TimeTravel => {}
            Aim::Everything => {}
            Aim::Resource(resource) => lease.resources.push(resource.clone()),
            Aim::Call {
                verb,
                resource,
                number,
            } => {
                lease.verbs.push(verb.clone());
                lease.resources.push(resource.clone());
                lease.skip = number - 1;
                lease.times = Some(1);
            }
        }
        lease
    }

    /// Says in a sentence what happens to the operator.
    pub(super) fn explain(&self) -> String {
        let effect = self.fault.kind.info().description;
        match &self.aim {
            Aim::Everything => effect.to_owned(),
            Aim::Resource(resource) => format!("{effect} ({resource})"),
            Aim::Call {
                verb,
                resource,
                number,
            } => {
                format!("{effect} ({verb} {resource}, call {number})")
            }
        }
    }
}

impl fmt::Display for FaultKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.fault, self.step)?;
        match &self.aim {
            Aim::Everything => Ok(()),
            Aim::Resource(resource) => write!(f, ":{resource}"),
            Aim::Call {
                verb,
                resource,
                number,
            } => write!(f, ":{verb}:{resource}:{number}"),
        }
    }
}

impl serde::Serialize for FaultKey {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl FromStr for FaultKey {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (kind, rest) = text
            .split_once('@')
            .context("expected KIND@STEP at the start")?;
        let fault = <SearchFault as ValueEnum>::from_str(kind, false)
            .map_err(|_| anyhow!("{kind:?} is not one of the kinds that --faults takes"))?;
        let parts: Vec<&str> = rest.split(':').collect();
        let step = parts[0].parse().context("the step is not a number")?;
        let aim = match parts[1..] {
            [verb, resource, number] if fault.hits_one_call() => {
                let applies = VERBS.contains(&verb) && fault.applies_to_verb(verb);
                ensure!(applies, "{fault} cannot hit the verb {verb:?}");
                let number = number.parse().ok().filter(|number| *number > 0);
                Aim::Call {
                    verb: verb.to_owned(),
                    resource: resource.to_owned(),
                    number: number.context("calls are numbered from 1")?,
                }
            }
            _ if fault.hits_one_call() => bail!("expected {fault}@STEP:VERB:RESOURCE:NUMBER"),
            [] => Aim::Everything,
            _ if fault.kind == FaultKind::Down => bail!("expected {fault}@STEP"),
            [resource] => Aim::Resource(resource.to_owned()),
            _ => bail!("expected {fault}@STEP or {fault}@STEP:RESOURCE"),
        };
        ensure!(
            step > 0 || fault.hits_one_call(),
            "{fault} needs a step from 1"
        );
        Ok(Self { fault, step, aim })
    }
}

/// Returns whether a call is part of the operator's work. Events, leader election and access
/// reviews are not: they follow the clock, or leave nothing behind.
pub(super) fn is_work(call: &Call) -> bool {
    let (plural, group) = call
        .resource
        .split_once('.')
        .unwrap_or((&call.resource, ""));
    call.verb != "watch"
        && !matches!(
            (plural, group),
            ("events", "" | "events.k8s.io")
                | (
                    _,
                    "coordination.k8s.io" | "authorization.k8s.io" | "authentication.k8s.io"
                )
        )
}

/// Returns whether the operator may still retry one of a step's calls. Later calls do not rule that
/// out: it can do other work during its backoff.
pub(super) fn may_retry(calls: &[Call]) -> bool {
    calls.iter().any(|call| call.fault.is_some())
}

/// Returns whether a call failed with an error that is not part of an ordinary reconcile.
pub(super) fn is_refused(call: &Call) -> bool {
    match call.code {
        // The namespace or the CRD is missing.
        404 => call.verb == "create" && !call.resource.contains('/'),
        ..400 | 409 | 410 | 429 => false,
        _ => true,
    }
}

#[cfg(test)]
pub(super) mod tests {
    use std::collections::BTreeSet;

    use kontiki_experiment::fault::Mode;

    use super::*;

    /// Parses a list such as `200 list pods, 409 create pods NAME`.
    pub(crate) fn calls(list: &str) -> Vec<Call> {
        let parse = |text: &str| {
            let words: Vec<&str> = text.split(' ').collect();
            Call {
                code: words[0].parse().unwrap(),
                verb: words[1].to_owned(),
                resource: words[2].to_owned(),
                name: words.get(3).copied().unwrap_or_default().to_owned(),
                streams_list: words[1] == "list",
                ..Call::default()
            }
        };
        list.split(", ").map(parse).collect()
    }

    #[test]
    fn search_tries_every_fault_of_its_mode() {
        let searched = BTreeSet::from(SEARCH_ORDER.map(|fault| fault.kind));
        assert_eq!(searched, FaultKind::of_mode(Mode::Operator).collect());
    }

    #[test]
    fn key_is_printed_as_it_is_parsed() {
        for text in [
            "client-kill@0:patch:widgets.example.com/status:2",
            "watch-lag@1:pods",
            "down@3",
            "error-409@1:patch:pods:1",
            "missed-state@2:pods",
            "time-travel@3:delete:pods:1",
        ] {
            assert_eq!(serde_json::json!(text.parse::<FaultKey>().unwrap()), text);
        }
        for (text, expected) in [
            ("kill", "KIND@STEP"),
            ("explode@1", "not one of the kinds"),
            ("client-kill@1", "VERB:RESOURCE:NUMBER"),
            ("client-kill@1:get:pods:1", "cannot hit the verb"),
            ("client-kill@1:create:pods:0", "from 1"),
            ("down@0", "from 1"),
            ("down@1:pods", "expected down@STEP"),
        ] {
            let error = text.parse::<FaultKey>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn conflict_has_an_effect_only_if_its_write_fails() {
        let mut step = calls("200 patch pods, 409 create pods");
        step[0].fault = Some("api-error".to_owned());
        assert!(!SearchFault::CONFLICT.has_effect(&step));
        step[0].code = 409;
        assert!(SearchFault::CONFLICT.has_effect(&step));
    }

    #[test]
    fn retry_is_awaited_even_after_another_call() {
        let mut step = calls("201 create pods, 200 get namespaces");
        assert!(!may_retry(&step));
        step[0].fault = Some("lost-response".to_owned());
        assert!(may_retry(&step));
    }
}
