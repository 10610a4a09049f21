//! Finds the container runtime, and checks it and its CNI configuration.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use kontiki_control::cluster_network::Backend;
use kontiki_node::network::{CONFLIST_FILE, CniFiles, REQUIRED_PLUGINS};
use kontiki_node::runtime::PodRuntime as _;
use kontiki_node::runtime::cri::CriRuntime;

use super::report::{Check, Finding};

/// Well-known CRI sockets, relative to the installation prefix, in the order in which they are
/// tried.
const CRI_SOCKETS: [&str; 3] = [
    "run/containerd/containerd.sock",
    "run/crio/crio.sock",
    "run/cri-dockerd.sock",
];
const CRI_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns the name and version of the runtime at `socket`.
pub(crate) async fn describe_runtime(socket: &Path) -> Result<String> {
    let no_response = || {
        format!(
            "no CRI v1 runtime responds at {}; start the runtime, and for containerd remove \
             \"cri\" from disabled_plugins",
            socket.display()
        )
    };
    let version = tokio::time::timeout(CRI_TIMEOUT, CriRuntime::new(socket).version())
        .await
        .with_context(no_response)?
        .with_context(no_response)?;
    Ok(format!(
        "{} {} at {}",
        version.runtime_name,
        version.runtime_version,
        socket.display()
    ))
}

/// Returns the first well-known socket at which a runtime responds.
pub(crate) async fn find_runtime(prefix: &Path) -> Result<PathBuf> {
    let mut failures = Vec::new();
    for socket in CRI_SOCKETS.map(|socket| prefix.join(socket)) {
        if !socket.exists() {
            failures.push(format!("{} does not exist", socket.display()));
        } else if let Err(error) = describe_runtime(&socket).await {
            failures.push(format!("{error:#}"));
        } else {
            return Ok(socket);
        }
    }
    bail!(
        "no container runtime found: install containerd, or specify a runtime with \
         --cri-socket\n  {}",
        failures.join("\n  ")
    )
}

/// Returns the configurations in the runtime's CNI directory.
pub(crate) async fn cni_files(socket: &Path) -> Result<CniFiles> {
    match CriRuntime::new(socket).network_config_dir().await? {
        Some(dir) => CniFiles::read(&dir).with_context(|| format!("cannot read {}", dir.display())),
        None => Ok(CniFiles::default()),
    }
}

/// `backend` is `None` on a node that yields to any CNI configuration that it finds.
fn check_cni_files(files: &CniFiles, backend: Option<Backend>) -> Option<Finding> {
    let choose = "if that plugin provides the cluster's network, specify --cni none; otherwise delete the file";
    if backend.is_none()
        && let Some(file) = files.active_foreign()
    {
        return Some(Check::Cni.warning(
            format!("pods get their network from {}", file.display()),
            choose,
        ));
    }
    if let Some(file) = files.overriding() {
        return Some(Check::Cni.problem(
            format!(
                "the runtime would use {} instead of {CONFLIST_FILE}",
                file.display()
            ),
            choose,
        ));
    }
    let file = files.foreign.as_ref()?.display();
    Some(Check::Cni.warning(
        format!("{file} is not used, because {CONFLIST_FILE} comes first"),
        "if that plugin provides the cluster's network, specify --cni none",
    ))
}

fn check_plugins(dirs: &[PathBuf]) -> Option<Finding> {
    let is_missing = |name: &&str| !dirs.iter().any(|dir| dir.join(name).exists());
    let missing: Vec<&str> = REQUIRED_PLUGINS.into_iter().filter(is_missing).collect();
    let dir = dirs.first().filter(|_| !missing.is_empty())?.display();
    Some(Check::Cni.problem(
        format!(
            "the CNI plugins {} are missing in {dir}",
            missing.join(", ")
        ),
        "install the package containernetworking-plugins, and make sure that the runtime's CNI \
         bin_dir is the directory that it installs to",
    ))
}

/// Checks that Kontiki's CNI configuration would be used, and would work.
pub(super) async fn check_cni(socket: &Path, backend: Option<Backend>) -> Vec<Finding> {
    if backend == Some(Backend::None) {
        return vec![Check::Cni.ok("another CNI plugin provides the pod network")];
    }
    let inspect = async {
        let files = cni_files(socket).await?;
        let plugin_dirs = CriRuntime::new(socket).cni_plugin_dirs().await?;
        let findings = [
            check_cni_files(&files, backend),
            check_plugins(&plugin_dirs),
        ];
        anyhow::Ok(findings.into_iter().flatten().collect())
    };
    let findings = inspect.await.unwrap_or_else(|error| {
        vec![Check::Cni.warning(
            format!("cannot inspect the CNI setup: {error:#}"),
            "check the runtime's log",
        )]
    });
    Check::Cni.unless(findings, "no other CNI configuration")
}

#[cfg(test)]
mod tests {
    use super::super::report::Severity;
    use super::*;

    #[test]
    fn foreign_cni_file_is_a_problem_only_if_it_defeats_the_chosen_backend() {
        for (name, backend, severity, text) in [
            (
                "10-flannel.conflist",
                Some(Backend::Auto),
                Severity::Problem,
                "would use",
            ),
            (
                "87-podman.conflist",
                Some(Backend::Auto),
                Severity::Warning,
                "is not used",
            ),
            (
                "87-podman.conflist",
                None,
                Severity::Warning,
                "pods get their network from",
            ),
        ] {
            let files = CniFiles {
                foreign_needs_routes: false,
                has_own: false,
                foreign: Some(name.into()),
            };
            let finding = check_cni_files(&files, backend).unwrap();
            assert!(
                finding.severity == severity && finding.message.contains(text),
                "{finding}"
            );
        }
        assert_eq!(check_cni_files(&CniFiles::default(), None), None);
    }
}
