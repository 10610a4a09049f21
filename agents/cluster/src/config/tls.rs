//! The TLS flags that `kontiki server` and `kontiki agent` share.

use std::path::PathBuf;

use anyhow::Result;
use clap::Args;
use kontiki_client::ApiConfig as ClientConfig;

use crate::host::files::read_file;

use super::heading;

/// The TLS flags of a server or an agent.
#[derive(Debug, Args)]
pub struct TlsArgs {
    /// Run as set up by `install`: use the automatically renewed certificates in the data
    /// directory, and discover the servers from the cluster
    #[arg(long, conflicts_with_all = ["ca", "cert", "key"], help_heading = heading::CERTIFICATES)]
    pub installed: bool,

    /// CA certificate of the cluster (PEM)
    #[arg(
        long,
        value_name = "FILE",
        required = false,
        required_unless_present = "installed",
        default_value_if("installed", "true", "-")
    )]
    #[arg(help_heading = heading::CERTIFICATES)]
    pub ca: PathBuf,

    /// Certificate of this process (PEM), used both for serving and as a client certificate
    #[arg(
        long,
        value_name = "FILE",
        required = false,
        required_unless_present = "installed",
        default_value_if("installed", "true", "-")
    )]
    #[arg(help_heading = heading::CERTIFICATES)]
    pub cert: PathBuf,

    /// Private key for --cert (PEM)
    #[arg(
        long,
        value_name = "FILE",
        required = false,
        required_unless_present = "installed",
        default_value_if("installed", "true", "-")
    )]
    #[arg(help_heading = heading::CERTIFICATES)]
    pub key: PathBuf,
}

/// Builds an API client configuration for `endpoints` from the files in the TLS flags.
pub fn load_client_config(tls: &TlsArgs, endpoints: Vec<String>) -> Result<ClientConfig> {
    Ok(ClientConfig {
        endpoints,
        ca_pem: read_file(&tls.ca)?,
        cert_pem: read_file(&tls.cert)?,
        key_pem: read_file(&tls.key)?,
        transport: None,
    })
}
