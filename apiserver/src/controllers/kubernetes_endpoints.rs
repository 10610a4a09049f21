//! The endpoints of the `kubernetes` Service, through which pods reach the API. Only the servers
//! that can serve requests are listed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_machinery::cidr::IpFamily;
use kontiki_tree::{Value, json};
use tokio::net::TcpStream;
use tokio::sync::watch;

/// A server is removed from the endpoints after this many consecutive failed probes.
const MAX_MISSED_PROBES: u32 = 2;
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of EndpointSlices that may exist from earlier runs. Servers that share an IP have
/// different ports, and each port needs its own slice.
const MAX_SLICES: usize = 9;

/// What the servers' reports say about one advertised address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum EndpointState {
    /// The address is listed even if the leader cannot connect to it, because pods take other paths.
    Serving,
    /// The address is listed if the leader can connect to it.
    #[default]
    Unknown,
    /// The address is left out, although its kernel may accept connections.
    NotServing,
}

/// The [`EndpointState`] of every address.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EndpointStates {
    pub known: BTreeMap<SocketAddr, EndpointState>,
    /// The state of the addresses that are not in `known`.
    pub others: EndpointState,
}

impl EndpointStates {
    pub fn of(&self, address: SocketAddr) -> EndpointState {
        self.known.get(&address).copied().unwrap_or(self.others)
    }

    /// Returns the `servers` to list or, if none qualifies, the `reachable` ones.
    pub fn select(&self, servers: &[SocketAddr], reachable: Vec<SocketAddr>) -> Vec<SocketAddr> {
        let mut listed = servers.to_vec();
        listed.retain(|server| match self.of(*server) {
            EndpointState::Serving => true,
            EndpointState::Unknown => reachable.contains(server),
            EndpointState::NotServing => false,
        });
        if listed.is_empty() { reachable } else { listed }
    }
}

/// The current addresses of all API servers.
#[derive(Debug)]
pub(crate) struct ServerAddresses {
    all: watch::Sender<Vec<SocketAddr>>,
    states: watch::Sender<EndpointStates>,
}

impl From<Vec<SocketAddr>> for ServerAddresses {
    fn from(servers: Vec<SocketAddr>) -> Self {
        Self {
            all: watch::Sender::new(servers),
            states: watch::Sender::default(),
        }
    }
}

impl ServerAddresses {
    pub(crate) fn get(&self) -> Vec<SocketAddr> {
        self.all.borrow().clone()
    }

    pub(crate) fn set(&self, servers: Vec<SocketAddr>) {
        self.all.send_replace(servers);
    }

    pub(crate) fn set_states(&self, states: EndpointStates) {
        self.states.send_replace(states);
    }

    pub(crate) fn states(&self) -> EndpointStates {
        self.states.borrow().clone()
    }
}

/// The desired state of the Endpoints object or of one EndpointSlice.
pub(crate) struct EndpointsObject {
    /// Group and plural.
    pub(crate) resource: (&'static str, &'static str),
    /// The top-level fields that hold the addresses and ports.
    pub(crate) fields: &'static [&'static str],
    pub(crate) object: Value,
}

/// Returns the first server's port. Usually all servers use the same port.
pub(crate) fn target_port(servers: &[SocketAddr]) -> u16 {
    servers.first().map_or(6_443, SocketAddr::port)
}

/// Groups the IPs of the reachable servers by port, in the order of `servers`. Omits loopback and
/// unspecified addresses, which Endpoints must not contain.
fn group_by_port(servers: &[SocketAddr], reachable: &[SocketAddr]) -> Vec<(u16, Vec<String>)> {
    let mut groups = vec![(target_port(servers), Vec::new())];
    for server in servers {
        if groups.iter().all(|(port, _)| *port != server.port()) {
            groups.push((server.port(), Vec::new()));
        }
    }
    for (port, ips) in &mut groups {
        let on_port = reachable
            .iter()
            .filter(|server| server.port() == *port)
            .map(SocketAddr::ip);
        *ips = on_port
            .filter(|ip| !ip.is_loopback() && !ip.is_unspecified())
            .map(|ip| ip.to_string())
            .collect();
        ips.sort();
        ips.dedup();
    }
    groups
}

fn slice_name(n: usize) -> String {
    if n == 0 {
        "kubernetes".into()
    } else {
        format!("kubernetes-{}", n + 1)
    }
}

/// Returns the names of the EndpointSlices that these servers do not need.
pub(crate) fn unused_slice_names(servers: &[SocketAddr]) -> impl Iterator<Item = String> {
    (group_by_port(servers, &[]).len()..MAX_SLICES).map(slice_name)
}

/// Builds the Endpoints object and the EndpointSlices that list the `reachable` servers with an
/// address in the Service's `family`.
pub(crate) fn endpoints_objects(
    servers: &[SocketAddr],
    reachable: &[SocketAddr],
    family: IpFamily,
) -> Vec<EndpointsObject> {
    let mut reachable = reachable.to_vec();
    reachable.retain(|server| IpFamily::of(server.ip()) == family);
    let groups = group_by_port(servers, &reachable);
    let ports = |port: u16| json!([{"name": "https", "port": port, "protocol": "TCP"}]);
    let subsets = groups
        .iter()
        .filter(|(_, ips)| !ips.is_empty())
        .map(|(port, ips)| {
            let addresses: Vec<Value> = ips.iter().map(|ip| json!({"ip": ip})).collect();
            json!({"addresses": addresses, "ports": ports(*port)})
        });
    let endpoints = json!({
        "apiVersion": "v1",
        "kind": "Endpoints",
        "metadata": {
            "name": "kubernetes",
            "namespace": "default",
            "labels": { "endpointslice.kubernetes.io/skip-mirror": "true" },
        },
        "subsets": subsets.collect::<Vec<_>>(),
    });
    let mut objects = vec![EndpointsObject {
        resource: ("", "endpoints"),
        fields: &["subsets"],
        object: endpoints,
    }];
    for (n, (port, ips)) in groups.iter().enumerate() {
        let endpoints: Vec<Value> = ips
            .iter()
            .map(|ip| json!({"addresses": [ip], "conditions": {"ready": true}}))
            .collect();
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {
                "name": slice_name(n),
                "namespace": "default",
                "labels": { "kubernetes.io/service-name": "kubernetes" },
            },
            "addressType": family.name(),
            "endpoints": endpoints,
            "ports": ports(*port),
        });
        objects.push(EndpointsObject {
            resource: ("discovery.k8s.io", "endpointslices"),
            fields: &["ports", "endpoints"],
            object: slice,
        });
    }
    objects
}

/// Probes the API servers by opening TCP connections.
#[derive(Debug, Default)]
pub(crate) struct ServerProber {
    missed: BTreeMap<SocketAddr, u32>,
}

impl ServerProber {
    /// Probes all servers and returns the reachable ones. If none is reachable, assumes that this
    /// server is the isolated one, and returns all of them.
    pub(crate) async fn probe(
        &mut self,
        env: &Arc<dyn Env>,
        servers: &[SocketAddr],
    ) -> Vec<SocketAddr> {
        self.missed.retain(|server, _| servers.contains(server));
        let probes = futures::future::join_all(servers.iter().map(|server| async move {
            tokio::select! {
                stream = TcpStream::connect(server) => stream.is_ok(),
                () = env.sleep(PROBE_TIMEOUT) => false,
            }
        }));
        for (server, succeeded) in servers.iter().zip(probes.await) {
            // A new leader must not bring back a server that its predecessor has removed.
            let missed = self.missed.entry(*server).or_insert(MAX_MISSED_PROBES);
            *missed = if succeeded {
                0
            } else {
                missed.saturating_add(1)
            };
        }
        let reachable: Vec<_> = servers
            .iter()
            .copied()
            .filter(|server| self.missed[server] < MAX_MISSED_PROBES)
            .collect();
        if reachable.is_empty() {
            servers.to_vec()
        } else {
            reachable
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::env::SystemEnv;

    use super::*;

    fn addrs(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    /// Summarizes the Endpoints subsets and the EndpointSlices as `port:address count`.
    fn summarize(servers: &[SocketAddr], reachable: &[SocketAddr]) -> Vec<String> {
        let objects = endpoints_objects(servers, reachable, IpFamily::V4);
        let describe =
            |part: &Value, port: &Value| format!("{port}:{}", part.as_array().map_or(0, Vec::len));
        let subsets = objects[0].object["subsets"]
            .as_array()
            .unwrap()
            .iter()
            .map(|s| describe(&s["addresses"], &s["ports"][0]["port"]));
        let slices = objects[1..].iter().map(|s| {
            format!(
                "{} {}",
                s.object["metadata"]["name"].as_str().unwrap(),
                describe(&s.object["endpoints"], &s.object["ports"][0]["port"])
            )
        });
        subsets.chain(slices).collect()
    }

    #[test]
    fn endpoints_list_only_addresses_that_pods_can_reach() {
        let servers = addrs(&["127.0.0.1:6443", "10.0.0.2:6443", "10.0.0.1:6443"]);
        assert_eq!(
            summarize(&servers, &servers),
            ["6443:2", "kubernetes 6443:2"]
        );
        assert_eq!(summarize(&servers, &servers[..1]), ["kubernetes 6443:0"]);
        let one_machine = addrs(&["10.0.0.1:1", "10.0.0.1:2", "10.0.0.1:3"]);
        assert_eq!(
            summarize(&one_machine, &one_machine[1..]),
            [
                "2:1",
                "3:1",
                "kubernetes 1:0",
                "kubernetes-2 2:1",
                "kubernetes-3 3:1"
            ]
        );
        assert_eq!(
            unused_slice_names(&one_machine).next().as_deref(),
            Some("kubernetes-4")
        );
        assert_eq!(summarize(&[], &[]), ["kubernetes 6443:0"]);
    }

    #[test]
    fn probes_decide_only_where_reports_do_not_and_the_list_is_never_empty() {
        use EndpointState::{NotServing, Serving, Unknown};
        let servers = addrs(&["10.0.0.1:6443", "10.0.0.2:6443", "10.0.0.3:6443"]);
        let select = |states: [EndpointState; 2], others, reachable: &[SocketAddr]| {
            let known = servers.iter().copied().zip(states).collect();
            EndpointStates { known, others }.select(&servers, reachable.to_vec())
        };
        let states = [NotServing, Serving];
        assert_eq!(select(states, Unknown, &servers), servers[1..]);
        assert_eq!(select(states, Unknown, &servers[..1]), servers[1..2]);
        assert_eq!(select(states, NotServing, &servers), servers[1..2]);
        assert_eq!(
            select([NotServing; 2], Unknown, &servers[..1]),
            servers[..1]
        );
    }

    #[tokio::test]
    async fn unreachable_server_is_removed_until_it_recovers() {
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let listen = |addr: &str| std::net::TcpListener::bind(addr).unwrap();
        let healthy = listen("127.0.0.1:0");
        let failing = listen("127.0.0.1:0");
        let servers = [healthy.local_addr().unwrap(), failing.local_addr().unwrap()];
        let mut prober = ServerProber::default();
        assert_eq!(prober.probe(&env, &servers).await, servers);
        drop(failing);
        assert_eq!(
            prober.probe(&env, &servers).await,
            servers,
            "one failed probe is tolerated"
        );
        assert_eq!(prober.probe(&env, &servers).await, servers[..1]);
        assert_eq!(
            ServerProber::default().probe(&env, &servers).await,
            servers[..1],
            "a server that has never answered gets no second chance"
        );
        let _recovered = listen(&servers[1].to_string());
        assert_eq!(prober.probe(&env, &servers).await, servers);
        assert_eq!(
            ServerProber::default()
                .probe(&env, &addrs(&["127.0.0.1:1"]))
                .await
                .len(),
            1,
            "all servers are kept if none is reachable"
        );
    }
}
