//! Sets up a cluster that has been through `kontiki server install --recover`.
//!
//! Two additional servers create the cluster, and the plan's server and nodes join at the first of
//! them. Both are then killed, and the plan's server is recovered. Their disks stay intact.

use std::net::SocketAddr;
use std::path::PathBuf;

use anyhow::{Result, ensure};
use kontiki_local::launch::cluster::{flag, server_flags};
use kontiki_local::launch::supervisor::Process;
use nix::sys::signal::Signal;
use serde_json::Value;

use super::credentials::{ClientCredentials, Listener};
use super::host::{Host, SYSTEMD_RESTART_DELAY};
use super::operator::{self, retry, run_as_admin};
use super::{EXIT_TIMEOUT, LocalCluster, server_addresses};
use crate::check::kube::array_at;
use crate::load::dial::ServerPort;
use crate::load::rest::ServerClient;

/// The network namespaces of the lost servers.
pub(super) const LOST_NETNS: [&str; 2] = ["l1", "l2"];

/// A server from before the recovery.
pub(crate) struct LostServer {
    pub(crate) netns: &'static str,
    pub(crate) host: Host,
    pub(crate) process: Process,
    /// A client with the credentials that this server had.
    pub(crate) client: ServerClient,
    pub(crate) pki_dir: PathBuf,
}

impl LocalCluster {
    /// Returns whether the store's revisions start at a recovery, and not at 1.
    pub(crate) fn was_recovered(&self) -> bool {
        !self.lost_servers.is_empty()
    }

    pub(super) async fn start_lost_server(
        &self,
        netns: &'static str,
        mut host: Host,
        plan: &crate::plan::Plan,
    ) -> Result<LostServer> {
        let data_dir = self.scope.dir.join(&host.name);
        let addresses = server_addresses(netns);
        let mut flags = server_flags(&host.name, &data_dir, addresses);
        flags.push(flag("advertise-address", addresses.api.ip()));
        flags.extend(self.dependencies.server_flags(0));
        // A server with other settings could not join this one.
        flags.extend(self.dependencies.soak_flags(plan));
        flags.extend(super::experiments_flag(plan));
        host.use_dependencies(&self.dependencies, &data_dir);
        host.restart_delay = SYSTEMD_RESTART_DELAY;
        let arguments = self.install(&host, "server", &flags).await?;
        let pki_dir = data_dir.join("pki");
        Ok(LostServer {
            netns,
            process: host.start(arguments),
            host,
            client: self.client_with_credentials(addresses.api, pki_dir.clone())?,
            pki_dir,
        })
    }

    fn client_with_credentials(&self, api: SocketAddr, dir: PathBuf) -> Result<ServerClient> {
        let credentials = ClientCredentials {
            dir,
            ..self.credentials.clone()
        };
        ServerClient::new(&ServerPort {
            address: api.to_string(),
            credentials: Some(credentials.for_listener(Listener::API)),
        })
    }

    /// Kills the lost servers, and recovers the cluster on its first server.
    pub(super) async fn recover(&self) -> Result<()> {
        let survivor = &self.servers[0];
        retry(|_| self.check_complete(&survivor.host, LOST_NETNS.len() + 1)).await?;
        retry(|_| async { self.check_nodes_know(survivor.api) }).await?;
        for lost in &self.lost_servers {
            lost.process
                .terminate(Signal::SIGKILL, EXIT_TIMEOUT)
                .await?;
        }
        survivor
            .process
            .terminate(Signal::SIGKILL, EXIT_TIMEOUT)
            .await?;
        operator::install(&survivor.host, "server", &["--recover".into()], &[]).await?;
        survivor.process.enable();
        retry(|_| self.check_complete(&survivor.host, 1)).await
    }

    /// A node learns of a new server only with its next refresh of the list.
    fn check_nodes_know(&self, server: SocketAddr) -> Result<()> {
        for node in &self.nodes {
            let list = self.scope.dir.join(&node.name).join("pki/servers");
            let is_known = std::fs::read_to_string(list)?.contains(&server.to_string());
            ensure!(is_known, "{} does not know {server}", node.name);
        }
        Ok(())
    }

    /// Succeeds if the status of `server` is clean, and shows all nodes and this many voters.
    async fn check_complete(&self, server: &Host, voters: usize) -> Result<()> {
        let status: Value = serde_json::from_str(&run_as_admin(server, "status -o json").await?)?;
        let members = array_at(&status, "/members").iter();
        let voting = members.filter(|member| member["votes"] == true).count();
        let nodes = array_at(&status, "/nodes").len();
        ensure!(
            voting == voters && nodes == self.nodes.len(),
            "the status of {} shows only {voting} voters and {nodes} nodes",
            server.name
        );
        Ok(())
    }
}
