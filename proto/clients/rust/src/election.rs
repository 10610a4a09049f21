//! Leader election on a Lease: acquires, renews and releases it.

use std::sync::Arc;
use std::time::Duration;

use jiff::Timestamp;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};
use tonic::Code;

use crate::api::Api;
use crate::error::{Error, Result};
use crate::fence::{Fence, LeaseSpec};
use crate::object::Key;
use crate::pool;
use crate::proto::PatchType;
use crate::session::MAX_TIMEOUT;

/// The settings of [`Client::lead`](crate::Client::lead).
#[derive(Clone, Debug)]
pub struct Election {
    /// The name of the Lease.
    pub name: String,
    /// By default, the context's namespace.
    pub namespace: Option<String>,
    /// By default, `$HOSTNAME` with a random suffix.
    pub identity: Option<String>,
    /// How long the Lease must stay unchanged before another replica takes it. The leader gives up
    /// after two thirds of it without a renewal. The default is 15 s.
    pub lease_duration: Duration,
    /// The time between attempts to acquire or renew the Lease. The default is 2 s.
    pub retry_period: Duration,
}

impl Election {
    /// Returns the default settings for a Lease.
    pub fn new(name: impl Into<String>) -> Self {
        Self {
            name: name.into(),
            namespace: None,
            identity: None,
            lease_duration: Duration::from_secs(15),
            retry_period: Duration::from_secs(2),
        }
    }
}

#[derive(Deserialize)]
pub(crate) struct Lease {
    metadata: Value,
    #[serde(default)]
    spec: LeaseSpec,
}

/// One replica in an election.
#[derive(Clone)]
pub(crate) struct Candidate {
    leases: Api<Lease>,
    key: Key,
    identity: String,
    lease_duration: Duration,
    retry_period: Duration,
}

impl Candidate {
    pub(crate) fn new(leases: Api<Lease>, election: Election, namespace: &str) -> Result<Self> {
        let Election {
            lease_duration,
            retry_period,
            ..
        } = election;
        if lease_duration.subsec_nanos() != 0
            || retry_period.is_zero()
            || retry_period > lease_duration / 3
        {
            let message = "the lease duration must be whole seconds, and at least three times the \
                           positive retry period";
            return Err(Error::local(Code::InvalidArgument, message));
        }
        let identity = election.identity.filter(|identity| !identity.is_empty());
        Ok(Self {
            leases,
            key: Key::new(
                election.namespace.as_deref().unwrap_or(namespace),
                election.name,
            ),
            identity: identity.map_or_else(default_identity, Ok)?,
            lease_duration,
            retry_period,
        })
    }

    pub(crate) async fn acquire(&self) -> Result<Term> {
        tracing::info!(lease = %self.key, identity = self.identity, "waiting for the lease");
        let mut observed = (LeaseSpec::default(), Instant::now());
        loop {
            match self.try_acquire(&mut observed).await {
                Ok(Some(term)) => return Ok(term),
                Ok(None) => {}
                Err(error) => match (error.code(), error.http_status()) {
                    // Another replica was faster.
                    (_, Some(409)) => {}
                    (Some(Code::DeadlineExceeded), _) | (_, Some(429 | 500..)) => {
                        tracing::warn!(lease = %self.key, %error, "cannot acquire the lease; retrying");
                    }
                    _ => return Err(error),
                },
            }
            sleep(self.retry_period).await;
        }
    }

    /// The argument is the Lease's last record, and when this replica first saw it.
    async fn try_acquire(
        &self,
        (observed, since): &mut (LeaseSpec, Instant),
    ) -> Result<Option<Term>> {
        let current = match self.leases.get(&self.key).await {
            Err(error) if error.code() == Some(Code::NotFound) => {
                return self.take(None).await.map(Some);
            }
            result => result?,
        };
        if current.spec != *observed {
            observed.clone_from(&current.spec);
            *since = Instant::now();
        }
        // A holder with this replica's identity is another process, and gets the same time.
        let has_expired = since.elapsed().as_secs() >= observed.lease_duration_seconds;
        if has_expired || observed.holder_identity.is_empty() {
            return self.take(Some(&current)).await.map(Some);
        }
        Ok(None)
    }

    /// Starts a term, unless the Lease has changed since `current`.
    async fn take(&self, current: Option<&Lease>) -> Result<Term> {
        let term = LeaseSpec {
            holder_identity: self.identity.clone(),
            lease_duration_seconds: self.lease_duration.as_secs(),
            acquire_time: Some(micro_time()),
            renew_time: Some(micro_time()),
            lease_transitions: current.map_or(0, |lease| lease.spec.lease_transitions + 1),
        };
        let renewed_at = Instant::now();
        // An acquisition that takes longer would leave no time for the first renewal.
        let leases = self.leases_within(self.renew_deadline() / 2);
        if let Some(current) = current {
            let version = &current.metadata["resourceVersion"];
            let patch = json!({"metadata": {"resourceVersion": version}, "spec": term});
            leases
                .patch(&self.key, PatchType::MergePatch, &patch)
                .await?;
        } else {
            leases
                .create(&json!({"metadata": self.key, "spec": term}))
                .await?;
        }
        tracing::info!(lease = %self.key, identity = self.identity, "acquired the lease");
        let lease = leases.reference(&self.key);
        Ok(Term {
            candidate: self.clone(),
            fence: Arc::new(Fence { lease, term }),
            renewed_at,
        })
    }

    fn renew_deadline(&self) -> Duration {
        self.lease_duration / 3 * 2
    }

    fn leases_within(&self, timeout: Duration) -> Api<Lease> {
        self.leases.with_timeout(timeout.min(MAX_TIMEOUT))
    }
}

/// A Lease that this replica has acquired.
#[derive(Clone)]
pub(crate) struct Term {
    candidate: Candidate,
    pub(crate) fence: Arc<Fence>,
    /// When the last successful write of the Lease was sent.
    renewed_at: Instant,
}

impl Term {
    /// Renews the Lease while `work` runs, and then releases it. Drops `work` if the Lease is lost.
    pub(crate) async fn run<T>(self, work: impl Future<Output = T>) -> Result<T> {
        // In their own task, renewals continue while `work` computes.
        let mut renewal = JoinSet::new();
        renewal.spawn(self.clone().keep_renewing());
        let output = tokio::select! {
            biased;
            Some(lost) = renewal.join_next() => {
                return Err(lost.unwrap_or_else(|panic| self.fence.lost(panic)));
            }
            output = work => output,
        };
        drop(renewal);
        if let Err(error) = self.update("", 1, self.candidate.renew_deadline()).await {
            tracing::warn!(lease = %self.candidate.key, %error, "cannot release the lease");
        }
        Ok(output)
    }

    async fn keep_renewing(mut self) -> Error {
        let Candidate {
            key,
            identity,
            lease_duration,
            retry_period,
            ..
        } = &self.candidate;
        let limit = self.candidate.renew_deadline();
        let mut sent = self.renewed_at;
        loop {
            sleep_until(sent + *retry_period).await;
            sent = Instant::now();
            let deadline = self.renewed_at + limit;
            let timeout = deadline.saturating_duration_since(sent);
            match self
                .update(identity, lease_duration.as_secs(), timeout)
                .await
            {
                Ok(()) => self.renewed_at = sent,
                Err(error @ Error::LeaseLost(_)) => return error,
                Err(error) if Instant::now() + *retry_period > deadline => {
                    return self
                        .fence
                        .lost(format!("cannot renew it within {limit:.1?}: {error}"));
                }
                Err(error) => {
                    tracing::warn!(lease = %key, %error, "cannot renew the lease; retrying")
                }
            }
        }
    }

    /// Renews the Lease or, with an empty holder, releases it.
    async fn update(&self, holder: &str, seconds: u64, timeout: Duration) -> Result<()> {
        let patch = self.fence.patch(&[
            ("holderIdentity", json!(holder)),
            ("leaseDurationSeconds", json!(seconds)),
            ("renewTime", json!(micro_time())),
        ]);
        let leases = self.candidate.leases_within(timeout);
        let patched = leases.patch(&self.candidate.key, PatchType::JsonPatch, &patch);
        patched
            .await
            .map(drop)
            .map_err(|error| self.fence.explain_patch(error))
    }
}

fn micro_time() -> String {
    format!("{:.6}", Timestamp::now())
}

fn default_identity() -> Result<String> {
    let host = std::env::var("HOSTNAME").unwrap_or_else(|_| "replica".into());
    Ok(format!(
        "{host}_{:016x}",
        u64::from_le_bytes(pool::random()?)
    ))
}
