//! API requests whose latencies are recorded, in the classes of upstream's API latency objective.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_client::kube::{KubeClient, Method, error_for_status};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::time::Instant;

use crate::stats::Histogram;

/// The time between two reads of [`TimedClient::read_repeatedly`].
const READ_INTERVAL: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct ApiLatency {
    /// Writes of one object.
    pub(super) writes: Histogram,
    /// Reads of one object.
    pub(super) reads: Histogram,
    /// Lists of one namespace, or of a cluster-scoped resource.
    pub(super) lists: Histogram,
}

pub(super) struct TimedClient {
    pub(super) kube: KubeClient,
    latency: RefCell<ApiLatency>,
}

#[derive(Deserialize)]
struct List<T> {
    items: Vec<T>,
}

impl TimedClient {
    pub(super) fn new(kube: KubeClient) -> Self {
        Self {
            kube,
            latency: RefCell::default(),
        }
    }

    /// Returns the latencies since the last call.
    pub(super) fn take_latency(&self) -> ApiLatency {
        self.latency.take()
    }

    /// Returns the body of a successful response, and how long it took.
    async fn send(
        &self,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<(bytes::Bytes, Duration)> {
        let start = Instant::now();
        let request = async {
            let response = self
                .kube
                .request(method.clone(), path, "application/json", body)
                .await?;
            anyhow::Ok(error_for_status(response).await?.bytes().await?)
        };
        let body = request
            .await
            .with_context(|| format!("{method} {path} failed"))?;
        Ok((body, start.elapsed()))
    }

    pub(super) async fn write(&self, method: Method, path: &str, body: &Value) -> Result<()> {
        let (_, elapsed) = self.send(method, path, body).await?;
        self.latency.borrow_mut().writes.record_duration(elapsed);
        Ok(())
    }

    pub(super) async fn list<T: DeserializeOwned>(&self, path: &str) -> Result<Vec<T>> {
        let (body, elapsed) = self.send(Method::GET, path, &Value::Null).await?;
        self.latency.borrow_mut().lists.record_duration(elapsed);
        let list: List<T> = serde_json::from_slice(&body)
            .with_context(|| format!("cannot decode the list of {path}"))?;
        Ok(list.items)
    }

    /// Reads an object ten times a second, until a read fails.
    pub(super) async fn read_repeatedly(&self, path: &str) -> anyhow::Error {
        loop {
            match self.send(Method::GET, path, &Value::Null).await {
                Ok((_, elapsed)) => self.latency.borrow_mut().reads.record_duration(elapsed),
                Err(error) => return error,
            }
            tokio::time::sleep(READ_INTERVAL).await;
        }
    }
}
