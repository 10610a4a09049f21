//! An open-loop HTTP load generator. Each request uses a new connection and does not wait for the
//! previous one.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep_until, timeout};

/// A request that takes longer counts as failed, and is not retried.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The results of all requests so far.
#[derive(Default)]
pub(super) struct TrafficStats {
    /// Request latencies, grouped by the second in which the request was due.
    pub(super) latencies_ms: Vec<Vec<f64>>,
    /// The second and the error of each failed request.
    pub(super) failures: Vec<(usize, String)>,
    /// Names of the pods that have responded.
    pub(super) pods: BTreeSet<String>,
}

#[derive(Default)]
pub(super) struct LoadGenerator {
    /// Requests per second.
    pub(super) rate: AtomicU32,
    stats: Mutex<TrafficStats>,
}

impl LoadGenerator {
    pub(super) fn stats(&self) -> MutexGuard<'_, TrafficStats> {
        self.stats.lock()
    }

    /// Sends requests until the future is dropped. Latency is measured from the time at which a
    /// request was due.
    pub(super) async fn run(self: Arc<Self>, addr: SocketAddr, started: Instant) {
        let mut due = started;
        loop {
            due += Duration::from_secs(1) / self.rate.load(Ordering::Relaxed).max(1);
            sleep_until(due).await;
            let generator = self.clone();
            tokio::spawn(async move {
                let result = send_request(addr).await;
                let second = (due - started).as_secs() as usize;
                let mut stats = generator.stats();
                if stats.latencies_ms.len() <= second {
                    stats.latencies_ms.resize(second + 1, Vec::new());
                }
                stats.latencies_ms[second].push(due.elapsed().as_secs_f64() * 1e3);
                match result {
                    Ok(pod) => _ = stats.pods.insert(pod),
                    Err(error) => stats.failures.push((second, error.to_string())),
                }
            });
        }
    }
}

/// Sends one request, and returns the name of the pod that responded.
pub(super) async fn send_request(addr: SocketAddr) -> std::io::Result<String> {
    let request = async {
        let mut stream = tokio::net::TcpStream::connect(addr).await?;
        let mut response = String::new();
        stream
            .write_all(b"GET /work?rounds=200000 HTTP/1.0\r\n\r\n")
            .await?;
        stream.read_to_string(&mut response).await?;
        let body = response
            .strip_prefix("HTTP/1.1 200")
            .and_then(|rest| rest.split_once("\r\n\r\n"));
        body.map(|(_, pod)| pod.to_owned())
            .ok_or_else(|| std::io::Error::other(format!("unexpected response {response:?}")))
    };
    timeout(REQUEST_TIMEOUT, request).await?
}
