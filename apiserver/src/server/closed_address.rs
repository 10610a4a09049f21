//! Moves clients away from a local address that the host is about to lose, without failing their
//! requests.
//!
//! The listener first ignores new connections to the address. Their clients send the SYN again a
//! second later, and reach the next holder. Open connections are then shut down gracefully, and
//! finally closed: once the address is gone, their clients could not be told.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use kontiki_base::env::Env;
use nix::libc::{
    BPF_ABS, BPF_ALU, BPF_AND, BPF_JEQ, BPF_JMP, BPF_K, BPF_LD, BPF_RET, BPF_W, SKF_NET_OFF,
};
use socket2::{SockFilter, SockRef};
use tokio::net::TcpListener;
use tokio::sync::watch;

/// The time in which a client that has just connected can send its request.
const SHUTDOWN_DELAY: Duration = Duration::from_millis(100);
/// All connections to a closed address have ended after this time.
pub const CLOSED_ADDRESS_DRAIN_TIME: Duration = Duration::from_millis(200);
/// The address is gone by then. When it returns, clients must not wait for the filter's removal.
const FILTER_TIME: Duration = Duration::from_secs(1);

/// See `ApiHandle::closed_address`.
#[derive(Clone)]
pub(super) struct ClosedAddress(pub(super) watch::Receiver<Option<IpAddr>>);

impl ClosedAddress {
    /// Completes when a connection to `local` must take no more requests.
    pub(super) async fn shutdown_time(self, local: Option<SocketAddr>, env: &dyn Env) {
        self.wait_for(local).await;
        env.sleep(SHUTDOWN_DELAY).await;
    }

    /// Completes when a connection to `local` must be closed.
    pub(super) async fn closing_time(self, local: Option<SocketAddr>, env: &dyn Env) {
        self.wait_for(local).await;
        env.sleep(CLOSED_ADDRESS_DRAIN_TIME).await;
    }

    pub(super) fn is(&self, local: Option<SocketAddr>) -> bool {
        is_same(*self.0.borrow(), local)
    }

    async fn wait_for(mut self, local: Option<SocketAddr>) {
        if self.0.wait_for(|it| is_same(*it, local)).await.is_err() {
            std::future::pending().await
        }
    }

    /// Keeps `listener` from answering new connections to a closed address. Never returns.
    pub(super) async fn ignore_handshakes(mut self, listener: &TcpListener, env: &dyn Env) {
        let socket = SockRef::from(listener);
        while self.0.changed().await.is_ok() {
            let Some(address) = *self.0.borrow_and_update() else {
                continue;
            };
            let filtered = async {
                socket.attach_filter(&syn_filter(address))?;
                tokio::select! {
                    () = env.sleep(FILTER_TIME) => {}
                    _ = self.0.wait_for(Option::is_none) => {}
                }
                socket.detach_filter()
            };
            if let Err(error) = filtered.await {
                tracing::warn!(%address, %error, "cannot change the API listener's packet filter");
            }
        }
        std::future::pending().await
    }
}

fn is_same(closed: Option<IpAddr>, local: Option<SocketAddr>) -> bool {
    closed.is_some() && closed == local.map(|local| local.ip().to_canonical())
}

/// Returns a classic BPF program that drops the SYNs to `address`.
fn syn_filter(address: IpAddr) -> Vec<SockFilter> {
    const TCP_FLAGS_WORD: u32 = 12;
    const SYN: u32 = 0x02 << 16;
    let ip_header = SKF_NET_OFF.cast_unsigned();
    let (version, destination, octets) = match address {
        IpAddr::V4(address) => (4, 16, address.octets().to_vec()),
        IpAddr::V6(address) => (6, 24, address.octets().to_vec()),
    };
    // The offset of a word, a mask, and the value that a dropped packet has there.
    let mut tests = vec![
        (TCP_FLAGS_WORD, SYN, SYN),
        (ip_header, 0xf << 28, version << 28),
    ];
    let offsets = (ip_header + destination..).step_by(4);
    let words = octets.as_chunks().0.iter().copied().map(u32::from_be_bytes);
    tests.extend(offsets.zip(words).map(|(at, word)| (at, u32::MAX, word)));
    let instruction = |code: u32, skip_if_true, value| {
        SockFilter::new(
            u16::try_from(code).unwrap_or_default(),
            skip_if_true,
            0,
            value,
        )
    };
    let accept_unless = |(offset, mask, value)| {
        [
            instruction(BPF_LD | BPF_W | BPF_ABS, 0, offset),
            instruction(BPF_ALU | BPF_AND | BPF_K, 0, mask),
            instruction(BPF_JMP | BPF_JEQ | BPF_K, 1, value),
            instruction(BPF_RET | BPF_K, 0, u32::MAX),
        ]
    };
    let drop = instruction(BPF_RET | BPF_K, 0, 0);
    Vec::from_iter(tests.into_iter().flat_map(accept_unless).chain([drop]))
}

#[cfg(test)]
mod tests {
    use std::io::{Read as _, Write as _};
    use std::net::{TcpListener, TcpStream};

    use super::*;

    #[test]
    fn filter_drops_only_new_connections_to_its_address() {
        for [closed, other] in [["127.0.0.1", "127.0.0.2"], ["::1", "::2"]] {
            let [closed, other] = [closed, other].map(|ip| ip.parse::<IpAddr>().unwrap());
            let Ok(listener) = TcpListener::bind((closed, 0)) else {
                return kontiki_skip::skip("needs IPv6");
            };
            let address = listener.local_addr().unwrap();
            let filter = |ip| {
                SockRef::from(&listener)
                    .attach_filter(&syn_filter(ip))
                    .unwrap()
            };
            filter(other);
            let mut client = TcpStream::connect(address).unwrap();
            let mut server = listener.accept().unwrap().0;
            filter(closed);
            let refused = TcpStream::connect_timeout(&address, Duration::from_millis(50));
            assert_eq!(refused.unwrap_err().kind(), std::io::ErrorKind::TimedOut);
            SockRef::from(&server)
                .attach_filter(&syn_filter(closed))
                .unwrap();
            client.write_all(b"a").unwrap();
            server.read_exact(&mut [0]).unwrap();
        }
    }
}
