//! Resolves the host names of webhooks and other external servers with the system's resolver.
//!
//! A resolver that hangs blocks one thread for each name, however many requests wait for it.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;

use crate::util::blocking::BlockingCalls;

type Lookup = Result<Vec<SocketAddr>, Arc<io::Error>>;

#[derive(Clone, Debug, Default)]
pub(super) struct Resolver(Arc<BlockingCalls<Lookup>>);

impl Resolver {
    pub(super) async fn lookup(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        if let Ok(ip) = host.parse::<IpAddr>() {
            return Ok(vec![SocketAddr::new(ip, port)]);
        }
        let name = host.to_owned();
        let lookup = move || Ok((name, 0).to_socket_addrs()?.collect());
        let addresses = self.0.run(host, lookup).await;
        let addresses = addresses.map_err(io::Error::other)?;
        let mut addresses = addresses.map_err(|error| io::Error::other(describe(&error)))?;
        addresses
            .iter_mut()
            .for_each(|address| address.set_port(port));
        Ok(addresses)
    }
}

/// Returns the reason of a failed lookup, in Go's words if the name does not exist. The standard
/// library exposes only the C library's message.
fn describe(error: &io::Error) -> String {
    const NOT_FOUND: [&str; 4] = [
        "Name or service not known",
        "No address associated with hostname",
        "Name does not resolve",
        "Name has no usable address",
    ];
    let message = error.to_string();
    let reason = message.trim_start_matches("failed to lookup address information: ");
    if NOT_FOUND.contains(&reason) {
        "no such host".into()
    } else {
        reason.into()
    }
}

impl reqwest::dns::Resolve for Resolver {
    fn resolve(&self, name: reqwest::dns::Name) -> reqwest::dns::Resolving {
        let resolver = self.clone();
        Box::pin(async move {
            // The client replaces port 0 by that of the URL.
            let addresses = resolver.lookup(name.as_str(), 0).await?;
            Ok(Box::new(addresses.into_iter()) as reqwest::dns::Addrs)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn unknown_name_has_the_error_of_go() {
        // The C library rejects an empty name without a query.
        let error = Resolver::default().lookup("", 443).await.unwrap_err();
        assert_eq!(error.to_string(), "no such host");
    }

    #[tokio::test]
    async fn names_and_addresses_resolve_with_the_port() {
        for host in ["localhost", "127.0.0.1"] {
            let addresses = Resolver::default().lookup(host, 443).await.unwrap();
            assert!(addresses.contains(&([127, 0, 0, 1], 443).into()), "{host}");
        }
    }
}
