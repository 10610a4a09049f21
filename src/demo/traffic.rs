//! Requests at a given rate, each over a new connection and without waiting for the one before, and what became of them.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicU32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::time::{Instant, sleep_until, timeout};

/// A request that takes longer has failed. It is not tried again.
const PATIENCE: Duration = Duration::from_secs(5);

/// What became of the requests.
#[derive(Default)]
pub(super) struct Tally {
    /// For each second, the milliseconds that its requests took.
    pub(super) seconds: Vec<Vec<f64>>,
    /// In which second one failed, and why.
    pub(super) failures: Vec<(usize, String)>,
    /// Who has answered.
    pub(super) pods: BTreeSet<String>,
}

/// The load.
#[derive(Default)]
pub(super) struct Traffic {
    /// Requests a second.
    pub(super) rate: AtomicU32,
    tally: Mutex<Tally>,
}

impl Traffic {
    pub(super) fn tally(&self) -> MutexGuard<'_, Tally> {
        self.tally.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Asks until it is dropped. A request's time counts from when it was due.
    pub(super) async fn run(self: Arc<Self>, to: SocketAddr, began: Instant) {
        let mut due = began;
        loop {
            due += Duration::from_secs(1) / self.rate.load(Ordering::Relaxed).max(1);
            sleep_until(due).await;
            let me = self.clone();
            tokio::spawn(async move {
                let (answer, second) = (ask(to).await, (due - began).as_secs() as usize);
                let mut tally = me.tally();
                if tally.seconds.len() <= second {
                    tally.seconds.resize(second + 1, Vec::new());
                }
                tally.seconds[second].push(due.elapsed().as_secs_f64() * 1e3);
                match answer {
                    Ok(pod) => _ = tally.pods.insert(pod),
                    Err(error) => tally.failures.push((second, error.to_string())),
                }
            });
        }
    }
}

/// One request; the name of the pod that has answered.
pub(super) async fn ask(to: SocketAddr) -> std::io::Result<String> {
    let asking = async {
        let (mut stream, mut answer) = (tokio::net::TcpStream::connect(to).await?, String::new());
        stream.write_all(b"GET /work?rounds=200000 HTTP/1.0\r\n\r\n").await?;
        stream.read_to_string(&mut answer).await?;
        let body = answer.strip_prefix("HTTP/1.1 200").and_then(|rest| rest.split_once("\r\n\r\n"));
        body.map(|(_, pod)| pod.to_owned()).ok_or_else(|| std::io::Error::other(format!("the answer is {answer:?}")))
    };
    timeout(PATIENCE, asking).await?
}
