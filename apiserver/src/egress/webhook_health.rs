//! Which admission and conversion webhooks this server cannot reach, and which fail their calls.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::pin::Pin;
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use kontiki_base::problem::{Cause, Problem};
use kontiki_registry::dynamic_admission::client_config::ClientConfig;
use kontiki_registry::resource_type::ResourceType;
use parking_lot::{Mutex, MutexGuard};

use super::error::ConnectionError;

/// The default timeout of an admission webhook. Status does not wait for a longer one.
const OVERDUE_AFTER: Duration = Duration::from_secs(10);

/// How long a failed call is reported if no other call follows. Only a client's request can show
/// that the webhook answers again.
const FAILED_CALL_TTL: Duration = Duration::from_secs(15);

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
    probes: BTreeMap<String, Option<ConnectionError>>,
    /// The webhooks whose last call has failed.
    failed_calls: BTreeMap<String, (String, MonoTime)>,
}

impl WebhookHealth {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock()
    }

    /// Waits for a call, and records its outcome. It counts as failed while it is overdue.
    pub(crate) async fn observe<T, E: Display>(
        &self,
        name: String,
        env: &dyn Env,
        mut call: Pin<&mut impl Future<Output = Result<T, E>>>,
    ) -> Result<T, E> {
        loop {
            tokio::select! {
                biased;
                outcome = &mut call => {
                    self.record_call(name, &outcome, env.now_mono());
                    return outcome;
                }
                () = env.sleep(OVERDUE_AFTER) => {
                    let overdue = Err::<(), _>(format!("no response within {OVERDUE_AFTER:?}"));
                    self.record_call(name.clone(), &overdue, env.now_mono());
                }
            }
        }
    }

    /// A denial is a successful call.
    fn record_call<T>(&self, name: String, call: &Result<T, impl Display>, now: MonoTime) {
        let failed_calls = &mut self.lock().failed_calls;
        match call {
            Ok(_) => failed_calls.remove(&name),
            Err(error) => failed_calls.insert(name, (error.to_string(), now)),
        };
    }

    /// Replaces the results of all probes, and forgets the webhooks that have none.
    pub(crate) fn set_probes(&self, probes: BTreeMap<String, Option<ConnectionError>>) {
        let mut state = self.lock();
        state
            .failed_calls
            .retain(|name, _| probes.contains_key(name));
        state.probes = probes;
    }

    /// Returns the webhooks whose last probe has failed, by a name that is the same on every server.
    pub(crate) fn unreachable(&self) -> BTreeMap<String, Problem> {
        let to_problem = |(name, error): (&String, &Option<ConnectionError>)| {
            Some((name.clone(), probe_problem(name, error.as_ref()?)))
        };
        self.lock().probes.iter().filter_map(to_problem).collect()
    }

    /// Returns the reachable webhooks whose last call has failed.
    pub(crate) fn problems(&self, now: MonoTime) -> Vec<Problem> {
        let state = self.lock();
        let is_reachable = |name| state.probes.get(name).is_none_or(Option::is_none);
        let calls = state.failed_calls.iter();
        calls
            .filter(|(name, (_, at))| now.since(*at) < FAILED_CALL_TTL && is_reachable(*name))
            .map(|(name, (error, _))| problem(format!("cannot call the {name}: {error}")))
            .collect()
    }
}

fn probe_problem(name: &str, error: &ConnectionError) -> Problem {
    match error {
        ConnectionError::Lookup { reason, .. } => Problem::new(
            Cause::Dns,
            format!("cannot resolve the host name of the {name}: {reason}"),
            "check the resolvers in its /etc/resolv.conf, and that the name exists",
        ),
        _ => problem(format!("cannot reach the {name}: {error}")),
    }
}

fn problem(description: String) -> Problem {
    let remedy = "check the webhook and the network path to it, or delete its configuration";
    Problem::new(Cause::Webhook, description, remedy)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_lookup_is_blamed_on_dns() {
        let lookup = ConnectionError::Lookup {
            host: "a.example.com".into(),
            reason: "i/o timeout".into(),
        };
        let errors = [("a", lookup), ("b", ConnectionError::TimedOut)];
        let health = WebhookHealth::default();
        health.set_probes(errors.map(|(name, e)| (name.into(), Some(e))).into());
        let causes = Vec::from_iter(health.unreachable().into_values().map(|p| p.cause));
        assert_eq!(causes, [Cause::Dns, Cause::Webhook]);
    }

    #[tokio::test(start_paused = true)]
    async fn overdue_call_is_a_problem_until_it_succeeds() {
        let env = kontiki_proto::env::SystemEnv::new();
        let health = WebhookHealth::default();
        let call = std::pin::pin!(async {
            env.sleep(OVERDUE_AFTER * 3).await;
            let problems = health.problems(env.now_mono());
            Ok::<_, &str>(problems)
        });
        let meanwhile = health.observe("w".into(), &env, call).await.unwrap();
        let expected = "cannot call the w: no response within 10s";
        assert_eq!(meanwhile[0].description, expected);
        assert_eq!(health.problems(env.now_mono()), []);
    }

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
        assert!(health.unreachable().is_empty());
        assert_eq!(health.problems(start.plus(FAILED_CALL_TTL)), []);
        health.record_call("w".into(), &Ok::<_, &str>(()), start);
        assert_eq!(health.problems(start), []);
    }
}
