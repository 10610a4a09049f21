//! The flags that the binary takes when it is invoked as `kube-apiserver`. The doc comments in this
//! file are the `--help` text.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kontiki_apiserver::{Scope, SecurityConfig, TlsConfig};
use kontiki_machinery::cidr::{IpFamily, IpNet};
use kontiki_registry::admission::node_port::NodePortRange;

use super::heading;
use super::network::parse_cidr;
use super::security::{SecurityArgs, with_standalone_help};
use crate::host::files::read_file;
use crate::pki::key_files::{read_blocks, read_private_key, read_public_keys};

pub const CONTROLLERS_VARIABLE: &str = "KONTIKI_ENVTEST_CONTROLLERS";
pub const NODES_VARIABLE: &str = "KONTIKI_ENVTEST_NODES";

/// The addresses of the simulated nodes are in one /24.
const MAX_NODES: u8 = 250;

fn parse_nodes(text: &str) -> Result<u8> {
    let count = text.parse::<u8>().ok().filter(|count| *count <= MAX_NODES);
    count.with_context(|| format!("{NODES_VARIABLE} must be a number from 0 to {MAX_NODES}"))
}

// envtest repeats a flag to which a suite has appended a value.
#[derive(Debug, Args)]
#[command(args_override_self = true, mut_args = with_standalone_help)]
pub struct KubeApiserverArgs {
    /// URLs of etcd or `kontiki store`, without TLS. No other API server may use that store
    #[arg(long, value_name = "LIST", value_delimiter = ',', required = true)]
    pub etcd_servers: Vec<String>,

    /// Controllers to run: garbage-collector, namespace, or all, which includes the scheduler and
    /// simulated nodes [default: none]
    #[arg(long, value_name = "LIST", value_delimiter = ',', env = CONTROLLERS_VARIABLE)]
    pub controllers: Vec<String>,

    /// Number of simulated nodes with --controllers=all [default: 1]
    #[arg(long, value_name = "N", env = NODES_VARIABLE, value_parser = parse_nodes)]
    pub nodes: Option<u8>,

    /// GATE=BOOL pairs. Gates cannot be switched, so each pair must agree with Kontiki's behavior
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub feature_gates: Vec<String>,

    /// GROUP/VERSION=BOOL pairs. Stable versions are always served, and the others never
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    pub runtime_config: Vec<String>,

    /// Must be true. Use Pod Security admission to forbid privileged containers
    #[arg(long, value_name = "BOOL", num_args = 0..=1, default_missing_value = "true")]
    allow_privileged: Option<bool>,

    /// Format of the audit log
    #[arg(long = "audit-log-format", value_name = "FORMAT", value_parser = ["json"])]
    _audit_log_format: Option<String>,

    /// Log verbosity. From 4, the log has debug messages
    #[arg(short = 'v', long = "v", value_name = "LEVEL", default_value_t = 0)]
    verbosity: u8,

    /// Address to listen on
    #[arg(long, value_name = "IP", default_value = "127.0.0.1", help_heading = heading::NETWORK)]
    bind_address: IpAddr,

    /// Port to listen on
    #[arg(long, value_name = "PORT", default_value_t = 6443, help_heading = heading::NETWORK)]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    secure_port: u16,

    /// Address of the `kubernetes` Service's endpoint [default: --bind-address]
    #[arg(long, value_name = "IP", help_heading = heading::NETWORK)]
    advertise_address: Option<IpAddr>,

    /// CIDR of Service addresses. For dual stack, one CIDR of each IP family
    #[arg(long, value_name = "LIST", default_value = "10.0.0.0/24")]
    #[arg(help_heading = heading::NETWORK)]
    service_cluster_ip_range: String,

    /// Ports that Services may use as node ports
    #[arg(long, value_name = "FIRST-LAST", default_value_t, help_heading = heading::NETWORK)]
    pub service_node_port_range: NodePortRange,

    /// Directory with the serving certificate apiserver.crt and its key apiserver.key
    #[arg(long, value_name = "DIR", default_value = "/var/run/kubernetes")]
    #[arg(help_heading = heading::CERTIFICATES)]
    cert_dir: PathBuf,

    /// Serving certificate to use instead of the one in --cert-dir
    #[arg(long, value_name = "FILE", requires = "tls_private_key_file")]
    #[arg(help_heading = heading::CERTIFICATES)]
    tls_cert_file: Option<PathBuf>,

    /// Private key for --tls-cert-file
    #[arg(long, value_name = "FILE", requires = "tls_cert_file")]
    #[arg(help_heading = heading::CERTIFICATES)]
    tls_private_key_file: Option<PathBuf>,

    /// CA bundle that verifies client certificates
    #[arg(long, value_name = "FILE", help_heading = heading::AUTHN)]
    client_ca_file: PathBuf,

    /// CSV file of static bearer tokens
    #[arg(long, value_name = "FILE", help_heading = heading::AUTHN)]
    pub token_auth_file: Option<PathBuf>,

    /// Issuer of service account tokens. If it is repeated, new tokens use the first
    #[arg(long, value_name = "URL", required = true, help_heading = heading::AUTHN)]
    pub service_account_issuer: Vec<String>,

    /// Keys or certificates that verify service account tokens. Can be repeated
    #[arg(long, value_name = "FILE", required = true, help_heading = heading::AUTHN)]
    service_account_key_file: Vec<PathBuf>,

    /// RSA, P-256 or P-384 private key that signs service account tokens
    #[arg(long, value_name = "FILE", help_heading = heading::AUTHN)]
    service_account_signing_key_file: PathBuf,

    #[command(flatten)]
    security: SecurityArgs,
}

impl KubeApiserverArgs {
    pub fn is_verbose(&self) -> bool {
        self.verbosity >= 4
    }

    pub fn listen_address(&self) -> SocketAddr {
        (self.bind_address, self.secure_port).into()
    }

    pub fn advertised_address(&self) -> SocketAddr {
        match self.advertise_address.unwrap_or(self.bind_address) {
            ip if ip.is_unspecified() => (Ipv4Addr::LOCALHOST, self.secure_port).into(),
            ip => (ip, self.secure_port).into(),
        }
    }

    pub fn service_cidrs(&self) -> Result<Vec<IpNet>> {
        let cidrs = self.service_cluster_ip_range.split(',').map(parse_cidr);
        let cidrs: Vec<_> = cidrs
            .collect::<Result<_>>()
            .context("invalid --service-cluster-ip-range")?;
        let families = Vec::from_iter(cidrs.iter().copied().map(IpFamily::of_cidr));
        ensure!(
            families.len() <= 2 && families.first() != families.get(1),
            "--service-cluster-ip-range takes at most one CIDR of each IP family"
        );
        Ok(cidrs)
    }

    /// Reads the TLS files. The certificate chain has no private key, so it can be published.
    pub fn load_tls(&self) -> Result<TlsConfig> {
        let path = |given: &Option<PathBuf>, default: &str| {
            given.clone().unwrap_or_else(|| self.cert_dir.join(default))
        };
        let chain = read_blocks(&path(&self.tls_cert_file, "apiserver.crt"), "CERTIFICATE")?;
        Ok(TlsConfig {
            cert_pem: pem::encode_many(&chain).into_bytes(),
            key_pem: read_file(&path(&self.tls_private_key_file, "apiserver.key"))?,
            client_ca_pem: read_file(&self.client_ca_file)?,
        })
    }

    /// Reads and validates the files of authentication, authorization, admission and auditing.
    pub async fn load_security(&self, scope: Scope) -> Result<SecurityConfig> {
        ensure!(
            self.allow_privileged != Some(false),
            "--allow-privileged=false is not supported: use Pod Security admission instead"
        );
        let mut security = self.security.load_standalone(scope).await?;
        let mut public_keys = Vec::new();
        for file in &self.service_account_key_file {
            public_keys.extend(read_public_keys(file)?);
        }
        let signing_key = read_private_key(&self.service_account_signing_key_file)?;
        security.set_token_keys(&signing_key.serialize_pem(), &public_keys)?;
        Ok(security)
    }
}
