//! Dials a port of a pod through its node's agent, which connects to the pod and relays the bytes.

use std::time::Duration;

use axum::body::Body;
use http::{Request, StatusCode, header};
use hyper_util::rt::TokioIo;
use kontiki_base::Code;
use kontiki_registry::json::str_at;
use kontiki_registry::status::Status;
use kontiki_tree::Value;

use super::error::ConnectionError;
use super::node_agent::{self, AgentConnection};
use super::state::Egress;
use super::stream::BoxedStream;
use crate::error::Result;
use crate::storage::Target;

/// How long to wait for the agent's result. The agent's own connect timeout is shorter.
const DIAL_TIMEOUT: Duration = Duration::from_secs(15);

impl Egress {
    /// Opens a stream to a port of the named pod.
    ///
    /// # Errors
    /// Fails if the pod does not exist or cannot be reached. The error has the cause, such as
    /// `dial tcp 10.1.2.3:80: connect: connection refused`.
    pub(crate) async fn dial_pod_by_name(
        &self,
        namespace: &str,
        pod: &str,
        port: u16,
    ) -> Result<BoxedStream> {
        let target = Target::new(&self.storage.builtin_type("", "v1", "pods"), namespace, pod);
        let node_of = |pod: &Value| Ok(str_at(pod, &["spec", "nodeName"]).to_owned());
        let node = self.storage.inspect(&target, node_of).await?;
        self.dial_pod(&target, &node, port).await
    }

    /// Like [`Self::dial_pod_by_name`], for a pod whose node is known.
    pub(crate) async fn dial_pod(
        &self,
        pod: &Target,
        node: &str,
        port: u16,
    ) -> Result<BoxedStream> {
        let Target {
            namespace, name, ..
        } = pod;
        let unavailable = |message: String| Status::new(Code::Unavailable, message);
        // A simulated pod with the host's network would be whatever listens on this machine.
        if self.is_sandbox {
            return Err(unavailable(ConnectionError::Sandbox.to_string()));
        }
        if node.is_empty() {
            return Err(unavailable(format!(
                "pod {name} does not have a host assigned"
            )));
        }
        let request = Request::get(format!("/connect/{namespace}/{name}/{port}"));
        let request = request
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, "tcp");
        let pending = AgentConnection::connect(self, node)
            .await?
            .send(request, Body::empty());
        let response = tokio::select! {
            response = pending => response?,
            () = self.env.sleep(DIAL_TIMEOUT) => {
                return Err(unavailable(format!(
                    "timed out waiting for node {node} to connect to pod {name}"
                )))
            }
        };
        if response.status() != StatusCode::SWITCHING_PROTOCOLS {
            return Err(unavailable(node_agent::read_error_body(response).await));
        }
        let stream = hyper::upgrade::on(response)
            .await
            .map_err(|e| unavailable(e.to_string()))?;
        Ok(Box::new(TokioIo::new(stream)))
    }
}
