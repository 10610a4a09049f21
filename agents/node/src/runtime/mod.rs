//! The container runtime interface. Its methods follow the CRI, so that one sync loop drives every
//! runtime.
//!
//! - [`cri`]: talks to containerd or CRI-O over a Unix socket
//! - [`hollow`]: simulates pods, for thousands of nodes in one process
//! - `suite`: the contract tests that both must pass, behind the feature of that name
//! - [`observed`]: a pod's sandboxes and containers, as last read from the runtime

mod containerd_config;
pub mod cri;
pub mod hollow;
mod metered;
pub mod observed;
pub mod suite;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::{BoxFuture, Code};
pub use kontiki_proto::cri as wire;

use crate::cgroups::CgroupDriver;

/// Labels and annotations that the agent sets on sandboxes and containers. They match the
/// kubelet's, so that `crictl` understands them.
pub mod label {
    pub const POD_NAME: &str = "io.kubernetes.pod.name";
    pub const POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
    pub const POD_UID: &str = "io.kubernetes.pod.uid";
    pub const CONTAINER_NAME: &str = "io.kubernetes.container.name";
    /// Annotation: hash of the container spec, used to detect changes.
    pub const CONTAINER_HASH: &str = "io.kubernetes.container.hash";
    /// Annotation: the container's restart count.
    pub const RESTART_COUNT: &str = "io.kubernetes.container.restartCount";
    /// Annotation: host path of the termination message file.
    pub const TERMINATION_MESSAGE_FILE: &str = "kontiki.dev/termination-message-file";
    /// Annotation: the termination message policy, `File` or `FallbackToLogsOnError`.
    pub const TERMINATION_MESSAGE_POLICY: &str = "io.kubernetes.container.terminationMessagePolicy";
    /// Annotation: the resources that the container was created with, as JSON.
    pub const RESOURCES: &str = "kontiki.dev/resources";
    /// Annotation: the pod-level resources that the container was created with, as JSON.
    pub const POD_RESOURCES: &str = "kontiki.dev/pod-resources";
    /// Annotation: the container's `preStop` hook, as JSON. This and the next two let the agent run
    /// the hook of an orphan.
    pub const PRE_STOP_HANDLER: &str = "io.kubernetes.container.preStopHandler";
    /// Annotation: the container's ports, as JSON.
    pub const CONTAINER_PORTS: &str = "io.kubernetes.container.ports";
    /// Annotation: present if the container uses the host network.
    pub const HOST_NETWORK: &str = "kontiki.dev/host-network";
    /// Sandbox annotation: first host ID of the pod's user namespace range.
    pub const USERNS_BASE: &str = "kontiki.dev/first-user";
    /// Annotation: the pod's termination grace period in seconds at creation time. Used for orphans
    /// whose Pod object no longer exists.
    pub const TERMINATION_GRACE_PERIOD: &str = "io.kubernetes.pod.terminationGracePeriod";
}

/// An error from a runtime call.
#[derive(Clone, Debug, thiserror::Error)]
pub enum RuntimeError {
    /// The sandbox, container or image does not exist.
    #[error("not found: {0}")]
    NotFound(String),
    /// The object already exists; the message names it.
    #[error("already exists: {0}")]
    AlreadyExists(String),
    /// The runtime rejected the request as invalid.
    #[error("invalid: {0}")]
    Invalid(String),
    /// The call timed out.
    #[error("timed out: {0}")]
    Timeout(String),
    /// The runtime cannot be reached.
    #[error("runtime is not reachable: {0}")]
    Unreachable(String),
    /// The runtime does not implement this call.
    #[error("not implemented by the runtime: {0}")]
    Unimplemented(String),
    /// Any other error, with the runtime's message.
    #[error("{0}")]
    Other(String),
}

impl RuntimeError {
    /// Returns the corresponding error [`Code`].
    pub fn code(&self) -> Code {
        match self {
            Self::NotFound(_) => Code::NotFound,
            Self::AlreadyExists(_) => Code::AlreadyExists,
            Self::Invalid(_) => Code::BadRequest,
            Self::Timeout(_) => Code::Timeout,
            Self::Unreachable(_) => Code::Unavailable,
            Self::Unimplemented(_) => Code::Unimplemented,
            Self::Other(_) => Code::Internal,
        }
    }

    pub fn is_not_found(&self) -> bool {
        matches!(self, Self::NotFound(_))
    }
}

/// The future that a [`PodRuntime`] call returns.
pub type RuntimeFuture<'a, T> = BoxFuture<'a, Result<T, RuntimeError>>;

/// The runtime's `RuntimeReady` and `NetworkReady` conditions.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Readiness {
    /// Whether the runtime is up and healthy.
    pub runtime: bool,
    /// Whether the pod network is ready.
    pub network: bool,
    /// The runtime's explanation of a false condition; empty if both are true.
    pub message: String,
}

/// Optional runtime features. Some depend on the runtime handler; the default handler has an empty
/// name.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RuntimeFeatures {
    /// Handlers that support user namespaces.
    pub user_namespaces: BTreeSet<String>,
    /// Handlers that support recursive read-only mounts.
    pub recursive_read_only: BTreeSet<String>,
    /// Whether `supplementalGroupsPolicy: Strict` is supported.
    pub strict_groups: bool,
    /// Whether the runtime resolves Container Device Interface (CDI) device names.
    pub cdi: bool,
    /// The runtime's cgroup driver, if it reports one.
    pub cgroup_driver: Option<CgroupDriver>,
}

/// Information about the runtime's image storage, as far as it is reported.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ImageStore {
    /// A directory on the image file system.
    pub dir: Option<PathBuf>,
    /// The sandbox (pause) image, which no container references.
    pub sandbox_image: Option<String>,
}

/// The pod for which an image is pulled. From it, runtimes choose the platform, the snapshotter and
/// the signature policy.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PullTarget {
    /// The handler of the pod's RuntimeClass, or an empty string for the default handler.
    pub runtime_handler: String,
    pub sandbox: Option<wire::PodSandboxConfig>,
}

/// Output of a command that ran in a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExecOutput {
    pub stdout: Bytes,
    pub stderr: Bytes,
    pub exit_code: i32,
}

/// The location of a container's log.
#[derive(Clone, Debug)]
pub enum LogSource {
    /// A file in the CRI log format, to which the runtime keeps appending.
    File(PathBuf),
    /// The complete log so far, in the CRI log format.
    Memory(Bytes),
}

/// A network probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum NetProbe {
    /// Opens a TCP connection and closes it.
    Tcp {
        /// Address of the pod.
        host: String,
        port: u16,
    },
    /// An HTTP GET that succeeds with a status from 200 to 399. Certificates are not verified.
    Http {
        url: String,
        /// Extra headers.
        headers: Vec<(String, String)>,
        /// Whether any status counts as success, as for lifecycle hooks.
        any_status: bool,
    },
    /// A call of `grpc.health.v1.Health/Check` that succeeds with `SERVING`.
    Grpc {
        /// Address of the pod.
        host: String,
        port: u16,
        /// The service to check; empty for the server as a whole.
        service: String,
    },
}

/// A container runtime. Methods are idempotent where the CRI requires it, and none of them blocks a
/// thread.
pub trait PodRuntime: Send + Sync + 'static {
    /// Returns the scheme of container IDs in a pod's status, such as `containerd` in
    /// `containerd://ID`. It is valid once [`PodRuntime::list_sandboxes`] has succeeded.
    fn name(&self) -> &str;

    /// Returns whether pods are simulated. The agent then creates no volumes, cgroups or files.
    fn is_simulated(&self) -> bool {
        false
    }

    /// Returns whether the agent writes the files of pod volumes. For simulated pods it does so
    /// only if a check reads them.
    fn needs_volumes(&self) -> bool {
        !self.is_simulated()
    }

    /// Returns the runtime's name and version.
    fn version(&self) -> RuntimeFuture<'_, wire::VersionResponse>;

    /// Returns whether the runtime and the pod network are ready.
    fn readiness(&self) -> RuntimeFuture<'_, Readiness>;

    /// Returns the optional features that the runtime supports.
    fn features(&self) -> RuntimeFuture<'_, RuntimeFeatures>;

    /// Sets the node's pod CIDR. Runtimes with their own network configuration ignore it.
    fn set_pod_cidr<'a>(&'a self, cidr: &'a str) -> RuntimeFuture<'a, ()>;

    /// Returns the runtime's CNI configuration directory, or `None` if the agent should not write a
    /// configuration.
    fn network_config_dir(&self) -> RuntimeFuture<'_, Option<PathBuf>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Returns the directory from which the runtime reads `hosts.toml` files, if it has one.
    fn registry_config_dir(&self) -> RuntimeFuture<'_, Option<PathBuf>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Lists sandboxes, including stopped ones, optionally only those of one pod.
    fn list_sandboxes<'a>(
        &'a self,
        pod_uid: Option<&'a str>,
    ) -> RuntimeFuture<'a, Vec<wire::PodSandbox>>;

    /// Returns a sandbox's state and IPs.
    fn sandbox_status<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, wire::PodSandboxStatus>;

    /// Creates and starts a sandbox, and returns its ID. Fails with [`RuntimeError::AlreadyExists`]
    /// if the name is in use.
    fn run_sandbox(
        &self,
        config: wire::PodSandboxConfig,
        handler: String,
    ) -> RuntimeFuture<'_, String>;

    /// Stops all containers of a sandbox and releases its network resources. Idempotent.
    fn stop_sandbox<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()>;

    /// Schedules a pod to be killed after a delay, replacing any earlier deadline. Returns `false`
    /// if the runtime cannot do this, and the agent must arm the watchdog instead.
    fn kill_after(&self, _pod_uid: &str, _after: Duration) -> bool {
        false
    }

    /// Removes a sandbox with all its containers. Idempotent.
    fn remove_sandbox<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()>;

    /// Lists containers, including exited ones, optionally only those of one pod.
    fn list_containers<'a>(
        &'a self,
        pod_uid: Option<&'a str>,
    ) -> RuntimeFuture<'a, Vec<wire::Container>>;

    fn container_status<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, wire::ContainerStatus>;

    /// Returns the host's ID of a container's main process, if the runtime reports one.
    fn container_pid<'a>(&'a self, _id: &'a str) -> RuntimeFuture<'a, Option<u32>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Returns the host's ID of the process that holds a sandbox's namespaces, if there is one.
    fn sandbox_pid<'a>(&'a self, _id: &'a str) -> RuntimeFuture<'a, Option<u32>> {
        Box::pin(std::future::ready(Ok(None)))
    }

    /// Creates a container and returns its ID. The image must be present.
    fn create_container<'a>(
        &'a self,
        sandbox: &'a str,
        config: wire::ContainerConfig,
        sandbox_config: wire::PodSandboxConfig,
    ) -> RuntimeFuture<'a, String>;

    /// Starts a created container.
    fn start_container<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()>;

    /// Sends the stop signal, and SIGKILL after `grace`. Returns when the container has exited. A
    /// second call may shorten the grace period. Idempotent.
    fn stop_container<'a>(&'a self, id: &'a str, grace: Duration) -> RuntimeFuture<'a, ()>;

    /// Updates a container's resources. The change takes effect immediately if it is running.
    fn update_resources<'a>(
        &'a self,
        id: &'a str,
        resources: wire::LinuxContainerResources,
    ) -> RuntimeFuture<'a, ()>;

    /// Reports the totals of a resized pod. Succeeds if the runtime has no use for them.
    fn update_sandbox_resources(
        &self,
        update: wire::UpdatePodSandboxResourcesRequest,
    ) -> RuntimeFuture<'_, ()>;

    /// Removes a container. Idempotent.
    fn remove_container<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()>;

    /// Runs a command in a container. If it exceeds `timeout`, the command is killed and the call
    /// fails with [`RuntimeError::Timeout`].
    fn exec_sync<'a>(
        &'a self,
        id: &'a str,
        command: Vec<String>,
        timeout: Duration,
    ) -> RuntimeFuture<'a, ExecOutput>;

    /// Makes the runtime reopen a container's log file after rotation.
    fn reopen_log<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, ()>;

    /// Returns the location of a container's log.
    fn log_source<'a>(&'a self, id: &'a str) -> RuntimeFuture<'a, LogSource>;

    /// Returns a single-use URL that streams a command's input and output.
    fn exec_url(&self, request: wire::ExecRequest) -> RuntimeFuture<'_, String>;

    /// Returns a single-use URL that streams the container's own input and output.
    fn attach_url(&self, request: wire::AttachRequest) -> RuntimeFuture<'_, String>;

    /// Returns a single-use URL that forwards ports of a sandbox.
    fn port_forward_url(&self, request: wire::PortForwardRequest) -> RuntimeFuture<'_, String>;

    /// Returns the image, or `None` if it is not present.
    fn image_status<'a>(&'a self, image: &'a str) -> RuntimeFuture<'a, Option<wire::Image>>;

    /// Like [`Self::image_status`], for a runtime handler, which may need another variant of the
    /// image.
    fn image_status_for<'a>(
        &'a self,
        image: &'a str,
        _runtime_handler: &'a str,
    ) -> RuntimeFuture<'a, Option<wire::Image>> {
        self.image_status(image)
    }

    /// Pulls an image and returns its reference.
    fn pull_image<'a>(
        &'a self,
        image: &'a str,
        auth: Option<wire::AuthConfig>,
        target: Option<&'a PullTarget>,
    ) -> RuntimeFuture<'a, String>;

    fn list_images(&self) -> RuntimeFuture<'_, Vec<wire::Image>>;

    /// Removes an image with all its tags. Idempotent.
    fn remove_image<'a>(&'a self, image: &'a str) -> RuntimeFuture<'a, ()>;

    /// Returns information about the runtime's image storage.
    fn image_store(&self) -> RuntimeFuture<'_, ImageStore> {
        Box::pin(std::future::ready(Ok(ImageStore::default())))
    }

    /// Creates a read-only snapshot (a view) of a present image for an image volume, and returns
    /// its mounts. The view exists under `key` until [`PodRuntime::remove_image_view`] is called.
    fn create_image_view<'a>(
        &'a self,
        _image: &'a str,
        _key: &'a str,
    ) -> RuntimeFuture<'a, Vec<kontiki_proto::snapshots::Mount>> {
        Box::pin(std::future::ready(Err(RuntimeError::Unimplemented(
            "image volumes".into(),
        ))))
    }

    /// Removes a view that [`PodRuntime::create_image_view`] created. Idempotent.
    fn remove_image_view<'a>(&'a self, _key: &'a str) -> RuntimeFuture<'a, ()> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Returns the resource usage of every running container.
    fn list_stats(&self) -> RuntimeFuture<'_, Vec<wire::ContainerStats>>;

    /// Lets the runtime handle a network probe itself. Returns `None` if the agent must send the
    /// probe over the network.
    fn probe<'a>(
        &'a self,
        _sandbox: &'a str,
        _probe: &'a NetProbe,
    ) -> BoxFuture<'a, Option<Result<(), RuntimeError>>> {
        Box::pin(std::future::ready(None))
    }
}
