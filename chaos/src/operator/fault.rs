//! The faults of an operator test. Each is keyed to a step of the scenario and to an API call
//! within that step, not to a time, so that it hits the same place in every run.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context as _, anyhow, bail, ensure};
use clap::ValueEnum;
use kontiki_experiment::duration::HumanDuration;
use kontiki_experiment::fault::{Fault, VERBS, is_write};
use kontiki_experiment::lease::{Call, ClientLease};

use crate::catalogue;

/// The faults of the [`catalogue`] that the search tries, in that order. `api-error` is there once
/// for each status code.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum)]
pub(super) enum FaultKind {
    LostResponse,
    #[value(alias = "kill")]
    ClientKill,
    Down,
    #[value(name = "error-409")]
    Error409,
    WatchLag,
    WatchExpired,
    WatchCut,
    #[value(name = "error-500")]
    Error500,
    StaleList,
    #[value(name = "error-429")]
    Error429,
    #[value(name = "error-503")]
    Error503,
    #[value(alias = "delay")]
    ApiDelay,
}

impl FaultKind {
    /// Clients treat 429 and 503 much like 500, so these rarely find anything new.
    pub(super) fn defaults() -> Vec<Self> {
        let all = Self::value_variants().iter().copied();
        all.filter(|kind| *kind < Self::Error429).collect()
    }

    /// Returns the API server's fault. `lag` is the length of those that take time.
    fn api_fault(self, lag: Duration) -> Option<Fault> {
        let by = HumanDuration(lag);
        Some(match self {
            Self::Down => return None,
            Self::LostResponse => Fault::LostResponse {},
            Self::ClientKill => Fault::ClientKill {},
            Self::Error409 => Fault::ApiError { code: 409 },
            Self::Error429 => Fault::ApiError { code: 429 },
            Self::Error500 => Fault::ApiError { code: 500 },
            Self::Error503 => Fault::ApiError { code: 503 },
            Self::ApiDelay => Fault::ApiDelay { by },
            Self::WatchLag => Fault::WatchLag { by },
            Self::WatchExpired => Fault::WatchExpired { after: by },
            Self::WatchCut => Fault::WatchCut {},
            Self::StaleList => Fault::StaleList {},
        })
    }

    fn hits_one_call(self) -> bool {
        !matches!(
            self,
            Self::Down | Self::WatchLag | Self::WatchExpired | Self::WatchCut | Self::StaleList
        )
    }

    fn applies_to_verb(self, verb: &str) -> bool {
        let fault = self.api_fault(Duration::ZERO);
        fault.is_some_and(|fault| fault.applies_to_verb(verb))
    }
}

impl fmt::Display for FaultKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.to_possible_value().ok_or(fmt::Error)?.get_name())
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
    pub(super) kind: FaultKind,
    /// 0 is the start of the operator, and 1 is the scenario's first step.
    pub(super) step: usize,
    pub(super) aim: Aim,
}

/// The faults of one run.
pub(super) type Schedule = Vec<FaultKey>;

impl FaultKey {
    /// Returns the lease that injects the fault, without its user and TTL.
    pub(super) fn lease(&self, lag: Duration) -> Option<ClientLease> {
        let mut lease = ClientLease {
            fault: Some(self.kind.api_fault(lag)?),
            ..ClientLease::default()
        };
        match &self.aim {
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
        Some(lease)
    }

    /// Says in a sentence what happens to the operator.
    pub(super) fn explain(&self) -> String {
        let effect = catalogue::find(&self.kind.to_string()).map_or("", |info| info.description);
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
        write!(f, "{}@{}", self.kind, self.step)?;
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

/// `report.json` keeps the released names `kill` and `delay`.
impl serde::Serialize for FaultKey {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let key = self.to_string();
        serializer.serialize_str(key.trim_start_matches("client-").trim_start_matches("api-"))
    }
}

impl FromStr for FaultKey {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> anyhow::Result<Self> {
        let (kind, rest) = text
            .split_once('@')
            .context("expected KIND@STEP at the start")?;
        let kind = <FaultKind as ValueEnum>::from_str(kind, false)
            .map_err(|_| anyhow!("{kind:?} is not one of the kinds that --faults takes"))?;
        let parts: Vec<&str> = rest.split(':').collect();
        let step = parts[0].parse().context("the step is not a number")?;
        let aim = match parts[1..] {
            [verb, resource, number] if kind.hits_one_call() => {
                let applies = VERBS.contains(&verb) && kind.applies_to_verb(verb);
                ensure!(applies, "{kind} cannot hit the verb {verb:?}");
                let number = number.parse().ok().filter(|number| *number > 0);
                Aim::Call {
                    verb: verb.to_owned(),
                    resource: resource.to_owned(),
                    number: number.context("calls are numbered from 1")?,
                }
            }
            _ if kind.hits_one_call() => bail!("expected {kind}@STEP:VERB:RESOURCE:NUMBER"),
            [] => Aim::Everything,
            _ if kind == FaultKind::Down => bail!("expected {kind}@STEP"),
            [resource] => Aim::Resource(resource.to_owned()),
            _ => bail!("expected {kind}@STEP or {kind}@STEP:RESOURCE"),
        };
        ensure!(
            step > 0 || kind.hits_one_call(),
            "{kind} needs a step from 1"
        );
        Ok(Self { kind, step, aim })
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

/// Returns whether a call failed with an error that is not part of an ordinary reconcile.
pub(super) fn is_refused(call: &Call) -> bool {
    call.code >= 400 && !matches!(call.code, 404 | 409 | 410 | 429)
}

/// Returns a key for each call of a step, except for refused writes: a fault there tests nothing.
fn aims(calls: &[Call]) -> Vec<Aim> {
    let mut counts = BTreeMap::new();
    let number_call = |call: &'_ Call| {
        let count = counts
            .entry((call.verb.clone(), call.resource.clone()))
            .or_insert(0);
        *count += 1;
        if is_write(&call.verb) && is_refused(call) {
            return None;
        }
        Some(Aim::Call {
            verb: call.verb.clone(),
            resource: call.resource.clone(),
            number: *count,
        })
    };
    calls
        .iter()
        .filter(|call| is_work(call))
        .filter_map(number_call)
        .collect()
}

/// Returns the schedules to try, given the calls of each step in two runs without faults. A call
/// that only one of the runs made gets no fault.
pub(super) fn candidates(runs: [&[Vec<Call>]; 2], kinds: &[FaultKind]) -> Vec<Schedule> {
    let all_calls = || runs[0].iter().flatten();
    let watches = all_calls().filter(|call| call.verb == "watch");
    let watched: BTreeSet<&str> = watches.map(|call| call.resource.as_str()).collect();
    let accepts_stale_lists = all_calls().any(|call| call.accepts_stale);
    let mut schedules = Vec::new();
    for &kind in kinds.iter().collect::<BTreeSet<_>>() {
        for (step, (calls, other_calls)) in runs[0].iter().zip(runs[1]).enumerate() {
            let repeated: BTreeSet<Aim> = aims(other_calls).into_iter().collect();
            let calls_for = |kind: FaultKind| {
                let is_hit =
                    |aim: &Aim| matches!(aim, Aim::Call { verb, .. } if kind.applies_to_verb(verb));
                let mut aims = aims(calls);
                aims.retain(|aim| repeated.contains(aim) && is_hit(aim));
                aims
            };
            let key = |kind, aim| FaultKey { kind, step, aim };
            let alone = |aim| vec![key(kind, aim)];
            match kind {
                _ if kind.hits_one_call() => {
                    schedules.extend(calls_for(kind).into_iter().map(alone))
                }
                _ if step == 0 => {}
                FaultKind::Down => schedules.push(alone(Aim::Everything)),
                _ if watched.is_empty() => {}
                FaultKind::WatchLag => {
                    let resources = written_resources(calls)
                        .into_iter()
                        .filter(|r| watched.contains(r));
                    schedules.extend(resources.map(|r| alone(Aim::Resource(r.to_owned()))));
                }
                // An operator lists when it starts, and the lag keeps its cache stale for a while.
                FaultKind::StaleList if accepts_stale_lists => {
                    schedules.extend(calls_for(FaultKind::ClientKill).into_iter().map(|aim| {
                        let lag = key(FaultKind::WatchLag, Aim::Everything);
                        vec![
                            key(FaultKind::ClientKill, aim),
                            key(kind, Aim::Everything),
                            lag,
                        ]
                    }));
                }
                FaultKind::StaleList => {}
                _ => schedules.push(alone(Aim::Everything)),
            }
        }
    }
    schedules
}

/// Returns the resources that the calls write to, without subresources.
fn written_resources(calls: &[Call]) -> BTreeSet<&str> {
    let writes = calls
        .iter()
        .filter(|call| is_work(call) && is_write(&call.verb));
    writes
        .filter_map(|call| call.resource.split('/').next())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kinds_match_the_catalogue_and_keep_their_released_names() {
        let names = FaultKind::value_variants().iter().map(ToString::to_string);
        catalogue::assert_mode_has(catalogue::Mode::Operator, names);
        for text in ["kill@1:create:pods:1", "delay@1:get:pods:1"] {
            assert_eq!(serde_json::json!(text.parse::<FaultKey>().unwrap()), text);
        }
    }

    #[test]
    fn key_is_printed_as_it_is_parsed() {
        for text in [
            "client-kill@0:patch:widgets.example.com/status:2",
            "watch-lag@1:pods",
            "down@3",
        ] {
            assert_eq!(text.parse::<FaultKey>().unwrap().to_string(), text);
        }
        for (text, expected) in [
            ("kill", "KIND@STEP"),
            ("explode@1", "not one of the kinds"),
            ("kill@1", "VERB:RESOURCE:NUMBER"),
            ("kill@1:get:pods:1", "cannot hit the verb"),
            ("kill@1:create:pods:0", "from 1"),
            ("down@0", "from 1"),
            ("down@1:pods", "expected down@STEP"),
        ] {
            let error = text.parse::<FaultKey>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }

    #[test]
    fn every_call_that_both_runs_made_gets_the_faults_that_apply_to_it() {
        let calls = |list: &[&str]| -> Vec<Call> {
            let pairs = list.iter().filter_map(|text| text.split_once(' '));
            pairs
                .map(|(verb, resource)| Call {
                    verb: verb.into(),
                    resource: resource.into(),
                    ..Call::default()
                })
                .collect()
        };
        let start = calls(&[
            "list pods",
            "watch pods",
            "update leases.coordination.k8s.io",
        ]);
        let first = [
            start.clone(),
            calls(&["create pods", "create events", "patch pods", "patch pods"]),
        ];
        let second = [
            start,
            calls(&["create pods", "create events", "patch pods"]),
        ];
        let schedules = candidates([&first, &second], &FaultKind::defaults());
        let keys: Vec<String> = schedules
            .iter()
            .flatten()
            .map(ToString::to_string)
            .collect();
        assert_eq!(
            keys,
            [
                "lost-response@1:create:pods:1",
                "lost-response@1:patch:pods:1",
                "client-kill@1:create:pods:1",
                "client-kill@1:patch:pods:1",
                "down@1",
                "error-409@1:patch:pods:1",
                "watch-lag@1:pods",
                "watch-expired@1",
                "watch-cut@1",
                "error-500@0:list:pods:1",
                "error-500@1:create:pods:1",
                "error-500@1:patch:pods:1",
            ]
        );
    }
}
