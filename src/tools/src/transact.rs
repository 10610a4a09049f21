//! Commits a `Transact` call through failovers.

use std::time::Duration;

use anyhow::{Result, bail};
use kontiki_base::env::Env as _;
use kontiki_client::kube::KubeClient;
use kontiki_proto::api;
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::env::SystemEnv;
use tonic::Code;

const ATTEMPTS: u32 = 5;
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The server has rejected the transaction, and no attempt has been committed.
#[derive(Debug, thiserror::Error)]
#[error("nothing was applied: {}", .0.message())]
pub(crate) struct Rejected(pub(crate) tonic::Status);

/// Commits the transaction, and prints its warnings. Its idempotency key makes it safe to retry
/// through a failover. Its applies take over the fields of kubectl's client-side apply.
pub(crate) async fn commit(
    kube: &KubeClient,
    transaction: &api::TransactRequest,
) -> Result<api::TransactResponse> {
    let env = SystemEnv::new();
    let key = format!("{:016x}{:016x}", env.random_u64(), env.random_u64());
    let attempt = async || {
        kube.get("/version").await?;
        let (channel, mut request) = kube.grpc(transaction.clone()).await?;
        let metadata = request.metadata_mut();
        metadata.insert("idempotency-key", key.parse()?);
        metadata.insert("kontiki-take-over", "client-side-apply".parse()?);
        request.set_timeout(ATTEMPT_TIMEOUT);
        anyhow::Ok(ResourcesClient::new(channel).transact(request).await)
    };
    let may_be_applied = |code| {
        matches!(
            code,
            Code::Unavailable | Code::Unknown | Code::Cancelled | Code::DeadlineExceeded
        )
    };
    for earlier_attempts in 0..ATTEMPTS {
        let failure = match attempt().await {
            Ok(Ok(response)) => {
                for warning in response.metadata().get_all("warning") {
                    eprintln!("warning: {}", String::from_utf8_lossy(warning.as_bytes()));
                }
                return Ok(response.into_inner());
            }
            Ok(Err(error)) if may_be_applied(error.code()) => error.message().to_owned(),
            Ok(Err(error)) if earlier_attempts == 0 => bail!(Rejected(error)),
            Ok(Err(error)) => bail!(
                "a retry failed, and an earlier attempt may have been applied: {}",
                error.message()
            ),
            Err(error) => format!("{error:#}"),
        };
        eprintln!("warning: {failure}");
        tokio::time::sleep(RETRY_DELAY).await;
    }
    bail!(
        "no server confirmed the transaction; either all objects or none were applied, so run the command again"
    )
}
