//! Creates, renews and ends the leases of faults on nodes and servers.

use std::time::Duration;

use futures::future::join_all;
use kontiki_client::rest::{Method, Request, Response};
use kontiki_client::{ApiError, Client};
use kontiki_experiment::fault::Fault;
use kontiki_experiment::lease::{
    ClientLease, LEASES_PATH, LeaseStatus, LeaseTerm, PodLease, REFUSED,
};
use kontiki_experiment::status::PodRef;
use serde_json::{Value, json};

use super::access::is_denial;

/// A node may have to start a process before it responds.
const NODE_TIMEOUT: Duration = Duration::from_secs(8);
const SERVER_TIMEOUT: Duration = Duration::from_secs(3);
/// A fault without a duration is not injected if it is later than this.
pub(super) const MAX_LATENESS: Duration = Duration::from_secs(5);

#[derive(Clone, Debug, thiserror::Error)]
pub enum InjectError {
    /// The fault can never be injected into this target.
    #[error("{0}")]
    Refused(String),
    /// The experiment's author may not inject it.
    #[error("{0}")]
    Denied(String),
    /// There is nothing that the fault could hit.
    #[error("{0}")]
    NoTarget(String),
    /// The fault was not injected, or its effect is unknown. A later attempt may succeed.
    #[error("{0}")]
    Unavailable(String),
}

impl From<ApiError> for InjectError {
    fn from(error: ApiError) -> Self {
        if is_denial(&error) {
            Self::Denied(error.to_string())
        } else {
            Self::Unavailable(error.to_string())
        }
    }
}

pub(super) type Result<T> = std::result::Result<T, InjectError>;

/// Returns the API path that leads to `path` on a node's agent.
pub(super) fn node_path(node: &str, path: &str) -> String {
    format!("/api/v1/nodes/{node}/proxy{path}")
}

/// `None` ends a lease.
fn lease_request(path: String, lease: Option<Value>) -> Request {
    let method = if lease.is_some() {
        Method::PUT
    } else {
        Method::DELETE
    };
    Request::new(method, path, lease.unwrap_or_default())
}

fn read_status(response: &Response, unsupported: &str) -> Result<LeaseStatus> {
    match response.status {
        _ if response.is_success() => serde_json::from_slice(&response.body)
            .map_err(|error| InjectError::Unavailable(format!("invalid response: {error}"))),
        REFUSED => Err(InjectError::Refused(response.message())),
        404 | 405 => Err(InjectError::Refused(format!(
            "{unsupported}: {}",
            response.message()
        ))),
        _ => Err(InjectError::Unavailable(response.message())),
    }
}

/// Creates or renews a lease on a node, or ends it if `lease` is `None`.
pub(super) async fn update_on_node(
    client: &Client,
    node: &str,
    id: &str,
    lease: Option<&PodLease>,
) -> Result<LeaseStatus> {
    let path = node_path(node, &format!("{LEASES_PATH}/{id}"));
    let request = lease_request(path, lease.map(|lease| json!(lease)));
    let response = client.send(&request, NODE_TIMEOUT).await?;
    read_status(
        &response,
        &format!("{node} does not run an agent that can inject faults"),
    )
}

/// Creates or renews a lease on every server, or ends it if `lease` is `None`. Returns the combined
/// status of the servers that responded.
///
/// # Errors
/// Fails if a server refuses the lease, or none responds.
pub async fn update_on_servers(
    client: &Client,
    id: &str,
    lease: Option<&ClientLease>,
) -> Result<LeaseStatus> {
    let request = lease_request(
        format!("{LEASES_PATH}/{id}"),
        lease.map(|lease| json!(lease)),
    );
    let send = async |server| {
        let response = client.send_to(server, &request, SERVER_TIMEOUT).await?;
        read_status(
            &response,
            "a server was not started with --enable-experiments",
        )
    };
    let mut combined = None::<LeaseStatus>;
    let mut last_error = InjectError::Unavailable("there is no server".into());
    for result in join_all((0..client.server_count()).map(send)).await {
        match result {
            Ok(status) => {
                let combined = combined.get_or_insert_default();
                combined.hits += status.hits;
                combined.calls.extend(status.calls);
                combined.pod = combined.pod.take().or(status.pod);
            }
            Err(refusal @ (InjectError::Refused(_) | InjectError::Denied(_))) => {
                return Err(refusal);
            }
            Err(error) => last_error = error,
        }
    }
    combined.ok_or(last_error)
}

/// Kills all containers of a pod. Repeating it with the same `id` kills nothing more.
///
/// # Errors
/// Fails if the node cannot be reached, or no container is running.
pub async fn kill_containers(
    client: &Client,
    id: &str,
    pod: &PodRef,
    container: Option<String>,
) -> Result<u64> {
    let lease = PodLease {
        namespace: pod.namespace.clone(),
        pod_uid: pod.uid.clone(),
        container,
        fault: Fault::ContainerKill {},
        peer_ips: Vec::new(),
        is_confined: true,
        term: LeaseTerm::new(MAX_LATENESS, client.env().now_wall().0),
    };
    Ok(update_on_node(client, &pod.node, id, Some(&lease))
        .await?
        .hits)
}
