//! Rotation while the server serves. Every server follows its file and tells whether all is stored as that says. Only the one that leads the store
//! writes anew what is not: two with different files would undo each other's work.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use kontiki_base::KeyRange;
use kontiki_base::env::Env;
use kontiki_base::kv::{Compare, KeyValue, Kv as _, KvError, Op, PutReq, RangeReq, Txn};

use super::providers::EVERYTHING;
use super::store::Sealed;
use crate::cache::{FIRST_PAGE, after, next_page};

/// How often the file is read.
const TICK: Duration = Duration::from_secs(1);
/// Every so many ticks the plugins are asked for their keys, and a look that has left something is repeated.
const SLOW: u32 = 10;
/// Values that are written at the same time.
const AT_ONCE: usize = 16;

/// Runs until the server ends.
pub(crate) async fn run(sealed: Arc<Sealed>, env: Arc<dyn Env>) {
    let keyring = &sealed.keyring;
    if !keyring.is_on() {
        return;
    }
    let mut failed = false;
    for tick in (0..SLOW).cycle() {
        let reloaded = keyring.reload().await;
        if tick == 0 {
            let refreshed = keyring.providers().refresh().await;
            keyring.stale.fetch_or(refreshed == Ok(true), Ordering::SeqCst);
            if let Err(why) = reloaded.and(refreshed) {
                tracing::error!(why, "encryption at rest goes on with the keys that it has");
            }
        }
        if keyring.stale.load(Ordering::SeqCst) && sealed.status().has_leader && (tick == 0 || !failed) {
            keyring.settled.set(0);
            keyring.stale.store(false, Ordering::SeqCst);
            let outcome = settle(&sealed).await;
            failed = outcome != Ok(true);
            keyring.stale.fetch_or(failed, Ordering::SeqCst);
            keyring.settled.set(i64::from(!failed));
            match outcome {
                Ok(true) => tracing::info!("every object is stored under its current key"),
                Ok(false) => tracing::info!("objects are under older keys until the leading server has written them anew"),
                Err(error) => tracing::warn!(%error, "not every object is under its current key yet"),
            }
        }
        env.sleep(TICK).await;
    }
}

/// Looks at all values. Returns whether they are all under their current keys now. One that cannot be read does not hold up the others.
async fn settle(sealed: &Sealed) -> Result<bool, KvError> {
    let mut request = RangeReq { limit: FIRST_PAGE, ..RangeReq::new(KeyRange::prefix(EVERYTHING)) };
    let mut outcome = Ok(true);
    loop {
        let (page, providers) = (sealed.store.range(request.clone()).await?, sealed.keyring.providers());
        let stale: Vec<KeyValue> = page.kvs.iter().filter(|kv| !providers.is_current(&kv.key, &kv.value)).cloned().collect();
        for some in stale.chunks(AT_ONCE) {
            if !sealed.status().is_leader {
                return Ok(false);
            }
            let writes: Vec<_> = some.iter().map(|kv| rewrite(sealed, kv.clone())).collect();
            outcome = futures::future::join_all(writes).await.into_iter().collect::<Result<(), _>>().and(outcome);
        }
        match page.kvs.last() {
            Some(last) if page.more => (request.range.start, request.limit) = (after(&last.key), next_page(&page.kvs)),
            _ => return outcome,
        }
    }
}

/// If somebody has written the value meanwhile, the watch has seen with which key.
async fn rewrite(sealed: &Sealed, mut kv: KeyValue) -> Result<(), KvError> {
    sealed.keyring.unseal(&mut kv).await?;
    let compare = vec![Compare::mod_equals(kv.key.clone(), kv.mod_revision)];
    let put = PutReq { key: kv.key, value: kv.value, lease: kv.lease, ..PutReq::default() };
    sealed.txn(Txn { compare, success: vec![Op::Put(put)], failure: Vec::new() }, None).await.map(drop)
}
