//! The servers behind the Service `kubernetes`, through which pods find the API: those that answer.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use kontiki_base::env::Env;
use serde_json::{Value, json};
use tokio::net::TcpStream;

/// A server that has not answered so many times in a row is left out.
const MISSES: u32 = 2;
/// So long may an answer take.
const PATIENCE: Duration = Duration::from_secs(1);
/// Servers on one address have different ports, and each port needs a slice of its own. So many may there have been.
const MOST_SLICES: usize = 9;

/// The addresses of all servers, which come and go.
#[derive(Debug)]
pub(crate) struct Addresses(Mutex<Vec<SocketAddr>>);

impl From<Vec<SocketAddr>> for Addresses {
    fn from(all: Vec<SocketAddr>) -> Self {
        Self(Mutex::new(all))
    }
}

impl Addresses {
    pub(crate) fn now(&self) -> Vec<SocketAddr> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).clone()
    }

    pub(crate) fn set(&self, all: Vec<SocketAddr>) {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = all;
    }
}

/// An object that leads to the servers.
pub(crate) struct Sign {
    /// Group and plural.
    pub(crate) resource: (&'static str, &'static str),
    /// What in it says where they are.
    pub(crate) fields: &'static [&'static str],
    pub(crate) object: Value,
}

/// The port of the first server: that of all of them, mostly.
pub(crate) fn port(all: &[SocketAddr]) -> u16 {
    all.first().map_or(6_443, SocketAddr::port)
}

/// Ports in the order of the servers, each with the addresses that pods can reach: an Endpoints object must not name loopback ones.
fn by_port(all: &[SocketAddr], living: &[SocketAddr]) -> Vec<(u16, Vec<String>)> {
    let mut groups = vec![(port(all), Vec::new())];
    for server in all {
        if groups.iter().all(|(port, _)| *port != server.port()) {
            groups.push((server.port(), Vec::new()));
        }
    }
    for (port, ips) in &mut groups {
        let here = living.iter().filter(|server| server.port() == *port).map(SocketAddr::ip);
        *ips = here.filter(|ip| !ip.is_loopback() && !ip.is_unspecified()).map(|ip| ip.to_string()).collect();
        ips.sort();
        ips.dedup();
    }
    groups
}

fn slice_name(n: usize) -> String {
    if n == 0 { "kubernetes".into() } else { format!("kubernetes-{}", n + 1) }
}

/// The names of slices that more servers would need.
pub(crate) fn spare_slices(all: &[SocketAddr]) -> impl Iterator<Item = String> {
    (by_port(all, &[]).len()..MOST_SLICES).map(slice_name)
}

/// What leads to the living ones of all servers.
pub(crate) fn signs(all: &[SocketAddr], living: &[SocketAddr]) -> Vec<Sign> {
    let groups = by_port(all, living);
    let ports = |port: u16| json!([{"name": "https", "port": port, "protocol": "TCP"}]);
    let subsets = groups.iter().filter(|(_, ips)| !ips.is_empty()).map(|(port, ips)| {
        let addresses: Vec<Value> = ips.iter().map(|ip| json!({"ip": ip})).collect();
        json!({"addresses": addresses, "ports": ports(*port)})
    });
    let endpoints = json!({
        "apiVersion": "v1",
        "kind": "Endpoints",
        "metadata": {"name": "kubernetes", "namespace": "default", "labels": {"endpointslice.kubernetes.io/skip-mirror": "true"}},
        "subsets": subsets.collect::<Vec<_>>(),
    });
    let mut signs = vec![Sign { resource: ("", "endpoints"), fields: &["subsets"], object: endpoints }];
    for (n, (port, ips)) in groups.iter().enumerate() {
        let endpoints: Vec<Value> = ips.iter().map(|ip| json!({"addresses": [ip], "conditions": {"ready": true}})).collect();
        let slice = json!({
            "apiVersion": "discovery.k8s.io/v1",
            "kind": "EndpointSlice",
            "metadata": {"name": slice_name(n), "namespace": "default", "labels": {"kubernetes.io/service-name": "kubernetes"}},
            "addressType": "IPv4",
            "endpoints": endpoints,
            "ports": ports(*port),
        });
        signs.push(Sign { resource: ("discovery.k8s.io", "endpointslices"), fields: &["ports", "endpoints"], object: slice });
    }
    signs
}

/// Asks servers whether they are there.
#[derive(Debug, Default)]
pub(crate) struct Roll {
    missed: BTreeMap<SocketAddr, u32>,
}

impl Roll {
    /// Those that are. If none answers it is the asker who is alone: then it is all of them.
    pub(crate) async fn call(&mut self, env: &Arc<dyn Env>, all: &[SocketAddr]) -> Vec<SocketAddr> {
        self.missed.retain(|server, _| all.contains(server));
        let answers = futures::future::join_all(all.iter().map(|server| async move {
            tokio::select! {
                stream = TcpStream::connect(server) => stream.is_ok(),
                () = env.sleep(PATIENCE) => false,
            }
        }));
        for (server, answered) in all.iter().zip(answers.await) {
            let missed = self.missed.entry(*server).or_default();
            *missed = if answered { 0 } else { missed.saturating_add(1) };
        }
        let living: Vec<_> = all.iter().copied().filter(|server| self.missed[server] < MISSES).collect();
        if living.is_empty() { all.to_vec() } else { living }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kontiki_proto::env::SystemEnv;

    fn at(texts: &[&str]) -> Vec<SocketAddr> {
        texts.iter().map(|text| text.parse().unwrap()).collect()
    }

    /// What the slices and the Endpoints object say.
    fn told(all: &[SocketAddr], living: &[SocketAddr]) -> Vec<String> {
        let signs = signs(all, living);
        let text = |part: &Value, port: &Value| format!("{port}:{}", part.as_array().map_or(0, Vec::len));
        let subsets = signs[0].object["subsets"].as_array().unwrap().iter().map(|s| text(&s["addresses"], &s["ports"][0]["port"]));
        let slices = signs[1..].iter().map(|s| {
            format!("{} {}", s.object["metadata"]["name"].as_str().unwrap(), text(&s.object["endpoints"], &s.object["ports"][0]["port"]))
        });
        subsets.chain(slices).collect()
    }

    #[test]
    fn signs_lead_to_what_pods_can_reach() {
        let all = at(&["127.0.0.1:6443", "10.0.0.2:6443", "10.0.0.1:6443"]);
        assert_eq!(told(&all, &all), ["6443:2", "kubernetes 6443:2"]);
        assert_eq!(told(&all, &all[..1]), ["kubernetes 6443:0"]);
        let one_machine = at(&["10.0.0.1:1", "10.0.0.1:2", "10.0.0.1:3"]);
        assert_eq!(told(&one_machine, &one_machine[1..]), ["2:1", "3:1", "kubernetes 1:0", "kubernetes-2 2:1", "kubernetes-3 3:1"]);
        assert_eq!(spare_slices(&one_machine).next().as_deref(), Some("kubernetes-4"));
        assert_eq!(told(&[], &[]), ["kubernetes 6443:0"]);
    }

    #[tokio::test]
    async fn a_server_that_is_gone_is_left_out_and_comes_back() {
        let env: Arc<dyn Env> = Arc::new(SystemEnv::new());
        let listen = |at: &str| std::net::TcpListener::bind(at).unwrap();
        let (stays, goes) = (listen("127.0.0.1:0"), listen("127.0.0.1:0"));
        let all = [stays.local_addr().unwrap(), goes.local_addr().unwrap()];
        let mut roll = Roll::default();
        assert_eq!(roll.call(&env, &all).await, all);
        drop(goes);
        assert_eq!(roll.call(&env, &all).await, all, "once is nothing");
        assert_eq!(roll.call(&env, &all).await, all[..1]);
        let _back = listen(&all[1].to_string());
        assert_eq!(roll.call(&env, &all).await, all);
        assert_eq!(Roll::default().call(&env, &at(&["127.0.0.1:1"])).await.len(), 1, "nobody answers");
    }
}
