//! The list-and-watch loop, like client-go's `Reflector`.
//!
//! The loop decides when to list, from which revision to watch, and how long to wait after a
//! failure. A [`ListWatch`] supplies the transport and the cache.

use std::convert::Infallible;
use std::time::Duration;

use futures::stream::{self, BoxStream, StreamExt as _};
use kontiki_base::backoff::Backoff;
use kontiki_base::code::Retry;
use kontiki_base::env::Env;
use kontiki_base::{Code, Revision};
use tokio::sync::Notify;

use crate::api::{Watch, WatchEvent};
use crate::error::ApiError;

/// The events of one watch.
pub type Events<E> = BoxStream<'static, Result<E, ApiError>>;

/// A collection that can be listed and watched, and the cache that receives it.
pub trait ListWatch: Send {
    type Event: Send;

    /// The delay before another list.
    const RELIST_BACKOFF: Backoff;
    const RELIST_BACKOFF_RESET: Reset;
    /// The delay before a watch is resumed. A list or an event resets it.
    const RESUME_BACKOFF: Backoff;

    /// Replaces the content of the cache, and returns the revision to watch from. Returns zero if
    /// the watch starts with the existing objects instead.
    fn list(&mut self) -> impl Future<Output = Result<Revision, ApiError>> + Send;

    /// Opens a watch of the changes after a revision.
    fn watch(
        &mut self,
        after: Revision,
    ) -> impl Future<Output = Result<Events<Self::Event>, ApiError>> + Send;

    /// Applies an event to the cache, and returns the revision from which a new watch misses
    /// nothing. An event that returns `None` is no progress, and resets no back-off.
    fn apply(
        &mut self,
        event: Self::Event,
    ) -> impl Future<Output = Result<Option<Revision>, ApiError>> + Send;

    /// Reports a failure, and decides what follows it.
    fn recover(&mut self, failure: &Failure) -> Recovery;
}

/// What resets the back-off between lists.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reset {
    /// A list that succeeds.
    List,
    /// An event, so that a server that refuses every watch is not listed at full speed.
    Event,
    /// An attempt that lasts longer than this.
    Uptime(Duration),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    List,
    OpenWatch,
    /// Receiving or applying events.
    Watch,
}

/// Why a list or a watch has ended.
#[derive(Debug)]
pub struct Failure {
    pub step: Step,
    pub error: ApiError,
    /// How often the back-off between lists has been waited for since it was reset.
    pub relists: u32,
}

impl Failure {
    /// Returns whether an open watch was lost for a reason that does not invalidate its revision.
    /// The client has already retried a request that fails in another step.
    pub fn is_resumable(&self) -> bool {
        self.step == Step::Watch
            && matches!(self.error.code.retry(), Retry::OtherNode | Retry::Backoff)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Recovery {
    /// Watch from the last revision.
    Resume,
    Relist,
    /// List after this time, in place of the back-off.
    RelistAfter(Duration),
}

/// Requests that end the current watch.
#[derive(Clone, Copy, Debug, Default)]
pub struct Signals<'a> {
    /// Fails the watch with [`Code::Unavailable`], so that it moves to the client's current server.
    pub reconnect: Option<&'a Notify>,
    /// Fails the watch with [`Code::Compacted`].
    pub relist: Option<&'a Notify>,
}

/// Pairs each event of a watch with its [`Watch::resume_revision`].
pub fn events_of(watch: Watch) -> Events<(WatchEvent, Revision)> {
    let next = |mut watch: Watch| async move {
        let event = watch.next().await?;
        Ok(event.map(|event| ((event, watch.resume_revision()), watch)))
    };
    stream::try_unfold(watch, next).boxed()
}

/// Keeps the cache of `source` up to date until the future is dropped.
pub async fn run<L: ListWatch>(source: L, env: &dyn Env, signals: Signals<'_>) {
    let mut reflector = Reflector {
        source,
        revision: None,
        relist_backoff: L::RELIST_BACKOFF,
        resume_backoff: L::RESUME_BACKOFF,
    };
    loop {
        let started = env.now_mono();
        let Err((step, error)) = reflector.attempt(signals).await;
        if let Reset::Uptime(uptime) = L::RELIST_BACKOFF_RESET
            && env.now_mono().since(started) > uptime
        {
            reflector.relist_backoff.reset();
        }
        let recovery = reflector.source.recover(&Failure {
            step,
            error,
            relists: reflector.relist_backoff.failures(),
        });
        if recovery != Recovery::Resume {
            reflector.revision = None;
        }
        match recovery {
            Recovery::Resume => reflector.resume_backoff.wait(env).await,
            Recovery::Relist => reflector.relist_backoff.wait(env).await,
            Recovery::RelistAfter(delay) => env.sleep(delay).await,
        }
    }
}

struct Reflector<L> {
    source: L,
    /// The revision to watch from, or `None` if a list is needed.
    revision: Option<Revision>,
    relist_backoff: Backoff,
    resume_backoff: Backoff,
}

impl<L: ListWatch> Reflector<L> {
    /// Lists if that is needed, and applies the events of one watch.
    async fn attempt(&mut self, signals: Signals<'_>) -> Result<Infallible, (Step, ApiError)> {
        let mut revision = match self.revision {
            Some(revision) => revision,
            None => {
                let listed = self.source.list().await.map_err(|e| (Step::List, e))?;
                self.record_progress(listed, Reset::List);
                listed
            }
        };
        let never = Notify::new();
        let relist = signals.relist.unwrap_or(&never);
        // Created first, so that a request that arrives while the watch opens is not lost.
        let mut reconnect = std::pin::pin!(signals.reconnect.unwrap_or(&never).notified());
        let opened = self.source.watch(revision).await;
        let mut events = opened.map_err(|e| (Step::OpenWatch, e))?;
        let ended = |code, message: &str| Err(ApiError::new("watch", code, message));
        loop {
            let event = tokio::select! {
                event = events.next() => {
                    event.unwrap_or_else(|| ended(Code::Unavailable, "the server closed the stream"))
                }
                // At revision zero, the existing objects would have to be sent again.
                () = &mut reconnect, if revision > Revision::ZERO => {
                    ended(Code::Unavailable, "a reconnect was requested")
                }
                () = relist.notified() => ended(Code::Compacted, "a relist was requested"),
            };
            let event = event.map_err(|e| (Step::Watch, e))?;
            let applied = self.source.apply(event).await;
            if let Some(reached) = applied.map_err(|e| (Step::Watch, e))? {
                revision = revision.max(reached);
                self.record_progress(revision, Reset::Event);
            }
        }
    }

    fn record_progress(&mut self, revision: Revision, cause: Reset) {
        self.revision = Some(revision);
        self.resume_backoff.reset();
        if cause == L::RELIST_BACKOFF_RESET {
            self.relist_backoff.reset();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::VecDeque;

    use kontiki_proto::env::SystemEnv;
    use tokio::time::Instant;

    use super::*;

    /// The result of opening a watch: its events, each a revision or an error.
    type ScriptedWatch = Result<Vec<Result<i64, Code>>, Code>;

    /// Lists at `list_revision`, and serves the `watches` in turn. A watch stays open after its
    /// events.
    struct Script<'a> {
        list_revision: i64,
        watches: VecDeque<ScriptedWatch>,
        /// Notified while the first watch opens.
        signal: Option<&'a Notify>,
        calls: &'a mut Vec<(String, Instant)>,
    }

    impl ListWatch for Script<'_> {
        type Event = i64;

        const RELIST_BACKOFF: Backoff = Backoff::new(Duration::from_secs(8), Duration::MAX);
        const RELIST_BACKOFF_RESET: Reset = Reset::Event;
        const RESUME_BACKOFF: Backoff = Backoff::new(Duration::from_secs(2), Duration::MAX);

        async fn list(&mut self) -> Result<Revision, ApiError> {
            self.calls.push(("list".into(), Instant::now()));
            Ok(Revision::new(self.list_revision))
        }

        async fn watch(&mut self, after: Revision) -> Result<Events<i64>, ApiError> {
            self.calls
                .push((format!("watch {}", after.get()), Instant::now()));
            if let Some(signal) = self.signal.take() {
                signal.notify_one();
            }
            let error = |code| ApiError::new("watch", code, "scripted");
            let events = self.watches.pop_front().unwrap_or(Ok(Vec::new()));
            let events = events.map_err(error)?.into_iter();
            let events = stream::iter(events.map(move |event| event.map_err(error)));
            Ok(events.chain(stream::pending()).boxed())
        }

        async fn apply(&mut self, event: i64) -> Result<Option<Revision>, ApiError> {
            Ok((event > 0).then_some(Revision::new(event)))
        }

        fn recover(&mut self, failure: &Failure) -> Recovery {
            if failure.is_resumable() {
                Recovery::Resume
            } else {
                Recovery::Relist
            }
        }
    }

    /// Returns the calls that the loop makes. Each has the back-off before it, without the jitter.
    async fn calls(
        list_revision: i64,
        watches: Vec<ScriptedWatch>,
        signals: Signals<'_>,
    ) -> Vec<String> {
        let mut calls = Vec::new();
        let script = Script {
            list_revision,
            watches: watches.into(),
            signal: signals.reconnect.or(signals.relist),
            calls: &mut calls,
        };
        let mut previous = Instant::now();
        let env = SystemEnv::new();
        // The paused clock reaches the timeout only when the loop waits for an event.
        let running = tokio::time::timeout(Duration::from_hours(1), run(script, &env, signals));
        running.await.unwrap_err();
        let describe = |(call, at): (String, Instant)| match (at
            - std::mem::replace(&mut previous, at))
        .as_secs()
        {
            0 => call,
            seconds => format!("{call} after {}s", (seconds + 1).next_power_of_two()),
        };
        calls.into_iter().map(describe).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn lost_watch_resumes_and_compacted_watch_relists() {
        let watches = vec![
            Ok(vec![Ok(7), Ok(6), Err(Code::Unavailable)]),
            Ok(vec![Ok(0), Err(Code::Unavailable)]),
            Ok(vec![Ok(9), Err(Code::Unavailable)]),
            Ok(vec![Err(Code::Compacted)]),
        ];
        assert_eq!(
            calls(5, watches, Signals::default()).await,
            [
                "list",
                "watch 5",
                "watch 7 after 2s",
                "watch 7 after 4s",
                "watch 9 after 2s",
                "list after 8s",
                "watch 5"
            ]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn lists_back_off_until_a_watch_delivers_an_event() {
        let refused = Err(Code::Unavailable);
        let watches = vec![
            refused.clone(),
            refused,
            Ok(vec![Ok(6), Err(Code::Compacted)]),
        ];
        let mut calls = calls(5, watches, Signals::default()).await;
        calls.retain(|call| call != "watch 5");
        assert_eq!(
            calls,
            ["list", "list after 8s", "list after 16s", "list after 8s"]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn signals_end_the_watch_but_a_reconnect_waits_for_the_existing_objects() {
        let signal = Notify::new();
        let relist = Signals {
            relist: Some(&signal),
            reconnect: None,
        };
        assert_eq!(
            calls(5, vec![], relist).await,
            ["list", "watch 5", "list after 8s", "watch 5"]
        );
        let reconnect = Signals {
            relist: None,
            reconnect: Some(&signal),
        };
        assert_eq!(
            calls(0, vec![Ok(vec![Ok(0), Ok(0), Ok(3)])], reconnect).await,
            ["list", "watch 0", "watch 3 after 2s"]
        );
    }
}
