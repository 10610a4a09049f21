//! The command line of each process of the cluster, and the certificates that it needs.

use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

use anyhow::{Context as _, Result};

use super::layout::{Layout, Node, Server, State};
use super::pool::Spare;
use super::server_ip;
use super::supervise::Spec;
use crate::pki::{Authority, Files, SERVER_NAMES, Subject};
use crate::testbed::Testbed;

/// The certificates of a cluster.
pub(crate) struct Identities {
    /// Who signed them.
    pub(crate) authority: Authority,
    /// For people: may do everything.
    pub(crate) admin: Files,
}

impl Identities {
    /// Opens the authority, and makes the administrator's certificate.
    pub(crate) fn issue(layout: &Layout, _state: &State) -> Result<Self> {
        let authority = Authority::open(&layout.pki())?;
        let admin = Subject { user: "kontiki-admin".into(), groups: vec!["system:masters".into()], names: vec![] };
        let admin = authority.issue("admin", &admin)?;
        Ok(Self { authority, admin })
    }
}

/// All processes, servers first.
pub(crate) fn specs(
    layout: &Layout,
    state: &State,
    ids: &Identities,
    testbed: Option<&Testbed>,
    otlp_endpoint: Option<&str>,
) -> Result<Vec<Spec>> {
    let program = program(otlp_endpoint)?;
    let host = server_ip(testbed);
    let mut specs = Vec::new();
    for server in &state.servers {
        specs.push(server_spec(layout, state, ids, server, &program, host)?);
    }
    for (index, node) in state.nodes.iter().enumerate() {
        specs.push(node_spec(layout, state, ids, node, &program, host, testbed.map(|t| (t, index)))?);
    }
    Ok(specs)
}

/// The nodes that can be added, up to `most` in all.
pub(super) fn spares(
    layout: &Layout,
    state: &State,
    ids: &Identities,
    testbed: Option<&Testbed>,
    otlp_endpoint: Option<&str>,
    most: usize,
) -> Result<Vec<Spare>> {
    let (program, host) = (program(otlp_endpoint)?, server_ip(testbed));
    let spare = |(index, mut node): (usize, Node)| {
        // Simulated nodes share this machine's ports, and one that is free now may be taken when the node comes.
        node.port = if testbed.is_some() { node.port } else { 0 };
        Ok(Spare { index, agent: node_spec(layout, state, ids, &node, &program, host, testbed.map(|t| (t, index)))?, node })
    };
    State::plan(0, most, &state.runtime)?.nodes.into_iter().enumerate().skip(state.nodes.len()).map(spare).collect()
}

/// How every command line begins.
fn program(otlp_endpoint: Option<&str>) -> Result<Vec<String>> {
    let program = std::env::current_exe().context("cannot find this program")?;
    let mut program = vec![program.to_str().context("the path of this program is not UTF-8")?.to_owned()];
    program.extend(otlp_endpoint.map(|url| format!("--otlp-endpoint={url}")));
    Ok(program)
}

fn list<'a>(items: impl Iterator<Item = String> + 'a) -> String {
    items.collect::<Vec<_>>().join(",")
}

fn text(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn server_spec(layout: &Layout, state: &State, ids: &Identities, server: &Server, program: &[String], host: IpAddr) -> Result<Spec> {
    let names = SERVER_NAMES.iter().map(|name| (*name).to_owned()).chain([server.name.clone(), host.to_string()]);
    let subject = Subject { user: format!("kontiki:{}", server.name), groups: vec!["system:masters".into()], names: names.collect() };
    // Certificates are kept, and the address is another one when nodes become real or their network was taken: each has its own.
    let files = ids.authority.issue(&format!("{}-{host}", server.name), &subject)?;
    // Nodes live in namespaces of their own: they reach the servers from outside this machine's loopback.
    let listen = if host.is_loopback() { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { IpAddr::V4(Ipv4Addr::UNSPECIFIED) };
    let mut command = program.to_vec();
    command.push("server".into());
    let mut flag = |name: &str, value: String| command.push(format!("--{name}={value}"));
    flag("name", server.name.clone());
    flag("data-dir", text(&layout.of(&server.name)));
    flag("listen-client", format!("127.0.0.1:{}", server.client));
    flag("listen-peer", format!("127.0.0.1:{}", server.peer));
    flag("initial-cluster", list(state.servers.iter().map(|s| format!("{}=https://127.0.0.1:{}", s.name, s.peer))));
    flag("listen-api", format!("{listen}:{}", server.api));
    flag("api-servers", list(state.servers.iter().map(|s| format!("https://127.0.0.1:{}", s.api))));
    flag("api-endpoints", list(state.servers.iter().map(|s| format!("{host}:{}", s.api))));
    // An authority of its own: what it signs opens the API, and not the store.
    let signer = Authority::open(&layout.pki().join("signer"))?.ca_cert();
    flag("cluster-signing-cert-file", text(&signer));
    flag("cluster-signing-key-file", text(&signer.with_extension("key")));
    flag("ca", text(&ids.authority.ca_cert()));
    flag("cert", text(&files.cert));
    flag("key", text(&files.key));
    Ok(Spec { name: server.name.clone(), command, log: layout.log(&server.name) })
}

fn node_spec(
    layout: &Layout,
    state: &State,
    ids: &Identities,
    node: &Node,
    program: &[String],
    host: IpAddr,
    testbed: Option<(&Testbed, usize)>,
) -> Result<Spec> {
    let ip = testbed.map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |(t, index)| t.place(index).ip);
    let subject = Subject {
        user: format!("system:node:{}", node.name),
        groups: vec!["system:nodes".into()],
        names: vec![node.name.clone(), ip.to_string()],
    };
    let files = ids.authority.issue(&format!("{}-{ip}", node.name), &subject)?;
    let mut command = program.to_vec();
    command.push("agent".into());
    let mut flag = |name: &str, value: String| command.push(format!("--{name}={value}"));
    flag("name", node.name.clone());
    flag("data-dir", text(&layout.of(&node.name)));
    flag("servers", list(state.servers.iter().map(|s| format!("https://{host}:{}", s.api))));
    flag("listen", format!("{ip}:{}", node.port));
    flag("node-ip", ip.to_string());
    flag("ca", text(&ids.authority.ca_cert()));
    flag("cert", text(&files.cert));
    flag("key", text(&files.key));
    if let Some((testbed, index)) = testbed {
        let node = testbed.place(index);
        flag("cri-socket", text(&node.cri_socket));
        flag("cgroup-parent", node.cgroup_parent.clone());
        crate::node_policy::for_development().for_each(|(name, value)| flag(name, value.into()));
        flag("pod-logs-dir", text(&node.pod_logs_dir()));
        command = node.enter(command);
    }
    Ok(Spec { name: node.name.clone(), command, log: layout.log(&node.name) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_server_at_another_address_has_another_certificate() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::open(dir.path()).unwrap();
        let state = State::plan(1, 0, "hollow").unwrap();
        let ids = Identities::issue(&layout, &state).unwrap();
        let program = ["kontiki".to_owned()];
        let certificate = |host: &str| {
            let spec = server_spec(&layout, &state, &ids, &state.servers[0], &program, host.parse().unwrap()).unwrap();
            spec.command.into_iter().find(|word| word.starts_with("--cert=")).unwrap()
        };
        let simulated = certificate("127.0.0.1");
        assert_ne!(simulated, certificate("10.240.3.254"));
        assert_eq!(simulated, certificate("127.0.0.1"));
    }
}
