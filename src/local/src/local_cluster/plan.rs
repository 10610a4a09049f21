//! Builds the command line of each process of the cluster, and issues the certificates that it
//! needs.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::Path;

use anyhow::{Context as _, Result};
use kontiki_cluster::config::network::{join_list, to_flags};
use kontiki_cluster::pki::leaf::CertFiles;
use kontiki_cluster::pki::local_ca::LocalCa;
use kontiki_cluster::pki::profile::{Subject, server_names};
use kontiki_machinery::cidr::IpFamily;

use super::layout::{Layout, Node, Sandbox, Server, State};
use super::node_pool::SpareNode;
use super::supervisor::ProcessSpec;
use crate::nodes::Testbed;

/// The cluster's CA and admin credentials.
pub(crate) struct Identities {
    pub(crate) ca: LocalCa,
    /// The client certificate for users, in `system:masters`.
    pub(crate) admin: CertFiles,
}

impl Identities {
    /// Opens or creates the CA, and issues the admin certificate.
    pub(crate) fn issue(layout: &Layout, _state: &State) -> Result<Self> {
        let ca = LocalCa::open(&layout.pki_dir())?;
        let admin = Subject {
            user: "kontiki-admin".into(),
            groups: vec!["system:masters".into()],
            names: vec![],
        };
        let admin = ca.issue("admin", &admin)?;
        Ok(Self { ca, admin })
    }
}

/// Returns the specs of all processes, servers first.
pub(crate) fn process_specs(
    layout: &Layout,
    state: &State,
    identities: &Identities,
    testbed: Option<&Testbed>,
    otlp_endpoint: Option<&str>,
) -> Result<Vec<ProcessSpec>> {
    let prefix = base_command(otlp_endpoint)?;
    let host = server_ip(testbed);
    let mut specs = Vec::new();
    for server in &state.servers {
        specs.push(server_spec(
            layout, state, identities, server, &prefix, host,
        )?);
    }
    for (index, node) in state.nodes.iter().enumerate() {
        specs.push(node_spec(
            layout,
            state,
            identities,
            node,
            &prefix,
            host,
            testbed.map(|t| (t, index)),
        )?);
    }
    Ok(specs)
}

/// Returns the nodes that the autoscaler can add, up to a cluster size of `max_nodes`.
pub(super) fn spare_nodes(
    layout: &Layout,
    state: &State,
    identities: &Identities,
    testbed: Option<&Testbed>,
    otlp_endpoint: Option<&str>,
    max_nodes: usize,
) -> Result<Vec<SpareNode>> {
    let prefix = base_command(otlp_endpoint)?;
    let host = server_ip(testbed);
    let spare = |(index, mut node): (usize, Node)| {
        // Simulated nodes share the host's ports, and a port that is free now may be in use when
        // the node is added.
        node.port = if testbed.is_some() { node.port } else { 0 };
        Ok(SpareNode {
            index,
            agent: node_spec(
                layout,
                state,
                identities,
                &node,
                &prefix,
                host,
                testbed.map(|t| (t, index)),
            )?,
            node,
        })
    };
    State::plan(0, max_nodes, &state.runtime)?
        .nodes
        .into_iter()
        .enumerate()
        .skip(state.nodes.len())
        .map(spare)
        .collect()
}

/// Returns the start of every command line: this binary and the global flags.
fn base_command(otlp_endpoint: Option<&str>) -> Result<Vec<String>> {
    let prefix =
        std::env::current_exe().context("cannot determine the path of the kontiki binary")?;
    let mut prefix = vec![
        prefix
            .to_str()
            .context("the path of the kontiki binary is not valid UTF-8")?
            .to_owned(),
    ];
    prefix.extend(otlp_endpoint.map(|url| format!("--otlp-endpoint={url}")));
    Ok(prefix)
}

fn comma_separated<'a>(items: impl Iterator<Item = String> + 'a) -> String {
    items.collect::<Vec<_>>().join(",")
}

fn path_arg(path: &Path) -> String {
    path.to_string_lossy().into_owned()
}

fn server_spec(
    layout: &Layout,
    state: &State,
    identities: &Identities,
    server: &Server,
    prefix: &[String],
    host: IpAddr,
) -> Result<ProcessSpec> {
    let network = layout.network()?;
    let names = server_names(&network).chain([server.name.clone(), host.to_string()]);
    let subject = Subject {
        user: format!("kontiki:{}", server.name),
        groups: vec!["system:masters".into()],
        names: names.collect(),
    };
    // Certificates are reused across runs, but the address changes with the runtime or the subnet,
    // so each address gets its own certificate.
    let files = identities
        .ca
        .issue(&format!("{}-{host}", server.name), &subject)?;
    // Real nodes are in their own network namespaces and cannot reach the host's loopback.
    let listen = if host.is_loopback() {
        IpAddr::V4(Ipv4Addr::LOCALHOST)
    } else {
        IpFamily::of(host).unspecified()
    };
    let mut command = prefix.to_vec();
    command.extend(["server".into(), "--enable-experiments".into()]);
    let mut flag = |name: &str, value: String| command.push(format!("--{name}={value}"));
    flag("name", server.name.clone());
    flag("data-dir", path_arg(&layout.process_dir(&server.name)));
    flag("listen-client", format!("127.0.0.1:{}", server.client));
    flag("listen-peer", format!("127.0.0.1:{}", server.peer));
    flag(
        "initial-cluster",
        comma_separated(
            state
                .servers
                .iter()
                .map(|s| format!("{}={}", s.name, s.peer_url())),
        ),
    );
    flag(
        "listen-api",
        SocketAddr::new(listen, server.api).to_string(),
    );
    for (name, value) in to_flags(&network) {
        flag(name, value);
    }
    flag(
        "api-servers",
        comma_separated(
            state
                .servers
                .iter()
                .map(|s| format!("https://127.0.0.1:{}", s.api)),
        ),
    );
    flag(
        "api-endpoints",
        comma_separated(
            state
                .servers
                .iter()
                .map(|s| SocketAddr::new(host, s.api).to_string()),
        ),
    );
    // Sign CSRs with a separate CA, whose certificates are valid for the API but not for the store.
    let signer = LocalCa::open(&layout.pki_dir().join("signer"))?.ca_cert();
    flag("cluster-signing-cert-file", path_arg(&signer));
    flag(
        "cluster-signing-key-file",
        path_arg(&signer.with_extension("key")),
    );
    flag("ca", path_arg(&identities.ca.ca_cert()));
    flag("cert", path_arg(&files.cert));
    flag("key", path_arg(&files.key));
    command.extend(state.sandbox.iter().flat_map(Sandbox::server_flags));
    Ok(ProcessSpec {
        name: server.name.clone(),
        command,
        log: layout.log_file(&server.name),
    })
}

fn node_spec(
    layout: &Layout,
    state: &State,
    identities: &Identities,
    node: &Node,
    prefix: &[String],
    host: IpAddr,
    testbed: Option<(&Testbed, usize)>,
) -> Result<ProcessSpec> {
    let ip = testbed.map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |(t, index)| {
        t.node_plan(index).ip
    });
    let simulated = state.sandbox.iter().flat_map(|sandbox| &sandbox.nodes);
    let simulated = (state.nodes.iter().zip(simulated))
        .find_map(|(process, simulated)| (process.name == node.name).then_some(simulated));
    let name = simulated.map_or(&node.name, |simulated| &simulated.name);
    let subject = Subject {
        user: format!("system:node:{name}"),
        groups: vec!["system:nodes".into()],
        names: vec![name.clone(), ip.to_string()],
    };
    let files = identities
        .ca
        .issue(&format!("{}-{ip}", node.name), &subject)?;
    let mut command = prefix.to_vec();
    command.extend(["agent".into(), "--enable-experiments".into()]);
    let mut flag = |name: &str, value: String| command.push(format!("--{name}={value}"));
    flag("name", name.clone());
    flag("data-dir", path_arg(&layout.process_dir(&node.name)));
    flag(
        "servers",
        comma_separated(
            state
                .servers
                .iter()
                .map(|s| format!("https://{}", SocketAddr::new(host, s.api))),
        ),
    );
    flag("listen", SocketAddr::new(ip, node.port).to_string());
    let ips = testbed.map_or_else(|| vec![ip], |(t, index)| t.node_plan(index).ips);
    flag("node-ip", join_list(ips));
    flag("ca", path_arg(&identities.ca.ca_cert()));
    flag("cert", path_arg(&files.cert));
    flag("key", path_arg(&files.key));
    command.extend(simulated.iter().flat_map(|node| node.flags.clone()));
    if let Some((testbed, index)) = testbed {
        let node = testbed.node_plan(index);
        command.extend(node.agent_flags());
        command = node.enter(command);
    }
    Ok(ProcessSpec {
        name: node.name.clone(),
        command,
        log: layout.log_file(&node.name),
    })
}

/// Returns the IP address at which pods and agents reach the servers.
fn server_ip(testbed: Option<&Testbed>) -> IpAddr {
    testbed.map_or(IpAddr::V4(Ipv4Addr::LOCALHOST), |t| t.host_ip())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_gets_new_certificate_when_its_address_changes() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::open(dir.path()).unwrap();
        let state = State::plan(1, 0, "hollow").unwrap();
        let identities = Identities::issue(&layout, &state).unwrap();
        let prefix = ["kontiki".to_owned()];
        let certificate = |host: &str| {
            let spec = server_spec(
                &layout,
                &state,
                &identities,
                &state.servers[0],
                &prefix,
                host.parse().unwrap(),
            )
            .unwrap();
            spec.command
                .into_iter()
                .find(|arg| arg.starts_with("--cert="))
                .unwrap()
        };
        let simulated = certificate("127.0.0.1");
        assert_ne!(simulated, certificate("10.240.3.254"));
        assert_eq!(simulated, certificate("127.0.0.1"));
    }
}
