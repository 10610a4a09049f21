//! Receives the health of devices from the optional `DRAResourceHealth` service of DRA drivers.
//!
//! All versions of the service have the same messages, so the agent calls it by the name that the
//! driver has registered, without a generated client.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::{Env, MonoTime};
use kontiki_client::AbortOnDrop;
use tokio::sync::watch;
use tonic_prost::ProstCodec;

use crate::host::socket;

/// How long a report is valid, unless the driver names another time.
const DEFAULT_REPORT_TTL: Duration = Duration::from_secs(30);
const RECONNECT_DELAY: Duration = Duration::from_secs(5);
/// The longest message that a container status may have.
const MAX_MESSAGE_BYTES: usize = 1_024;
const MAX_DEVICES_PER_DRIVER: usize = 16_384;

#[derive(Clone, prost::Message)]
struct WatchResponse {
    #[prost(message, repeated, tag = "1")]
    devices: Vec<DeviceHealth>,
}

#[derive(Clone, prost::Message)]
struct DeviceHealth {
    #[prost(message, required, tag = "1")]
    device: DeviceName,
    /// 1 is healthy, and 2 is unhealthy.
    #[prost(int32, tag = "2")]
    health: i32,
    #[prost(int64, tag = "4")]
    timeout_seconds: i64,
    #[prost(string, tag = "5")]
    message: String,
}

#[derive(Clone, prost::Message)]
struct DeviceName {
    #[prost(string, tag = "1")]
    pool: String,
    #[prost(string, tag = "2")]
    device: String,
}

#[derive(Debug)]
pub(super) struct DeviceKey {
    pub(super) driver: String,
    /// `POOL/DEVICE`.
    pub(super) name: String,
}

/// The socket of a driver, and the versions of the service that it has registered.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct HealthSource {
    endpoint: PathBuf,
    services: Vec<String>,
}

impl HealthSource {
    pub(super) fn new(endpoint: &Path, offered: &[String]) -> Option<Self> {
        let mut services = offered.to_vec();
        services.retain(|name| name.ends_with(".DRAResourceHealth"));
        (!services.is_empty()).then(|| Self {
            endpoint: endpoint.to_owned(),
            services,
        })
    }
}

#[derive(Clone, Debug)]
pub(super) struct Report {
    pub(super) is_healthy: Option<bool>,
    pub(super) message: Option<String>,
    received_at: MonoTime,
    ttl: Duration,
}

impl Report {
    fn new(device: DeviceHealth, received_at: MonoTime) -> Self {
        let mut message = device.message;
        if message.len() > MAX_MESSAGE_BYTES {
            message.replace_range(message.floor_char_boundary(MAX_MESSAGE_BYTES - 3).., "...");
        }
        Self {
            is_healthy: matches!(device.health, 1 | 2).then_some(device.health == 1),
            message: Some(message).filter(|message| !message.is_empty()),
            received_at,
            ttl: match u64::try_from(device.timeout_seconds) {
                Ok(seconds @ 1..) => Duration::from_secs(seconds),
                _ => DEFAULT_REPORT_TTL,
            },
        }
    }

    fn is_valid(&self, now: MonoTime) -> bool {
        now.since(self.received_at) <= self.ttl
    }
}

/// The reports of one driver, by [`DeviceKey::name`].
type Reports = watch::Sender<BTreeMap<String, Report>>;

/// The latest reports, by driver.
#[derive(Debug, Default)]
pub(super) struct DraHealth(watch::Sender<BTreeMap<String, Reports>>);

impl DraHealth {
    pub(super) fn get(&self, key: &DeviceKey, now: MonoTime) -> Option<Report> {
        let drivers = self.0.borrow();
        let reports = drivers.get(&key.driver)?.borrow();
        reports.get(&key.name).filter(|r| r.is_valid(now)).cloned()
    }

    pub(super) fn retain_drivers(&self, is_kept: impl Fn(&str) -> bool) {
        self.0
            .send_modify(|drivers| drivers.retain(|name, _| is_kept(name)));
    }

    /// Starts the task that receives a driver's reports.
    pub(super) fn add_driver(
        &self,
        driver: String,
        source: HealthSource,
        env: &Arc<dyn Env>,
    ) -> AbortOnDrop {
        let reports = Reports::default();
        self.0
            .send_modify(|drivers| _ = drivers.insert(driver, reports.clone()));
        AbortOnDrop::spawn(
            env,
            "device health",
            watch_driver(source, reports, Arc::clone(env)),
        )
    }
}

async fn watch_driver(source: HealthSource, reports: Reports, env: Arc<dyn Env>) {
    for service in source.services.iter().cycle() {
        let result = receive(&source.endpoint, service, &reports, env.as_ref()).await;
        tracing::debug!(?source, ?result, "the health stream of a DRA driver ended");
        reports.send_modify(BTreeMap::clear);
        env.sleep(RECONNECT_DELAY).await;
    }
}

async fn receive(
    endpoint: &Path,
    service: &str,
    reports: &Reports,
    env: &dyn Env,
) -> anyhow::Result<()> {
    let mut client = tonic::client::Grpc::new(socket::channel(endpoint));
    client.ready().await?;
    let method = format!("/{service}/NodeWatchResources").parse()?;
    let codec = ProstCodec::<(), WatchResponse>::default();
    let response = client
        .server_streaming(tonic::Request::new(()), method, codec)
        .await?;
    let mut stream = response.into_inner();
    while let Some(update) = stream.message().await? {
        reports.send_modify(|reports| apply(reports, update, env.now_mono()));
    }
    Ok(())
}

/// A device that an update omits keeps its last report until that expires.
fn apply(reports: &mut BTreeMap<String, Report>, update: WatchResponse, now: MonoTime) {
    reports.retain(|_, report| report.is_valid(now));
    for entry in update.devices {
        let name = format!("{}/{}", entry.device.pool, entry.device.device);
        if reports.len() < MAX_DEVICES_PER_DRIVER || reports.contains_key(&name) {
            reports.insert(name, Report::new(entry, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn report_has_a_bounded_message_and_a_positive_lifetime() {
        for (timeout_seconds, expected) in [(-1, 30), (0, 30), (7, 7)] {
            let device = DeviceHealth {
                timeout_seconds,
                message: "°".repeat(600),
                ..Default::default()
            };
            let report = Report::new(device, MonoTime(Duration::ZERO));
            assert_eq!((report.ttl.as_secs(), report.is_healthy), (expected, None));
            assert_eq!(report.message, Some("°".repeat(510) + "..."));
        }
    }
}
