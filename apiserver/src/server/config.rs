//! The API server's configuration. The binary builds it; nothing here reads the environment.

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;

use kontiki_base::env::Env;
use kontiki_base::kv::Kv;
use kontiki_machinery::cidr;

use super::security::SecurityConfig;
use super::tls::TlsConfig;
use crate::authn::credentials::StaticToken;
use crate::egress::tls::ClientIdentity;

/// Configuration for [`crate::ApiServer::start`].
pub struct ApiConfig {
    pub kv: Arc<dyn Kv>,
    /// Clock, tasks and randomness.
    pub env: Arc<dyn Env>,
    /// Address to listen on. Port 0 selects a free port.
    pub listen: SocketAddr,
    /// The serving certificate and the client CAs.
    pub tls: TlsConfig,
    /// Client certificate for connections to node agents. Without it, `pods/log` returns 501.
    pub node_client: Option<ClientIdentity>,
    /// Range from which the cluster IPs of Services are allocated.
    pub service_cidr: ServiceCidr,
    /// Addresses at which clients in the cluster reach the API servers. They become the endpoints
    /// of the `kubernetes` Service.
    pub advertise: Vec<SocketAddr>,
    /// Static bearer tokens and their users.
    pub tokens: Vec<StaticToken>,
    /// Issuer URLs of service account tokens. New tokens use the first; tokens with any of them are
    /// accepted. If empty, Kubernetes' in-cluster name of the API is used.
    pub issuers: Vec<String>,
    /// Authentication providers, the CSR signer, flow control, audit logging and encryption at
    /// rest.
    pub security: SecurityConfig,
    /// Additional gRPC services on the same port, such as the node session. They find the
    /// [`crate::Caller`] in the request's extensions, and must do their own authorization.
    pub extra_routes: Option<axum::Router>,
    /// Appends the metrics of other parts of the process to `/metrics`.
    pub extra_metrics: Option<ExtraMetrics>,
    /// Additional `/readyz` checks for other parts of the process.
    pub extra_checks: Vec<ExtraCheck>,
    /// Name of this server in spans, audit IDs and leases.
    pub server_name: String,
}

impl fmt::Debug for ApiConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ApiConfig")
            .field("listen", &self.listen)
            .field("service_cidr", &self.service_cidr)
            .field("advertise", &self.advertise)
            .field("server_name", &self.server_name)
            .finish_non_exhaustive()
    }
}

/// Appends metrics in the OpenMetrics text format, without the `# EOF`. Their names must differ
/// from those of the API server's own metrics.
pub type ExtraMetrics = Arc<dyn Fn(&mut String) + Send + Sync>;

/// The reason why a health check failed. Anonymous users can read it.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{0}")]
pub struct CheckFailure(pub String);

/// A `/readyz` check: its name, and the function that runs it.
pub type ExtraCheck = (
    &'static str,
    Arc<dyn Fn() -> Result<(), CheckFailure> + Send + Sync>,
);

/// The IPv4 range of Service cluster IPs, such as `10.96.0.0/16`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ServiceCidr {
    base: u32,
    prefix: u8,
}

/// A string that is not a usable Service CIDR.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "invalid Service CIDR {0:?}: expected an IPv4 network with a prefix length of 12 to 30, such \
     as 10.96.0.0/16"
)]
pub struct InvalidServiceCidr(pub String);

impl Default for ServiceCidr {
    fn default() -> Self {
        Self {
            base: u32::from(std::net::Ipv4Addr::new(10, 96, 0, 0)),
            prefix: 16,
        }
    }
}

impl std::str::FromStr for ServiceCidr {
    type Err = InvalidServiceCidr;

    fn from_str(text: &str) -> Result<Self, InvalidServiceCidr> {
        let invalid = || InvalidServiceCidr(text.into());
        let network = cidr::parse_v4(text).map_err(|_| invalid())?;
        let prefix = network.prefix_len();
        if !(12..=30).contains(&prefix) {
            return Err(invalid());
        }
        Ok(Self {
            base: u32::from(network.network()),
            prefix,
        })
    }
}

impl fmt::Display for ServiceCidr {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}/{}", std::net::Ipv4Addr::from(self.base), self.prefix)
    }
}

impl ServiceCidr {
    /// Returns the number of usable addresses, which excludes the network and broadcast addresses.
    pub fn size(self) -> u32 {
        (1u32 << (32 - self.prefix)) - 2
    }

    /// Returns the `n`th usable address, counted from 0. The first belongs to the `kubernetes`
    /// Service.
    pub fn nth(self, n: u32) -> std::net::Ipv4Addr {
        std::net::Ipv4Addr::from(self.base + 1 + n % self.size())
    }

    /// Returns whether `addr` is a usable address of the range.
    pub fn contains(self, addr: std::net::Ipv4Addr) -> bool {
        let n = u32::from(addr);
        n > self.base && n - self.base <= self.size()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_cidr_is_parsed_and_bounded() {
        let cidr: ServiceCidr = "10.96.7.0/16".parse().unwrap();
        assert_eq!(cidr.to_string(), "10.96.0.0/16");
        assert_eq!(cidr, ServiceCidr::default());
        assert_eq!(cidr.nth(0).to_string(), "10.96.0.1");
        assert_eq!(cidr.nth(cidr.size() - 1).to_string(), "10.96.255.254");
        assert_eq!(cidr.nth(cidr.size()), cidr.nth(0));
        for (addr, inside) in [
            ("10.96.0.0", false),
            ("10.96.0.1", true),
            ("10.96.255.254", true),
            ("10.96.255.255", false),
            ("10.97.0.1", false),
        ] {
            assert_eq!(cidr.contains(addr.parse().unwrap()), inside, "{addr}");
        }
        for bad in [
            "",
            "10.96.0.0",
            "10.96.0.0/8",
            "10.96.0.0/31",
            "fd00::/112",
            "x/16",
        ] {
            assert_eq!(
                bad.parse::<ServiceCidr>(),
                Err(InvalidServiceCidr(bad.into()))
            );
        }
    }
}
