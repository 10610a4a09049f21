//! Collects the election history that each of the store's members has recorded.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{Result, bail};
use kontiki_proto::client::endpoint;
use kontiki_proto::store::leadership_client::LeadershipClient;
use kontiki_proto::store::{MemberObservations, ObservationsRequest, ObservationsResponse, Silent};
use kontiki_store::snapshot::fetch::RemoteStore;
use tonic::Request;

/// Includes the time that a member needs to query its peers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the observations of all members that are reachable through any endpoint, and the members
/// that an endpoint could not reach.
pub async fn collect_observations(
    remote: &RemoteStore,
) -> Result<(Vec<MemberObservations>, Vec<Silent>)> {
    let responses = futures::future::join_all(
        remote
            .endpoints
            .iter()
            .map(|url| async move { (url, query_endpoint(remote, url).await) }),
    )
    .await;
    let mut observations = BTreeMap::new();
    let mut unreachable = Vec::new();
    let mut failures = Vec::new();
    let mut cluster_id = None;
    for (url, response) in responses {
        match response {
            Ok(response) => {
                if *cluster_id.get_or_insert(response.cluster_id) != response.cluster_id {
                    bail!(
                        "{url} belongs to a different cluster than the previous endpoints: query \
                         one cluster at a time"
                    );
                }
                unreachable.extend(response.silent);
                observations.extend(
                    response
                        .members
                        .into_iter()
                        .map(|member| (member.member_id, member)),
                );
            }
            Err(error) => failures.push(format!("{url}: {error:#}")),
        }
    }
    if observations.is_empty() {
        bail!(
            "cannot reach any member; check --endpoints\n  {}",
            failures.join("\n  ")
        );
    }
    failures
        .iter()
        .for_each(|failure| eprintln!("warning: skipped {failure}"));
    Ok((observations.into_values().collect(), unreachable))
}

async fn query_endpoint(remote: &RemoteStore, url: &str) -> Result<ObservationsResponse> {
    let channel = endpoint(url, remote.tls.as_ref())?
        .connect_timeout(REQUEST_TIMEOUT)
        .timeout(REQUEST_TIMEOUT)
        .connect()
        .await?;
    let mut request = Request::new(ObservationsRequest { everyone: true });
    remote
        .authenticate_request(&channel, &mut request)
        .await
        .map_err(|status| anyhow::anyhow!("{}", status.message()))?;
    let response = LeadershipClient::new(channel)
        .max_decoding_message_size(usize::MAX)
        .observations(request)
        .await;
    response
        .map(tonic::Response::into_inner)
        .map_err(|status| match status.code() {
            tonic::Code::Unimplemented => anyhow::anyhow!("the endpoint is not a Kontiki store"),
            _ => anyhow::anyhow!("{}", status.message()),
        })
}
