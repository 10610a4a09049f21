//! Generates the configuration of a testbed node's containerd.

use std::path::Path;
use std::process::Command;

use super::exec::{TestbedError, output, with_path};
use super::mount_points::{CNI_BIN_DIR, CNI_CONF_DIR};
use super::plan::NodePlan;
use super::preflight::find_binary;

/// The sandbox (pause) image. It is imported, never pulled.
pub(super) const PAUSE_IMAGE: &str = "kontiki.dev/pause:1";

/// Writes `config.toml` and returns its path.
pub(super) fn write_config(node: &NodePlan) -> Result<std::path::PathBuf, TestbedError> {
    let runc =
        find_binary("runc").ok_or_else(|| TestbedError::Plan("runc is not installed".into()))?;
    let path = node.runtime_dir().join("config.toml");
    with_path(&path, std::fs::write(&path, render_config(node, &runc)))?;
    Ok(path)
}

/// Tries it in a child process, because in a user namespace the capability is not enough.
fn can_lower_oom_score() -> bool {
    output(Command::new("sh").args(["-c", "echo -999 > /proc/self/oom_score_adj"])).is_ok()
}

fn render_config(node: &NodePlan, runc: &Path) -> String {
    let dir = node.runtime_dir();
    let dir = dir.display();
    format!(
        r#"version = 2
root = "{dir}/root"
state = "{dir}/state"
disabled_plugins = ["io.containerd.snapshotter.v1.aufs", "io.containerd.snapshotter.v1.btrfs", "io.containerd.snapshotter.v1.devmapper", "io.containerd.snapshotter.v1.zfs", "io.containerd.internal.v1.opt", "io.containerd.tracing.processor.v1.otlp"]
[grpc]
  address = "{socket}"
[plugins."io.containerd.grpc.v1.cri"]
  sandbox_image = "{PAUSE_IMAGE}"
  # Without CAP_SYS_RESOURCE a lower oom_score_adj cannot be set, and sandboxes would not start.
  restrict_oom_score_adj = {restrict_oom_score}
  disable_tcp_service = true
  stream_server_address = "{address}"
  stream_server_port = "10010"
  enable_unprivileged_ports = true
  enable_unprivileged_icmp = true
  max_container_log_line_size = 16384
  [plugins."io.containerd.grpc.v1.cri".containerd]
    snapshotter = "overlayfs"
    default_runtime_name = "runc"
    [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc]
      runtime_type = "io.containerd.runc.v2"
      [plugins."io.containerd.grpc.v1.cri".containerd.runtimes.runc.options]
        SystemdCgroup = false
        BinaryName = "{runc}"
  [plugins."io.containerd.grpc.v1.cri".cni]
    bin_dir = "{CNI_BIN_DIR}"
    conf_dir = "{CNI_CONF_DIR}"
  [plugins."io.containerd.grpc.v1.cri".registry]
    config_path = "{dir}/certs.d"
"#,
        socket = node.cri_socket.display(),
        address = node.ip,
        restrict_oom_score = !can_lower_oom_score(),
        runc = runc.display(),
    )
}
