//! The CRI client: a [`PodRuntime`] for containerd and CRI-O.

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kontiki_proto::cri as wire;
use kontiki_proto::cri::image_service_client::ImageServiceClient;
use kontiki_proto::cri::runtime_service_client::RuntimeServiceClient;
use kontiki_proto::snapshots::snapshots_client::SnapshotsClient;
use kontiki_proto::snapshots::{self};
use tonic::transport::Channel;

use super::containerd_config;
use super::metered::MeteredChannel;
use super::{
    ExecOutput, ImageStore, LogSource, PodRuntime, PullTarget, Readiness, RuntimeError,
    RuntimeFeatures, RuntimeFuture, label,
};
use crate::cgroups::CgroupDriver;
use crate::host::socket;

/// Timeout of read-only calls. A runtime that takes longer is considered hung.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout of mutating calls. Network setup and a first start take seconds on a busy host.
const WRITE_TIMEOUT: Duration = Duration::from_secs(240);
/// Timeout of an image pull. The kubelet has none, and a large image can take hours.
const PULL_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);
/// A grace period can be longer than a gRPC deadline or Go's `time.Duration` can express.
const MAX_TIMEOUT: Duration = Duration::from_secs(10 * 365 * 24 * 3_600);
/// A list of a few thousand containers with labels exceeds gRPC's default limit of 4 MiB.
const MAX_MESSAGE_BYTES: usize = 16 << 20;

const DEFAULT_CNI_DIR: &str = "/etc/cni/net.d";

/// A CRI v1 runtime behind a Unix socket. Cheap to clone. Connects lazily and reconnects after a
/// failure.
#[derive(Clone, Debug)]
pub struct CriRuntime {
    channel: Channel,
    socket: PathBuf,
    /// The name that the runtime reports, such as `containerd` or `cri-o`.
    name: Arc<OnceLock<String>>,
}

impl CriRuntime {
    /// Creates a client without connecting, so this succeeds even if the socket does not exist yet.
    pub fn new(socket: impl AsRef<Path>) -> Self {
        let socket = socket.as_ref().to_path_buf();
        Self {
            channel: socket::channel(&socket),
            socket,
            name: Arc::default(),
        }
    }

    pub fn socket(&self) -> &Path {
        &self.socket
    }

    fn runtime_client(&self) -> RuntimeServiceClient<MeteredChannel> {
        RuntimeServiceClient::new(MeteredChannel(self.channel.clone()))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
    }

    async fn resolve_name(&self) -> Result<&str, RuntimeError> {
        if let Some(name) = self.name.get() {
            return Ok(name);
        }
        let name = self.version().await?.runtime_name;
        Ok(self.name.get_or_init(|| name))
    }

    async fn verbose_status(&self) -> Result<wire::StatusResponse, RuntimeError> {
        let request = with_timeout(wire::StatusRequest { verbose: true }, READ_TIMEOUT);
        Ok(self
            .runtime_client()
            .status(request)
            .await
            .map_err(map_status)?
            .into_inner())
    }

    /// Returns the name of containerd's snapshotter, taken from the name of its directory. Returns
    /// `None` for other runtimes.
    async fn snapshotter(&self) -> Result<Option<String>, RuntimeError> {
        let dir = self.image_store().await?.dir.unwrap_or_default();
        Ok(dir
            .to_string_lossy()
            .rsplit_once("/io.containerd.snapshotter.v1.")
            .map(|(_, name)| name.to_owned()))
    }

    fn image_client(&self) -> ImageServiceClient<MeteredChannel> {
        ImageServiceClient::new(MeteredChannel(self.channel.clone()))
            .max_decoding_message_size(MAX_MESSAGE_BYTES)
    }
}

/// Builds a request with a deadline, which is also sent to the runtime.
fn with_timeout<T>(message: T, timeout: Duration) -> tonic::Request<T> {
    let mut request = tonic::Request::new(message);
    request.set_timeout(timeout.min(MAX_TIMEOUT));
    request
}

/// Builds a request for containerd's native API, in the `k8s.io` namespace that its CRI plugin
/// uses.
fn containerd_request<T>(message: T) -> tonic::Request<T> {
    let mut request = with_timeout(message, WRITE_TIMEOUT);
    request.metadata_mut().insert(
        "containerd-namespace",
        tonic::metadata::MetadataValue::from_static("k8s.io"),
    );
    request
}

/// Converts a gRPC status. containerd reports most failures as `UNKNOWN`, so some are recognized by
/// their message.
fn map_status(status: tonic::Status) -> RuntimeError {
    let text = status.message().to_owned();
    match status.code() {
        tonic::Code::NotFound => RuntimeError::NotFound(text),
        tonic::Code::AlreadyExists => RuntimeError::AlreadyExists(text),
        tonic::Code::InvalidArgument => RuntimeError::Invalid(text),
        tonic::Code::DeadlineExceeded | tonic::Code::Cancelled => RuntimeError::Timeout(text),
        tonic::Code::Unavailable => RuntimeError::Unreachable(text),
        tonic::Code::Unimplemented => RuntimeError::Unimplemented(text),
        _ if text.contains("is reserved for") => RuntimeError::AlreadyExists(text),
        _ => RuntimeError::Other(text),
    }
}

/// Maps the status of `ExecSync`. Only an expired deadline counts against the command; a runtime
/// that shuts down cancels the call too.
fn map_exec_status(status: tonic::Status) -> RuntimeError {
    let is_aborted = status.code() == tonic::Code::Cancelled
        && status.message() != tonic::TimeoutExpired(()).to_string();
    if is_aborted {
        RuntimeError::Unreachable(status.message().to_owned())
    } else {
        map_status(status)
    }
}

fn pod_selector(uid: Option<&str>) -> std::collections::HashMap<String, String> {
    uid.map(|uid| (label::POD_UID.to_owned(), uid.to_owned()))
        .into_iter()
        .collect()
}

fn image_spec(image: &str) -> Option<wire::ImageSpec> {
    Some(wire::ImageSpec {
        image: image.to_owned(),
        ..Default::default()
    })
}

fn pull_request(
    image: &str,
    auth: Option<wire::AuthConfig>,
    target: Option<&PullTarget>,
) -> wire::PullImageRequest {
    let sandbox = target.and_then(|target| target.sandbox.as_ref());
    let image = wire::ImageSpec {
        image: image.to_owned(),
        annotations: sandbox.map(|s| s.annotations.clone()).unwrap_or_default(),
        runtime_handler: target
            .map(|t| t.runtime_handler.clone())
            .unwrap_or_default(),
        ..Default::default()
    };
    wire::PullImageRequest {
        image: Some(image),
        auth,
        sandbox_config: sandbox.cloned(),
    }
}

/// Returns the process ID in the JSON of a verbose container or sandbox status.
fn pid_in(info: Option<&String>) -> Option<u32> {
    let info: serde_json::Value = serde_json::from_str(info?).ok()?;
    u32::try_from(info["pid"].as_u64()?)
        .ok()
        .filter(|pid| *pid > 0)
}

/// Returns the runtime's configuration from its verbose status, or `null`. containerd includes it
/// as JSON in the `info` map.
fn runtime_config_json(status: &wire::StatusResponse) -> serde_json::Value {
    status
        .info
        .get("config")
        .and_then(|text| serde_json::from_str(text).ok())
        .unwrap_or_default()
}

/// Returns the cgroup driver in the reply to `RuntimeConfig`, or in `config` without that call.
fn reported_driver(
    reply: Result<tonic::Response<wire::RuntimeConfigResponse>, tonic::Status>,
    config: &serde_json::Value,
) -> Result<Option<CgroupDriver>, RuntimeError> {
    let linux = match reply {
        Ok(reply) => reply.into_inner().linux,
        Err(status) if status.code() == tonic::Code::Unimplemented => {
            return Ok(configured_driver(config));
        }
        Err(status) => return Err(map_status(status)),
    };
    Ok(linux.map(|linux| match linux.cgroup_driver() {
        wire::CgroupDriver::Systemd => CgroupDriver::Systemd,
        wire::CgroupDriver::Cgroupfs => CgroupDriver::Cgroupfs,
    }))
}

/// Returns the cgroup driver in containerd's configuration. Releases before 2.0 do not implement
/// the `RuntimeConfig` call.
fn configured_driver(config: &serde_json::Value) -> Option<CgroupDriver> {
    let default_runtime = config["containerd"]["defaultRuntimeName"].as_str()?;
    let options = &config["containerd"]["runtimes"][default_runtime]["options"];
    let systemd = options
        .get("SystemdCgroup")
        .and_then(serde_json::Value::as_bool)
        .unwrap_or(false);
    Some(if systemd {
        CgroupDriver::Systemd
    } else {
        CgroupDriver::Cgroupfs
    })
}

/// Returns whether the runtime supports CDI. Among the runtimes in use, only containerd 1.x may
/// lack it, and only its configuration has `sandboxImage`.
fn supports_cdi(config: &serde_json::Value) -> bool {
    config["enableCDI"]
        .as_bool()
        .unwrap_or(config["sandboxImage"].is_null())
}

fn seconds(duration: Duration) -> i64 {
    i64::try_from(duration.min(MAX_TIMEOUT).as_secs()).unwrap_or(i64::MAX)
}

fn missing_field(field: &str) -> RuntimeError {
    RuntimeError::Other(format!("the runtime's response has no {field}"))
}

impl CriRuntime {
    /// Returns the directories in which the runtime looks for CNI plugins, if it reports them.
    ///
    /// # Errors
    /// Fails if the runtime does not respond.
    pub async fn cni_plugin_dirs(&self) -> Result<Vec<PathBuf>, RuntimeError> {
        let config = runtime_config_json(&self.verbose_status().await?);
        let listed = config["cni"]["binDirs"].as_array().into_iter().flatten();
        let dirs = listed
            .chain([&config["cni"]["binDir"]])
            .filter_map(|dir| dir.as_str());
        Ok(dirs
            .filter(|dir| !dir.is_empty())
            .map(PathBuf::from)
            .collect())
    }
}

impl PodRuntime for CriRuntime {
    fn name(&self) -> &str {
        self.name.get().map_or("", String::as_str)
    }

    fn version(&self) -> RuntimeFuture<'_, wire::VersionResponse> {
        Box::pin(async move {
            let request = with_timeout(
                wire::VersionRequest {
                    version: "v1".to_owned(),
                },
                READ_TIMEOUT,
            );
            Ok(self
                .runtime_client()
                .version(request)
                .await
                .map_err(map_status)?
                .into_inner())
        })
    }

    fn readiness(&self) -> RuntimeFuture<'_, Readiness> {
        Box::pin(async move {
            let reply = self
                .runtime_client()
                .status(with_timeout(
                    wire::StatusRequest { verbose: false },
                    READ_TIMEOUT,
                ))
                .await
                .map_err(map_status)?
                .into_inner();
            let mut ready = Readiness::default();
            for condition in reply.status.map(|s| s.conditions).unwrap_or_default() {
                match condition.r#type.as_str() {
                    "RuntimeReady" => ready.runtime = condition.status,
                    "NetworkReady" => ready.network = condition.status,
                    _ => continue,
                }
                if !condition.status {
                    ready.message = format!("{}: {}", condition.reason, condition.message);
                }
            }
            Ok(ready)
        })
    }

    fn set_pod_cidr<'a>(&'a self, cidr: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let config = wire::RuntimeConfig {
                network_config: Some(wire::NetworkConfig {
                    pod_cidr: cidr.to_owned(),
                }),
            };
            let request = with_timeout(
                wire::UpdateRuntimeConfigRequest {
                    runtime_config: Some(config),
                },
                READ_TIMEOUT,
            );
            self.runtime_client()
                .update_runtime_config(request)
                .await
                .map(drop)
                .map_err(map_status)
        })
    }

    fn network_config_dir(&self) -> RuntimeFuture<'_, Option<PathBuf>> {
        Box::pin(async move {
            let config = runtime_config_json(&self.verbose_status().await?);
            // Only containerd reports the directory.
            let dir = config["cni"]["confDir"].as_str().unwrap_or(DEFAULT_CNI_DIR);
            Ok(Some(dir.into()))
        })
    }

    fn registry_config_dir(&self) -> RuntimeFuture<'_, Option<PathBuf>> {
        Box::pin(async move {
            if self.resolve_name().await? != "containerd" {
                return Ok(None);
            }
            let config = runtime_config_json(&self.verbose_status().await?);
            if let Some(dirs) = config["registry"]["configPath"].as_str() {
                return Ok(dirs
                    .split(':')
                    .find(|dir| !dir.is_empty())
                    .map(PathBuf::from));
            }
            let dir = containerd_config::registry_config_dir(&self.socket).await;
            // Only a node with mirrors or TLS settings needs the directory, and it reports `None`.
            Ok(dir.unwrap_or_else(|error| {
                tracing::warn!("cannot find containerd's registry configuration: {error:#}");
                None
            }))
        })
    }

    fn features(&self) -> RuntimeFuture<'_, RuntimeFeatures> {
        Box::pin(async move {
            let status = self.verbose_status().await?;
            let handlers_with = |has_feature: fn(&wire::RuntimeHandlerFeatures) -> bool| {
                let has_feature =
                    |h: &&wire::RuntimeHandler| h.features.as_ref().is_some_and(has_feature);
                status
                    .runtime_handlers
                    .iter()
                    .filter(has_feature)
                    .map(|h| h.name.clone())
                    .collect()
            };
            let request = with_timeout(wire::RuntimeConfigRequest {}, READ_TIMEOUT);
            let reply = self.runtime_client().runtime_config(request).await;
            let cgroup_driver = reported_driver(reply, &runtime_config_json(&status))?;
            Ok(RuntimeFeatures {
                user_namespaces: handlers_with(|f| f.user_namespaces),
                recursive_read_only: handlers_with(|f| f.recursive_read_only_mounts),
                strict_groups: status
                    .features
                    .as_ref()
                    .is_some_and(|f| f.supplemental_groups_policy),
                cdi: supports_cdi(&runtime_config_json(&status)),
                cgroup_driver,
            })
        })
    }

    fn list_sandboxes<'a>(
        &'a self,
        pod_uid: Option<&'a str>,
    ) -> RuntimeFuture<'a, Vec<wire::PodSandbox>> {
        Box::pin(async move {
            self.resolve_name().await?;
            let filter = wire::PodSandboxFilter {
                label_selector: pod_selector(pod_uid),
                ..Default::default()
            };
            let request = with_timeout(
                wire::ListPodSandboxRequest {
                    filter: Some(filter),
                },
                READ_TIMEOUT,
            );
            Ok(self
                .runtime_client()
                .list_pod_sandbox(request)
                .await
                .map_err(map_status)?
                .into_inner()
                .items)
        })
    }

    fn sandbox_status<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, wire::PodSandboxStatus> {
        Box::pin(async move {
            let request = with_timeout(
                wire::PodSandboxStatusRequest {
                    pod_sandbox_id: id.to_owned(),
                    verbose: false,
                },
                READ_TIMEOUT,
            );
            self.runtime_client()
                .pod_sandbox_status(request)
                .await
                .map_err(map_status)?
                .into_inner()
                .status
                .ok_or_else(|| missing_field("status"))
        })
    }

    fn run_sandbox(
        &self,
        config: wire::PodSandboxConfig,
        handler: String,
    ) -> RuntimeFuture<'_, String> {
        Box::pin(async move {
            let request = with_timeout(
                wire::RunPodSandboxRequest {
                    config: Some(config),
                    runtime_handler: handler,
                },
                WRITE_TIMEOUT,
            );
            Ok(self
                .runtime_client()
                .run_pod_sandbox(request)
                .await
                .map_err(map_status)?
                .into_inner()
                .pod_sandbox_id)
        })
    }

    fn stop_sandbox<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let request = with_timeout(
                wire::StopPodSandboxRequest {
                    pod_sandbox_id: id.to_owned(),
                },
                WRITE_TIMEOUT,
            );
            self.runtime_client()
                .stop_pod_sandbox(request)
                .await
                .map(drop)
                .or_else(ignore_not_found)
        })
    }

    fn remove_sandbox<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let request = with_timeout(
                wire::RemovePodSandboxRequest {
                    pod_sandbox_id: id.to_owned(),
                },
                WRITE_TIMEOUT,
            );
            self.runtime_client()
                .remove_pod_sandbox(request)
                .await
                .map(drop)
                .or_else(ignore_not_found)
        })
    }

    fn list_containers<'a>(
        &'a self,
        pod_uid: Option<&'a str>,
    ) -> RuntimeFuture<'a, Vec<wire::Container>> {
        Box::pin(async move {
            let filter = wire::ContainerFilter {
                label_selector: pod_selector(pod_uid),
                ..Default::default()
            };
            let request = with_timeout(
                wire::ListContainersRequest {
                    filter: Some(filter),
                },
                READ_TIMEOUT,
            );
            Ok(self
                .runtime_client()
                .list_containers(request)
                .await
                .map_err(map_status)?
                .into_inner()
                .containers)
        })
    }

    fn container_status<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, wire::ContainerStatus> {
        Box::pin(async move {
            let request = with_timeout(
                wire::ContainerStatusRequest {
                    container_id: id.to_owned(),
                    verbose: false,
                },
                READ_TIMEOUT,
            );
            self.runtime_client()
                .container_status(request)
                .await
                .map_err(map_status)?
                .into_inner()
                .status
                .ok_or_else(|| missing_field("status"))
        })
    }

    fn container_pid<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, Option<u32>> {
        Box::pin(async move {
            let message = wire::ContainerStatusRequest {
                container_id: id.to_owned(),
                verbose: true,
            };
            let response = self
                .runtime_client()
                .container_status(with_timeout(message, READ_TIMEOUT))
                .await;
            Ok(pid_in(
                response.map_err(map_status)?.get_ref().info.get("info"),
            ))
        })
    }

    fn sandbox_pid<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, Option<u32>> {
        Box::pin(async move {
            let message = wire::PodSandboxStatusRequest {
                pod_sandbox_id: id.to_owned(),
                verbose: true,
            };
            let response = self
                .runtime_client()
                .pod_sandbox_status(with_timeout(message, READ_TIMEOUT))
                .await;
            Ok(pid_in(
                response.map_err(map_status)?.get_ref().info.get("info"),
            ))
        })
    }

    fn create_container<'a>(
        &'a self,
        sandbox: &'a str,
        config: wire::ContainerConfig,
        sandbox_config: wire::PodSandboxConfig,
    ) -> RuntimeFuture<'a, String> {
        Box::pin(async move {
            let message = wire::CreateContainerRequest {
                pod_sandbox_id: sandbox.to_owned(),
                config: Some(config),
                sandbox_config: Some(sandbox_config),
            };
            Ok(self
                .runtime_client()
                .create_container(with_timeout(message, WRITE_TIMEOUT))
                .await
                .map_err(map_status)?
                .into_inner()
                .container_id)
        })
    }

    fn start_container<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let request = with_timeout(
                wire::StartContainerRequest {
                    container_id: id.to_owned(),
                },
                WRITE_TIMEOUT,
            );
            self.runtime_client()
                .start_container(request)
                .await
                .map(drop)
                .map_err(map_status)
        })
    }

    fn stop_container<'a>(&'a self, id: &'a str, grace: Duration) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let message = wire::StopContainerRequest {
                container_id: id.to_owned(),
                timeout: seconds(grace),
            };
            // The runtime responds when the container has exited, which is at the end of the grace
            // period at the latest.
            self.runtime_client()
                .stop_container(with_timeout(message, grace + READ_TIMEOUT * 3))
                .await
                .map(drop)
                .or_else(ignore_not_found)
        })
    }

    fn update_resources<'a>(
        &'a self,
        id: &'a str,
        resources: wire::LinuxContainerResources,
    ) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let message = wire::UpdateContainerResourcesRequest {
                container_id: id.to_owned(),
                linux: Some(resources),
                ..Default::default()
            };
            self.runtime_client()
                .update_container_resources(with_timeout(message, WRITE_TIMEOUT))
                .await
                .map(drop)
                .map_err(map_status)
        })
    }

    fn update_sandbox_resources(
        &self,
        update: wire::UpdatePodSandboxResourcesRequest,
    ) -> RuntimeFuture<'_, ()> {
        Box::pin(async move {
            let request = with_timeout(update, WRITE_TIMEOUT);
            match self
                .runtime_client()
                .update_pod_sandbox_resources(request)
                .await
            {
                Err(status) if status.code() == tonic::Code::Unimplemented => Ok(()),
                // containerd 2.2 says so only in the message.
                Err(status) if status.message().contains("not implemented") => Ok(()),
                result => result.map(drop).map_err(map_status),
            }
        })
    }

    fn remove_container<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let request = with_timeout(
                wire::RemoveContainerRequest {
                    container_id: id.to_owned(),
                },
                WRITE_TIMEOUT,
            );
            self.runtime_client()
                .remove_container(request)
                .await
                .map(drop)
                .or_else(ignore_not_found)
        })
    }

    fn exec_sync<'a>(
        &'a self,
        id: &'a str,
        command: Vec<String>,
        timeout: Duration,
    ) -> RuntimeFuture<'a, ExecOutput> {
        Box::pin(async move {
            // The runtime counts in whole seconds, and 0 would mean "no limit".
            let message = wire::ExecSyncRequest {
                container_id: id.to_owned(),
                cmd: command,
                timeout: seconds(timeout).max(1),
            };
            let reply = self
                .runtime_client()
                .exec_sync(with_timeout(message, timeout + READ_TIMEOUT))
                .await
                .map_err(map_exec_status)?
                .into_inner();
            Ok(ExecOutput {
                stdout: reply.stdout,
                stderr: reply.stderr,
                exit_code: reply.exit_code,
            })
        })
    }

    fn reopen_log<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let request = with_timeout(
                wire::ReopenContainerLogRequest {
                    container_id: id.to_owned(),
                },
                READ_TIMEOUT,
            );
            self.runtime_client()
                .reopen_container_log(request)
                .await
                .map(drop)
                .map_err(map_status)
        })
    }

    fn log_source<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, LogSource> {
        Box::pin(async move {
            Ok(LogSource::File(PathBuf::from(
                self.container_status(id).await?.log_path,
            )))
        })
    }

    fn exec_url(&self, request: wire::ExecRequest) -> RuntimeFuture<'_, String> {
        Box::pin(async move {
            Ok(self
                .runtime_client()
                .exec(with_timeout(request, READ_TIMEOUT))
                .await
                .map_err(map_status)?
                .into_inner()
                .url)
        })
    }

    fn attach_url(&self, request: wire::AttachRequest) -> RuntimeFuture<'_, String> {
        Box::pin(async move {
            Ok(self
                .runtime_client()
                .attach(with_timeout(request, READ_TIMEOUT))
                .await
                .map_err(map_status)?
                .into_inner()
                .url)
        })
    }

    fn port_forward_url(&self, request: wire::PortForwardRequest) -> RuntimeFuture<'_, String> {
        Box::pin(async move {
            Ok(self
                .runtime_client()
                .port_forward(with_timeout(request, READ_TIMEOUT))
                .await
                .map_err(map_status)?
                .into_inner()
                .url)
        })
    }

    fn image_status<'a>(&'a self, image: &'a str) -> RuntimeFuture<'a, Option<wire::Image>> {
        self.image_status_for(image, "")
    }

    fn image_status_for<'a>(
        &'a self,
        image: &'a str,
        runtime_handler: &'a str,
    ) -> RuntimeFuture<'a, Option<wire::Image>> {
        Box::pin(async move {
            let spec = wire::ImageSpec {
                image: image.to_owned(),
                runtime_handler: runtime_handler.to_owned(),
                ..Default::default()
            };
            let request = with_timeout(
                wire::ImageStatusRequest {
                    image: Some(spec),
                    verbose: false,
                },
                READ_TIMEOUT,
            );
            Ok(self
                .image_client()
                .image_status(request)
                .await
                .map_err(map_status)?
                .into_inner()
                .image)
        })
    }

    fn pull_image<'a>(
        &'a self,
        image: &'a str,
        auth: Option<wire::AuthConfig>,
        target: Option<&'a PullTarget>,
    ) -> RuntimeFuture<'a, String> {
        Box::pin(async move {
            let message = pull_request(image, auth, target);
            Ok(self
                .image_client()
                .pull_image(with_timeout(message, PULL_TIMEOUT))
                .await
                .map_err(map_status)?
                .into_inner()
                .image_ref)
        })
    }

    fn list_images(&self) -> RuntimeFuture<'_, Vec<wire::Image>> {
        Box::pin(async move {
            let request = with_timeout(wire::ListImagesRequest { filter: None }, READ_TIMEOUT);
            Ok(self
                .image_client()
                .list_images(request)
                .await
                .map_err(map_status)?
                .into_inner()
                .images)
        })
    }

    fn remove_image<'a>(&'a self, image: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let request = with_timeout(
                wire::RemoveImageRequest {
                    image: image_spec(image),
                },
                WRITE_TIMEOUT,
            );
            self.image_client()
                .remove_image(request)
                .await
                .map(drop)
                .or_else(ignore_not_found)
        })
    }

    fn image_store(&self) -> RuntimeFuture<'_, ImageStore> {
        Box::pin(async move {
            let fs_info = self
                .image_client()
                .image_fs_info(with_timeout(wire::ImageFsInfoRequest {}, READ_TIMEOUT))
                .await
                .map_err(map_status)?
                .into_inner();
            let dir = fs_info
                .image_filesystems
                .into_iter()
                .find_map(|filesystem| filesystem.fs_id)
                .map(|id| PathBuf::from(id.mountpoint));
            Ok(ImageStore {
                dir,
                sandbox_image: runtime_config_json(&self.verbose_status().await?)["sandboxImage"]
                    .as_str()
                    .map(str::to_owned),
            })
        })
    }

    // The CRI has a field for image volumes, but runtimes that do not support it ignore it
    // silently. Snapshots work with every containerd version.
    fn create_image_view<'a>(
        &'a self,
        image: &'a str,
        key: &'a str,
    ) -> RuntimeFuture<'a, Vec<snapshots::Mount>> {
        Box::pin(async move {
            let snapshotter = self.snapshotter().await?.ok_or_else(|| {
                RuntimeError::Unimplemented("image volumes need containerd".into())
            })?;
            let request = with_timeout(
                wire::ImageStatusRequest {
                    image: image_spec(image),
                    verbose: true,
                },
                READ_TIMEOUT,
            );
            let status = self
                .image_client()
                .image_status(request)
                .await
                .map_err(map_status)?
                .into_inner();
            let info: serde_json::Value = status
                .info
                .get("info")
                .and_then(|text| serde_json::from_str(text).ok())
                .unwrap_or_default();
            let parent = info["chainID"]
                .as_str()
                .ok_or_else(|| missing_field("chain id of the image"))?
                .to_owned();
            let labels = [("containerd.io/gc.root".to_owned(), "kontiki".to_owned())].into();
            let request = containerd_request(snapshots::ViewSnapshotRequest {
                snapshotter,
                key: key.to_owned(),
                parent,
                labels,
            });
            Ok(SnapshotsClient::new(self.channel.clone())
                .view(request)
                .await
                .map_err(map_status)?
                .into_inner()
                .mounts)
        })
    }

    fn remove_image_view<'a>(&'a self, key: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(async move {
            let Some(snapshotter) = self.snapshotter().await? else {
                return Ok(());
            };
            let request = containerd_request(snapshots::RemoveSnapshotRequest {
                snapshotter,
                key: key.to_owned(),
            });
            SnapshotsClient::new(self.channel.clone())
                .remove(request)
                .await
                .map(drop)
                .or_else(ignore_not_found)
        })
    }

    fn list_stats(&self) -> RuntimeFuture<'_, Vec<wire::ContainerStats>> {
        Box::pin(async move {
            let request = with_timeout(
                wire::ListContainerStatsRequest { filter: None },
                READ_TIMEOUT,
            );
            Ok(self
                .runtime_client()
                .list_container_stats(request)
                .await
                .map_err(map_status)?
                .into_inner()
                .stats)
        })
    }
}

/// Treats `NotFound` as success, for idempotent calls.
fn ignore_not_found(status: tonic::Status) -> Result<(), RuntimeError> {
    match map_status(status) {
        RuntimeError::NotFound(_) => Ok(()),
        other => Err(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn containerd_errors_are_classified() {
        let reserved = tonic::Status::unknown(
            "failed to reserve sandbox name \"a\": name \"a\" is reserved for \"b\"",
        );
        assert!(matches!(
            map_status(reserved),
            RuntimeError::AlreadyExists(_)
        ));
        assert!(matches!(
            map_status(tonic::Status::unknown("boom")),
            RuntimeError::Other(_)
        ));
        assert!(
            ignore_not_found(tonic::Status::not_found("x")).is_ok()
                && ignore_not_found(tonic::Status::unavailable("x")).is_err()
        );
    }

    #[test]
    fn cancelled_exec_is_not_a_timeout() {
        assert!(matches!(
            map_exec_status(tonic::Status::cancelled("context canceled")),
            RuntimeError::Unreachable(_)
        ));
        assert!(matches!(
            map_exec_status(tonic::Status::deadline_exceeded("timeout 1s exceeded")),
            RuntimeError::Timeout(_)
        ));
        assert!(matches!(
            map_exec_status(tonic::Status::from_error(Box::new(tonic::TimeoutExpired(
                ()
            )))),
            RuntimeError::Timeout(_)
        ));
    }

    #[test]
    fn cgroup_driver_from_cri_wins_over_containerd_config() {
        let config = serde_json::json!({"containerd": {"defaultRuntimeName": "runc"}});
        let linux = Some(wire::LinuxRuntimeConfiguration {
            cgroup_driver: wire::CgroupDriver::Systemd.into(),
        });
        let systemd = tonic::Response::new(wire::RuntimeConfigResponse { linux });
        for (reply, expected) in [
            (Ok(systemd), CgroupDriver::Systemd),
            (
                Err(tonic::Status::unimplemented("")),
                CgroupDriver::Cgroupfs,
            ),
        ] {
            assert_eq!(reported_driver(reply, &config).unwrap(), Some(expected));
        }
        reported_driver(Err(tonic::Status::unavailable("")), &config).unwrap_err();
    }

    #[test]
    fn cgroup_driver_is_read_from_old_containerd_config() {
        let config = |options: serde_json::Value| {
            serde_json::json!({
                "containerd": {
                    "defaultRuntimeName": "runc",
                    "runtimes": { "runc": { "options": options } },
                },
            })
        };
        assert_eq!(
            configured_driver(&config(serde_json::json!({"SystemdCgroup": true}))),
            Some(CgroupDriver::Systemd)
        );
        assert_eq!(
            configured_driver(&config(serde_json::Value::Null)),
            Some(CgroupDriver::Cgroupfs)
        );
        assert_eq!(
            configured_driver(&serde_json::Value::Null),
            None,
            "another runtime"
        );
    }

    #[tokio::test]
    async fn missing_socket_is_unreachable() {
        let runtime = CriRuntime::new("/nonexistent/cri.sock");
        assert!(matches!(
            runtime.version().await,
            Err(RuntimeError::Unreachable(_))
        ));
    }

    #[test]
    fn longest_grace_period_fits_into_a_deadline() {
        let request = with_timeout((), Duration::from_secs(i64::MAX.unsigned_abs()));
        assert!(request.metadata().contains_key("grpc-timeout"));
    }

    #[test]
    fn pull_carries_the_sandbox_the_annotations_and_the_runtime_handler_of_its_pod() {
        let mut sandbox = wire::PodSandboxConfig::default();
        sandbox.annotations.insert("a".into(), "b".into());
        let target = PullTarget {
            runtime_handler: "kata".into(),
            sandbox: Some(sandbox.clone()),
        };
        let request = pull_request("x:1", None, Some(&target));
        let image = request.image.unwrap();
        assert_eq!(image.runtime_handler, "kata");
        assert_eq!(image.annotations, sandbox.annotations);
        assert_eq!(request.sandbox_config, Some(sandbox));
    }
}
