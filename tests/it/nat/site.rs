//! Servers, a NAT router and a node with real containers, each in its own network namespace.
//!
//! ```text
//!   servers and kubectl          router                       node-1
//!   198.51.100.1 to .3 ───────── .254, masquerades, .1 ────── 192.168.7.10, drops new connections
//! ```

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::Command;

use kontiki_local::host::{netns, tool};
use kontiki_local::launch::child::{Child, log_tail};
use kontiki_local::launch::cluster::{
    AGENT_PORT, ServerAddresses, StaticCluster, agent_flags, issue_admin, server_flags, server_name,
};
use kontiki_local::nodes::StandaloneNode;
use kontiki_skip::{have, have_root};
use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::{Output, run};
use kontiki_wait::TIMEOUT;
use kontiki_wait::blocking::until_ok;
use serde_json::json;

pub(super) const NODE_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 168, 7, 10));

/// Only connections with the current mark pass, so that [`Site::forget_mappings`] can drop the
/// others without a trace.
const ROUTER_RULES: &str = "
table ip router {
  chain current { ct state new ct mark set 1; ct mark 1 accept; }
  chain forward {
    type filter hook forward priority 0; policy drop;
    iifname wan ct state new drop
    jump current
  }
  chain input { type filter hook input priority 0; policy drop; }
  chain postrouting { type nat hook postrouting priority 100; oifname wan masquerade; }
}";

const NODE_RULES: &str = "
table ip closed {
  chain input { type filter hook input priority 0; iifname eth0 ct state != established drop; }
}";

pub(super) struct Site {
    dir: tempfile::TempDir,
    cluster: StaticCluster,
    node: StandaloneNode,
    servers: Vec<Option<Child>>,
    agent: Option<Child>,
    /// How many of the servers the agent is told about.
    known_servers: usize,
}

fn netns_name(dir: &Path, role: &str) -> String {
    let unique = dir.file_name().unwrap().to_string_lossy();
    format!("{unique}-{role}")
}

impl Site {
    /// Runs `test` in the servers' namespace, once the node is ready. Records a skipped test if this
    /// host cannot run containers.
    pub(super) fn run(servers: u8, known_servers: usize, test: impl FnOnce(&mut Self) + Send) {
        let required = ["containerd", "runc", "nft", "kubectl"];
        if !have_root() || !required.into_iter().all(have) {
            return;
        }
        kontiki_tests::take_turn();
        let dir = tempfile::Builder::new().prefix("nat").tempdir().unwrap();
        let address = |n| ServerAddresses::well_known([198, 51, 100, n].into());
        let addresses = (1..=servers).map(address).collect();
        let node_netns = netns_name(dir.path(), "node");
        let mut site = Self {
            cluster: StaticCluster::open(&dir.path().join("pki"), addresses).unwrap(),
            node: StandaloneNode::new(dir.path(), 1, node_netns, NODE_IP).unwrap(),
            servers: (0..servers).map(|_| None).collect(),
            agent: None,
            known_servers,
            dir,
        };
        site.create_network();
        let finished = netns::run_in(&site.netns("servers"), || {
            site.start();
            test(&mut site);
            Ok(())
        });
        finished.unwrap();
    }

    pub(super) fn netns(&self, role: &str) -> String {
        netns_name(self.dir.path(), role)
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Runs a shell script in the namespace `servers`, `router` or `node`.
    pub(super) fn shell(&self, role: &str, script: &str) -> String {
        let netns = format!("--net={}", netns::path(&self.netns(role)).display());
        let mut command = Command::new("nsenter");
        command.args([&netns, "sh", "-ec", script]);
        run(self.configure(&mut command), TIMEOUT).expect_ok()
    }

    fn create_network(&self) {
        let [servers, router, node] = ["servers", "router", "node"].map(|role| self.netns(role));
        for name in [&servers, &router, &node] {
            netns::create(name).unwrap();
        }
        for line in [
            format!("link add eth0 netns {servers} type veth peer name wan netns {router}"),
            format!("link add eth0 netns {node} type veth peer name lan netns {router}"),
        ] {
            tool::run_line(&format!("ip {line}")).unwrap();
        }
        // The route lets the servers try the node's own address, which the router then drops.
        self.shell(
            "servers",
            "for n in 1 2 3; do ip addr add 198.51.100.$n/24 dev eth0; done
             ip link set eth0 up; ip route add default via 198.51.100.254",
        );
        // A mapping expires after 8 s of silence, and is not picked up again.
        self.shell(
            "router",
            &format!(
                "ip addr add 198.51.100.254/24 dev wan; ip link set wan up
                 ip addr add 192.168.7.1/24 dev lan; ip link set lan up
                 echo '{ROUTER_RULES}' | nft -f -
                 cd /proc/sys/net; echo 1 > ipv4/ip_forward
                 echo 8 > netfilter/nf_conntrack_tcp_timeout_established
                 echo 0 > netfilter/nf_conntrack_tcp_loose"
            ),
        );
        self.shell(
            "node",
            &format!(
                "ip addr add {NODE_IP}/24 dev eth0; ip link set eth0 up
                 ip route add default via 192.168.7.1
                 echo '{NODE_RULES}' | nft -f -"
            ),
        );
    }

    /// Makes the router silently drop all packets of the connections that exist. Works once.
    pub(super) fn forget_mappings(&self) {
        self.shell(
            "router",
            "nft 'flush chain ip router current
                  add rule ip router current ct state new ct mark set 2
                  add rule ip router current ct mark 2 accept'",
        );
    }

    fn start(&mut self) {
        (0..self.servers.len()).for_each(|index| self.start_server(index));
        self.write_kubeconfig();
        self.node.power_on().unwrap();
        let images = self.file("images.tar");
        kontiki_local::image::write_demo_file(&images).unwrap();
        self.node.import_images(&images).unwrap();
        self.start_agent();
        self.wait_for(0, "get serviceaccount default", "default");
        self.wait_for(0, "get nodes", " Ready ");
    }

    fn write_kubeconfig(&self) {
        let admin = issue_admin(&self.cluster.ca).unwrap();
        let server = self.cluster.servers[0].api_url();
        let cluster = json!({"server": server, "certificate-authority": self.cluster.ca.ca_cert()});
        let user = json!({"client-certificate": admin.cert, "client-key": admin.key});
        let config = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "clusters": [{"name": "nat", "cluster": cluster}],
            "users": [{"name": "nat", "user": user}],
            "contexts": [{"name": "nat", "context": {"cluster": "nat", "user": "nat"}}],
            "current-context": "nat",
        });
        std::fs::write(self.file("kubeconfig"), config.to_string()).unwrap();
    }

    /// Starts a server. If it is running, it is killed first.
    pub(super) fn start_server(&mut self, index: usize) {
        self.kill_server(index);
        let name = server_name(index);
        let addresses = self.cluster.servers[index];
        let mut command = Command::new(kontiki_binary());
        command
            .args(self.cluster.server_command(index, &name).unwrap())
            .args(server_flags(&name, &self.file(&name), addresses))
            .arg("--enable-experiments");
        let log = self.file(&format!("{name}.log"));
        self.servers[index] = Some(Child::spawn(&mut command, log).unwrap());
    }

    pub(super) fn kill_server(&mut self, index: usize) {
        self.servers[index] = None;
    }

    pub(super) fn kill_agent(&mut self) {
        self.agent = None;
    }

    /// Starts the agent. If it is running, it is killed first.
    pub(super) fn start_agent(&mut self) {
        self.kill_agent();
        self.cluster.endpoints.truncate(self.known_servers);
        let arguments = self.cluster.agent_command("node-1", NODE_IP, "node-1");
        self.cluster.endpoints = self.cluster.servers.iter().map(|s| s.api).collect();
        let listen = SocketAddr::new(NODE_IP, AGENT_PORT);
        let prefix = self.node.command_prefix();
        let mut command = Command::new(&prefix[0]);
        command
            .args(&prefix[1..])
            .arg(kontiki_binary())
            .args(arguments.unwrap())
            .args(agent_flags(
                "node-1",
                &self.file("node-1"),
                listen,
                &[NODE_IP],
            ))
            .args(self.node.agent_flags())
            .args(["--behind-nat", "--enable-experiments"]);
        self.agent = Some(Child::spawn(&mut command, self.file("agent.log")).unwrap());
    }

    /// Returns how often the agent has logged `text`.
    pub(super) fn count_in_agent_log(&self, text: &str) -> usize {
        let log = std::fs::read_to_string(self.file("agent.log")).unwrap();
        log.matches(text).count()
    }

    fn configure<'a>(&self, command: &'a mut Command) -> &'a mut Command {
        command
            .current_dir(self.dir.path())
            .env("HOME", self.dir.path())
            .env("KUBECONFIG", self.file("kubeconfig"))
    }

    /// Returns a kubectl command, with space-separated arguments, that uses one server.
    pub(super) fn kubectl_command(&self, server: usize, args: &str) -> Command {
        let mut command = Command::new("kubectl");
        self.configure(&mut command)
            .args(["--server", &self.cluster.servers[server].api_url()])
            .args(args.split(' '));
        command
    }

    pub(super) fn kubectl(&self, server: usize, args: &str) -> Output {
        run(&mut self.kubectl_command(server, args), TIMEOUT)
    }

    /// Starts kubectl. Its output goes to the file `log`.
    pub(super) fn spawn_kubectl(&self, server: usize, args: &str, log: &str) -> Child {
        Child::spawn(&mut self.kubectl_command(server, args), self.file(log)).unwrap()
    }

    pub(super) fn kontiki(&self, args: &str) -> Output {
        let mut command = Command::new(kontiki_binary());
        run(self.configure(&mut command).args(args.split(' ')), TIMEOUT)
    }

    pub(super) fn apply(&self, manifests: &str) {
        std::fs::write(self.file("applied.yaml"), manifests).unwrap();
        self.kubectl(0, "apply -f applied.yaml").expect_ok();
    }

    /// Reruns a kubectl command until its stdout or stderr contains `expected`.
    #[track_caller]
    pub(super) fn wait_for(&self, server: usize, args: &str, expected: &str) {
        until_ok(&format!("kubectl {args} on {server}: {expected}"), || {
            let output = self.kubectl(server, args);
            let is_found = output.stdout.contains(expected) || output.stderr.contains(expected);
            is_found.then_some(()).ok_or(output)
        });
    }
}

impl Drop for Site {
    fn drop(&mut self) {
        self.agent = None;
        self.servers.clear();
        let mut errors = Vec::from_iter(self.node.power_off().err().map(|e| e.to_string()));
        for role in ["servers", "router", "node"] {
            errors.extend(
                netns::delete(&self.netns(role))
                    .err()
                    .map(|e| e.to_string()),
            );
        }
        if std::thread::panicking() {
            for log in ["server-1.log", "agent.log"] {
                eprintln!("--- {log}\n{}", log_tail(&self.file(log)));
            }
        } else {
            assert!(errors.is_empty(), "cannot clean up: {errors:?}");
        }
    }
}
