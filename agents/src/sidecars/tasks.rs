//! One task for each claim, volume and attachment that has a next step: a driver that hangs holds up no controller and no other driver.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::{Term, limits};
use kontiki_client::Owned;
use kontiki_client::events::Recorder;
use kontiki_control::controllers::storage::sidecars::call::Work;
use kontiki_control::controllers::storage::sidecars::{after, due, next};
use kontiki_control::meta;
use kontiki_control::world::ObjectId;
use tokio::sync::{Semaphore, oneshot};

use super::dial;
use crate::act::Hands;
use crate::informer::Caches;
use crate::leader::Alive;

/// In events and managed fields.
const NAME: &str = "csi-controller";
/// Pauses after a step that has led nowhere: the first, and the longest.
const PAUSE: (Duration, Duration) = (Duration::from_millis(250), Duration::from_secs(30));

struct Reign {
    caches: Arc<Caches>,
    term: Term,
    recorder: Recorder,
    _alive: Alive,
}

/// The tasks of one term. They end with this.
pub(crate) struct Sidecars {
    reign: Arc<Reign>,
    /// Each with a channel that closes when it has ended.
    tasks: BTreeMap<ObjectId, (Owned, oneshot::Sender<()>)>,
    /// By driver.
    turns: BTreeMap<String, Arc<Semaphore>>,
}

impl Sidecars {
    pub(crate) fn new(caches: Arc<Caches>, term: Term, recorder: Recorder, alive: Alive) -> Self {
        Self { reign: Arc::new(Reign { caches, term, recorder, _alive: alive }), tasks: BTreeMap::new(), turns: BTreeMap::new() }
    }

    /// Starts what is due.
    pub(crate) fn tick(&mut self) {
        self.tasks.retain(|_, (_, running)| !running.is_closed());
        self.turns.retain(|_, turns| Arc::strong_count(turns) > 1);
        let new = due(&self.reign.caches.world(), |id| self.tasks.contains_key(id));
        for (id, driver) in new {
            let turns = Arc::clone(self.turns.entry(driver).or_insert_with(|| Arc::new(Semaphore::new(limits::DRIVER_CALLS))));
            let (reign, own, (running, ends)) = (Arc::clone(&self.reign), id.clone(), oneshot::channel());
            let task = async move {
                Box::pin(reign.see_through(&own, &turns)).await;
                drop(ends);
            };
            self.tasks.insert(id, (Owned::spawn(&self.reign.caches.env, "csi", task), running));
        }
    }
}

impl Reign {
    async fn see_through(&self, id: &ObjectId, turns: &Semaphore) {
        let (mut pause, mut failures) = (PAUSE.0, 0);
        loop {
            let turn = turns.acquire().await;
            let Some(work) = next(&self.caches.world(), id) else { return };
            let went_on = self.step(work, failures).await;
            drop(turn);
            if !went_on {
                self.caches.env.sleep(pause).await;
                (pause, failures) = ((pause * 2).min(PAUSE.1), failures + 1);
            }
        }
    }

    /// Whether it has led anywhere.
    async fn step(&self, work: Work, failures: usize) -> bool {
        let caches = &self.caches;
        let (plan, answered) = match work {
            Work::Write(plan) => (plan, true),
            Work::Call(call) => {
                // A driver knows no terms. A leader that is deposed, or behind, must at least not act on what is no longer so.
                let key = meta::key(&call.about);
                if !caches.client.get(call.kind, &key).await.is_ok_and(|now| now.revision == meta::revision(&call.about)) {
                    return false;
                }
                let outcome = dial::call(caches, &call, failures).await;
                if let Err(error) = &outcome {
                    tracing::info!(kind = %call.kind, %key, %error, "a driver does not do what it is asked");
                }
                (after(&call, &outcome, caches.env.now_wall()), outcome.is_ok())
            }
        };
        let client = caches.client.under(self.term).as_manager(NAME);
        let done = Hands { client, recorder: &self.recorder, source: NAME, metrics: &caches.metrics }.carry_out(&plan).await;
        if let Some(stopped) = &done.stopped {
            tracing::info!(?stopped, "a step of a driver's volume is not written, and is taken again");
        }
        caches.until(|caches| done.written.iter().all(|written| caches.has_seen(written))).await;
        answered && done.stopped.is_none() && !done.written.is_empty()
    }
}
