//! A client on each member that keeps writing through it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::ids::Term;
use kontiki_base::kv::{Kv, Op, PutReq, Txn};
use parking_lot::Mutex;
use tokio::time::Instant;

static VALUE: [u8; 2_000] = [b'v'; 2_000];
const WRITE_INTERVAL: Duration = Duration::from_millis(300);

/// When the last write through each member was acknowledged.
#[derive(Clone)]
pub(super) struct Writers(Arc<Mutex<Vec<Instant>>>);

impl Writers {
    pub(super) fn new(members: usize) -> Self {
        Self(Arc::new(Mutex::new(vec![Instant::now(); members])))
    }

    pub(super) fn last_write_through(&self, member: usize) -> Instant {
        self.0.lock()[member]
    }

    pub(super) fn last_write(&self) -> Instant {
        let times = self.0.lock();
        times.iter().copied().max().unwrap_or_else(Instant::now)
    }

    pub(super) async fn write_forever(self, member: usize, kv: Arc<dyn Kv>) {
        loop {
            if write(&*kv, None).await {
                self.0.lock()[member] = Instant::now();
            }
            tokio::time::sleep(WRITE_INTERVAL).await;
        }
    }
}

/// Writes a value that needs a large packet, and returns whether that has succeeded.
pub(super) async fn write(kv: &dyn Kv, fence: Option<Term>) -> bool {
    let put = Op::Put(PutReq {
        key: Bytes::from_static(b"key"),
        value: Bytes::from_static(&VALUE),
        ..PutReq::default()
    });
    let txn = Txn {
        success: vec![put],
        ..Txn::default()
    };
    kv.txn(txn, fence).await.is_ok()
}
