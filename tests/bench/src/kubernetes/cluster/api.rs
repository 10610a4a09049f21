//! API requests whose latencies are recorded, in the classes of upstream's API latency objective.

use std::cell::RefCell;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_client::kube::{KubeClient, Method};
use prost::Message;
use serde::Deserialize;
use serde_json::Value;
use tokio::time::Instant;

use crate::kubernetes::encoding::{Encoding, decode_object};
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
struct List {
    items: Vec<Value>,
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
        encoding: Encoding,
        method: Method,
        path: &str,
        body: &Value,
    ) -> Result<(bytes::Bytes, Duration)> {
        let start = Instant::now();
        let request = encoding.send(&self.kube, method.clone(), path, body);
        let body = request
            .await
            .with_context(|| format!("{method} {path} failed"))?;
        Ok((body, start.elapsed()))
    }

    pub(super) async fn write(&self, method: Method, path: &str, body: &Value) -> Result<()> {
        let (_, elapsed) = self.send(Encoding::Protobuf, method, path, body).await?;
        self.latency.borrow_mut().writes.record_duration(elapsed);
        Ok(())
    }

    async fn send_list(&self, encoding: Encoding, path: &str) -> Result<bytes::Bytes> {
        let (body, elapsed) = self.send(encoding, Method::GET, path, &Value::Null).await?;
        self.latency.borrow_mut().lists.record_duration(elapsed);
        Ok(body)
    }

    pub(super) async fn list<L: Message + Default>(&self, path: &str) -> Result<L> {
        let body = self.send_list(Encoding::Protobuf, path).await?;
        decode_object(&body).with_context(|| format!("cannot decode the list of {path}"))
    }

    /// For the lists that prepare, check and remove the load.
    pub(super) async fn list_as_json(&self, path: &str) -> Result<Vec<Value>> {
        let body = self.send_list(Encoding::Json, path).await?;
        let list: List = serde_json::from_slice(&body)
            .with_context(|| format!("cannot decode the list of {path}"))?;
        Ok(list.items)
    }

    /// Reads an object ten times a second, until a read fails.
    pub(super) async fn read_repeatedly(&self, path: &str) -> anyhow::Error {
        loop {
            match self
                .send(Encoding::Protobuf, Method::GET, path, &Value::Null)
                .await
            {
                Ok((_, elapsed)) => self.latency.borrow_mut().reads.record_duration(elapsed),
                Err(error) => return error,
            }
            tokio::time::sleep(READ_INTERVAL).await;
        }
    }
}
