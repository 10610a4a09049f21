//! Closes the proxy's connections to a server that has lost power, so that their clients reconnect.
//!
//! A short TCP timeout would also close them whenever the workstation's own network pauses. A server
//! is therefore given up only while another one responds.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::time::Duration;

use anyhow::Result;
use kontiki_cluster::host::address::host_port;
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Long enough for one retransmission of the SYN.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(1_250);

/// The URLs of the servers that have connections. Dropping a server's sender closes them.
#[derive(Clone, Default)]
pub(super) struct ServersInUse(watch::Sender<BTreeMap<String, watch::Sender<()>>>);

impl ServersInUse {
    /// Counts the server at `url` as used while the future exists. It completes when the server is
    /// given up.
    pub(super) fn given_up(&self, url: &str) -> impl Future<Output = ()> + use<> {
        let mut receiver = None;
        self.0.send_modify(|servers| {
            receiver = Some(servers.entry(url.into()).or_default().subscribe());
        });
        async move {
            if let Some(mut receiver) = receiver {
                while receiver.changed().await.is_ok() {}
            }
        }
    }

    /// `find_server` returns the URL that a new connection would get.
    pub(super) async fn run(&self, find_server: impl AsyncFn() -> Result<String>) -> Infallible {
        loop {
            sleep(CHECK_INTERVAL).await;
            self.check(&find_server).await;
        }
    }

    async fn check(&self, find_server: &impl AsyncFn() -> Result<String>) {
        self.0
            .send_modify(|servers| servers.retain(|_, sender| !sender.is_closed()));
        let urls = Vec::from_iter(self.0.borrow().keys().cloned());
        for url in urls {
            if accepts_connections(&url).await {
                continue;
            }
            match find_server().await {
                // The workstation's network may have returned since the first attempt.
                Ok(other) if other != url && !accepts_connections(&url).await => {
                    self.0.send_modify(|servers| drop(servers.remove(&url)));
                }
                // With no other server to go to, the connections are left to their TCP timeout.
                Ok(_) | Err(_) => {}
            }
        }
    }
}

async fn accepts_connections(url: &str) -> bool {
    let connect = timeout(CONNECT_TIMEOUT, TcpStream::connect(host_port(url)));
    matches!(connect.await, Ok(Ok(_)))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn dead_server_is_given_up_only_for_another_that_responds() {
        let sockets = [(); 2].map(|()| TcpSocket::new_v4().unwrap());
        let [dead_url, live_url] = sockets.each_ref().map(|socket| {
            socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
            format!("https://{}", socket.local_addr().unwrap())
        });
        let [_dead, live] = sockets;
        let _live = live.listen(8).unwrap();
        let servers = ServersInUse::default();
        let mut dead = Box::pin(servers.given_up(&dead_url));
        let live = servers.given_up(&live_url);
        servers.check(&async || anyhow::bail!("offline")).await;
        assert!((&mut dead).now_or_never().is_none());
        servers.check(&async || Ok("https://other".into())).await;
        assert!(dead.now_or_never().is_some());
        assert!(live.now_or_never().is_none());
    }
}
