//! Resolves the host names of webhooks and other external servers with the system's resolver.
//!
//! A resolver that hangs blocks one thread for each name, however many requests wait for it, and a
//! few more for the name's probes.

use std::io;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs as _};
use std::sync::Arc;

use crate::util::blocking::BlockingCalls;

type Lookup = Result<Vec<SocketAddr>, Arc<io::Error>>;

/// How many lookups of one name the probes can have given up on. The C library retries every 5 s,
/// so with this many, one of them ends soon enough after a repair.
const MAX_PROBE_LOOKUPS: usize = 4;

#[derive(Clone, Debug, Default)]
pub(super) struct Resolver {
    for_requests: Arc<BlockingCalls<Lookup>>,
    for_probes: Arc<BlockingCalls<Lookup>>,
}

impl Resolver {
    /// Resolves `host`, or waits for its lookup that is in progress.
    pub(super) async fn lookup(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        resolve(&self.for_requests, host, host, port).await
    }

    /// Resolves `host` with a new lookup. A probe that joined an older one would find a slow
    /// resolver healthy if that lookup were about to end, and a repaired one broken. Servers would
    /// then disagree about a fault that they share.
    pub(super) async fn probe(&self, host: &str, port: u16) -> io::Result<Vec<SocketAddr>> {
        let mut keys = (0..MAX_PROBE_LOOKUPS).map(|slot| format!("{slot}/{host}"));
        match keys.find(|key| !self.for_probes.is_pending(key)) {
            Some(key) => resolve(&self.for_probes, &key, host, port).await,
            None => Err(io::Error::other("i/o timeout")),
        }
    }
}

async fn resolve(
    calls: &BlockingCalls<Lookup>,
    key: &str,
    host: &str,
    port: u16,
) -> io::Result<Vec<SocketAddr>> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(vec![SocketAddr::new(ip, port)]);
    }
    let name = host.to_owned();
    let lookup = move || Ok((name, 0).to_socket_addrs()?.collect());
    let addresses = calls.run(key, lookup).await.map_err(io::Error::other)?;
    let mut addresses = addresses.map_err(|error| io::Error::other(describe(&error)))?;
    addresses
        .iter_mut()
        .for_each(|address| address.set_port(port));
    Ok(addresses)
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
    use std::sync::mpsc;

    use futures::FutureExt as _;

    use super::*;

    /// Starts a lookup that finds no address, and ends when the result is dropped.
    fn hang(calls: &BlockingCalls<Lookup>, key: &str) -> mpsc::Sender<()> {
        let (release, released) = mpsc::channel();
        let lookup = move || Ok(released.iter().flat_map(|()| None).collect());
        assert!(calls.run(key, lookup).now_or_never().is_none());
        release
    }

    #[tokio::test]
    async fn probe_joins_no_older_lookup() {
        let resolver = Resolver::default();
        let _request = hang(&resolver.for_requests, "localhost");
        let hang_slot = |slot| hang(&resolver.for_probes, &format!("{slot}/localhost"));
        let _probes = Vec::from_iter((1..MAX_PROBE_LOOKUPS).map(hang_slot));
        assert!(!resolver.probe("localhost", 443).await.unwrap().is_empty());
        let _last = hang_slot(0);
        let error = resolver.probe("localhost", 443).await.unwrap_err();
        assert_eq!(error.to_string(), "i/o timeout");
    }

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
