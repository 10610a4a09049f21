//! Runs the commands that an operator would type on the hosts of an installed cluster, such as
//! `kontiki server install`.

use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_local::launch::cluster::flag;
use kontiki_local::launch::wait;

use super::host::Host;

/// How long a command is retried, because concurrent faults may make it fail.
const RETRY_TIMEOUT: Duration = Duration::from_secs(90);
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// Calls `attempt` with the number of earlier attempts until it succeeds.
///
/// # Errors
/// Returns the last error after [`RETRY_TIMEOUT`].
pub(crate) async fn retry<T, F: Future<Output = Result<T>>>(
    attempt: impl FnMut(usize) -> F,
) -> Result<T> {
    wait::retry(RETRY_TIMEOUT, RETRY_DELAY, attempt).await
}

fn split_args(line: &str) -> impl Iterator<Item = String> {
    line.split_whitespace().map(str::to_owned)
}

/// Runs a `kontiki` subcommand on a server with the administrator's kubeconfig.
pub(crate) async fn run_as_admin(server: &Host, line: &str) -> Result<String> {
    let kubeconfig = flag(
        "kubeconfig",
        server.root.join("etc/kontiki/kubeconfig").display(),
    );
    server
        .run(&split_args(line).chain([kubeconfig]).collect::<Vec<_>>())
        .await
}

/// Installs a `server` or an `agent` and returns the arguments for its service.
///
/// The host joins with the command that one of `servers` prints. If `servers` is empty, the host
/// becomes the first server.
pub(crate) async fn install(
    host: &Host,
    role: &str,
    flags: &[String],
    servers: &[&Host],
) -> Result<Vec<String>> {
    write_env_file(host, role)?;
    let arguments = |line: &str| {
        let host_flags = [
            "--no-service".to_owned(),
            flag("prefix", host.root.display()),
        ];
        let words = split_args(line).skip(1).chain(host_flags);
        words.chain(flags.iter().cloned()).collect::<Vec<_>>()
    };
    let run = async |line: &str| host.run(&arguments(line)).await;
    if servers.is_empty() {
        // An earlier binary cannot read the data of a cluster that a later one has created.
        host.run_earliest(&arguments("kontiki server install"))
            .await?;
    } else {
        // Create a new token for each attempt, because a CA rotation or a clock jump invalidates
        // the previous one.
        let attempt = |attempt_number: usize| async move {
            run(&run_as_admin(
                servers[attempt_number % servers.len()],
                &format!("token create {role}"),
            )
            .await?)
            .await
        };
        retry(attempt)
            .await
            .with_context(|| format!("{} cannot join the cluster", host.name))?;
    }
    Ok(service_arguments(host, role))
}

/// Returns the arguments of the service of an installed `server` or `agent`.
pub(crate) fn service_arguments(host: &Host, role: &str) -> Vec<String> {
    let config = host.root.join("etc/kontiki/config.yaml");
    vec![role.to_owned(), flag("config", config.display())]
}

/// Writes the service's environment file, in which `install` looks for the settings of a bucket.
fn write_env_file(host: &Host, role: &str) -> Result<()> {
    let dir = host.root.join("etc/kontiki");
    let variables = host.service_env_vars.iter();
    let lines = Vec::from_iter(variables.map(|(name, value)| format!("{name}={value}\n")));
    std::fs::create_dir_all(&dir)
        .and_then(|()| std::fs::write(dir.join(format!("{role}.env")), lines.concat()))
        .with_context(|| format!("cannot write the environment file of {}", host.name))
}
