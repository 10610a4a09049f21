//! An installed server: its files, its address, and the certificates that it signs for itself.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use kontiki_proto::client::ClientTls;
use kontiki_store::config::{PeerTls, Pem, StoreConfig, TlsOptions};
use tokio::sync::watch;

use super::address;
use super::args::MachineArgs;
use crate::cli::ServerArgs;
use crate::pki::{Files, MASTERS, SERVER_NAMES, Subject, write_private};
use crate::store::{STORE, listen_peer, peer_address, read};
use crate::trust::authorities::{Authorities, Ca};
use crate::trust::certificate::{Certificate, date, now, own_key};
use crate::trust::step::Step;

/// The folder of keys and certificates within a data folder.
pub(crate) const PKI: &str = "pki";
/// A file in it which says that there has been a store.
pub(crate) const STARTED: &str = "started";

const WEEK: i64 = 7 * 86_400;
/// Clocks jump, so the end of a certificate is looked at, not waited for.
const LOOK: Duration = Duration::from_secs(1);

/// A certificate of a machine: what its files are called, and who signs it.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct Leaf(&'static str, Ca);

impl Leaf {
    /// That of the API.
    pub(crate) const OWN: Self = Self("tls", Ca::Api);
    /// For whoever is root on a server.
    pub(crate) const ADMIN: Self = Self("admin", Ca::Api);
    pub(crate) const STORE: Self = Self("store", Ca::Store);
    const PEER: Self = Self("peer", Ca::Peer);

    pub(crate) fn files(self, dir: &Path) -> Files {
        Files { cert: dir.join(format!("{}.crt", self.0)), key: dir.join(format!("{}.key", self.0)) }
    }

    pub(crate) fn authority(self, dir: &Path) -> PathBuf {
        dir.join(self.1.cert())
    }

    /// As a client needs it.
    pub(crate) fn client(self, dir: &Path) -> Result<ClientTls> {
        let Files { cert, key } = self.files(dir);
        Ok(ClientTls { ca_pem: read(&self.authority(dir))?, identity: Some((read(&cert)?, read(&key)?)) })
    }
}

/// A server that `kontiki server install` has set up.
pub(crate) struct Installed {
    pub(crate) dir: PathBuf,
    authorities: watch::Sender<Arc<Authorities>>,
    /// The step of the authorities that all ports of this process go by.
    pub(super) in_use: watch::Sender<Step>,
    pub(crate) name: String,
    pub(crate) cluster_token: String,
    /// Seconds that a certificate lives.
    pub(crate) lifetime: i64,
    /// Where others reach its API; a witness has none.
    pub(crate) api: Option<SocketAddr>,
    pub(crate) peer_url: String,
    client_url: String,
    names: Vec<String>,
}

/// Refuses flags that would do nothing.
pub(crate) fn check(args: &ServerArgs) -> Result<()> {
    let MachineArgs { advertise_address, tls_san, certificate_lifetime, witness, .. } = &args.machine;
    if args.tls.installed {
        let none = args.api_servers.is_empty() && args.api_endpoints.is_empty();
        ensure!(none, "an installed server knows the others from the members: leave api-servers and api-endpoints out");
    } else {
        ensure!(
            advertise_address.is_none() && tls_san.is_empty() && certificate_lifetime.is_none() && !witness,
            "advertise-address, tls-san, certificate-lifetime and witness are for servers that `kontiki server install` has set up"
        );
    }
    Ok(())
}

/// As the flag says; else that of the installation while the machine has it; else the one that leads to where the cluster was.
fn own_address(args: &ServerArgs) -> Result<IpAddr> {
    let first = peer_address(&args.member).map(|peer| peer.ip()).filter(|ip| address::is_own(*ip));
    let moved = || args.member.initial_cluster.iter().filter_map(|row| address::resolve(row)).find_map(address::towards);
    args.machine.advertise_address.or(first).or_else(moved).map_or_else(address::primary, Ok)
}

impl Installed {
    /// Renews what is due, and completes the flags. `None` for a server whose flags name its certificates.
    pub(crate) fn open(args: &mut ServerArgs) -> Result<Option<Self>> {
        check(args)?;
        if !args.tls.installed {
            return Ok(None);
        }
        let dir = args.member.data_dir.join(PKI);
        let again = "bring this server back with `kontiki server install --join SERVER --token TOKEN --replace`";
        let authorities = Authorities::read(&dir).with_context(|| format!("the authorities are gone: {again}"))?;
        // The first server would found a second, empty cluster that all nodes believe.
        ensure!(args.member.data_dir.join(STORE).exists() || !dir.join(STARTED).exists(), "the store's data is gone: {again}");
        let ip = own_address(args)?;
        let listening = [args.listen_api.ip(), args.member.listen_client.ip(), ip].into_iter().filter(|ip| !ip.is_unspecified());
        let names = SERVER_NAMES.iter().map(|name| (*name).to_owned()).chain(listening.map(|ip| ip.to_string()));
        let mut names: Vec<String> = names.chain([args.member.name.clone()]).chain(args.machine.tls_san.clone()).collect();
        names.sort();
        names.dedup();
        let url = |listen: SocketAddr| format!("https://{}", SocketAddr::new(ip, listen.port()));
        let installed = Self {
            dir,
            in_use: watch::Sender::new(authorities.step),
            authorities: watch::Sender::new(Arc::new(authorities)),
            name: args.member.name.clone(),
            cluster_token: args.member.initial_cluster_token.clone(),
            lifetime: args.machine.certificate_lifetime.unwrap_or(WEEK),
            api: (!args.machine.witness).then(|| SocketAddr::new(ip, args.listen_api.port())),
            peer_url: url(listen_peer(&args.member)),
            client_url: url(args.member.listen_client),
            names,
        };
        installed.authorities().write(&installed.dir)?;
        installed.renew()?;
        args.tls.ca = Leaf::OWN.authority(&installed.dir);
        Files { cert: args.tls.cert, key: args.tls.key } = Leaf::OWN.files(&installed.dir);
        args.member.client_tls = true;
        args.member.advertise_client_url.get_or_insert_with(|| installed.client_url.clone());
        Ok(Some(installed))
    }

    pub(crate) fn authorities(&self) -> Arc<Authorities> {
        self.authorities.borrow().clone()
    }

    /// Goes by these authorities from now on.
    pub(super) fn adopt(&self, authorities: Authorities) -> Result<()> {
        authorities.write(&self.dir)?;
        self.authorities.send_replace(Arc::new(authorities));
        self.renew()
    }

    /// Gives the store's ports their own authorities.
    pub(crate) fn secure(&self, config: &mut StoreConfig) {
        let of = |leaf: Leaf| {
            let Files { cert, key } = leaf.files(&self.dir);
            PeerTls { ca: Pem::File(leaf.authority(&self.dir)), cert: Pem::File(cert), key: Pem::File(key) }
        };
        let PeerTls { ca, cert, key } = of(Leaf::STORE);
        config.client_tls = Some(TlsOptions::new(cert, key).for_clients_of(ca));
        config.peer_tls = Some(of(Leaf::PEER));
    }

    fn renew(&self) -> Result<()> {
        let authorities = self.authorities();
        for leaf in [Leaf::OWN, Leaf::PEER, Leaf::STORE, Leaf::ADMIN] {
            let (user, names) = if leaf == Leaf::ADMIN { ("kontiki-admin", &[][..]) } else { ("kontiki", &self.names[..]) };
            let (files, chain, now) = (leaf.files(&self.dir), authorities.chain(leaf.1), now());
            let good = Certificate::read(&files.cert).is_some_and(|have| !have.is_due(now, self.lifetime) && have.names.iter().eq(names));
            if good && files.key.exists() && read(&files.cert)?.ends_with(chain.as_bytes()) {
                continue;
            }
            let subject = Subject { user: format!("{user}:{}", self.name), groups: vec![MASTERS.into()], names: names.to_vec() };
            let cert = authorities.sign(leaf.1, &subject, &own_key(&files.key)?, now, self.lifetime)?;
            write_private(&files.cert, &(cert + &chain))?;
            tracing::debug!(file = %files.cert.display(), until = date(now + self.lifetime), "a certificate was renewed");
        }
        Ok(())
    }

    /// Keeps the files for ever. Whoever uses one notices that it has changed.
    pub(super) async fn keep_files(&self) {
        let started = self.dir.join(STARTED);
        loop {
            let keep = || self.renew().and_then(|()| if started.exists() { Ok(()) } else { write_private(&started, "") });
            if let Err(error) = keep() {
                tracing::error!("certificates cannot be renewed: {error:#}");
                tokio::time::sleep(LOOK * 10).await;
            }
            tokio::time::sleep(LOOK).await;
        }
    }
}
