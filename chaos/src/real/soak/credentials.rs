//! Keeps copying renewed certificates from a server to the harness's clients.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Result, ensure};
use x509_parser::certificate::Validity;

use crate::real::cluster::LocalCluster;
use crate::real::cluster::credentials::{ClientCredentials, Listener};
use crate::real::progress;

const COPY_INTERVAL: Duration = Duration::from_secs(10);

/// A certificate is copied only if it stays valid for this many seconds.
const MIN_REMAINING_SECONDS: i64 = 60;

/// Returns the validity period of the first certificate in a file.
pub(super) fn read_validity(path: &Path) -> Result<Validity> {
    let block = pem::parse(std::fs::read(path)?)?;
    let (_, certificate) = x509_parser::parse_x509_certificate(block.contents())?;
    Ok(certificate.validity().clone())
}

pub(super) struct Renewal {
    clients: ClientCredentials,
    /// The servers' certificate directories.
    sources: Vec<PathBuf>,
}

impl Renewal {
    pub(super) fn new(cluster: &LocalCluster) -> Self {
        Self {
            clients: cluster.credentials.clone(),
            sources: cluster.api_servers().iter().map(|s| s.pki_dir()).collect(),
        }
    }

    /// Never returns.
    pub(super) async fn run(self) {
        loop {
            tokio::time::sleep(COPY_INTERVAL).await;
            let copy = || self.sources.iter().any(|dir| self.copy_from(dir).is_ok());
            if !tokio::task::block_in_place(copy) {
                progress::print_line("no server has a valid certificate for the clients");
            }
        }
    }

    /// Checks a copy before the clients get it, because a server with a wrong clock signs itself
    /// certificates that no other accepts.
    fn copy_from(&self, source: &Path) -> Result<()> {
        let candidate = ClientCredentials {
            dir: self.clients.dir.join("candidate"),
            ..self.clients.clone()
        };
        candidate.copy_from(source)?;
        let now = self.clients.wall_clock.now_ms() / 1_000;
        for listener in [Listener::API, Listener::STORE] {
            let validity = read_validity(&candidate.for_listener(listener).cert)?;
            let until = validity.not_after.timestamp() - MIN_REMAINING_SECONDS;
            let is_valid = (validity.not_before.timestamp()..until).contains(&now);
            ensure!(is_valid, "the certificate is not valid now");
        }
        Ok(self.clients.copy_from(&candidate.dir)?)
    }
}
