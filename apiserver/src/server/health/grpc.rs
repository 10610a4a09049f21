//! Reports readiness through the gRPC health service.

use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_proto::api::resources_server::SERVICE_NAME;
use tonic_health::ServingStatus;

use super::checks::Health;

/// How often readiness is polled while the server is not ready, and while it is ready. Polling is
/// needed because not every input to readiness has a notification.
///
/// Each poll sends the status to all health watches, also if it is unchanged. Clients that cannot
/// send frequent pings rely on that to notice a frozen server: see docs/reference/grpc.md.
const HEALTH_POLL_INTERVALS: [Duration; 2] = [Duration::from_millis(100), Duration::from_secs(1)];

/// Publishes the server's readiness through the gRPC health service, both under the service's name
/// and under the empty name that probes use.
pub(crate) async fn report_health(
    health: Arc<Health>,
    env: Arc<dyn Env>,
    reporter: tonic_health::server::HealthReporter,
) {
    let set_status = async |status| {
        for name in ["", SERVICE_NAME] {
            reporter.set_service_status(name, status).await;
        }
    };
    loop {
        let status = health.storage.kv.status();
        let ready = health.is_ready();
        set_status(if ready {
            ServingStatus::Serving
        } else {
            ServingStatus::NotServing
        })
        .await;
        tokio::select! {
            () = health.storage.kv.status_changed(status) => {}
            () = env.sleep(HEALTH_POLL_INTERVALS[usize::from(ready)]) => {}
            () = health.shutdown.wait() => return set_status(ServingStatus::NotServing).await,
        }
    }
}
