//! The node's side of [fenced failover](kontiki_control::failover): keeps the lease of a pod, and with each renewal puts off the moment at
//! which the [`watchdog`] kills it. The agent has nothing to do for the pod to stop, so it may as well be dead.

use std::sync::Arc;
use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::env::Mono;
use kontiki_base::object::ObjectKey;
use kontiki_base::{Code, mutant};
use kontiki_client::{ApiError, Owned};
use kontiki_control::failover::{self, Lease};
use kontiki_control::plan::PatchType;
use kontiki_control::{Kind, meta};
use serde_json::json;
use tokio::sync::watch;

use crate::lifecycle::step::Step;
use crate::statics::manifest::is_static;
use crate::work::Workshop;
use crate::{blocking, watchdog};

/// A lease is renewed so many times in its term, and a server gets that long to answer before the next one is asked.
const RENEWALS: u32 = 8;
/// The pause after a failure.
const RETRY: Duration = Duration::from_millis(200);
/// A start that waits for the lease is looked at again after this.
const RECHECK_MS: i64 = 200;

/// The lease of one pod, if it asks for one. It is renewed until this is dropped.
#[derive(Default)]
pub(crate) struct Fence(Option<(Owned, watch::Receiver<Mono>)>);

impl Fence {
    /// Takes out the steps that would start something without a lease. If there were any: in how many milliseconds to decide anew.
    pub(crate) fn hold_back(&mut self, steps: &mut Vec<Step>, pod: &Pod, shop: &Arc<Workshop>) -> Option<i64> {
        if self.0.is_none() {
            // A static pod runs without servers, and on no other node.
            let term = failover::term(pod).filter(|_| !is_static(&meta::uid(&pod.metadata).0))?;
            let (until, told) = watch::channel(Mono::default());
            let keeper = Keeper { shop: Arc::clone(shop), key: meta::key(&pod.metadata), uid: meta::uid(&pod.metadata).0, term, until };
            self.0 = Some((Owned::spawn(&shop.env, "pod lease", keeper.run()), told));
        }
        let held = self.0.as_ref().is_some_and(|(_, until)| shop.env.now_mono() < *until.borrow());
        let asked = steps.len();
        steps.retain(|step| held || !matches!(step, Step::CreateSandbox { .. } | Step::StartContainer { .. }));
        (steps.len() < asked).then_some(RECHECK_MS)
    }
}

struct Keeper {
    shop: Arc<Workshop>,
    key: ObjectKey,
    uid: String,
    /// What the pod asked for when it was first seen to ask.
    term: Duration,
    until: watch::Sender<Mono>,
}

/// Why a lease was not renewed.
#[derive(Debug, thiserror::Error)]
enum Lapse {
    #[error("the pod has ended")]
    Over,
    #[error("no answer in time")]
    Late,
    #[error(transparent)]
    Api(#[from] ApiError),
    #[error("cannot set the watchdog that stops the pod when the node is cut off: {0}")]
    Watchdog(std::io::Error),
}

impl Keeper {
    async fn run(self) {
        let (env, client, every) = (&self.shop.env, self.shop.objects.client(), self.term / RENEWALS);
        let mut failures = 0_u32;
        loop {
            let server = client.server();
            let renewed = tokio::select! {
                renewed = self.renew() => renewed,
                () = env.sleep(every) => Err(Lapse::Late),
            };
            match &renewed {
                Ok(()) => failures = 0,
                Err(Lapse::Over) => return,
                Err(error) => {
                    failures = failures.saturating_add(1);
                    if failures == 3 {
                        tracing::warn!(pod = %self.key, %error, "the lease is not renewed: the pod stops when it runs out");
                    }
                }
            }
            // Of several keepers only the first moves on, or they could go round to the same server.
            if matches!(renewed, Err(Lapse::Late)) && client.server() == server {
                client.move_on();
            }
            env.sleep(if renewed.is_ok() { every } else { RETRY }).await;
        }
    }

    async fn renew(&self) -> Result<(), Lapse> {
        let (env, client) = (&self.shop.env, self.shop.objects.client());
        let began = env.now_mono();
        let pod: Pod = match client.get(Kind::Pod, &self.key).await {
            Err(error) if error.code == Code::NotFound => return Err(Lapse::Over),
            answer => answer?.parse()?,
        };
        if meta::uid(&pod.metadata).0 != self.uid || meta::terminal(&pod) || failover::failed_over(&pod) {
            return Err(Lapse::Over);
        }
        let found = Lease::of(&pod);
        let lease = Lease { term: found.map_or(self.term, |found| found.term), held: true };
        let until = began.plus(lease.term);
        if found.is_none() {
            // The pod may run already: nothing is promised before it can be kept.
            self.arm(&pod, until).await?;
        }
        if found != Some(lease) {
            let patch = json!({ "metadata": meta::pin(&pod.metadata), "status": { "conditions": lease.conditions(&pod, env.now_wall()) } });
            client.patch(Kind::Pod, &self.key, "status", PatchType::Merge, &patch).await?;
        }
        self.arm(&pod, until).await?;
        let before = self.until.send_replace(until);
        if before != Mono::default() && before < env.now_mono() {
            let message = format!("The node reached no server for {} s and stopped the pod", lease.term.as_secs());
            self.shop.events.about(&pod, None, "Warning", "LeaseExpired", &message);
        }
        Ok(())
    }

    async fn arm(&self, pod: &Pod, until: Mono) -> Result<(), Lapse> {
        let env = Arc::clone(&self.shop.env);
        let left = move || mutant!("M74", until.since(env.now_mono()), failover::LONGEST);
        if self.shop.runtime.kill_after(&self.uid, left()) {
            return Ok(());
        }
        let dir = self.shop.data_dir.join("leases");
        let uid = self.uid.clone();
        // Queued by the pod's file: the write of a renewal that timed out must not overtake the next one.
        let armed = blocking::change_volume(&dir.join(&uid), move |_| watchdog::arm(&dir, &uid, left)).await.map_err(Lapse::Watchdog);
        armed.inspect_err(|error| self.shop.events.about(pod, None, "Warning", "FailedLease", &error.to_string()))
    }
}
