//! Finds the ready endpoints of a Service in its EndpointSlices, and dials them.

use std::net::IpAddr;
use std::time::Duration;

use kontiki_base::{Code, Revision};
use kontiki_registry::json::str_at;
use kontiki_registry::status::Status;
use kontiki_tree::Value;
use tokio::net::TcpStream;

use super::error::ConnectionError;
use super::state::Egress;
use super::stream::{BoxedStream, PermitStream};
use crate::error::Result;
use crate::storage::Target;

/// The label that links an EndpointSlice to its Service.
const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// How many endpoints are tried. One may have just been removed.
pub(crate) const MAX_DIAL_ATTEMPTS: usize = 3;
/// Connect timeout for an endpoint that is not a pod.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);

/// A Service port as a client specifies it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum ServicePort {
    /// The Service's port, not the target port.
    Number(u16),
    /// The port's name. It is empty for a Service with a single unnamed port.
    Name(String),
}

impl From<&str> for ServicePort {
    fn from(text: &str) -> Self {
        text.parse()
            .map_or_else(|_| Self::Name(text.into()), Self::Number)
    }
}

/// A ready endpoint of a Service.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Endpoint {
    pub(crate) address: IpAddr,
    pub(crate) port: u16,
    /// The name of the pod; `None` if the endpoint is not a pod.
    pub(crate) pod: Option<String>,
}

impl Endpoint {
    /// Opens a stream to the endpoint: through the node's agent for a pod, otherwise directly.
    pub(crate) async fn dial(&self, egress: &Egress, namespace: &str) -> Result<BoxedStream> {
        if let Some(pod) = &self.pod {
            return egress.dial_pod_by_name(namespace, pod, self.port).await;
        }
        if egress.is_sandbox {
            let message = ConnectionError::Sandbox.to_string();
            return Err(Status::new(Code::Unavailable, message));
        }
        let permit = egress.acquire_permit()?;
        let address = std::net::SocketAddr::new(self.address, self.port);
        let connected = tokio::select! {
            connected = TcpStream::connect(address) => connected,
            () = egress.env.sleep(DIAL_TIMEOUT) => Err(std::io::ErrorKind::TimedOut.into()),
        };
        let tuned =
            connected.and_then(|stream| kontiki_proto::socket::tune(&stream).map(|()| stream));
        let stream = tuned
            .map_err(|e| Status::new(Code::Unavailable, format!("dial tcp {address}: {e}")))?;
        Ok(PermitStream::boxed(stream, permit))
    }
}

impl Egress {
    /// Returns the endpoints at which a Service can be dialed, in the order in which to try them.
    ///
    /// # Errors
    /// Fails if the Service or the port does not exist, or if it has no ready endpoint.
    pub(super) async fn resolve_service(
        &self,
        namespace: &str,
        service: &str,
        port: u16,
    ) -> Result<Vec<Endpoint>> {
        match self.resolve_external_name(namespace, service, port).await? {
            Some(endpoints) => Ok(endpoints),
            None => {
                self.resolve_endpoints(namespace, service, &ServicePort::Number(port))
                    .await
            }
        }
    }

    /// Returns the addresses of a Service of type `ExternalName`, and `None` for other types.
    async fn resolve_external_name(
        &self,
        namespace: &str,
        service: &str,
        port: u16,
    ) -> Result<Option<Vec<Endpoint>>> {
        let services = self.storage.builtin_type("", "v1", "services");
        let target = Target::new(&services, namespace, service);
        let external_name =
            |object: &Value| {
                let spec = &object["spec"];
                Ok((spec["type"] == "ExternalName")
                    .then(|| str_at(spec, &["externalName"]).to_owned()))
            };
        let Some(host) = self.storage.inspect(&target, external_name).await? else {
            return Ok(None);
        };
        let addresses = self.resolver.lookup(&host, port).await.map_err(|error| {
            Status::new(
                Code::Unavailable,
                format!("dial tcp: lookup {host}: {error}"),
            )
        })?;
        let endpoints = addresses.iter().map(|address| Endpoint {
            address: address.ip(),
            port,
            pod: None,
        });
        Ok(Some(endpoints.collect()))
    }

    /// Returns the ready endpoints of a Service port, starting at a random one. Fails if there are
    /// none.
    pub(crate) async fn resolve_endpoints(
        &self,
        namespace: &str,
        service: &str,
        port: &ServicePort,
    ) -> Result<Vec<Endpoint>> {
        let target = Target::new(
            &self.storage.builtin_type("", "v1", "services"),
            namespace,
            service,
        );
        let name = self
            .storage
            .inspect(&target, |object| port_name(object, service, port))
            .await?;
        let mut ready = self.cached_endpoints(namespace, service, &name).await?;
        if ready.is_empty() {
            // The cache may not have the Service's first endpoint yet.
            self.storage.sync_caches().await?;
            ready = self.cached_endpoints(namespace, service, &name).await?;
        }
        if ready.is_empty() {
            return Err(no_endpoints_error(service));
        }
        let first = usize::try_from(self.env.random_u64() % ready.len() as u64).unwrap_or(0);
        ready.rotate_left(first);
        Ok(ready)
    }

    /// Returns the ready endpoints from the watch cache.
    async fn cached_endpoints(
        &self,
        namespace: &str,
        service: &str,
        port: &str,
    ) -> Result<Vec<Endpoint>> {
        let resource_type = self
            .storage
            .builtin_type("discovery.k8s.io", "v1", "endpointslices");
        let cache = self
            .storage
            .ensure_cache(&resource_type)
            .await
            .ok_or_else(|| {
                Status::new(
                    Code::Unavailable,
                    "the cache of EndpointSlices is not ready; please try again",
                )
            })?;
        let (_, slices) = cache.snapshot(
            resource_type.storage_prefix(Some(namespace)).as_bytes(),
            || Revision::ZERO,
        );
        let mut endpoints = Vec::new();
        for slice in slices {
            if slice.label(SERVICE_NAME_LABEL) == Some(service) {
                endpoints.extend(slice.inspect(|slice| ready_endpoints(slice, port)).await?);
            }
        }
        Ok(endpoints)
    }
}

fn no_endpoints_error(service: &str) -> Status {
    Status::new(
        Code::Unavailable,
        format!("no endpoints available for service {service:?}"),
    )
}

/// Returns the name that identifies a Service port in EndpointSlices.
fn port_name(object: &Value, service: &str, port: &ServicePort) -> Result<String> {
    let number = match port {
        ServicePort::Name(name) => return Ok(name.clone()),
        ServicePort::Number(number) => *number,
    };
    let mut ports = object["spec"]["ports"].as_array().into_iter().flatten();
    let service_port = ports.find(|p| p["port"].as_u64() == Some(number.into()));
    let missing = || {
        Status::new(
            Code::Unavailable,
            format!("no service port {number} found for service {service:?}"),
        )
    };
    Ok(service_port.ok_or_else(missing)?["name"]
        .as_str()
        .unwrap_or_default()
        .to_owned())
}

/// Returns the ready endpoints of an EndpointSlice for the named port.
fn ready_endpoints(slice: &Value, name: &str) -> Vec<Endpoint> {
    let list = |field: &str| {
        slice[field]
            .as_array()
            .map(Vec::as_slice)
            .unwrap_or_default()
    };
    let port = list("ports")
        .iter()
        .find(|p| p["name"].as_str().unwrap_or_default() == name)
        .and_then(|p| p["port"].as_u64());
    let Some(port) = port.and_then(|port| u16::try_from(port).ok()) else {
        return Vec::new();
    };
    let candidates = list("endpoints")
        .iter()
        .filter(|e| e["conditions"]["ready"].as_bool() != Some(false));
    let endpoint = |e: &Value| {
        let is_pod = e["targetRef"]["kind"] == "Pod";
        let pod = e["targetRef"]["name"]
            .as_str()
            .filter(|_| is_pod)
            .map(str::to_owned);
        Some(Endpoint {
            address: e["addresses"][0].as_str()?.parse().ok()?,
            port,
            pod,
        })
    };
    candidates.filter_map(endpoint).collect()
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn ready_endpoints_skips_unready_and_invalid_ones() {
        let endpoint = |ip: &str, ready: Value, target: Value| {
            json!({
                "addresses": [ip],
                "conditions": { "ready": ready },
                "targetRef": target,
            })
        };
        let slice = json!({
            "ports": [{"name": "", "port": 8080}, {"name": "admin", "port": 9090}, {"name": "any"}],
            "endpoints": [
                endpoint("10.0.0.1", json!(true), json!({"kind": "Pod", "name": "a"})),
                endpoint("10.0.0.2", json!(false), json!({"kind": "Pod", "name": "b"})),
                endpoint("10.0.0.3", Value::Null, Value::Null),
                endpoint("example.com", json!(true), Value::Null),
            ],
        });
        let resolve = |name: &str| {
            ready_endpoints(&slice, name)
                .iter()
                .map(|e| (e.address.to_string(), e.port, e.pod.clone()))
                .collect::<Vec<_>>()
        };
        assert_eq!(
            resolve(""),
            [
                ("10.0.0.1".into(), 8080, Some("a".into())),
                ("10.0.0.3".into(), 8080, None)
            ]
        );
        assert_eq!(resolve("admin")[0].1, 9090);
        assert_eq!((resolve("any"), resolve("none")), (Vec::new(), Vec::new()));
    }

    #[test]
    fn service_port_resolves_by_number_or_name() {
        let service = json!({
            "spec": {
                "ports": [{ "port": 80, "targetPort": 8080 }, { "port": 443, "name": "tls" }],
            },
        });
        let name = |port: &str| port_name(&service, "s", &port.into());
        assert_eq!(
            (
                name("80").unwrap(),
                name("443").unwrap(),
                name("tls").unwrap()
            ),
            (String::new(), "tls".into(), "tls".into())
        );
        assert_eq!(
            name("8080").unwrap_err().message,
            "no service port 8080 found for service \"s\""
        );
    }
}
