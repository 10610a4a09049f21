//! Reserves memory for the result of a client's read, while the result grows.
//!
//! A read runs on a thread that must not wait for memory. If there is none, the read is abandoned,
//! and repeated once twice as much has been reserved.

use std::ops::Bound;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicUsize};

use bytes::Bytes;
use kontiki_base::env::Env;
use kontiki_base::kv::KvError;
use kontiki_mvcc::{Scan, Space, View, ViewError};
use kontiki_proto::memory::{Account, Demand, Refusal};

/// A result exists as read, as a message and encoded.
pub(crate) const COPIES: usize = 3;

/// Reservations grow in steps, so that few results take the budget's lock.
const STEP_BYTES: usize = 64 << 10;

tokio::task_local! {
    static CURRENT: Arc<Meter>;
}

/// One attempt of a read.
struct Meter {
    account: Account,
    bytes: AtomicUsize,
    is_refused: AtomicBool,
}

impl Meter {
    fn add(&self, bytes: usize) -> Result<(), Refusal> {
        let before = self.bytes.fetch_add(COPIES * bytes, Relaxed);
        let needed = (before + COPIES * bytes).next_multiple_of(STEP_BYTES);
        if needed == before.next_multiple_of(STEP_BYTES) {
            return Ok(());
        }
        let reserved = self.account.try_reserve(needed, Demand::Exact);
        reserved.inspect_err(|_| self.is_refused.store(true, Relaxed))
    }
}

/// Runs a read whose results are reserved in `account`.
pub(crate) async fn run<T, F>(
    account: &Account,
    env: &dyn Env,
    read: impl Fn() -> F,
) -> Result<Result<T, KvError>, Refusal>
where
    F: Future<Output = Result<T, KvError>>,
{
    loop {
        let meter = Arc::new(Meter {
            account: account.clone(),
            bytes: AtomicUsize::new(0),
            is_refused: AtomicBool::new(false),
        });
        let result = CURRENT.scope(meter.clone(), read()).await;
        if !meter.is_refused.load(Relaxed) {
            return Ok(result);
        }
        let needed = meter.bytes.load(Relaxed).next_multiple_of(STEP_BYTES);
        account.release_work(0);
        account.reserve(env, needed, Demand::Exact).await?;
        account.reserve(env, 2 * needed, Demand::AtMost).await?;
    }
}

/// Returns a view that reserves memory for results, if the caller is within [`run`].
pub(crate) fn wrap(view: Box<dyn View + Send>) -> Box<dyn View + Send> {
    match CURRENT.try_with(Arc::clone) {
        Ok(meter) => Box::new(MeteredView { view, meter }),
        Err(_) => view,
    }
}

/// Returns whether the caller is within [`run`].
pub(super) fn is_active() -> bool {
    CURRENT.try_with(|_| ()).is_ok()
}

struct MeteredView {
    view: Box<dyn View + Send>,
    meter: Arc<Meter>,
}

impl View for MeteredView {
    fn get(&self, space: Space, key: &[u8]) -> Result<Option<Bytes>, ViewError> {
        self.view.get(space, key)
    }

    fn scan<'a>(
        &'a self,
        space: Space,
        from: Bound<&[u8]>,
        to: Bound<&[u8]>,
        reverse: bool,
    ) -> Scan<'a> {
        self.view.scan(space, from, to, reverse)
    }

    fn charge(&self, bytes: usize) -> Result<(), ViewError> {
        self.meter.add(bytes).map_err(|refusal| ViewError {
            space: Space::Kv,
            reason: refusal.to_string(),
        })
    }
}
