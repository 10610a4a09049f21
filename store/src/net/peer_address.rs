//! Compares the address of a connecting peer with its certificate, as etcd does. One CA often signs
//! both members and clients, and a client's certificate must not make any host a member.

use std::io::{Error, ErrorKind, Result};
use std::net::IpAddr;
use std::time::Duration;

use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use tokio::net::lookup_host;
use tokio::task::spawn_blocking;
use tokio::time::timeout;
use x509_parser::extensions::GeneralName;

/// Shorter than the timeout of the handshake, so that the refusal is logged with its cause.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(4);

/// Succeeds if the certificate has no DNS names and IP addresses, or one that stands for `address`.
pub(super) async fn check(cert: &[u8], address: IpAddr) -> Result<()> {
    let address = address.to_canonical();
    let names = alternative_names(cert)?;
    if names.is_empty() || names.iter().any(|name| name.parse() == Ok(address)) {
        return Ok(());
    }
    let hosts = names.iter().filter(|name| name.parse::<IpAddr>().is_err());
    let hosts = Vec::from_iter(hosts.map(String::as_str));
    if timeout(LOOKUP_TIMEOUT, has_name(address, &hosts)).await == Ok(true) {
        return Ok(());
    }
    let message = format!(
        "the peer connects from {address}, but its certificate is for {}: add the address to it, \
         check DNS, or set --peer-skip-client-san-verification",
        names.join(", ")
    );
    Err(Error::new(ErrorKind::PermissionDenied, message))
}

fn alternative_names(cert: &[u8]) -> Result<Vec<String>> {
    let (_, cert) = x509_parser::parse_x509_certificate(cert).map_err(Error::other)?;
    let extension = cert.subject_alternative_name().map_err(Error::other)?;
    let names = extension.iter().flat_map(|e| &e.value.general_names);
    let text = |name: &GeneralName<'_>| match *name {
        GeneralName::DNSName(name) => Some(name.to_owned()),
        GeneralName::IPAddress(octets) => {
            let v4 = <[u8; 4]>::try_from(octets).map(IpAddr::from);
            let ip = v4.or_else(|_| <[u8; 16]>::try_from(octets).map(IpAddr::from));
            ip.ok().map(|ip| ip.to_canonical().to_string())
        }
        _ => None,
    };
    Ok(names.filter_map(text).collect())
}

/// A name that cannot be resolved does not match. A wildcard needs a reverse lookup.
async fn has_name(address: IpAddr, hosts: &[&str]) -> bool {
    let forward = |host: String| async move {
        let found = lookup_host((host, 0)).await;
        found.is_ok_and(|mut found| found.any(|found| found.ip().to_canonical() == address))
    };
    let reverse = async {
        let found = spawn_blocking(move || dns_lookup::lookup_addr(&address)).await;
        let Ok(Ok(found)) = found else { return false };
        hosts.iter().any(|host| match host.strip_prefix('*') {
            Some(domain) => found.ends_with(domain),
            None => found == *host,
        })
    };
    let lookups = FuturesUnordered::new();
    for host in hosts.iter().filter(|host| !host.starts_with('*')) {
        lookups.push(forward((*host).to_owned()).boxed());
    }
    if !hosts.is_empty() {
        lookups.push(reverse.boxed());
    }
    lookups.any(std::future::ready).await
}
