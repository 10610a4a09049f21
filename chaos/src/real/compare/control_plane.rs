//! Three Kontiki servers, or three hosts with etcd and kube-apiserver.

use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_client::kube::KubeClient;
use kontiki_cluster::host::files::read_file;
use kontiki_cluster::pki::profile::Subject;
use kontiki_local::launch::child::Child;
use kontiki_local::launch::cluster::{
    ServerAddresses, StaticCluster, flag, issue_admin, server_flags, server_name,
};
use kontiki_local::launch::store::{LocalStore, StoreKind};
use kontiki_local::launch::wait::retry;
use kontiki_proto::client::{ClientTls, endpoint};
use kontiki_proto::etcd::etcdserverpb::StatusRequest;
use kontiki_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;

use super::hosts::{self, Hosts};
use super::store::start_members;

pub(super) const SERVERS: usize = 3;
const START_TIMEOUT: Duration = Duration::from_secs(300);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);

/// The processes are dropped before their hosts.
pub(super) struct ControlPlane {
    api_servers: Vec<Child>,
    etcd: Option<LocalStore>,
    cluster: StaticCluster,
    admin: ClientTls,
    pub(super) hosts: Hosts,
}

impl ControlPlane {
    fn prepare() -> Result<Self> {
        let hosts = Hosts::create(SERVERS)?;
        let addresses = |host| ServerAddresses::well_known(hosts::address(host).into());
        let cluster = StaticCluster::open(&hosts.scope.dir, (0..SERVERS).map(addresses).collect())?;
        let files = issue_admin(&cluster.ca)?;
        let admin = ClientTls {
            ca_pem: read_file(&cluster.ca.ca_cert())?,
            identity: Some((read_file(&files.cert)?, read_file(&files.key)?)),
        };
        Ok(Self {
            api_servers: Vec::new(),
            etcd: None,
            cluster,
            admin,
            hosts,
        })
    }

    pub(super) async fn start_kontiki(binary: &Path) -> Result<Self> {
        let mut plane = Self::prepare()?;
        for host in 0..SERVERS {
            let name = server_name(host);
            let mut args = plane.cluster.server_command(host, &name)?;
            let data_dir = plane.hosts.data_dir(host);
            args.extend(server_flags(&name, &data_dir, plane.cluster.servers[host]));
            plane.spawn(host, binary, &args)?;
        }
        plane.wait_until_ready(binary).await?;
        Ok(plane)
    }

    /// As with kubeadm, each kube-apiserver uses the etcd member on its host.
    pub(super) async fn start_upstream(etcd: &Path, apiserver: &Path) -> Result<Self> {
        let mut plane = Self::prepare()?;
        plane.etcd = Some(start_members(&plane.hosts, StoreKind::Etcd, etcd)?);
        for host in 0..SERVERS {
            let addresses = plane.cluster.servers[host];
            let subject = Subject {
                user: "kube-apiserver".into(),
                groups: Vec::new(),
                names: vec![addresses.api.ip().to_string()],
            };
            let files = plane.cluster.ca.issue(&server_name(host), &subject)?;
            let args = [
                flag("etcd-servers", format!("http://{}", addresses.client)),
                flag("advertise-address", addresses.api.ip()),
                flag("secure-port", addresses.api.port()),
                flag("service-cluster-ip-range", "10.96.0.0/16"),
                flag("authorization-mode", "RBAC"),
                flag("client-ca-file", plane.cluster.ca.ca_cert().display()),
                flag("tls-cert-file", files.cert.display()),
                flag("tls-private-key-file", files.key.display()),
                flag("service-account-issuer", "https://localhost"),
                flag("service-account-key-file", files.cert.display()),
                flag("service-account-signing-key-file", files.key.display()),
            ];
            plane.spawn(host, apiserver, &args)?;
        }
        plane.wait_until_ready(apiserver).await?;
        Ok(plane)
    }

    fn spawn(&mut self, host: usize, binary: &Path, args: &[String]) -> Result<()> {
        let log = format!("{}.log", server_name(host));
        let log = self.hosts.scope.dir.join(log);
        let server = Child::spawn(self.hosts.command(host, binary).args(args), log)?;
        self.api_servers.push(server);
        Ok(())
    }

    async fn wait_until_ready(&mut self, binary: &Path) -> Result<()> {
        for host in 0..SERVERS {
            let client = self.client(host)?;
            let polling = self.hosts.clients()?.spawn(async move {
                let get = |_| client.get("/api/v1/namespaces/default");
                retry(START_TIMEOUT, POLL_INTERVAL, get).await.map(drop)
            });
            let ready = self.api_servers[host].wait_until(async { polling.await? });
            let context = || format!("cannot start {}", binary.display());
            ready.await.with_context(context)?;
        }
        Ok(())
    }

    /// Returns a client of one server. It works only in [`Hosts::clients`].
    pub(super) fn client(&self, host: usize) -> Result<KubeClient> {
        KubeClient::for_servers(vec![self.cluster.servers[host].api_url()], &self.admin)
    }

    /// Returns the Raft term of the first server.
    pub(super) async fn term(&self) -> Result<u64> {
        let address = self.cluster.servers[0].client;
        let endpoint = match self.etcd {
            Some(_) => endpoint(&format!("http://{address}"), None)?,
            None => endpoint(&format!("https://{address}"), Some(&self.admin))?,
        };
        let asking = self.hosts.clients()?.spawn(async move {
            let channel = endpoint.timeout(STATUS_TIMEOUT).connect_lazy();
            let mut client = MaintenanceClient::new(channel);
            client.status(StatusRequest {}).await
        });
        let status = asking.await?.context("cannot get the Raft term")?;
        Ok(status.into_inner().raft_term)
    }
}

impl Drop for ControlPlane {
    fn drop(&mut self) {
        self.hosts.repair_disks();
    }
}
