//! What an operator types on the machines of an installed cluster.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};

use super::host::{Host, flag};

/// Other faults may be in the way: so long a command is tried again.
const PATIENCE: Duration = Duration::from_secs(90);
const PAUSE: Duration = Duration::from_millis(250);

/// Tries until it works; `attempt` is told how many came before.
///
/// # Errors
/// The last one, when time is up.
pub(crate) async fn persist<T, F: Future<Output = Result<T>>>(mut attempt: impl FnMut(usize) -> F) -> Result<T> {
    let mut last = anyhow!("no answer");
    let attempts = async {
        let mut turn = 0;
        loop {
            match attempt(turn).await {
                Ok(value) => return value,
                Err(error) => last = error,
            }
            turn += 1;
            tokio::time::sleep(PAUSE).await;
        }
    };
    let outcome = tokio::time::timeout(PATIENCE, attempts).await;
    outcome.map_err(|_| last.context(format!("not done after {} s", PATIENCE.as_secs())))
}

fn words(line: &str) -> impl Iterator<Item = String> {
    line.split_whitespace().map(str::to_owned)
}

/// Runs a command on a server, as its administrator.
pub(crate) async fn administer(server: &Host, line: &str) -> Result<String> {
    let kubeconfig = flag("kubeconfig", server.root.join("etc/kontiki/kubeconfig").display());
    server.run(&words(line).chain([kubeconfig]).collect::<Vec<_>>()).await
}

/// Installs a `server` or an `agent`: by the line that one of `servers` prints, or as the first of all. The arguments of its service.
pub(crate) async fn install(host: &Host, role: &str, flags: &[String], servers: &[&Host]) -> Result<Vec<String>> {
    let run = async |line: &str| {
        let own = ["--no-service".to_owned(), flag("prefix", host.root.display())];
        host.run(&words(line).skip(1).chain(own).chain(flags.iter().cloned()).collect::<Vec<_>>()).await
    };
    if servers.is_empty() {
        run("kontiki server install").await?;
    } else {
        // A token each time: a rotation or a leap of the clocks ends the one before.
        let attempt =
            |turn: usize| async move { run(&administer(servers[turn % servers.len()], &format!("token create {role}")).await?).await };
        persist(attempt).await.with_context(|| format!("{} cannot join", host.name))?;
    }
    Ok(vec![role.to_owned(), flag("config", host.root.join("etc/kontiki/config.yaml").display())])
}
