//! Connections that a candidate opens to a distant member while it waits for the votes.
//!
//! A new leader opens up to three append streams to each follower, one after another: two to find
//! where their logs match, and one to replicate. If the quorum needs a distant follower, writes would
//! wait for all their TCP and TLS handshakes.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::ids::MemberId;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use super::connect::{Stream, connect};
use super::tls::PeerClientTls;
use super::{CONNECT_TIMEOUT, Lane};

const SPARES_PER_MEMBER: usize = 3;
/// A member is distant if the last handshake with it took longer than this.
const SLOW_HANDSHAKE: Duration = Duration::from_millis(100);
/// Shorter than the time after which the member closes a connection that has sent no preface.
const MAX_AGE: Duration = Duration::from_secs(3);

struct Spare {
    addr: String,
    created: Instant,
    connection: JoinHandle<Option<Stream>>,
}

/// Has an entry for each distant member.
#[derive(Default)]
pub(super) struct Spares(Mutex<BTreeMap<MemberId, Vec<Spare>>>);

impl Spare {
    fn is_usable(&self, addr: &str) -> bool {
        self.addr == addr && self.created.elapsed() < MAX_AGE
    }
}

impl Spares {
    pub(super) fn record_handshake(&self, with: MemberId, duration: Duration) {
        let mut members = self.0.lock();
        if duration > SLOW_HANDSHAKE {
            members.entry(with).or_default();
        } else {
            members.remove(&with);
        }
    }

    /// Starts to connect to `to`, if it is distant.
    pub(super) fn prepare(
        &self,
        to: MemberId,
        addr: &str,
        tls: Option<&Arc<PeerClientTls>>,
        runtime: &Handle,
    ) {
        let mut members = self.0.lock();
        let Some(spares) = members.get_mut(&to) else {
            return;
        };
        spares.retain(|spare| spare.is_usable(addr));
        spares.resize_with(SPARES_PER_MEMBER, || {
            let url = addr.to_owned();
            let tls = tls.cloned();
            // After a failure, the caller of `take` connects itself and reports the error.
            let connecting = async move {
                let connected = timeout(
                    CONNECT_TIMEOUT,
                    connect(&url, tls.as_deref(), Lane::Entries),
                );
                connected.await.ok()?.ok()
            };
            Spare {
                addr: addr.to_owned(),
                created: Instant::now(),
                connection: runtime.spawn(connecting),
            }
        });
    }

    /// Returns a connection for an append stream, on which nothing has been sent yet.
    pub(super) async fn take(&self, to: MemberId, addr: &str) -> Option<Stream> {
        let spare = {
            let mut members = self.0.lock();
            let spares = members.get_mut(&to)?;
            spares.retain(|spare| spare.is_usable(addr));
            spares.pop()?
        };
        spare.connection.await.ok()?
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_distant_member_gets_a_bounded_number_of_spares() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let addr = format!("http://{}", listener.local_addr().unwrap());
        let member = MemberId::new(1);
        let spares = Spares::default();
        for (handshake, expected) in [(SLOW_HANDSHAKE * 2, SPARES_PER_MEMBER), (Duration::ZERO, 0)]
        {
            spares.record_handshake(member, handshake);
            for _ in 0..2 {
                spares.prepare(member, &addr, None, &Handle::current());
            }
            let mut taken = 0;
            while spares.take(member, &addr).await.is_some() {
                taken += 1;
            }
            assert_eq!(taken, expected);
        }
    }
}
