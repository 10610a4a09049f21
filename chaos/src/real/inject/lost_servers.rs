//! The fault `lost-servers-return`: the servers that were lost before `--recover` boot again, and
//! form a second cluster with the CAs that the nodes trust.

use std::io::ErrorKind;
use std::time::Duration;

use anyhow::Context as _;
use nix::sys::signal::Signal;

use super::copies::switch_off;
use super::{InjectError, Injector, Proof};
use crate::load::rest::Request;
use crate::real::cluster::EXIT_TIMEOUT;
use crate::real::cluster::operator::retry;
use crate::real::cluster::recovery::LostServer;

/// Longer than the harness waits for the second cluster. The kernel then restores the links.
const ISOLATION_TIMEOUT: Duration = Duration::from_secs(200);

/// Maximum time for a lost server to stop serving, once it can reach the recovered cluster.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

const PROBE_INTERVAL: Duration = Duration::from_secs(1);
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// The file in a server's PKI directory that keeps it from starting after it was superseded.
const SUPERSEDED_FILE: &str = "superseded";

impl Injector {
    pub(super) async fn return_lost_servers(&self, duration: Duration, id: u32) -> Proof {
        let _reserved = self.reserve_extra_machines()?;
        let returned = self.run_lost_servers(duration, id).await;
        for lost in &self.cluster.lost_servers {
            switch_off(&lost.process).await?;
        }
        returned?;
        Ok("the lost servers formed a second cluster, and then the server restarted".into())
    }

    async fn run_lost_servers(&self, duration: Duration, id: u32) -> Result<(), InjectError> {
        let net = self.net()?;
        let links = self.links_of_lost_servers();
        // A lost server that reaches the recovered cluster stops before it has a quorum.
        net.cut(&links, ISOLATION_TIMEOUT)?;
        self.start_second_cluster().await?;
        // The restart makes every node look for a server, while only the lost ones are up.
        let server = &self.cluster.servers[0].process;
        let killed = server.terminate(Signal::SIGKILL, EXIT_TIMEOUT).await;
        let healed = net.heal(&links);
        server.enable();
        killed?;
        healed?;
        self.hold(id, duration, self.check_lost_servers_stop())
            .await;
        Ok(())
    }

    /// Returns the links in both directions between the lost servers and all other machines.
    fn links_of_lost_servers(&self) -> Vec<(String, String)> {
        let servers = self.cluster.servers.iter().map(|server| &server.netns);
        let nodes = self.cluster.nodes.iter().map(|node| &node.netns);
        let mut links = Vec::new();
        for other in servers.chain(nodes) {
            for lost in &self.cluster.lost_servers {
                links.push((lost.netns.to_owned(), other.clone()));
                links.push((other.clone(), lost.netns.to_owned()));
            }
        }
        links
    }

    async fn start_second_cluster(&self) -> anyhow::Result<()> {
        for lost in &self.cluster.lost_servers {
            // An earlier injection has left this file.
            match std::fs::remove_file(lost.pki_dir.join(SUPERSEDED_FILE)) {
                Err(error) if error.kind() != ErrorKind::NotFound => return Err(error.into()),
                _ => lost.process.enable(),
            }
        }
        for lost in &self.cluster.lost_servers {
            let ready = retry(|_| probe(lost, "/readyz")).await;
            ready.with_context(|| format!("{} is not ready", lost.host.name))?;
        }
        Ok(())
    }

    /// Reports the first lost server that answers after [`STOP_TIMEOUT`]. Never completes.
    async fn check_lost_servers_stop(&self) {
        self.run.env.sleep(STOP_TIMEOUT).await;
        let name = loop {
            if let Some(lost) = self.running_lost_server().await {
                break &lost.host.name;
            }
            self.run.env.sleep(PROBE_INTERVAL).await;
        };
        self.report_service_violation(format!(
            "{name} served a second cluster more than {} s after it had returned",
            STOP_TIMEOUT.as_secs()
        ));
        std::future::pending().await
    }

    async fn running_lost_server(&self) -> Option<&LostServer> {
        for lost in &self.cluster.lost_servers {
            if probe(lost, "/livez").await.is_ok() {
                return Some(lost);
            }
        }
        None
    }
}

async fn probe(lost: &LostServer, path: &str) -> anyhow::Result<()> {
    let request = Request::get(path);
    lost.client.send(&request, PROBE_TIMEOUT).await.map(drop)
}
