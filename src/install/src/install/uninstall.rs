//! `kontiki uninstall`: stops the services, and removes what they and `install` put on this machine.
//!
//! The settings are removed last, so that an interrupted run can be repeated.

use std::io::{self, IsTerminal as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use kontiki_node::host::paths::RootDir;
use kontiki_node::uninstall::{InstalledNode, remove_path};
use kontiki_node::volumes::{TRASH_DIR, local_volumes_dir};
use kontiki_proto::settings_file::expand_home;

use kontiki_cluster::client::network::load_saved;
use kontiki_cluster::config::file::{ConfigFile, Settings};
use kontiki_cluster::host::paths::{CONFIG_PATH, STORE_DIR, default_prefix};
use kontiki_cluster::host::systemctl::systemctl;
use kontiki_cluster::upgrade::installation::Installation;
use kontiki_cluster::upgrade::release::keys::KEYS_FILE;
use kontiki_cluster::upgrade::trial;

/// What Kontiki creates in a data directory. A trailing `*` matches any suffix. In a directory that
/// the user chose, nothing else is removed.
const SERVER_FILES: &[&str] = &[
    "backup-mount.json*",
    "backups",
    "before-recovery-*",
    "network.json",
    "pki",
    "releases",
    "restoring.db*",
    "store",
];
const AGENT_FILES: &[&str] = &[
    "addresses",
    "device-drivers",
    "device-plugins",
    "device-resources.json*",
    "drivers",
    "hollow.jsonl*",
    "image-pulls.json*",
    "leases",
    "load-balancer.json*",
    "logs",
    "names.json*",
    "network-policies.json*",
    "network.json",
    "pki",
    "plugins",
    "plugins_registry",
    "standby",
    "pod-resources",
    "pods",
    "volumes",
];

/// What the agent creates in its root directory. Other files there can be an earlier kubelet's
/// configuration and keys, or the user's seccomp profiles.
const ROOT_FILES: &[&str] = &[
    "device-plugins",
    "plugins",
    "plugins_registry",
    "pod-resources",
    "pods",
];

const ALL_FILES: &[&str] = &["*"];

/// Arguments of `kontiki uninstall`.
#[derive(Debug, Args)]
pub struct UninstallArgs {
    /// Uninstall only this service [default: both]
    #[arg(value_parser = ["agent", "server"])]
    service: Option<String>,

    /// Do not ask for confirmation
    #[arg(long, short)]
    yes: bool,

    /// Also delete a server's store, CA keys and local backups, and a node's local persistent
    /// volumes. Without this flag, a machine that has any of them is not changed
    #[arg(long)]
    delete_data: bool,

    /// The --prefix that `install` was given [default: / for root, otherwise ~/.local]
    #[arg(long, value_name = "DIR")]
    prefix: Option<PathBuf>,
}

/// An installed service.
struct Service {
    section: &'static str,
    unit_file: PathBuf,
    data_dir: PathBuf,
    /// The directories to clean up, and the files to remove from each.
    dirs: Vec<(PathBuf, &'static [&'static str])>,
    /// `None` for a server, and for an agent that simulates pods.
    node: Option<InstalledNode>,
}

fn list(dir: &Path) -> Result<Vec<PathBuf>> {
    let entries: io::Result<_> = match dir.read_dir() {
        Err(e) if e.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        entries => entries.and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect()),
    };
    entries.with_context(|| format!("cannot list {}", dir.display()))
}

fn matches(patterns: &[&str], path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    patterns
        .iter()
        .any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => name.starts_with(prefix),
            None => name == *pattern,
        })
}

fn remove(path: &Path) -> Result<()> {
    remove_path(path).with_context(|| format!("cannot remove {}", path.display()))
}

/// Removes a directory if it is empty, and returns what is left in it otherwise.
fn remove_if_empty(dir: &Path) -> Result<Vec<PathBuf>> {
    match std::fs::remove_dir(dir) {
        Ok(()) => Ok(Vec::new()),
        // It is missing, not empty, a symlink or a mount point.
        Err(_) => list(dir),
    }
}

impl Service {
    /// Reads only the settings that it needs, so that a mistake in another one does not matter.
    fn read(file: &ConfigFile, section: &'static str, prefix: &Path) -> Result<Option<Self>> {
        let is_installed = |settings: &&Settings| settings.get("installed") == Some(&true.into());
        let Some(settings) = file.section(section).filter(is_installed) else {
            return Ok(None);
        };
        let text = |key: &str| settings.get(key).and_then(|value| value.as_str());
        let path = |key| Some(file.path.with_file_name("").join(expand_home(text(key)?)));
        let data_dir = path("data-dir")
            .with_context(|| format!("{}: {section} has no data-dir", file.path.display()))?;
        // Simulated pods have no files there, so the directory may be a kubelet's.
        let root_dir = path("root-dir").filter(|_| settings.contains_key("cri-socket"));
        let data_files = match section {
            _ if data_dir == prefix.join("var/lib/kontiki").join(section) => ALL_FILES,
            "server" => SERVER_FILES,
            _ => AGENT_FILES,
        };
        let mut dirs = Vec::from_iter(root_dir.clone().map(|dir| (dir, ROOT_FILES)));
        dirs.push((data_dir.clone(), data_files));
        let node = match path("cri-socket") {
            Some(cri_socket) => {
                let of_cluster = load_saved(&data_dir)?.unwrap_or_default().dns_ip;
                let of_node = text("cluster-dns").and_then(|ip| ip.parse().ok());
                Some(InstalledNode {
                    cri_socket,
                    root_dir: RootDir::new(root_dir.as_deref(), &data_dir),
                    log_dir: path("pod-logs-dir").unwrap_or_else(|| "/var/log/pods".into()),
                    cgroup_parent: text("cgroup-parent").unwrap_or("/kubepods").to_owned(),
                    dns_addresses: of_node.into_iter().chain([of_cluster]).collect(),
                    default_cni_dir: prefix.join("etc/cni/net.d"),
                })
            }
            None => None,
        };
        Ok(Some(Self {
            section,
            unit_file: prefix.join(format!("etc/systemd/system/kontiki-{section}.service")),
            dirs,
            data_dir,
            node,
        }))
    }

    /// Fails if the service holds data that may exist nowhere else.
    fn check_has_no_data(&self) -> Result<()> {
        let dir = self.data_dir.display();
        if self.section == "server" {
            let is_data =
                |path: &PathBuf| !path.ends_with("network.json") && matches(SERVER_FILES, path);
            ensure!(
                !list(&self.data_dir)?.iter().any(is_data),
                "{dir} holds this server's copy of the cluster's data, its CA keys and its local \
                 backups. If the cluster lives on, run `kontiki machine remove` first; otherwise \
                 save what you need with `kontiki snapshot save`. Then add --delete-data"
            );
        }
        let volumes = local_volumes_dir(&self.data_dir);
        ensure!(
            self.section == "server" || list(&volumes)?.iter().all(|dir| dir.ends_with(TRASH_DIR)),
            "{} holds local persistent volumes. Move away those that you need, or add \
             --delete-data",
            volumes.display()
        );
        Ok(())
    }

    fn describe(&self) -> String {
        let dirs = Vec::from_iter(self.dirs.iter().map(|(dir, _)| dir.display().to_string()));
        let pods = if self.node.is_some() {
            ", all pods with their logs, the pod network and its firewall rules"
        } else {
            ""
        };
        format!(
            "the {}: its service{pods}, and its files in {}",
            self.section,
            dirs.join(" and ")
        )
    }

    fn remove_unit(&self) -> Result<()> {
        if !self.unit_file.exists() {
            return Ok(());
        }
        let name = format!("kontiki-{}.service", self.section);
        eprintln!("stopping {name}");
        // Under a prefix, systemd knows the unit only while it is enabled.
        if systemctl(&["cat", &name]).is_ok() {
            systemctl(&["stop", &name])?;
            systemctl(&["disable", &name])?;
        }
        remove(&self.unit_file)?;
        systemctl(&["daemon-reload"])
    }

    /// Returns the files that were not removed because they are not Kontiki's.
    async fn uninstall(&self) -> Result<Vec<PathBuf>> {
        self.remove_unit()?;
        if let Some(pid) =
            kontiki_cluster::store::lock::lock_holder_pid(&self.data_dir.join(STORE_DIR))?
        {
            bail!("a server is still running outside systemd, as process {pid}: stop it first");
        }
        if let Some(node) = &self.node {
            eprintln!("removing the pods and the pod network");
            if !node.clean_up().await? {
                eprintln!(
                    "the container runtime is not running: remove its records of the pods later \
                     with `crictl rmp --all --force`"
                );
            }
        }
        let mut left = Vec::new();
        for (dir, own_files) in &self.dirs {
            for path in list(dir)? {
                if matches(own_files, &path) {
                    remove(&path)?;
                }
            }
            left.extend(remove_if_empty(dir)?);
        }
        Ok(left)
    }
}

fn confirm() -> Result<()> {
    ensure!(
        io::stdin().is_terminal(),
        "nothing was changed: add --yes to confirm"
    );
    eprint!("Continue? [y/N] ");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    ensure!(
        ["y", "yes"].contains(&answer.trim().to_lowercase().as_str()),
        "nothing was changed"
    );
    Ok(())
}

/// Removes a service's settings, and the file once it has no others.
fn remove_settings(config: &Path, section: &str) -> Result<()> {
    let (other, files) = match section {
        "server" => ("agent", ["kubeconfig", "etcdctl.sh"].as_slice()),
        _ => ("server", [].as_slice()),
    };
    for name in files {
        remove(&config.with_file_name(name))?;
    }
    let file = ConfigFile::read(config)?;
    if file
        .section(other)
        .is_some_and(|settings| !settings.is_empty())
    {
        return file.write(section, &Settings::new());
    }
    remove(&config.with_extension("yaml.before"))?;
    remove(&config.with_file_name(KEYS_FILE))?;
    remove(config)
}

/// Runs `kontiki uninstall`.
pub async fn run(args: UninstallArgs) -> Result<()> {
    let prefix = std::path::absolute(args.prefix.unwrap_or_else(default_prefix))?;
    let file = ConfigFile::read_or_new(&prefix.join(CONFIG_PATH))?;
    let mut services = Vec::new();
    for section in ["agent", "server"] {
        if args.service.as_ref().is_none_or(|only| only == section) {
            services.extend(Service::read(&file, section, &prefix)?);
        }
    }
    if services.is_empty() {
        eprintln!(
            "nothing to uninstall: {} has no such service",
            file.path.display()
        );
        return Ok(());
    }
    if !args.delete_data {
        services.iter().try_for_each(Service::check_has_no_data)?;
    }
    for service in &services {
        eprintln!("this removes {}", service.describe());
    }
    if !args.yes {
        confirm()?;
    }
    // The supervisor of an unfinished upgrade would restart the services.
    trial::clean_up(&Installation {
        prefix: prefix.clone(),
        binary: std::env::current_exe()
            .context("cannot determine the path of the kontiki binary")?,
    })?;
    let mut left = Vec::new();
    for service in &services {
        left.extend(service.uninstall().await?);
        remove_settings(&file.path, service.section)?;
        eprintln!("the {} is uninstalled", service.section);
    }
    if !file.path.exists() {
        left.extend(remove_if_empty(&file.path.with_file_name(""))?);
        left.extend(remove_if_empty(&prefix.join("var/lib/kontiki"))?);
    }
    for path in left {
        eprintln!("kept {}, which Kontiki did not create", path.display());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn data_is_deleted_only_on_request_and_foreign_files_are_kept() {
        let dir = tempfile::tempdir().unwrap();
        let prefix = dir.path();
        let files = [
            "var/lib/kontiki/server/store/wal",
            "etc/kontiki/kubeconfig",
            "shared/volumes/pvc-1/table",
            "shared/pki/api.key",
            "var/lib/kubelet/pods/u/etc-hosts",
            "shared/photos/1.jpg",
        ];
        for file in files.map(|file| prefix.join(file)) {
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "").unwrap();
        }
        let config = format!(
            "server: {{installed: true, data-dir: {0}/var/lib/kontiki/server}}\n\
             agent: {{installed: true, data-dir: {0}/shared, root-dir: {0}/var/lib/kubelet}}",
            prefix.display()
        );
        std::fs::write(prefix.join(CONFIG_PATH), config).unwrap();
        let uninstall = async |service: Option<&str>, delete_data| {
            let args = UninstallArgs {
                service: service.map(str::to_owned),
                yes: true,
                delete_data,
                prefix: Some(prefix.to_owned()),
            };
            run(args).await.map_err(|error| error.to_string())
        };
        let existing = || files.map(|file| prefix.join(file).exists());

        for service in [None, Some("agent"), Some("server")] {
            assert!(
                uninstall(service, false)
                    .await
                    .unwrap_err()
                    .contains("--delete-data")
            );
        }
        assert_eq!(existing(), [true; 6]);
        uninstall(Some("agent"), true).await.unwrap();
        assert_eq!(existing(), [true, true, false, false, true, true]);
        for _ in 0..2 {
            uninstall(None, true).await.unwrap();
        }
        assert_eq!(existing(), [false, false, false, false, true, true]);
        for dir in ["etc/kontiki", "var/lib/kontiki"] {
            assert!(!prefix.join(dir).exists(), "{dir}");
        }
    }

    #[test]
    fn an_earlier_kubelets_files_are_not_the_agents() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("config.yaml");
        let settings = "agent: {installed: true, data-dir: /var/lib/kontiki/agent, \
                        root-dir: /var/lib/kubelet, cri-socket: /run/cri.sock}";
        let settings = settings.replace("/var", &format!("{}/var", dir.path().display()));
        std::fs::write(&path, settings).unwrap();
        let file = ConfigFile::read(&path).unwrap();
        let agent = Service::read(&file, "agent", dir.path()).unwrap().unwrap();

        let (root, own_files) = &agent.dirs[0];
        assert!(root.ends_with("kubelet"));
        let is_removed = ["pods", "pki", "config.yaml", "seccomp"]
            .map(|name| matches(own_files, &root.join(name)));
        assert_eq!(is_removed, [true, false, false, false]);
    }
}
