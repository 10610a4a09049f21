//! What the simulated nodes have observed. Counting pods there spares the benchmark a watch on all
//! pods, which would cost as much as a controller.

use std::collections::HashMap;
use std::net::Ipv4Addr;
use std::sync::atomic::{AtomicU64, Ordering};

use kontiki_control::feed::Replica;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The name prefix of the single-pod Deployments whose latencies are measured.
pub(super) const PROBE_PREFIX: &str = "probe-";

/// A number that all nodes update.
#[derive(Debug, Default)]
pub(super) struct Counter(AtomicU64);

impl Counter {
    pub(super) fn add(&self, amount: usize) {
        self.0.fetch_add(amount as u64, Ordering::Relaxed);
    }

    pub(super) fn decrement(&self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }

    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// The progress of one probe Deployment's pod.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Probe {
    /// The pod's address, and when its node began to report it as ready.
    pub(super) reported: Option<(Ipv4Addr, Instant)>,
    /// When the server acknowledged that report.
    pub(super) running_at: Option<Instant>,
    /// When the observing node received the pod's endpoint.
    pub(super) programmed_at: Option<Instant>,
}

#[derive(Debug, Default)]
pub(super) struct Tracker {
    /// Nodes that have registered.
    pub(super) nodes: Counter,
    /// Nodes that have lost their session, and have no new one yet.
    pub(super) reconnecting: Counter,
    /// Pods that their nodes have received.
    pub(super) bound: Counter,
    /// Pods whose status `Running` is stored.
    pub(super) running: Counter,
    /// Message bytes that the nodes have received, without framing and TLS.
    pub(super) received_bytes: Counter,
    /// Sessions and watches of nodes that failed.
    pub(super) disconnects: Counter,
    last_error: Mutex<Option<String>>,
    probes: Mutex<HashMap<String, Probe>>,
    shared_topics: Mutex<Replica>,
}

impl Tracker {
    /// Returns the feed's topics that are the same for all nodes, as one node has received them.
    pub(super) fn shared_topics(&self) -> MutexGuard<'_, Replica> {
        self.shared_topics.lock()
    }

    pub(super) fn record_disconnect(&self, error: &anyhow::Error) {
        self.disconnects.add(1);
        let status = error.downcast_ref::<tonic::Status>();
        let text = status.map_or_else(|| format!("{error:#}"), |status| status.message().into());
        *self.last_error.lock() = Some(text);
    }

    pub(super) fn last_error(&self) -> Option<String> {
        self.last_error.lock().clone()
    }

    fn probes(&self) -> MutexGuard<'_, HashMap<String, Probe>> {
        self.probes.lock()
    }

    pub(super) fn probe(&self, app: &str) -> Probe {
        self.probes().get(app).copied().unwrap_or_default()
    }

    /// Updates the record of `app`, if it is a probe.
    pub(super) fn update_probe(&self, app: &str, update: impl FnOnce(&mut Probe)) {
        if app.starts_with(PROBE_PREFIX) {
            update(self.probes().entry(app.to_owned()).or_default());
        }
    }

    /// Looks for the addresses of probe pods in the JSON of an EndpointSlice.
    pub(super) fn observe_endpoint_slice(&self, json: &[u8]) {
        let contains = |text: &str| memchr::memmem::find(json, text.as_bytes()).is_some();
        if !contains(PROBE_PREFIX) {
            return;
        }
        let mut probes = self.probes();
        for (app, probe) in probes
            .iter_mut()
            .filter(|(_, probe)| probe.programmed_at.is_none())
        {
            if let Some((address, _)) = probe.reported
                && contains(&format!("\"{app}\""))
                && contains(&format!("\"{address}\""))
            {
                probe.programmed_at = Some(Instant::now());
            }
        }
    }
}
