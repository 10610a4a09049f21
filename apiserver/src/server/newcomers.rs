//! Limits the connections that no user pays for, because nobody has authenticated on them.
//!
//! Every connection begins that way, so refusing further ones would let anybody lock all users out.
//! The oldest is closed instead.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use kontiki_proto::memory::Budget;

use crate::filters::memory::Connection;

/// There can be one such connection for this much of the memory for connections. Half of it is what
/// an incomplete frame can occupy.
const BYTES_PER_NEWCOMER: usize = 512 << 10;
const MIN_NEWCOMERS: usize = 128;

/// A client has this long for its handshake and first request. Further clients wait meanwhile.
const GRACE_PERIOD: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(10);

/// The connections, oldest first. Some may have been closed or paid for since.
#[derive(Default)]
pub(super) struct Newcomers(VecDeque<(Weak<Connection>, MonoTime)>);

impl Newcomers {
    pub(super) fn add(&mut self, connection: &Arc<Connection>, now: MonoTime) {
        self.0.push_back((Arc::downgrade(connection), now));
    }

    /// Returns when another connection may be accepted.
    pub(super) async fn make_space(&mut self, env: &dyn Env, budget: &Budget) {
        let limit = (budget.limits().open / BYTES_PER_NEWCOMER).max(MIN_NEWCOMERS);
        let unpaid = |connection: &Weak<Connection>| connection.upgrade().filter(|c| !c.is_paid());
        while self.0.len() >= limit {
            self.0
                .retain(|(connection, _)| unpaid(connection).is_some());
            match self.0.front().filter(|_| self.0.len() >= limit) {
                None => break,
                Some((_, since)) if env.now_mono().since(*since) < GRACE_PERIOD => {
                    env.sleep(RETRY_INTERVAL).await
                }
                Some((oldest, _)) => {
                    unpaid(oldest)
                        .iter()
                        .for_each(|oldest| oldest.close.cancel());
                    self.0.pop_front();
                }
            }
        }
    }
}
