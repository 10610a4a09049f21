//! A gRPC channel that records the number, duration and failures of calls to the runtime.

use std::task::{Context, Poll};

use kontiki_base::BoxFuture;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::transport::Channel;
use tower::Service;

use crate::metrics::METRICS;

/// CRI methods, and the kubelet's `operation_type` for each.
const OPERATIONS: &[(&str, &str)] = &[
    ("Attach", "attach"),
    ("ContainerStatus", "container_status"),
    ("CreateContainer", "create_container"),
    ("Exec", "exec"),
    ("ExecSync", "exec_sync"),
    ("ImageFsInfo", "image_fs_info"),
    ("ImageStatus", "image_status"),
    ("ListContainerStats", "list_container_stats"),
    ("ListContainers", "list_containers"),
    ("ListImages", "list_images"),
    ("ListPodSandbox", "list_podsandbox"),
    ("PodSandboxStatus", "podsandbox_status"),
    ("PortForward", "port_forward"),
    ("PullImage", "pull_image"),
    ("RemoveContainer", "remove_container"),
    ("RemoveImage", "remove_image"),
    ("RemovePodSandbox", "remove_podsandbox"),
    ("ReopenContainerLog", "reopen_container_log"),
    ("RunPodSandbox", "run_podsandbox"),
    ("RuntimeConfig", "runtime_config"),
    ("StartContainer", "start_container"),
    ("Status", "status"),
    ("StopContainer", "stop_container"),
    ("StopPodSandbox", "stop_podsandbox"),
    ("UpdateContainerResources", "update_container"),
    ("UpdatePodSandboxResources", "update_podsandbox_resources"),
    ("UpdateRuntimeConfig", "update_runtime_config"),
    ("Version", "version"),
];

#[derive(Clone, Debug)]
pub(super) struct MeteredChannel(pub(super) Channel);

impl Service<http::Request<Body>> for MeteredChannel {
    type Response = http::Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, cx: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        self.0.poll_ready(cx)
    }

    fn call(&mut self, request: http::Request<Body>) -> Self::Future {
        let method = request.uri().path().rsplit('/').next().unwrap_or_default();
        let known = OPERATIONS.iter().find(|(name, _)| *name == method);
        let operation = known.map_or("other", |(_, operation)| operation);
        let started_at = Instant::now();
        let response = self.0.call(request);
        Box::pin(async move {
            let response = response.await;
            // A failed call has no message, so its status is in the headers.
            let is_ok = response.as_ref().is_ok_and(|response| {
                let status = response.headers().get("grpc-status");
                status.is_none_or(|status| status == "0")
            });
            METRICS.record_runtime_call(operation, started_at.elapsed(), is_ok);
            response
        })
    }
}
