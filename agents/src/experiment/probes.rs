//! Runs one check of a probe. A check against a pod is run by the agent on the pod's node.

use std::time::Duration;

use k8s_openapi::api::core::v1::Pod;
use kontiki_base::Code;
use kontiki_base::object::ObjectKey;
use kontiki_client::ApiError;
use kontiki_client::rest::{Method, Request, Response};
use kontiki_control::meta;
use kontiki_experiment::duration::HumanDuration;
use kontiki_experiment::lease::{
    PROBE_PATH, ProbeAction, ProbeRequest, ProbeResponse, UNKNOWN_POD,
};
use kontiki_experiment::probe::{Check, Failure, Probe, check_condition, check_query_result};
use serde_json::{Value, json};

use super::context::RunConfig;
use super::{access, leases, targets};

/// The time that a node gets to respond, in addition to the probe's timeout.
const NODE_MARGIN: Duration = Duration::from_secs(2);
/// The time that the API server and the agent may add to a check that succeeds.
const RELAY_TIME: Duration = Duration::from_millis(500);

pub(super) enum CheckError {
    Failed(Failure),
    /// The API or the node's agent is unavailable, which says nothing about the application.
    Unknown(ApiError),
    /// The author may not run the check.
    Denied(ApiError),
}

impl From<Failure> for CheckError {
    fn from(failure: Failure) -> Self {
        Self::Failed(failure)
    }
}

impl From<ApiError> for CheckError {
    fn from(error: ApiError) -> Self {
        if error.is_ambiguous() || error.code == Code::TooManyRequests {
            Self::Unknown(error)
        } else if error.code == Code::Forbidden {
            Self::Denied(error)
        } else {
            Self::Failed(Failure::new(error.message))
        }
    }
}

type Result<T> = std::result::Result<T, CheckError>;

struct Prober<'a> {
    config: &'a RunConfig,
    probe: &'a Probe,
    namespace: &'a str,
}

pub(super) async fn check(config: &RunConfig, probe: &Probe) -> Result<()> {
    let namespace = config.scope.resolve(probe.namespace.as_deref());
    Prober {
        config,
        probe,
        namespace,
    }
    .check()
    .await
}

/// Returns whether the node is up, but its agent is not. A node that does not respond at all counts
/// against the probe, because its pods are unreachable too.
fn is_agent_restarting(response: &Response) -> bool {
    let message = response.message().to_lowercase();
    let is_rejected = ["refused", "reset", "closed", "broken pipe"]
        .iter()
        .any(|word| message.contains(word));
    match response.status {
        409 => message == UNKNOWN_POD,
        500.. => is_rejected,
        _ => false,
    }
}

/// Returns the result of a check. A request waits for a node that has lost power, and is answered
/// or rejected when the node returns, so a late response is a failure whatever it says.
fn read_response(response: &Response, elapsed: Duration, timeout: HumanDuration) -> Result<String> {
    if elapsed < timeout.0 && is_agent_restarting(response) {
        let error = ApiError::new("probe", Code::Unavailable, response.message());
        return Err(CheckError::Unknown(error));
    }
    let result: Option<ProbeResponse> = serde_json::from_slice(&response.body).ok();
    let body = result.ok_or_else(|| Failure::new(response.message()))??;
    if elapsed > timeout.0 + RELAY_TIME {
        return Err(Failure::new(format!("no response within {timeout}")).into());
    }
    Ok(body)
}

/// Treats an API that responds late as unavailable, so that the wait counts neither for nor against
/// the application.
fn discard_if_late<T>(result: Result<T>, elapsed: Duration, timeout: HumanDuration) -> Result<T> {
    match result {
        Ok(_) | Err(CheckError::Failed(_)) if elapsed > timeout.0 => {
            let message = format!("no response within {timeout}");
            let error = ApiError::new("probe", Code::Timeout, message);
            Err(CheckError::Unknown(error))
        }
        result => result,
    }
}

impl Prober<'_> {
    async fn check(&self) -> Result<()> {
        match &self.probe.check {
            Check::Http {
                service,
                port,
                path,
                contains,
                tls,
            } => {
                let action = |port| ProbeAction::Http {
                    port,
                    path: path.clone(),
                    tls: *tls,
                };
                if !self
                    .ask_service(service, *port, action)
                    .await?
                    .contains(contains)
                {
                    return Err(Failure::new(format!("the response lacks {contains:?}")).into());
                }
                Ok(())
            }
            Check::Tcp { service, port } => self
                .ask_service(service, *port, |port| ProbeAction::Tcp { port })
                .await
                .map(drop),
            Check::Grpc {
                service,
                port,
                name,
            } => {
                let action = |port| ProbeAction::Grpc {
                    port,
                    service: name.clone(),
                };
                self.ask_service(service, *port, action).await.map(drop)
            }
            Check::Prometheus {
                service,
                port,
                query,
                min,
                max,
            } => {
                let query: String = form_urlencoded::byte_serialize(query.as_bytes()).collect();
                let path = format!("/api/v1/query?query={query}");
                let action = |port| ProbeAction::Http {
                    port,
                    path,
                    tls: false,
                };
                let body = self.ask_service(service, *port, action).await?;
                Ok(check_query_result(&body, *min, *max)?)
            }
            Check::Exec {
                selector,
                container,
                command,
            } => {
                let pods =
                    targets::select_pods(self.config.api(), self.namespace, selector).await?;
                let pod = self.pick_ready(pods)?;
                // Admission must see the container that runs the command.
                let first = || Some(pod.spec.as_ref()?.containers.first()?.name.clone());
                let action = ProbeAction::Exec {
                    container: container.clone().or_else(first),
                    command: command.clone(),
                };
                self.ask_node(&pod, action).await.map(drop)
            }
            Check::Command(command) => tokio::select! {
                result = self.config.host.run_command(command) => Ok(result?),
                () = self.config.env.sleep(self.probe.timeout.0) => {
                    let timeout = self.probe.timeout;
                    Err(Failure::new(format!("the command did not exit within {timeout}")).into())
                }
            },
            Check::Condition {
                resource,
                name,
                condition_type,
                status,
            } => {
                // The request is not cancelled at the timeout: the client may need longer than
                // that to leave a server that hangs, and every check would go to that server.
                let start = self.config.env.now_mono();
                let result = self.get_object(resource, name).await;
                let elapsed = self.config.env.now_mono().since(start);
                let object = discard_if_late(result, elapsed, self.probe.timeout)?;
                Ok(check_condition(&object, condition_type, status)?)
            }
        }
    }

    /// Picks a pod at random, as a Service does.
    fn pick_ready(&self, mut pods: Vec<Pod>) -> Result<Pod> {
        pods.retain(|pod| meta::is_pod_ready(pod) && !meta::is_deleting(&pod.metadata));
        let index = self.config.env.random_u64().checked_rem(pods.len() as u64);
        let index = index.and_then(|index| usize::try_from(index).ok());
        Ok(pods.swap_remove(index.ok_or_else(|| Failure::new("no pod is ready"))?))
    }

    async fn ask_service(
        &self,
        name: &str,
        port: u16,
        action: impl FnOnce(u16) -> ProbeAction,
    ) -> Result<String> {
        let client = self.config.api();
        let service = targets::get_service(client, self.namespace, name).await?;
        let pod = self.pick_ready(targets::service_pods(client, &service).await?)?;
        let port = targets::target_port(&service, port, &pod)
            .ok_or_else(|| Failure::new(format!("the Service {name} has no port {port}")))?;
        self.ask_node(&pod, action(port)).await
    }

    async fn ask_node(&self, pod: &Pod, action: ProbeAction) -> Result<String> {
        let pod = targets::pod_ref(pod);
        if let Some(author) = &self.config.author {
            access::admit_probe(author, &pod, &action).await?;
        }
        let timeout = self.probe.timeout;
        let body = json!(ProbeRequest {
            pod_uid: pod.uid,
            action,
            timeout
        });
        let request = Request::new(Method::POST, leases::node_path(&pod.node, PROBE_PATH), body);
        let failure =
            |reason: &dyn std::fmt::Display| Failure::new(format!("{}: {reason}", pod.name));
        let start = self.config.env.now_mono();
        let response = match self
            .config
            .client
            .send(&request, timeout.0 + NODE_MARGIN)
            .await
        {
            Err(error) if error.code == Code::Timeout => {
                return Err(failure(&format!("no response from {}", pod.node)).into());
            }
            response => response?,
        };
        let elapsed = self.config.env.now_mono().since(start);
        read_response(&response, elapsed, timeout).map_err(|error| match error {
            CheckError::Failed(reason) => failure(&reason).into(),
            other => other,
        })
    }

    async fn get_object(&self, resource: &str, name: &str) -> Result<Value> {
        let (plural, group) = resource.split_once('.').unwrap_or((resource, ""));
        let key = ObjectKey::new(self.namespace, name);
        let missing =
            || Failure::new(format!("{} has no {resource}/{name}", self.namespace)).into();
        let object: Value = match self.config.api().get_resource(group, plural, &key).await {
            Err(error) if error.code == Code::NotFound => return Err(missing()),
            object => object?.parse()?,
        };
        // The server ignores the namespace of a cluster-scoped resource.
        if self.config.scope.is_confined() && object["metadata"]["namespace"] != self.namespace {
            return Err(missing());
        }
        Ok(object)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn late_api_response_says_nothing_about_the_application() {
        let after = |seconds, result: Result<()>| {
            discard_if_late(result, Duration::from_secs(seconds), HumanDuration::secs(3))
        };
        let error = |code| Err(CheckError::from(ApiError::new("get", code, "")));
        assert!(after(3, Ok(())).is_ok());
        assert!(matches!(after(4, Ok(())), Err(CheckError::Unknown(_))));
        let missing = |seconds| after(seconds, error(Code::NotFound));
        assert!(matches!(missing(3), Err(CheckError::Failed(_))));
        assert!(matches!(missing(4), Err(CheckError::Unknown(_))));
        let forbidden = after(4, error(Code::Forbidden));
        assert!(matches!(forbidden, Err(CheckError::Denied(_))));
    }

    #[test]
    fn late_response_is_a_failure_whatever_it_says() {
        for (status, body, seconds, expected) in [
            (200, r#"{"Ok": ""}"#, 1, "passed"),
            (200, r#"{"Ok": ""}"#, 4, "failed"),
            (503, "Connection refused", 1, "unknown"),
            (503, "Connection refused", 4, "failed"),
            (503, "No route to host", 1, "failed"),
        ] {
            let response = Response {
                status,
                body: body.into(),
            };
            let elapsed = Duration::from_secs(seconds);
            let outcome = match read_response(&response, elapsed, HumanDuration::secs(3)) {
                Ok(_) => "passed",
                Err(CheckError::Failed(_)) => "failed",
                Err(CheckError::Unknown(_)) => "unknown",
                Err(CheckError::Denied(_)) => "denied",
            };
            assert_eq!(outcome, expected, "{body} after {seconds} s");
        }
    }
}
