//! The addresses, certificates and command lines of servers and agents.
//!
//! `kontiki chaos real` gives these command lines to the binary of the last release too, so they
//! may contain only flags that it has.

use std::fmt::Display;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;

use anyhow::Result;
use kontiki_cluster::config::network::join_list;
use kontiki_cluster::pki::leaf::CertFiles;
use kontiki_cluster::pki::local_ca::LocalCa;
use kontiki_cluster::pki::profile::{MASTERS_GROUP, Subject, server_names};
use kontiki_control::cluster_network::ClusterNetwork;

use crate::host::ports::free_address;

/// The kubelet's port.
pub const AGENT_PORT: u16 = 10_250;

/// Formats `--NAME=VALUE`.
pub fn flag(name: &str, value: impl Display) -> String {
    format!("--{name}={value}")
}

/// The addresses of one server.
#[derive(Clone, Copy, Debug)]
pub struct ServerAddresses {
    /// For etcd v3 clients.
    pub client: SocketAddr,
    /// For Raft peers.
    pub peer: SocketAddr,
    /// For the Kubernetes API.
    pub api: SocketAddr,
}

impl ServerAddresses {
    /// Returns the well-known ports, for a server with its own network namespace.
    pub fn well_known(ip: IpAddr) -> Self {
        Self {
            client: SocketAddr::new(ip, 2379),
            peer: SocketAddr::new(ip, 2380),
            api: SocketAddr::new(ip, 6443),
        }
    }

    /// Picks free ports on loopback.
    pub fn free() -> io::Result<Self> {
        Ok(Self {
            client: free_address()?,
            peer: free_address()?,
            api: free_address()?,
        })
    }

    /// Returns the flags that make a server listen on these addresses.
    pub fn flags(self) -> [String; 3] {
        [
            flag("listen-client", self.client),
            flag("listen-peer", self.peer),
            flag("listen-api", self.api),
        ]
    }

    pub fn api_url(&self) -> String {
        format!("https://{}", self.api)
    }
}

/// Returns the name of the server with this zero-based index.
pub fn server_name(index: usize) -> String {
    format!("server-{}", index + 1)
}

/// Returns the flags that identify a server, for `kontiki server` or `kontiki server install`.
pub fn server_flags(name: &str, data_dir: &Path, listen: ServerAddresses) -> Vec<String> {
    let mut flags = vec![flag("name", name), flag("data-dir", data_dir.display())];
    flags.extend(listen.flags());
    flags
}

/// Returns the flags that identify a node, for `kontiki agent` or `kontiki agent install`.
pub fn agent_flags(name: &str, data_dir: &Path, listen: SocketAddr, ips: &[IpAddr]) -> Vec<String> {
    vec![
        flag("name", name),
        flag("data-dir", data_dir.display()),
        flag("listen", listen),
        flag("node-ip", join_list(ips)),
    ]
}

/// Returns the environment variable that makes an agent simulate pods. Version 0.4.0, which
/// simulates them unless it has a runtime, would refuse the flag.
pub fn simulate_pods_variable() -> (String, String) {
    ("KONTIKI_SIMULATE_PODS".into(), "true".into())
}

/// Returns the administrator's client certificate, `admin.crt`, and issues it if necessary.
pub fn issue_admin(ca: &LocalCa) -> Result<CertFiles> {
    let subject = Subject {
        user: "kontiki-admin".into(),
        groups: vec![MASTERS_GROUP.into()],
        names: vec![],
    };
    ca.issue("admin", &subject)
}

/// A cluster that needs no `install`, because flags list its servers and one CA on this host issues
/// its certificates.
pub struct StaticCluster {
    pub ca: LocalCa,
    /// Determines the names of the `kubernetes` Service in the servers' certificates.
    pub network: ClusterNetwork,
    /// Where the servers reach each other. They are named by [`server_name`].
    pub servers: Vec<ServerAddresses>,
    /// Where agents and pods reach the API of each server.
    pub endpoints: Vec<SocketAddr>,
}

impl StaticCluster {
    /// Opens or creates the CA in `pki_dir`. The cluster has the default network settings, and
    /// everybody reaches its servers at the same addresses.
    pub fn open(pki_dir: &Path, servers: Vec<ServerAddresses>) -> Result<Self> {
        Ok(Self {
            ca: LocalCa::open(pki_dir)?,
            network: ClusterNetwork::default(),
            endpoints: servers.iter().map(|server| server.api).collect(),
            servers,
        })
    }

    /// Issues the certificate `CERT_NAME.crt`, and returns the arguments that run a server of this
    /// cluster. The caller adds [`server_flags`].
    pub fn server_command(&self, index: usize, cert_name: &str) -> Result<Vec<String>> {
        let name = server_name(index);
        let ip = self.endpoints[index].ip().to_string();
        let subject = Subject {
            user: format!("kontiki:{name}"),
            groups: vec![MASTERS_GROUP.into()],
            names: server_names(&self.network).chain([name, ip]).collect(),
        };
        let members = (self.servers.iter().enumerate())
            .map(|(index, server)| format!("{}=https://{}", server_name(index), server.peer));
        let mut urls = Vec::from_iter(self.servers.iter().map(ServerAddresses::api_url));
        // The server tries its own API first.
        urls.rotate_left(index);
        let mut command = vec![
            "server".into(),
            flag("initial-cluster", join_list(members)),
            flag("api-servers", urls.join(",")),
            // Version 0.4.0 would serve plaintext without it.
            "--client-tls".into(),
        ];
        command.extend(self.tls_flags(cert_name, &subject)?);
        Ok(command)
    }

    /// Returns the server flag that lets pods reach the API through the `kubernetes` Service.
    pub fn endpoints_flag(&self) -> String {
        flag("api-endpoints", join_list(&self.endpoints))
    }

    /// Issues the certificate `CERT_NAME.crt`, and returns the arguments that run an agent of this
    /// cluster. The caller adds [`agent_flags`].
    pub fn agent_command(&self, node: &str, ip: IpAddr, cert_name: &str) -> Result<Vec<String>> {
        let subject = Subject {
            user: format!("system:node:{node}"),
            groups: vec!["system:nodes".into()],
            names: vec![node.to_owned(), ip.to_string()],
        };
        let urls = self.endpoints.iter().map(|api| format!("https://{api}"));
        let mut command = vec!["agent".into(), flag("servers", join_list(urls))];
        command.extend(self.tls_flags(cert_name, &subject)?);
        Ok(command)
    }

    fn tls_flags(&self, cert_name: &str, subject: &Subject) -> Result<[String; 3]> {
        let files = self.ca.issue(cert_name, subject)?;
        Ok([
            flag("ca", self.ca.ca_cert().display()),
            flag("cert", files.cert.display()),
            flag("key", files.key.display()),
        ])
    }
}
