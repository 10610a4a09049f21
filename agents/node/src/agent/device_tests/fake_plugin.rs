//! A plugin that serves registration, the device plugin API and the DRA API on one socket.

use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::{StreamExt as _, stream};
use kontiki_proto::device::device_plugin_server::{DevicePlugin, DevicePluginServer};
use kontiki_proto::dra::dra_plugin_server::{DraPlugin, DraPluginServer};
use kontiki_proto::plugin::registration_server::{Registration, RegistrationServer};
use kontiki_proto::{device, dra, plugin};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::body::Body;
use tonic::{Request, Response, Status};
use tower::util::MapRequest;

type RpcResult<T> = Result<Response<T>, Status>;

#[derive(Clone)]
pub(super) struct FakePlugin {
    info: plugin::PluginInfo,
    calls: Arc<Mutex<Vec<String>>>,
    is_stopped: watch::Sender<bool>,
}

impl FakePlugin {
    pub(super) fn serve(socket: &Path, kind: &str, name: &str, version: &str) -> Self {
        let plugin = Self {
            info: plugin::PluginInfo {
                r#type: kind.into(),
                name: name.into(),
                endpoint: String::new(),
                supported_versions: version.split(' ').map(str::to_owned).collect(),
            },
            calls: Arc::default(),
            is_stopped: watch::Sender::default(),
        };
        std::fs::create_dir_all(socket.parent().unwrap()).unwrap();
        let incoming = UnixListenerStream::new(tokio::net::UnixListener::bind(socket).unwrap());
        let routes = tonic::service::Routes::new(RegistrationServer::new(plugin.clone()))
            .add_service(DevicePluginServer::new(plugin.clone()))
            .add_service(DraPluginServer::new(plugin.clone()))
            .add_service(HealthServer(plugin.clone()));
        let is_beta = version == "v1beta1.DRAPlugin";
        let service = MapRequest::new(routes, move |mut request: http::Request<Body>| {
            if is_beta {
                let path = request.uri().path().replace("dra.v1.", "unknown.");
                *request.uri_mut() = path.replace("dra.v1beta1.", "dra.v1.").parse().unwrap();
            }
            request
        });
        let server = tonic::transport::Server::builder();
        let stopped = plugin.clone().stopped();
        tokio::spawn(server.serve_with_incoming_shutdown(service, incoming, stopped));
        plugin
    }

    /// Leaves the socket file behind, as a crash does.
    pub(super) fn stop(&self) {
        self.is_stopped.send_replace(true);
    }

    async fn stopped(self) {
        let mut is_stopped = self.is_stopped.subscribe();
        is_stopped.wait_for(|is_stopped| *is_stopped).await.unwrap();
    }

    pub(super) fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut self.calls.lock())
    }

    pub(super) async fn expect_call(&self, call: &str) {
        super::eventually(call, async || self.take_calls().iter().any(|c| c == call)).await;
    }

    fn reply<T>(&self, call: String, response: T) -> RpcResult<T> {
        self.calls.lock().push(call);
        Ok(Response::new(response))
    }
}

#[tonic::async_trait]
impl Registration for FakePlugin {
    async fn get_info(&self, _: Request<plugin::InfoRequest>) -> RpcResult<plugin::PluginInfo> {
        Ok(Response::new(self.info.clone()))
    }

    async fn notify_registration_status(
        &self,
        status: Request<plugin::RegistrationStatus>,
    ) -> RpcResult<plugin::RegistrationStatusResponse> {
        let call = format!("registered {}", status.get_ref().plugin_registered);
        self.reply(call, Default::default())
    }
}

/// Offers the devices `a` to `d`, and prefers `d`. As `a.io/hung`, it hangs in `Allocate`.
#[tonic::async_trait]
impl DevicePlugin for FakePlugin {
    type ListAndWatchStream = tonic::codegen::BoxStream<device::ListAndWatchResponse>;

    async fn get_device_plugin_options(
        &self,
        _: Request<device::Empty>,
    ) -> RpcResult<device::DevicePluginOptions> {
        Ok(Response::new(device::DevicePluginOptions {
            pre_start_required: true,
            get_preferred_allocation_available: true,
        }))
    }

    async fn list_and_watch(
        &self,
        _: Request<device::Empty>,
    ) -> RpcResult<Self::ListAndWatchStream> {
        let devices = Vec::from_iter(('a'..='d').map(|id| device::Device {
            id: id.into(),
            health: "Healthy".into(),
        }));
        let updates = stream::iter([Ok(device::ListAndWatchResponse { devices })])
            .chain(stream::pending())
            .take_until(self.clone().stopped());
        Ok(Response::new(Box::pin(updates)))
    }

    async fn get_preferred_allocation(
        &self,
        request: Request<device::PreferredAllocationRequest>,
    ) -> RpcResult<device::PreferredAllocationResponse> {
        let request = &request.get_ref().container_requests[0];
        let call = format!(
            "prefer [{}] of {}",
            request.must_include_device_ids.concat(),
            request.available_device_ids.concat()
        );
        let container_responses = vec![device::ContainerPreferredAllocationResponse {
            device_ids: vec!["d".into()],
        }];
        self.reply(
            call,
            device::PreferredAllocationResponse {
                container_responses,
            },
        )
    }

    async fn allocate(
        &self,
        request: Request<device::AllocateRequest>,
    ) -> RpcResult<device::AllocateResponse> {
        let ids = request.get_ref().container_requests[0].devices_ids.concat();
        let response = device::AllocateResponse {
            container_responses: vec![Default::default()],
        };
        let reply = self.reply(format!("allocate {ids}"), response);
        if self.info.name == "a.io/hung" {
            self.clone().stopped().await;
        }
        reply
    }

    async fn pre_start_container(
        &self,
        request: Request<device::PreStartContainerRequest>,
    ) -> RpcResult<device::PreStartContainerResponse> {
        let ids = request.get_ref().devices_ids.concat();
        self.reply(format!("prestart {ids}"), Default::default())
    }
}

/// Fails to unprepare the claims with the names `skipped` and `hung`.
#[tonic::async_trait]
impl DraPlugin for FakePlugin {
    async fn node_prepare_resources(
        &self,
        request: Request<dra::NodePrepareResourcesRequest>,
    ) -> RpcResult<dra::NodePrepareResourcesResponse> {
        let uid = &request.get_ref().claims[0].uid;
        let claims = [(uid.clone(), Default::default())].into();
        self.reply(
            format!("prepare {uid}"),
            dra::NodePrepareResourcesResponse { claims },
        )
    }

    async fn node_unprepare_resources(
        &self,
        request: Request<dra::NodeUnprepareResourcesRequest>,
    ) -> RpcResult<dra::NodeUnprepareResourcesResponse> {
        let claim = &request.get_ref().claims[0];
        let mut response = dra::NodeUnprepareResourcesResponse::default();
        if claim.name != "skipped" {
            response.claims.entry(claim.uid.clone()).or_default();
        }
        let reply = self.reply(format!("unprepare {}", claim.uid), response);
        if claim.name == "hung" {
            self.clone().stopped().await;
        }
        reply
    }
}

/// Reports once that device `0` of pool `p` is unhealthy for 60 seconds, with the message `hot`.
#[derive(Clone)]
struct HealthServer(FakePlugin);

impl tonic::server::NamedService for HealthServer {
    const NAME: &'static str = "v1alpha1.DRAResourceHealth";
}

impl tower::Service<http::Request<Body>> for HealthServer {
    type Response = http::Response<Body>;
    type Error = std::convert::Infallible;
    type Future = std::future::Ready<Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        const MESSAGE: &[u8] =
            b"\0\0\0\0\x15\x0a\x13\x0a\x06\x0a\x01p\x12\x010\x10\x02\x18\x01\x20\x3c\x2a\x03hot";
        assert!(request.uri().path().ends_with("/NodeWatchResources"));
        let frame = hyper::body::Frame::data(bytes::Bytes::from_static(MESSAGE));
        let frames = stream::iter([Ok::<_, Status>(frame)])
            .chain(stream::pending())
            .take_until(self.0.clone().stopped());
        let body = Body::new(http_body_util::StreamBody::new(frames));
        std::future::ready(Ok(http::Response::new(body)))
    }
}
