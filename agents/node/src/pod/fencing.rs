//! The node's side of [fenced failover](kontiki_model::failover): renews a pod's lease, and with
//! each renewal extends the deadline at which the [`watchdog`] kills the pod.
//!
//! The pod is killed without any action by the agent, so fencing also works if the agent has died.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, mutant};
use kontiki_client::api::Scope;
use kontiki_client::{AbortOnDrop, ApiError};
use kontiki_model::failover::FailoverLease;
use kontiki_model::plan::PatchType;
use kontiki_model::{Kind, failover, meta};
use serde_json::json;
use tokio::sync::watch;

use super::lifecycle::step::Step;
use super::watchdog;
use crate::context::{NodeContext, SessionState};
use crate::host::blocking;
use crate::pod_spec::is_static_pod_uid;

/// Number of renewals per lease term. The resulting interval is also the timeout after which the
/// next server is tried.
const RENEWALS_PER_TERM: u32 = 8;
/// Delay after a failed renewal.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// Delay before a pod that waits for its lease is synced again.
const RECHECK_DELAY_MS: i64 = 200;

/// The failover lease of one pod, if the pod requests one. The lease is renewed until this value is
/// dropped.
#[derive(Default)]
pub(crate) struct PodLease(Option<(AbortOnDrop, watch::Receiver<MonoTime>)>);

impl PodLease {
    /// Starts renewing the lease if the pod needs one, and removes the steps that start a sandbox
    /// or container while the lease is not held. If any were removed, returns the delay in
    /// milliseconds until the pod should be synced again.
    pub(crate) fn gate_start_steps(
        &mut self,
        steps: &mut Vec<Step>,
        pod: &Pod,
        ctx: &Arc<NodeContext>,
    ) -> Option<i64> {
        if self.0.is_none() {
            // A static pod needs no lease: it must run without servers, and never runs on another
            // node.
            let term = failover::effective_duration(pod)
                .filter(|_| !is_static_pod_uid(&meta::uid(&pod.metadata).0))?;
            let (expiry, expiry_rx) = watch::channel(MonoTime::default());
            let renewer = LeaseRenewer {
                ctx: Arc::clone(ctx),
                key: meta::key(&pod.metadata),
                uid: meta::uid(&pod.metadata).0,
                term,
                expiry,
            };
            self.0 = Some((
                AbortOnDrop::spawn(&ctx.env, "pod lease", renewer.run()),
                expiry_rx,
            ));
        }
        let is_held = self
            .0
            .as_ref()
            .is_some_and(|(_, expiry)| ctx.env.now_mono() < *expiry.borrow());
        let step_count = steps.len();
        steps.retain(|step| {
            is_held
                || !matches!(
                    step,
                    Step::CreateSandbox { .. } | Step::StartContainer { .. }
                )
        });
        (steps.len() < step_count).then_some(RECHECK_DELAY_MS)
    }
}

/// The background task that renews one pod's lease.
struct LeaseRenewer {
    ctx: Arc<NodeContext>,
    key: ObjectKey,
    uid: String,
    /// The lease term that the pod requested when the renewer was started.
    term: Duration,
    expiry: watch::Sender<MonoTime>,
}

/// The reason why a lease was not renewed.
#[derive(Debug, thiserror::Error)]
enum RenewError {
    #[error("the pod has terminated")]
    PodTerminated,
    #[error("the lease has expired, and the node has no session")]
    NoSession,
    #[error("the renewal timed out")]
    Timeout,
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("cannot arm the watchdog that stops the pod if the node is partitioned: {0}")]
    Watchdog(std::io::Error),
}

impl LeaseRenewer {
    async fn run(self) {
        let env = &self.ctx.env;
        let client = self.ctx.objects.client();
        let interval = self.term / RENEWALS_PER_TERM;
        let mut failures = 0_u32;
        loop {
            let server = client.current_server_url();
            let renewed = tokio::select! {
                renewed = self.renew() => renewed,
                () = env.sleep(interval) => Err(RenewError::Timeout),
            };
            match &renewed {
                Ok(()) => failures = 0,
                Err(RenewError::PodTerminated) => return,
                Err(error) => {
                    failures = failures.saturating_add(1);
                    if failures == 3 {
                        tracing::warn!(
                            pod = %self.key,
                            %error,
                            "cannot renew the failover lease; the pod will be killed when it \
                             expires"
                        );
                    }
                }
            }
            // Only the first of several renewers switches servers. Otherwise they could cycle back
            // to the same server.
            if matches!(renewed, Err(RenewError::Timeout)) && client.current_server_url() == server
            {
                client.switch_server();
            }
            env.sleep(if renewed.is_ok() {
                interval
            } else {
                RETRY_DELAY
            })
            .await;
        }
    }

    /// A node may not get a pod that has replaced its own on another node.
    async fn has_left_node(&self) -> Result<bool, RenewError> {
        let ObjectKey { namespace, name } = &self.key;
        let node = &self.ctx.node.node_name;
        let scope = Scope {
            namespace: namespace.clone(),
            field_selector: format!("spec.nodeName={node},metadata.name={name}"),
            ..Scope::default()
        };
        let (_, pods) = self.ctx.objects.client().list(Kind::Pod, &scope).await?;
        Ok(pods.is_empty())
    }

    async fn renew(&self) -> Result<(), RenewError> {
        let env = &self.ctx.env;
        let client = self.ctx.objects.client();
        let started_at = env.now_mono();
        // Another machine may have taken the node over since the lease expired. A server accepts a
        // session only if none has.
        let previous_expiry = *self.expiry.borrow();
        if previous_expiry != MonoTime::default()
            && previous_expiry < started_at
            && *self.ctx.session_state.borrow() != SessionState::Established
        {
            return Err(RenewError::NoSession);
        }
        let pod: Pod = match client.get(Kind::Pod, &self.key).await {
            Err(error) if error.code == Code::NotFound => return Err(RenewError::PodTerminated),
            Err(error) if error.code == Code::Forbidden && self.has_left_node().await? => {
                return Err(RenewError::PodTerminated);
            }
            response => response?.parse()?,
        };
        if meta::uid(&pod.metadata).0 != self.uid
            || meta::is_terminal(&pod)
            || failover::has_failed_over(&pod)
        {
            return Err(RenewError::PodTerminated);
        }
        let current = FailoverLease::from_pod(&pod);
        let lease = FailoverLease {
            duration: current.map_or(self.term, |current| current.duration),
            held: true,
        };
        let expiry = started_at.plus(lease.duration);
        if current.is_none() {
            // The pod may already be running, so the watchdog must be armed before the lease is
            // published.
            self.arm_watchdog(&pod, expiry).await?;
        }
        if current != Some(lease) {
            let patch = json!({
                "metadata": meta::optimistic_lock(&pod.metadata),
                "status": { "conditions": lease.pod_conditions(&pod, env.now_wall()) },
            });
            client
                .patch(Kind::Pod, &self.key, "status", PatchType::Merge, &patch)
                .await?;
        }
        self.arm_watchdog(&pod, expiry).await?;
        self.expiry.send_replace(expiry);
        if previous_expiry != MonoTime::default() && previous_expiry < env.now_mono() {
            let message = format!(
                "The node could not reach any server for {} s and stopped the pod",
                lease.duration.as_secs()
            );
            self.ctx
                .events
                .record_pod_event(&pod, None, "Warning", "LeaseExpired", &message);
        }
        Ok(())
    }

    async fn arm_watchdog(&self, pod: &Pod, expiry: MonoTime) -> Result<(), RenewError> {
        let env = Arc::clone(&self.ctx.env);
        // Mutant M74: a partitioned node lets a leased pod keep running after its lease has
        // expired.
        let remaining = move || {
            mutant!(
                "M74",
                expiry.since(env.now_mono()),
                failover::MAX_LEASE_DURATION
            )
        };
        if self.ctx.runtime.kill_after(&self.uid, remaining()) {
            return Ok(());
        }
        let dir = self.ctx.data_dir.join("leases");
        let uid = self.uid.clone();
        // Queued by the pod's file: the write of a renewal that timed out must not overtake the
        // next one.
        let armed = blocking::change_volume(&dir.join(&uid), move |_| {
            watchdog::arm(&dir, &uid, remaining)
        })
        .await
        .map_err(RenewError::Watchdog);
        armed.inspect_err(|error| {
            self.ctx.events.record_pod_event(
                pod,
                None,
                "Warning",
                "FailedLease",
                &error.to_string(),
            )
        })
    }
}
