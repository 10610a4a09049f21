//! Creates and starts a container, and runs its `postStart` hook.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod};
use kontiki_proto::cri as wire;

use super::error::{StepError, step_error};
use super::work::PodWork;
use crate::context::NodeContext;
use crate::host::blocking;
use crate::host::paths::{HOSTS_FILE, pod_dir};
use crate::pod::container_config;
use crate::pod::container_config::env::build_env_vars;
use crate::pod::container_config::error::ContainerConfigError;
use crate::pod::container_config::settings::PodSettings;
use crate::pod::container_config::{RunContainerOptions, security};
use crate::pod_spec::ephemeral::find_any_container;
use crate::pod_spec::spec;
use crate::probes;
use crate::runtime::{RuntimeError, RuntimeFeatures};
use crate::{devices, logs, volumes};

/// Interval at which the container's state is polled while its `postStart` hook runs.
const HOOK_POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Kubernetes sets no limit, and hooks that restore data take hours. This only keeps a hung hook
/// from blocking its container forever.
const POST_START_TIMEOUT: Duration = Duration::from_secs(24 * 3_600);

impl NodeContext {
    pub(crate) async fn start_container(
        &self,
        work: &PodWork,
        name: &str,
        attempt: u32,
        sandbox: &str,
    ) -> Result<(), StepError> {
        let Some(container) = find_any_container(&work.pod, name) else {
            return Ok(());
        };
        let started = self
            .create_and_start(work, &container, attempt, sandbox)
            .await;
        if !self.runtime.is_simulated() {
            volumes::release_sub_path_mounts(&work.pod, name, &self.root_dir).await;
            if let Ok(id) = &started {
                let log = container_log_identity(work, name, attempt, id);
                logs::link_started_container(&self.log_dir, log).await;
            }
        }
        let id = started?;
        self.check_stop_signal(work, &container, &id).await;
        self.run_post_start_hook(work, &container, &id, sandbox)
            .await
    }

    /// Returns the container's ID.
    async fn create_and_start(
        &self,
        work: &PodWork,
        container: &Container,
        attempt: u32,
        sandbox: &str,
    ) -> Result<String, StepError> {
        let name = container.name.as_str();
        let config_failed = |e: &dyn std::fmt::Display| {
            self.events.record_pod_event(
                &work.pod,
                Some(name),
                "Warning",
                "Failed",
                &format!("Error: {e:#}"),
            );
            step_error("CreateContainerConfigError", e)
        };
        let mut settings = self
            .pod_settings(work)
            .await
            .map_err(|e| config_failed(&e))?;
        settings.target_container_id =
            security::target_container_id(&work.pod, container, &work.observed)
                .map_err(|e| config_failed(&e))?;
        if let Some(error) = security::check_unsupported_fields(container) {
            return Err(config_failed(&error));
        }
        let options = self
            .prepare_container(work, container, attempt, &settings)
            .await
            .map_err(|e| config_failed(&e))?;
        let mut config = container_config::build_container_config(
            &work.pod, container, attempt, &self.node, &settings, options,
        );
        if !self.runtime.is_simulated() {
            config.devices = volumes::build_devices(&work.pod, container, &self.root_dir)
                .await
                .map_err(|e| config_failed(&e))?;
            volumes::add_pv_groups(&work.pod, &self.root_dir, &mut config)
                .await
                .map_err(|e| config_failed(&e))?;
            Box::pin(self.add_devices(work, container, sandbox, &mut config))
                .await
                .map_err(|e| config_failed(&e))?;
        }
        let sandbox_attempt = work.observed.latest_sandbox().map_or(0, |s| s.attempt);
        let sandbox_config = container_config::build_sandbox_config(
            &work.pod,
            sandbox_attempt,
            &self.log_dir,
            &self.node,
            &settings,
        )
        .map_err(|e| config_failed(&e))?;
        let created = self
            .runtime
            .create_container(sandbox, config, sandbox_config)
            .await;
        let id = match created {
            Ok(id) => id,
            Err(RuntimeError::AlreadyExists(_)) => {
                return Err(step_error(
                    "CreateContainerError",
                    "a container with this name is already being created",
                ));
            }
            Err(e) => {
                self.events.record_pod_event(
                    &work.pod,
                    Some(name),
                    "Warning",
                    "Failed",
                    &format!("Error: {e}"),
                );
                return Err(step_error("CreateContainerError", e));
            }
        };
        self.events.record_pod_event(
            &work.pod,
            Some(name),
            "Normal",
            "Created",
            &format!("Created container {name}"),
        );
        if let Err(e) = self.runtime.start_container(&id).await {
            self.events.record_pod_event(
                &work.pod,
                Some(name),
                "Warning",
                "Failed",
                &format!("Error: {e}"),
            );
            return Err(step_error("RunContainerError", e));
        }
        self.events.record_pod_event(
            &work.pod,
            Some(name),
            "Normal",
            "Started",
            &format!("Started container {name}"),
        );
        Ok(id)
    }

    /// Adds the devices from device plugins and from the container's ResourceClaims to `config`.
    async fn add_devices(
        &self,
        work: &PodWork,
        container: &Container,
        sandbox: &str,
        config: &mut wire::ContainerConfig,
    ) -> anyhow::Result<()> {
        for allocation in
            devices::allocate(&self.devices, &self.root_dir, &work.pod, container, sandbox).await?
        {
            devices::apply_allocation(allocation, config);
        }
        let claimed =
            devices::dra::container_cdi_devices(&work.pod, container, &self.root_dir).await?;
        config
            .cdi_devices
            .extend(claimed.into_iter().map(|name| wire::CdiDevice { name }));
        if !config.cdi_devices.is_empty() && !self.runtime.features().await?.cdi {
            let mut edited = std::mem::take(config);
            *config = blocking::with_path(&self.data_dir, move |dir| {
                devices::cdi::resolve(&mut edited, dir).map(|()| edited)
            })
            .await?;
        }
        Ok(())
    }

    /// Records a warning if the runtime ignored the container's `stopSignal`. Such a runtime
    /// returns no error, but omits the signal from the status.
    async fn check_stop_signal(&self, work: &PodWork, container: &Container, id: &str) {
        let Some(signal) = container
            .lifecycle
            .as_ref()
            .and_then(|l| l.stop_signal.as_deref())
        else {
            return;
        };
        let is_supported = self
            .runtime
            .container_status(id)
            .await
            .is_ok_and(|status| status.stop_signal() != wire::Signal::RuntimeDefault);
        if !is_supported {
            let message = format!(
                "The runtime does not support stopSignal: container {} will receive its image's \
                 stop signal instead of {signal}",
                container.name
            );
            self.events.record_pod_event(
                &work.pod,
                Some(&container.name),
                "Warning",
                "NoEffect",
                &message,
            );
        }
    }

    async fn run_post_start_hook(
        &self,
        work: &PodWork,
        container: &Container,
        id: &str,
        sandbox: &str,
    ) -> Result<(), StepError> {
        let Some(handler) = container
            .lifecycle
            .as_ref()
            .and_then(|l| l.post_start.as_ref())
        else {
            return Ok(());
        };
        let target = self.probe_target(work, id, sandbox);
        let grace = Duration::from_secs(
            u64::try_from(
                spec(&work.pod)
                    .termination_grace_period_seconds
                    .unwrap_or(30),
            )
            .unwrap_or(30),
        );
        let outcome = tokio::select! {
            outcome = probes::run_hook(
                self.runtime.as_ref(),
                &self.env,
                container,
                handler,
                &target,
                POST_START_TIMEOUT,
            ) => outcome,
            // The hook is pointless once the container has exited, and would delay a restart or the
            // pod's termination.
            () = self.wait_for_exit(id) => return Ok(()),
        };
        let Err(error) = outcome else { return Ok(()) };
        self.report_failed_hook(work, &container.name, "PostStartHook", &error);
        let reason = "FailedPostStartHook";
        self.stop_container(work, id, &container.name, grace, reason, true)
            .await
            .map_err(|e| step_error("PostStartHookError", e.message))?;
        Err(step_error("PostStartHookError", error))
    }

    /// Waits until a container has exited or was removed. Runtime errors are retried.
    async fn wait_for_exit(&self, id: &str) {
        loop {
            self.env.sleep(HOOK_POLL_INTERVAL).await;
            match self.runtime.container_status(id).await {
                Ok(status) if status.state() == wire::ContainerState::ContainerExited => return,
                Err(error) if error.is_not_found() => return,
                _ => {}
            }
        }
    }

    async fn prepare_container(
        &self,
        work: &PodWork,
        container: &Container,
        attempt: u32,
        settings: &PodSettings,
    ) -> Result<RunContainerOptions, ContainerConfigError> {
        let to_config_error = |e: &dyn std::fmt::Display| ContainerConfigError(e.to_string());
        let needs_features = container
            .volume_mounts
            .iter()
            .flatten()
            .any(|m| m.recursive_read_only.is_some());
        let features = if needs_features {
            self.runtime
                .features()
                .await
                .map_err(|e| to_config_error(&e))?
        } else {
            RuntimeFeatures::default()
        };
        if self.runtime.is_simulated() {
            security::apply_mount_options(container, &mut [], settings, &features)?;
            return Ok(RunContainerOptions::default());
        }
        let image = self
            .runtime
            .image_status_for(
                container.image.as_deref().unwrap_or_default(),
                &settings.runtime_handler,
            )
            .await
            .map_err(|e| to_config_error(&e))?
            .unwrap_or_default();
        container_config::verify_run_as_non_root(&work.pod, container, &image)?;
        if let Some(missing) =
            security::check_seccomp_profile(&work.pod, container, &self.node.seccomp_dir).await
        {
            return Err(missing);
        }
        volumes::prepare_for_ephemeral_container(
            &work.pod,
            container,
            &self.root_dir,
            &self.downward_api_context(work),
            &self.objects,
            &self.certificates,
        )
        .await
        .map_err(anyhow::Error::from)?;
        let env = build_env_vars(
            &work.pod,
            container,
            &self.downward_api_context(work),
            &self.objects,
            &self.root_dir,
        )
        .await?;
        let vars: BTreeMap<String, String> = env.iter().cloned().collect();
        let mut mounts = volumes::build_mounts(&work.pod, container, &self.root_dir, &vars).await?;
        let message_file = self
            .mount_managed_files(work, container, attempt, &mut mounts)
            .await
            .map_err(|e| to_config_error(&e))?;
        security::apply_mount_options(container, &mut mounts, settings, &features)?;
        let selinux = security::is_selinux_enabled();
        mounts
            .iter_mut()
            .for_each(|mount| mount.selinux_relabel &= selinux);
        Ok(RunContainerOptions {
            env,
            mounts,
            termination_message_file: message_file.to_string_lossy().into_owned(),
            image,
        })
    }

    /// Creates and mounts the files that every container gets: `/etc/hosts` and the termination
    /// message file. Returns the host path of the latter.
    async fn mount_managed_files(
        &self,
        work: &PodWork,
        container: &Container,
        attempt: u32,
        mounts: &mut Vec<wire::Mount>,
    ) -> std::io::Result<PathBuf> {
        let dir = pod_dir(&self.root_dir, work.uid());
        let message = dir
            .join("containers")
            .join(&container.name)
            .join(attempt.to_string());
        // The file must be writable by any user that the container may run as.
        blocking::with_path(&message, |path| write_file(path, "", 0o666)).await?;
        let mut add_mount = |host: &Path, path: &str| {
            let host_path = host.to_string_lossy().into_owned();
            let container_path = path.to_owned();
            mounts.push(wire::Mount {
                host_path,
                container_path,
                selinux_relabel: true,
                ..Default::default()
            });
        };
        add_mount(
            &message,
            container
                .termination_message_path
                .as_deref()
                .unwrap_or("/dev/termination-log"),
        );
        let has_hosts_mount = container
            .volume_mounts
            .iter()
            .flatten()
            .any(|m| m.mount_path == "/etc/hosts");
        let host_network = spec(&work.pod).host_network == Some(true);
        // With `hostNetwork` the runtime provides the host's file, which is enough unless the pod
        // has `hostAliases`.
        if !has_hosts_mount
            && (!host_network
                || spec(&work.pod)
                    .host_aliases
                    .as_ref()
                    .is_some_and(|names| !names.is_empty()))
        {
            let hosts = dir.join(HOSTS_FILE);
            let text = if host_network {
                let node = tokio::fs::read("/etc/hosts")
                    .await
                    .map_err(|e| std::io::Error::other(format!("/etc/hosts: {e}")))?;
                let node = String::from_utf8_lossy(&node);
                append_host_aliases(
                    &work.pod,
                    format!("# Kubernetes-managed hosts file (host network).\n{node}\n"),
                )
            } else {
                hosts_file(
                    &work.pod,
                    &self.downward_api_context(work).pod_ips,
                    &self.node.cluster_domain,
                )
            };
            blocking::with_path(&hosts, move |path| write_file(path, &text, 0o644)).await?;
            add_mount(&hosts, "/etc/hosts");
        }
        Ok(message)
    }
}

/// Writes a file with exactly this mode, regardless of the agent's umask.
fn write_file(path: &Path, text: &str, mode: u32) -> std::io::Result<()> {
    std::fs::create_dir_all(path.parent().unwrap_or(path))?;
    // Other containers of the pod may be reading the file, so it must not be emptied first.
    let file = std::fs::File::options()
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    std::io::Write::write_all(&mut &file, text.as_bytes())?;
    file.set_len(text.len() as u64)?;
    std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode))
}

/// Returns the identity of the container instance that writes a log.
fn container_log_identity(
    work: &PodWork,
    container: &str,
    attempt: u32,
    id: &str,
) -> logs::ContainerLog {
    let text = |field: &Option<String>| field.clone().unwrap_or_default();
    let meta = &work.pod.metadata;
    let namespace = text(&meta.namespace);
    let pod = text(&meta.name);
    let uid = text(&meta.uid);
    logs::ContainerLog {
        namespace,
        pod,
        uid,
        container: container.to_owned(),
        attempt,
        id: id.to_owned(),
    }
}

fn hosts_file(pod: &Pod, ips: &[String], cluster_domain: &str) -> String {
    let mut text = String::from(
        "# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost \
         ip6-loopback\n",
    );
    text.push_str(
        "fe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\n\
        fe00::2\tip6-allrouters\n",
    );
    let name = container_config::hostname(pod);
    for ip in ips {
        let fqdn = container_config::pod_fqdn(pod, cluster_domain)
            .map(|fqdn| format!("{fqdn}\t"))
            .unwrap_or_default();
        text.push_str(&format!("{ip}\t{fqdn}{name}\n"));
    }
    append_host_aliases(pod, text)
}

/// Appends the pod's `hostAliases` to the contents of a hosts file.
fn append_host_aliases(pod: &Pod, mut text: String) -> String {
    let aliases = spec(pod).host_aliases.as_deref().unwrap_or_default();
    if !aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
    }
    for alias in aliases {
        text.push_str(&format!(
            "{}\t{}\n",
            alias.ip,
            alias.hostnames.clone().unwrap_or_default().join("\t")
        ));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_file_contains_pod_and_aliases() {
        let pod: Pod = serde_json::from_str(
            r#"{"metadata":{"name":"p"},"spec":{"containers":[],
                "hostAliases":[{"ip":"9.9.9.9","hostnames":["a","b"]}]}}"#,
        )
        .unwrap();
        let text = hosts_file(&pod, &["10.0.0.2".to_owned()], "cluster.local");
        assert!(
            text.contains("10.0.0.2\tp\n") && text.contains("9.9.9.9\ta\tb\n"),
            "{text}"
        );
        assert_eq!(
            append_host_aliases(&pod, "1.1.1.1 node\n".into()),
            "1.1.1.1 node\n\n# Entries added by HostAliases.\n9.9.9.9\ta\tb\n"
        );
    }

    #[test]
    fn hosts_file_is_never_empty_while_another_container_starts() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let write = |text| write_file(file.path(), text, 0o644).unwrap();
        write("a longer text");
        write("hosts");
        std::thread::scope(|scope| {
            let writer = scope.spawn(|| (0..1_000).for_each(|_| write("hosts")));
            while !writer.is_finished() {
                assert_eq!(std::fs::read(file.path()).unwrap(), b"hosts");
            }
        });
    }
}
