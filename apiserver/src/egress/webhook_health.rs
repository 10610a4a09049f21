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

/// A webhook is unreachable after this many failed probes in a row. A single one may have met a pod
/// that was just deleted.
const UNREACHABLE_AFTER: u32 = 2;

/// How long a failed probe is remembered, although later ones succeed.
const FAILED_PROBE_TTL: Duration = Duration::from_secs(20);

/// Two configurations may use the same name, so this includes the address.
pub(crate) fn admission_webhook_name(name: &str, endpoint: &ClientConfig) -> String {
    format!("admission webhook {name} at {}", endpoint.host_port)
}

pub(crate) fn conversion_webhook_name(resource_type: &ResourceType) -> String {
    format!("conversion webhook of {}", resource_type.group_resource())
}

/// A webhook to which this server cannot connect.
#[derive(Clone, Debug)]
pub struct UnreachableWebhook {
    pub problem: Problem,
    /// False for a webhook with `failurePolicy: Ignore` for which no request has waited in vain.
    pub affects_requests: bool,
}

/// The outcome of one probe of a webhook.
#[derive(Debug)]
pub(crate) struct ProbeResult {
    pub(crate) error: Option<ConnectionError>,
    /// Whether a request fails if its call to the webhook does.
    pub(crate) fails_closed: bool,
}

#[derive(Debug, Default)]
struct ProbeHistory {
    consecutive_failures: u32,
    last_failure: Option<(ConnectionError, MonoTime)>,
    fails_closed: bool,
}

impl ProbeHistory {
    const fn is_unreachable(&self) -> bool {
        self.consecutive_failures >= UNREACHABLE_AFTER
    }
}

#[derive(Debug, Default)]
pub(crate) struct WebhookHealth(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// The probes of each registered webhook.
    probes: BTreeMap<String, ProbeHistory>,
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

    /// Records a round of probes, and forgets the webhooks that have none. Returns whether a webhook
    /// has failed that does not count as unreachable yet.
    pub(crate) fn record_probes(
        &self,
        results: BTreeMap<String, ProbeResult>,
        now: MonoTime,
    ) -> bool {
        let State {
            probes,
            failed_calls,
        } = &mut *self.lock();
        probes.retain(|name, _| results.contains_key(name));
        for (name, result) in results {
            let history = probes.entry(name).or_default();
            history.fails_closed = result.fails_closed;
            match result.error {
                Some(error) => {
                    history.consecutive_failures = history.consecutive_failures.saturating_add(1);
                    history.last_failure = Some((error, now));
                }
                None => history.consecutive_failures = 0,
            }
        }
        // A server that has stepped aside makes no more calls, so its last one must keep counting.
        failed_calls.retain(|name, (_, at)| {
            let is_recent = now.since(*at) < FAILED_CALL_TTL;
            let history = probes.get(name);
            history.is_some_and(|history| is_recent || history.consecutive_failures > 0)
        });
        probes
            .values()
            .any(|history| history.consecutive_failures > 0 && !history.is_unreachable())
    }

    /// Returns the webhooks whose probes keep failing, by a name that is the same on every server.
    pub(crate) fn unreachable(&self) -> BTreeMap<String, UnreachableWebhook> {
        let state = self.lock();
        let describe = |(name, history): (&String, &ProbeHistory)| {
            let (error, _) = history.last_failure.as_ref()?;
            let webhook = UnreachableWebhook {
                problem: probe_problem(name, error),
                affects_requests: history.fails_closed || state.failed_calls.contains_key(name),
            };
            Some((name.clone(), webhook))
        };
        let unreachable = state.probes.iter().filter(|(_, it)| it.is_unreachable());
        unreachable.filter_map(describe).collect()
    }

    /// Returns the webhooks that count as reachable, although a recent probe has failed.
    pub(crate) fn recently_unreachable(&self, now: MonoTime) -> BTreeMap<String, Problem> {
        let describe = |(name, history): (&String, &ProbeHistory)| {
            let (error, at) = history.last_failure.as_ref()?;
            (!history.is_unreachable() && now.since(*at) < FAILED_PROBE_TTL)
                .then(|| (name.clone(), probe_problem(name, error)))
        };
        self.lock().probes.iter().filter_map(describe).collect()
    }

    /// Returns the reachable webhooks whose last call has failed.
    pub(crate) fn problems(&self, now: MonoTime) -> Vec<Problem> {
        let state = self.lock();
        let is_reachable = |name| state.probes.get(name).is_none_or(|p| !p.is_unreachable());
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

    /// Records a probe of the webhook `w`, which has `failurePolicy: Ignore`.
    fn probe(health: &WebhookHealth, error: Option<ConnectionError>, now: MonoTime) -> bool {
        let result = ProbeResult {
            error,
            fails_closed: false,
        };
        health.record_probes([("w".into(), result)].into(), now)
    }

    #[test]
    fn failed_lookup_is_blamed_on_dns() {
        let lookup = ConnectionError::Lookup {
            host: "a.example.com".into(),
            reason: "i/o timeout".into(),
        };
        let causes = [lookup, ConnectionError::TimedOut].map(|e| probe_problem("w", &e).cause);
        assert_eq!(causes, [Cause::Dns, Cause::Webhook]);
    }

    #[test]
    fn single_failed_probe_is_confirmed_and_remembered() {
        let health = WebhookHealth::default();
        let start = MonoTime::default();
        assert!(probe(&health, Some(ConnectionError::TimedOut), start));
        assert!(health.unreachable().is_empty());
        assert!(!probe(&health, None, start));
        assert!(health.recently_unreachable(start).contains_key("w"));
        let later = start.plus(FAILED_PROBE_TTL);
        assert!(health.recently_unreachable(later).is_empty());
    }

    #[test]
    fn ignored_webhook_affects_requests_from_a_failed_call_until_its_repair() {
        let health = WebhookHealth::default();
        let affects_requests_at = |now| {
            for _ in 0..UNREACHABLE_AFTER {
                probe(&health, Some(ConnectionError::TimedOut), now);
            }
            health.unreachable()["w"].affects_requests
        };
        let start = MonoTime::default();
        assert!(!affects_requests_at(start));
        health.record_call("w".into(), &Err::<(), _>("timeout"), start);
        let later = start.plus(FAILED_CALL_TTL * 2);
        assert!(affects_requests_at(later));
        probe(&health, None, later);
        assert!(!affects_requests_at(later));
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
        probe(&health, None, start);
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
