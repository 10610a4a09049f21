//! Makes and starts a container.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use k8s_openapi::api::core::v1::{Container, Pod};
use kontiki_proto::cri as wire;

use super::container_config::{self, Prepared};
use super::env::{ConfigProblem, variables};
use super::lifecycle::ephemeral::any_container;
use super::lifecycle::spec;
use super::placement::Placement;
use super::probes;
use super::runtime::{Features, RuntimeError};
use super::work::{Job, StepError, Workshop, failed};
use super::{blocking, devices, logs, security, volumes};

/// While a postStart hook runs, the runtime is asked this often whether its container still does.
const HOOK_LOOK: Duration = Duration::from_secs(1);

impl Workshop {
    pub(super) async fn start(&self, job: &Job, name: &str, attempt: u32, sandbox: &str) -> Result<(), StepError> {
        let Some(c) = any_container(&job.pod, name) else { return Ok(()) };
        let started = self.create_and_start(job, &c, attempt, sandbox).await;
        if !self.runtime.simulated() {
            volumes::mounted(&job.pod, name, &self.data_dir).await;
            if let Ok(id) = &started {
                logs::began(self, writer(job, name, attempt, id)).await;
            }
        }
        let id = started?;
        self.check_stop_signal(job, &c, &id).await;
        self.post_start(job, &c, &id, sandbox).await
    }

    /// Gives the container's id.
    async fn create_and_start(&self, job: &Job, c: &Container, attempt: u32, sandbox: &str) -> Result<String, StepError> {
        let name = c.name.as_str();
        let bad = |e: &dyn std::fmt::Display| {
            self.events.about(&job.pod, Some(name), "Warning", "Failed", &format!("Error: {e}"));
            failed("CreateContainerConfigError", e)
        };
        let mut at = self.placement(job).await.map_err(|e| bad(&e))?;
        at.target = security::target(&job.pod, c, &job.seen).map_err(|e| bad(&e))?;
        if let Some(why) = security::not_built(c) {
            return Err(bad(&why));
        }
        let prepared = self.prepare_container(job, c, attempt, &at).await.map_err(|e| bad(&e))?;
        let mut config = container_config::container(&job.pod, c, attempt, &self.node, &at, prepared);
        if !self.runtime.simulated() {
            config.devices = volumes::devices(&job.pod, c, &self.data_dir).await.map_err(|e| bad(&e))?;
            Box::pin(self.give_devices(job, c, sandbox, &mut config)).await.map_err(|e| bad(&e))?;
        }
        let sandbox_attempt = job.seen.sandbox().map_or(0, |s| s.attempt);
        let sandbox_config = container_config::sandbox(&job.pod, sandbox_attempt, &self.log_dir, &self.node, &at).map_err(|e| bad(&e))?;
        let created = self.runtime.create_container(sandbox, config, sandbox_config).await;
        let id = match created {
            Ok(id) => id,
            Err(RuntimeError::AlreadyExists(_)) => return Err(failed("CreateContainerError", "a container of this name is being made")),
            Err(e) => {
                self.events.about(&job.pod, Some(name), "Warning", "Failed", &format!("Error: {e}"));
                return Err(failed("CreateContainerError", e));
            }
        };
        self.events.about(&job.pod, Some(name), "Normal", "Created", &format!("Created container {name}"));
        if let Err(e) = self.runtime.start_container(&id).await {
            self.events.about(&job.pod, Some(name), "Warning", "Failed", &format!("Error: {e}"));
            return Err(failed("RunContainerError", e));
        }
        self.events.about(&job.pod, Some(name), "Normal", "Started", &format!("Started container {name}"));
        Ok(id)
    }

    /// Those of device plugins, and those that the container claims.
    async fn give_devices(&self, job: &Job, c: &Container, sandbox: &str, config: &mut wire::ContainerConfig) -> Result<(), String> {
        for needs in devices::allocate(&self.devices, &self.data_dir, &job.pod, c, sandbox).await? {
            devices::give(needs, config);
        }
        let claimed = devices::claims::of_container(&job.pod, c, &self.data_dir).await?;
        config.cdi_devices.extend(claimed.into_iter().map(|name| wire::CdiDevice { name }));
        if !config.cdi_devices.is_empty() && !self.runtime.features().await.map_err(|e| e.to_string())?.cdi {
            let mut edited = std::mem::take(config);
            *config = blocking::with_path(&self.data_dir, move |dir| devices::cdi::resolve(&mut edited, dir).map(|()| edited)).await?;
        }
        Ok(())
    }

    /// A runtime that does not know the container's stop signal says nothing: its status shows none.
    async fn check_stop_signal(&self, job: &Job, c: &Container, id: &str) {
        let Some(signal) = c.lifecycle.as_ref().and_then(|l| l.stop_signal.as_deref()) else { return };
        let known = self.runtime.container_status(id).await.is_ok_and(|status| status.stop_signal() != wire::Signal::RuntimeDefault);
        if !known {
            let message = format!("The runtime does not know of stopSignal: container {} gets its image's signal, not {signal}", c.name);
            self.events.about(&job.pod, Some(&c.name), "Warning", "NoEffect", &message);
        }
    }

    async fn post_start(&self, job: &Job, c: &Container, id: &str, sandbox: &str) -> Result<(), StepError> {
        let Some(handler) = c.lifecycle.as_ref().and_then(|l| l.post_start.as_ref()) else { return Ok(()) };
        let target = self.target(job, id, sandbox);
        let grace = Duration::from_secs(u64::try_from(spec(&job.pod).termination_grace_period_seconds.unwrap_or(30)).unwrap_or(30));
        // A hook may take as long as it likes; one that hangs would hang the container, so there is an end to patience.
        let outcome = tokio::select! {
            outcome = probes::hook(self.runtime.as_ref(), &self.env, c, handler, &target, Duration::from_secs(600)) => outcome,
            // Without its container the hook is of no use, and the pod's end or the next start would wait for it.
            () = self.ended(id) => return Ok(()),
        };
        let Err(said) = outcome else { return Ok(()) };
        self.report_failed_hook(job, &c.name, "PostStartHook", &said);
        self.events.about(&job.pod, Some(&c.name), "Normal", "Killing", "FailedPostStartHook");
        self.runtime.stop_container(id, grace).await.map_err(|e| failed("PostStartHookError", e))?;
        Err(failed("PostStartHookError", said))
    }

    /// Completes when a container has ended. A runtime that does not answer is asked again.
    async fn ended(&self, id: &str) {
        loop {
            self.env.sleep(HOOK_LOOK).await;
            match self.runtime.container_status(id).await {
                Ok(status) if status.state() == wire::ContainerState::ContainerExited => return,
                Err(error) if error.is_not_found() => return,
                _ => {}
            }
        }
    }

    async fn prepare_container(&self, job: &Job, c: &Container, attempt: u32, at: &Placement) -> Result<Prepared, ConfigProblem> {
        let problem = |e: &dyn std::fmt::Display| ConfigProblem(e.to_string());
        let asks = c.volume_mounts.iter().flatten().any(|m| m.recursive_read_only.is_some());
        let features = if asks { self.runtime.features().await.map_err(|e| problem(&e))? } else { Features::default() };
        if self.runtime.simulated() {
            security::finish_mounts(c, &mut [], at, &features)?;
            return Ok(Prepared::default());
        }
        let image = self.runtime.image_status(c.image.as_deref().unwrap_or_default()).await.map_err(|e| problem(&e))?.unwrap_or_default();
        container_config::check_user(&job.pod, c, &image)?;
        if let Some(missing) = security::missing_profile(&job.pod, c, &self.node.seccomp_dir).await {
            return Err(missing);
        }
        let env = variables(&job.pod, c, &self.situation(job), &self.objects, &self.data_dir).await?;
        let known: BTreeMap<String, String> = env.iter().cloned().collect();
        let mut mounts = volumes::mounts(&job.pod, c, &self.data_dir, &known).await.map_err(ConfigProblem)?;
        let own = self.own_files(job, c, attempt, &mut mounts).await.map_err(|e| problem(&e))?;
        security::finish_mounts(c, &mut mounts, at, &features)?;
        let selinux = security::has_selinux();
        mounts.iter_mut().for_each(|mount| mount.selinux_relabel &= selinux);
        Ok(Prepared { env, mounts, message_file: own.to_string_lossy().into_owned(), image })
    }

    /// The files that every container gets: `/etc/hosts`, and the termination message. Gives the path of the latter.
    async fn own_files(&self, job: &Job, c: &Container, attempt: u32, mounts: &mut Vec<wire::Mount>) -> std::io::Result<PathBuf> {
        let dir = volumes::pod_dir(&self.data_dir, job.uid());
        let message = dir.join("containers").join(&c.name).join(attempt.to_string());
        // Whatever user the container runs as must be able to write it.
        blocking::with_path(&message, |path| write_file(path, "", 0o666)).await?;
        let mut add = |host: &Path, path: &str| {
            let (host_path, container_path) = (host.to_string_lossy().into_owned(), path.to_owned());
            mounts.push(wire::Mount { host_path, container_path, selinux_relabel: true, ..Default::default() });
        };
        add(&message, c.termination_message_path.as_deref().unwrap_or("/dev/termination-log"));
        let taken = c.volume_mounts.iter().flatten().any(|m| m.mount_path == "/etc/hosts");
        let on_host = spec(&job.pod).host_network == Some(true);
        // On the node's own network the runtime brings the node's file, unless the pod adds names to it.
        if !taken && (!on_host || spec(&job.pod).host_aliases.as_ref().is_some_and(|names| !names.is_empty())) {
            let hosts = dir.join("etc-hosts");
            let text = if on_host {
                let node = tokio::fs::read("/etc/hosts").await.map_err(|e| std::io::Error::other(format!("/etc/hosts: {e}")))?;
                let node = String::from_utf8_lossy(&node);
                with_aliases(&job.pod, format!("# Kubernetes-managed hosts file (host network).\n{node}\n"))
            } else {
                hosts_file(&job.pod, &self.situation(job).pod_ips)
            };
            blocking::with_path(&hosts, move |path| write_file(path, &text, 0o644)).await?;
            add(&hosts, "/etc/hosts");
        }
        Ok(message)
    }
}

/// Writes a file with this mode, whatever umask the agent was started with.
fn write_file(path: &Path, text: &str, mode: u32) -> std::io::Result<()> {
    std::fs::create_dir_all(path.parent().unwrap_or(path))?;
    std::fs::write(path, text)?;
    std::fs::set_permissions(path, std::os::unix::fs::PermissionsExt::from_mode(mode))
}

/// Whose log a container's is.
fn writer(job: &Job, container: &str, attempt: u32, id: &str) -> logs::Writer {
    let text = |word: &Option<String>| word.clone().unwrap_or_default();
    let meta = &job.pod.metadata;
    let (namespace, pod, uid) = (text(&meta.namespace), text(&meta.name), text(&meta.uid));
    logs::Writer { namespace, pod, uid, container: container.to_owned(), attempt, id: id.to_owned() }
}

fn hosts_file(pod: &Pod, ips: &[String]) -> String {
    let mut text = String::from("# Kubernetes-managed hosts file.\n127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n");
    text.push_str("fe00::0\tip6-localnet\nfe00::0\tip6-mcastprefix\nfe00::1\tip6-allnodes\nfe00::2\tip6-allrouters\n");
    let name = container_config::hostname(pod);
    for ip in ips {
        let full = container_config::full_hostname(pod).map(|full| format!("{full}\t")).unwrap_or_default();
        text.push_str(&format!("{ip}\t{full}{name}\n"));
    }
    with_aliases(pod, text)
}

/// A hosts file with the names that the pod adds.
fn with_aliases(pod: &Pod, mut text: String) -> String {
    let aliases = spec(pod).host_aliases.as_deref().unwrap_or_default();
    if !aliases.is_empty() {
        text.push_str("\n# Entries added by HostAliases.\n");
    }
    for alias in aliases {
        text.push_str(&format!("{}\t{}\n", alias.ip, alias.hostnames.clone().unwrap_or_default().join("\t")));
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_name_the_pod() {
        let pod: Pod = serde_json::from_str(
            r#"{"metadata":{"name":"p"},"spec":{"containers":[],"hostAliases":[{"ip":"9.9.9.9","hostnames":["a","b"]}]}}"#,
        )
        .unwrap();
        let text = hosts_file(&pod, &["10.0.0.2".to_owned()]);
        assert!(text.contains("10.0.0.2\tp\n") && text.contains("9.9.9.9\ta\tb\n"), "{text}");
        assert_eq!(with_aliases(&pod, "1.1.1.1 node\n".into()), "1.1.1.1 node\n\n# Entries added by HostAliases.\n9.9.9.9\ta\tb\n");
    }
}
