//! Turns the flags of `kontiki up` and its state file into the command line of each process.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use anyhow::{Context as _, Result};
use kontiki_cluster::config::network::to_flags;
use kontiki_cluster::pki::local_ca::LocalCa;
use kontiki_machinery::cidr::IpFamily;

use super::args::UpArgs;
use super::layout::{Layout, Node, Sandbox, Server, State};
use super::node_pool::SpareNode;
use crate::launch::cluster::{
    StaticCluster, agent_flags, flag, server_flags, simulate_pods_variable,
};
use crate::launch::supervisor::ProcessSpec;
use crate::nodes::Testbed;

const LOOPBACK: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// Plans the processes of one run, and issues their certificates.
pub(super) struct Planner<'a> {
    args: &'a UpArgs,
    layout: &'a Layout,
    state: &'a State,
    /// `None` if the nodes are simulated.
    testbed: Option<&'a Testbed>,
    /// The start of every command line: this binary and the global flags.
    prefix: Vec<String>,
    pub(super) cluster: StaticCluster,
}

impl<'a> Planner<'a> {
    pub(super) fn new(
        args: &'a UpArgs,
        layout: &'a Layout,
        state: &'a State,
        testbed: Option<&'a Testbed>,
        otlp_endpoint: Option<&str>,
    ) -> Result<Self> {
        let binary =
            std::env::current_exe().context("cannot determine the path of the kontiki binary")?;
        let binary = binary
            .to_str()
            .context("the path of the kontiki binary is not valid UTF-8")?;
        let mut prefix = vec![binary.to_owned()];
        prefix.extend(otlp_endpoint.map(|url| flag("otlp-endpoint", url)));
        let host = testbed.map_or(LOOPBACK, Testbed::host_ip);
        let endpoint = |server: &Server| SocketAddr::new(host, server.api);
        let cluster = StaticCluster {
            ca: LocalCa::open(&layout.pki_dir())?,
            network: layout.network()?,
            servers: state.servers.iter().map(Server::addresses).collect(),
            endpoints: state.servers.iter().map(endpoint).collect(),
        };
        Ok(Self {
            args,
            layout,
            state,
            testbed,
            prefix,
            cluster,
        })
    }

    pub(super) fn servers(&self) -> Result<Vec<ProcessSpec>> {
        let indexes = 0..self.state.servers.len();
        indexes.map(|index| self.server(index)).collect()
    }

    pub(super) fn agents(&self) -> Result<Vec<ProcessSpec>> {
        let nodes = self.state.nodes.iter().enumerate();
        nodes.map(|(index, node)| self.agent(index, node)).collect()
    }

    /// Returns the nodes that the autoscaler can add.
    pub(super) fn spare_nodes(&self) -> Result<Vec<SpareNode>> {
        let spare = |(index, mut node): (usize, Node)| {
            // Simulated nodes share the host's ports, and a port that is free now may be in use
            // when the node is added.
            node.port = if self.testbed.is_some() { node.port } else { 0 };
            let agent = self.agent(index, &node)?;
            Ok(SpareNode { index, node, agent })
        };
        let max_nodes = self.args.pool.max_nodes.map_or(0, usize::from);
        let nodes = State::plan(0, max_nodes, &self.state.runtime)?.nodes;
        let nodes = nodes.into_iter().enumerate();
        nodes.skip(self.state.nodes.len()).map(spare).collect()
    }

    fn server(&self, index: usize) -> Result<ProcessSpec> {
        let Self {
            layout, cluster, ..
        } = self;
        let name = &self.state.servers[index].name;
        let host = cluster.endpoints[index].ip();
        let mut listen = cluster.servers[index];
        if !host.is_loopback() {
            // Real nodes are in their own network namespaces and cannot reach the host's loopback.
            listen.api.set_ip(IpFamily::of(host).unspecified());
        }
        // CSRs have a separate CA, whose certificates are valid for the API but not for the store.
        let signer = LocalCa::open(&layout.pki_dir().join("signer"))?.ca_cert();
        let signer_key = signer.with_extension("key");
        let mut command = self.prefix.clone();
        command.extend(cluster.server_command(index, &cert_name(name, host))?);
        command.extend(server_flags(name, &layout.process_dir(name), listen));
        command.extend([
            "--enable-experiments".into(),
            cluster.endpoints_flag(),
            flag("cluster-signing-cert-file", signer.display()),
            flag("cluster-signing-key-file", signer_key.display()),
        ]);
        command.extend(to_flags(&cluster.network).map(|(name, value)| flag(name, value)));
        command.extend(self.state.sandbox.iter().flat_map(Sandbox::server_flags));
        if let Some(testbed) = self.testbed.filter(|_| self.args.load_balancer_addresses) {
            command.push(flag("load-balancer-ranges", testbed.load_balancer_ranges()));
        }
        command.extend(self.args.pool.server_flags(layout));
        Ok(ProcessSpec::new(name, command, layout.log_file(name)))
    }

    fn agent(&self, index: usize, node: &Node) -> Result<ProcessSpec> {
        let real = self.testbed.map(|testbed| testbed.node_plan(index));
        let (ip, ips) = match &real {
            Some(real) => (real.ip, real.ips.clone()),
            None => (LOOPBACK, vec![LOOPBACK]),
        };
        let sandbox = self.state.sandbox.as_ref();
        let simulated = sandbox.and_then(|sandbox| sandbox.nodes.get(index));
        let name = simulated.map_or(&node.name, |simulated| &simulated.name);
        let data_dir = self.layout.process_dir(&node.name);
        let cert_name = cert_name(&node.name, ip);
        let mut command = self.prefix.clone();
        command.extend(self.cluster.agent_command(name, ip, &cert_name)?);
        command.extend(agent_flags(name, &data_dir, (ip, node.port).into(), &ips));
        command.push("--enable-experiments".into());
        command.extend(simulated.iter().flat_map(|node| node.flags.clone()));
        command.extend(self.args.containers.agent_flags(self.layout));
        if let Some(file) = &self.args.registries {
            // Agents run in another working directory.
            command.push(flag("registries", std::path::absolute(file)?.display()));
        }
        if let Some(real) = real {
            command.extend(real.agent_flags());
            command = real.enter(command);
        }
        let log = self.layout.log_file(&node.name);
        let mut spec = ProcessSpec::new(&node.name, command, log);
        spec.env_vars
            .extend(self.testbed.is_none().then(simulate_pods_variable));
        Ok(spec)
    }
}

/// Certificates are reused across runs, but addresses change with the runtime or the subnet, so each
/// address gets its own certificate.
fn cert_name(process: &str, ip: IpAddr) -> String {
    format!("{process}-{ip}")
}

#[cfg(test)]
mod tests {
    use clap::{Args, FromArgMatches};
    use kontiki_cluster::config::agent::AgentArgs;

    use super::*;

    fn parse<T: Args + FromArgMatches>(line: &str) -> T {
        let command = T::augment_args(clap::Command::new("kontiki"));
        T::from_arg_matches(&command.try_get_matches_from(line.split(' ')).unwrap()).unwrap()
    }

    #[test]
    fn server_gets_new_certificate_when_its_address_changes() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::open(dir.path()).unwrap();
        let state = State::plan(1, 0, "hollow").unwrap();
        let args = parse("up");
        let mut planner = Planner::new(&args, &layout, &state, None, None).unwrap();
        let mut certificate = |host: &str| {
            planner.cluster.endpoints[0].set_ip(host.parse().unwrap());
            let mut command = planner.server(0).unwrap().command.into_iter();
            command.find(|arg| arg.starts_with("--cert=")).unwrap()
        };
        let simulated = certificate("127.0.0.1");
        assert_ne!(simulated, certificate("10.240.3.254"));
        assert_eq!(simulated, certificate("127.0.0.1"));
    }

    #[test]
    fn container_flags_reach_all_agents_and_need_real_nodes() {
        let dir = tempfile::tempdir().unwrap();
        let layout = Layout::open(dir.path()).unwrap();
        let state = State::plan(1, 1, "cri").unwrap();
        let args: UpArgs =
            parse("up --max-nodes 2 --resolv-conf /dev/null --seccomp-default --pod-max-pids 9");
        args.containers.prepare(&layout, false).unwrap_err();
        args.containers.prepare(&layout, true).unwrap();
        assert!(layout.resolv_conf().is_file());
        let planner = Planner::new(&args, &layout, &state, None, None).unwrap();
        let spare = planner.spare_nodes().unwrap().remove(0).agent;
        for agent in [planner.agents().unwrap().remove(0), spare] {
            let line = agent.command[1..].join(" ");
            let expected = "resolv.conf --seccomp-default=true --pod-max-pids=9";
            assert!(line.contains(expected), "{line}");
            assert_eq!(parse::<AgentArgs>(&line).name, agent.name);
        }
    }
}
