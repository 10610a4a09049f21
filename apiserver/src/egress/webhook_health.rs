//! Which admission and conversion webhooks this server cannot reach, and which fail their calls.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use kontiki_base::env::MonoTime;
use kontiki_base::problem::Problem;
use kontiki_registry::dynamic_admission::client_config::ClientConfig;
use kontiki_registry::resource_type::ResourceType;

/// How long a failed call is reported if no other call follows. Only a client's request can show
/// that the webhook answers again.
const FAILED_CALL_TTL: Duration = Duration::from_secs(15);

/// The results of connecting to the registered webhooks, which do not depend on a server's traffic.
/// A webhook has the same name on every server. One that has not been probed is in neither set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WebhookReachability {
    pub reachable: BTreeSet<String>,
    pub unreachable: BTreeSet<String>,
}

/// Two configurations may use the same name, so this includes the address.
pub(crate) fn admission_webhook_name(name: &str, endpoint: &ClientConfig) -> String {
    format!("admission webhook {name} at {}", endpoint.host_port)
}

pub(crate) fn conversion_webhook_name(resource_type: &ResourceType) -> String {
    format!("conversion webhook of {}", resource_type.group_resource())
}

#[derive(Debug, Default)]
pub(crate) struct WebhookHealth(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The error of each registered webhook's last probe.
    probes: BTreeMap<String, Option<String>>,
    /// The webhooks whose last call has failed.
    failed_calls: BTreeMap<String, (String, MonoTime)>,
}

impl WebhookHealth {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Records the outcome of a call. A denial is a successful call.
    pub(crate) fn record_call<T>(
        &self,
        name: String,
        call: &Result<T, impl Display>,
        now: MonoTime,
    ) {
        let failed_calls = &mut self.lock().failed_calls;
        match call {
            Ok(_) => failed_calls.remove(&name),
            Err(error) => failed_calls.insert(name, (error.to_string(), now)),
        };
    }

    /// Replaces the results of all probes, and forgets the webhooks that have none.
    pub(crate) fn set_probes(&self, probes: BTreeMap<String, Option<String>>) {
        let mut state = self.lock();
        state
            .failed_calls
            .retain(|name, _| probes.contains_key(name));
        state.probes = probes;
    }

    pub(crate) fn reachability(&self) -> WebhookReachability {
        let mut result = WebhookReachability::default();
        for (name, error) in &self.lock().probes {
            match error {
                None => result.reachable.insert(name.clone()),
                Some(_) => result.unreachable.insert(name.clone()),
            };
        }
        result
    }

    pub(crate) fn problems(&self, now: MonoTime) -> Vec<Problem> {
        let state = self.lock();
        let mut failures = BTreeMap::new();
        for (name, (error, at)) in &state.failed_calls {
            if now.since(*at) < FAILED_CALL_TTL {
                failures.insert(name, format!("cannot call the {name}: {error}"));
            }
        }
        for (name, error) in &state.probes {
            if let Some(error) = error {
                failures.insert(name, format!("cannot reach the {name}: {error}"));
            }
        }
        let remedy = "check the webhook and the network path to it, or delete its configuration";
        let problem = |description| Problem::new("webhook", description, remedy);
        failures.into_values().map(problem).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_call_is_a_problem_for_a_while_but_does_not_count_as_unreachable() {
        let health = WebhookHealth::default();
        let start = MonoTime::default();
        health.set_probes([("w".into(), None)].into());
        health.record_call("w".into(), &Err::<(), _>("nonsense"), start);
        assert_eq!(
            health.problems(start)[0].description,
            "cannot call the w: nonsense"
        );
        assert!(health.reachability().unreachable.is_empty());
        assert_eq!(health.problems(start.plus(FAILED_CALL_TTL)), []);
        health.record_call("w".into(), &Ok::<_, &str>(()), start);
        assert_eq!(health.problems(start), []);
    }
}
