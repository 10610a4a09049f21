//! The checks of `kontiki doctor`, as `install` runs them before it changes anything.

use std::time::Duration;

use anyhow::{Result, bail, ensure};
use kontiki_control::cluster_network::ClusterNetwork;
use kontiki_proto::machine::Description;

use super::installer::Installer;
use crate::doctor::network::ADVERTISE_HINT;
use crate::doctor::report::{Finding, Severity};
use kontiki_cluster::client::machines::{FailoverClient, ServerFailure};
use kontiki_cluster::client::network::from_description;
use kontiki_cluster::config::network::join_list;
use kontiki_cluster::upgrade::versions::predates_oldest_peer;

/// A server that has just started is asked again this often, and this far apart.
const DESCRIBE_ATTEMPTS: u32 = 50;
const DESCRIBE_INTERVAL: Duration = Duration::from_millis(200);

/// Adds a likely cause to the error of a first connection to the cluster.
pub(super) fn with_advertise_hint(error: anyhow::Error) -> anyhow::Error {
    let failure = error.downcast_ref::<ServerFailure>();
    if failure.is_none_or(|failure| failure.has_tls_error) {
        return error;
    }
    anyhow::anyhow!(
        "{error:#}\nIf the server is running, check the firewalls. Also, {ADVERTISE_HINT}"
    )
}

/// Returns a server's description of the cluster, and the network settings in it.
pub(super) async fn describe_cluster(
    client: &mut FailoverClient,
) -> Result<(Description, ClusterNetwork)> {
    for _ in 0..DESCRIBE_ATTEMPTS {
        let (url, description) = client.describe().await.map_err(with_advertise_hint)?;
        // Epochs came with the oldest supported version.
        if description.epoch.is_none() {
            return Err(predates_oldest_peer(&url));
        }
        if let Some(network) = from_description(&description)? {
            return Ok((description, network));
        }
        tokio::time::sleep(DESCRIBE_INTERVAL).await;
    }
    bail!("no server of the cluster is ready; see `kontiki status`")
}

/// Prints the warnings and problems, and fails if there is a problem. A machine that is already
/// installed is never stopped, because it must remain possible to upgrade it.
pub(super) fn conclude<A>(installer: &Installer<A>, findings: &[Finding]) -> Result<()> {
    for finding in findings.iter().filter(|f| f.severity != Severity::Ok) {
        eprintln!("{finding}");
    }
    let ignored = &installer.args.ignore_preflight_errors;
    let problems = findings.iter().filter(|f| f.severity == Severity::Problem);
    let mut failed: Vec<_> = problems
        .map(|f| f.check)
        .filter(|c| !ignored.contains(c))
        .collect();
    failed.dedup();
    ensure!(
        failed.is_empty() || installer.is_reinstall,
        "this machine has the problems above, and nothing was installed. To install it anyway, add \
         --ignore-preflight-errors {}",
        join_list(failed)
    );
    Ok(())
}
