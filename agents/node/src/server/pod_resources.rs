//! The pod resources socket, on which GPU exporters and network plugins learn which container has
//! which device.

use std::io;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;
use std::sync::Arc;

use k8s_openapi::api::core::v1::Pod;
use kontiki_model::meta;
use kontiki_proto::pod_resources as wire;
use kontiki_proto::pod_resources::pod_resources_lister_server::{
    PodResourcesLister, PodResourcesListerServer,
};
use tokio::net::UnixListener;
use tonic::body::Body;
use tonic::{Request, Response, Status};
use tower::util::MapRequest;

use super::pod_registry::PodRegistry;
use crate::devices::{self, DeviceInventory};
use crate::host::paths::RootDir;
use crate::host::{blocking, socket};
use crate::pod_spec::{containers, init_containers, is_sidecar};

pub(crate) const SOCKET: &str = "pod-resources/kubelet.sock";

pub(crate) struct PodResourcesService {
    pub(crate) root_dir: RootDir,
    pub(crate) inventory: Arc<DeviceInventory>,
    pub(crate) pod_registry: Arc<PodRegistry>,
}

fn bind(socket: &Path) -> io::Result<UnixListener> {
    let dir = socket.with_file_name("");
    std::fs::create_dir_all(&dir)?;
    std::fs::set_permissions(&dir, std::fs::Permissions::from_mode(0o750))?;
    match std::fs::remove_file(socket) {
        Err(e) if e.kind() != io::ErrorKind::NotFound => Err(e),
        _ => UnixListener::bind(socket),
    }
}

/// `v1alpha1` has only `List`, and its messages are a subset of those of `v1`.
fn route_v1alpha1(mut request: http::Request<Body>) -> http::Request<Body> {
    if request.uri().path() == "/v1alpha1.PodResourcesLister/List" {
        *request.uri_mut() = http::Uri::from_static("/v1.PodResourcesLister/List");
    }
    request
}

/// The kubelet sends exactly one device in each entry, and clients may rely on that.
fn one_per_device(resources: Vec<wire::ContainerDevices>) -> Vec<wire::ContainerDevices> {
    let entries = resources.into_iter().flat_map(|resource| {
        resource
            .device_ids
            .into_iter()
            .map(move |id| wire::ContainerDevices {
                resource_name: resource.resource_name.clone(),
                device_ids: vec![id],
            })
    });
    entries.collect()
}

impl PodResourcesService {
    /// Serves the socket. Returns only after logging a failure.
    pub(crate) async fn serve(self) {
        let socket = self.root_dir.join(SOCKET);
        let serve = async {
            let listener = blocking::with_path(&socket, bind).await?;
            tonic::transport::Server::builder()
                .serve_with_incoming(
                    MapRequest::new(PodResourcesListerServer::new(self), route_v1alpha1),
                    socket::incoming(listener),
                )
                .await
                .map_err(io::Error::other)
        };
        if let Err(error) = serve.await {
            tracing::warn!(socket = %socket.display(), %error, "cannot serve the pod resources API");
        }
    }

    /// Returns the pods that have not finished. A finished pod has released its devices.
    fn active_pods(&self) -> Vec<Arc<Pod>> {
        let mut pods = self.pod_registry.list();
        pods.retain(|pod| !meta::is_terminal(pod));
        pods
    }

    /// Regular init containers are omitted, because later containers reuse their devices.
    async fn describe(&self, pod: &Pod) -> io::Result<wire::PodResources> {
        let sidecars = init_containers(pod).iter().filter(|c| is_sidecar(c));
        let mut described = Vec::new();
        for container in Vec::from_iter(sidecars.chain(containers(pod))) {
            let allocated = devices::allocated_devices(&self.root_dir, pod, container).await?;
            described.push(wire::ContainerResources {
                name: container.name.clone(),
                devices: one_per_device(allocated),
                dynamic_resources: devices::dra::claimed_devices(&self.root_dir, pod, container)
                    .await?,
            });
        }
        Ok(wire::PodResources {
            name: meta::name(&pod.metadata).to_owned(),
            namespace: meta::namespace(&pod.metadata).to_owned(),
            containers: described,
        })
    }
}

#[tonic::async_trait]
impl PodResourcesLister for PodResourcesService {
    async fn list(
        &self,
        _: Request<wire::ListPodResourcesRequest>,
    ) -> Result<Response<wire::ListPodResourcesResponse>, Status> {
        let mut pod_resources = Vec::new();
        for pod in self.active_pods() {
            match self.describe(&pod).await {
                Err(error) if error.kind() == io::ErrorKind::InvalidData => {
                    tracing::warn!(%error, "omitting a pod from the list of pod resources");
                }
                described => pod_resources.push(described?),
            }
        }
        Ok(Response::new(wire::ListPodResourcesResponse {
            pod_resources,
        }))
    }

    async fn get_allocatable_resources(
        &self,
        _: Request<wire::AllocatableResourcesRequest>,
    ) -> Result<Response<wire::AllocatableResourcesResponse>, Status> {
        let devices = one_per_device(self.inventory.allocatable_devices());
        Ok(Response::new(wire::AllocatableResourcesResponse {
            devices,
        }))
    }

    async fn get(
        &self,
        request: Request<wire::GetPodResourcesRequest>,
    ) -> Result<Response<wire::GetPodResourcesResponse>, Status> {
        let wire::GetPodResourcesRequest {
            pod_name,
            pod_namespace,
        } = request.into_inner();
        let found = self.pod_registry.get_by_name(&pod_namespace, &pod_name);
        let (pod, _) = found.ok_or_else(|| {
            Status::not_found(format!(
                "pod {pod_name} in namespace {pod_namespace} not found"
            ))
        })?;
        let pod_resources = Some(self.describe(&pod).await?);
        Ok(Response::new(wire::GetPodResourcesResponse {
            pod_resources,
        }))
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::pod_resources::pod_resources_lister_client::PodResourcesListerClient;
    use serde_json::json;

    use super::*;
    use crate::host::checkpoint;

    #[tokio::test]
    async fn devices_of_active_pods_are_listed() {
        let dir = tempfile::tempdir().unwrap();
        let service = PodResourcesService {
            root_dir: RootDir::new(None, dir.path()),
            inventory: Arc::default(),
            pod_registry: Arc::default(),
        };
        for (name, phase) in [
            ("train", "Running"),
            ("done", "Succeeded"),
            ("corrupt", "Running"),
        ] {
            let pod = json!({
                "metadata": {"name": name, "namespace": "d", "uid": name},
                "spec": {
                    "initContainers": [{"name": "init"}],
                    "containers": [{"name": "c", "resources": {"claims": [{"name": "nic"}]}}, {"name": "plain"}],
                },
                "status": {"phase": phase},
            });
            let pod = Arc::new(serde_json::from_value(pod).unwrap());
            service.pod_registry.upsert(name, &pod, &Arc::default());
        }
        let allocation = json!([
            {"container": "c", "resource": "a.io/gpu", "ids": ["1", "2"], "sandbox": "", "needs": []},
        ]);
        let device = json!({
            "requests": [], "names": ["a.io/nic=0"], "pool": "p", "device": "0", "share_id": "s",
        });
        let claims = json!([
            {"wish": "nic", "namespace": "d", "name": "n", "uid": "", "drivers": {"a.io": [device]}},
        ]);
        checkpoint::write(&dir.path().join("pods/train/devices.json"), &allocation).unwrap();
        checkpoint::write(&dir.path().join("pods/train/claims.json"), &claims).unwrap();
        checkpoint::write(&dir.path().join("pods/corrupt/devices.json"), &0).unwrap();
        let server = tokio::spawn(service.serve());
        while !dir.path().join(SOCKET).exists() {
            assert!(!server.is_finished());
            tokio::time::sleep(std::time::Duration::from_millis(10)).await;
        }
        let mut client = PodResourcesListerClient::new(socket::channel(&dir.path().join(SOCKET)));

        let list = client.list(wire::ListPodResourcesRequest {}).await.unwrap();
        let [pod] = &list.get_ref().pod_resources[..] else {
            panic!("{list:?}");
        };
        let [c, plain] = &pod.containers[..] else {
            panic!("{pod:?}");
        };
        assert_eq!(c.devices[0].device_ids, ["1"]);
        assert_eq!(c.devices[1].device_ids, ["2"]);
        let claimed = &c.dynamic_resources[0].claim_resources[0];
        assert_eq!(
            [
                &claimed.driver_name,
                &claimed.pool_name,
                &claimed.cdi_devices[0].name
            ],
            ["a.io", "p", "a.io/nic=0"]
        );
        assert_eq!(claimed.share_id(), "s");
        assert!(plain.devices.is_empty() && plain.dynamic_resources.is_empty());
        let request = |name: &str| wire::GetPodResourcesRequest {
            pod_name: name.into(),
            pod_namespace: "d".into(),
        };
        let got = client.get(request("train")).await.unwrap().into_inner();
        assert_eq!(got.pod_resources.as_ref(), Some(pod));
        client.get(request("corrupt")).await.unwrap_err();
        client.get(request("done")).await.unwrap();
        let error = client.get(request("unknown")).await.unwrap_err();
        assert_eq!(error.code(), tonic::Code::NotFound);
        server.abort();
    }
}
