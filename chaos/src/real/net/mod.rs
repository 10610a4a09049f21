//! The virtual network of a run: one network namespace for each server, each node and the clients,
//! connected by a bridge in a separate switch namespace. The host's network is not touched, so
//! concurrent runs cannot conflict, whatever their addresses are.
//!
//! A network fault is an element of a set in one nftables table (family bridge) in the switch. Each
//! element has a timeout that the kernel enforces, so a fault ends even if the harness dies. Every
//! change is one nftables transaction.
//!
//! - `packet_delay`: delays packets without netem.

pub(crate) mod packet_delay;

use std::fmt::Write as _;
use std::net::{Ipv4Addr, SocketAddrV4};
use std::time::Duration;

use kontiki_experiment::fault::Percent;
use kontiki_local::host::netns;
use kontiki_local::host::tool::{self, ToolError};

use super::system::run_scope::RunScope;

/// The short name of the namespace that contains the bridge.
const SWITCH_NETNS: &str = "sw";

/// The short name of the clients' namespace.
pub(crate) const CLIENTS_NETNS: &str = "ctl";

pub(crate) const CLIENTS_IP: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 250);

/// The API's floating address, in plans that have one.
pub(crate) const FLOATING_IP: Ipv4Addr = Ipv4Addr::new(10, 99, 0, 5);

/// The short name of the namespace in which a copy of a server or a node runs.
pub(crate) const COPY_NETNS: &str = "c1";

/// The nftables counter of the TCP connections that other machines have accepted from the copy.
pub(crate) const COPY_CONNECTIONS_COUNTER: &str = "copy_connections";

/// The UDP port for probes. No process listens on it; probes only increment the nftables counters.
const PROBE_PORT: u16 = 9;

/// The initial nftables table. Rules with changing parameters, including their counters and
/// verdicts, go into the chains `loss` and `rate`. The packets of [`FLOATING_IP`] do not name their
/// machine, so the chain `floating` tells it by its port on the bridge.
const NFT_TABLE: &str = "table bridge chaos {
  set cut { type ipv4_addr . ipv4_addr; flags timeout; counter; }
  set closed_in { type ipv4_addr . inet_service; flags timeout; counter; }
  set closed_out { type ipv4_addr . inet_service; flags timeout; counter; }
  set cut_ports { type ifname . ifname; flags timeout; }
  set closed_ports { type ifname . inet_service; flags timeout; }
  set lossy { type ipv4_addr; flags timeout; }
  set thin { type ipv4_addr; flags timeout; }
  set unmapped { type ipv4_addr . inet_service . ipv4_addr . inet_service; flags timeout; }
  counter unmapped { }
  counter lost { }
  counter thinned { }
  chain loss { }
  chain rate { }
  chain floating {
    iifname . oifname @cut_ports drop
    oifname . tcp dport @closed_ports drop
  }
  chain forward {
    type filter hook forward priority 0; policy accept;
    ip saddr . ip daddr @cut drop
    ip daddr . tcp dport @closed_in drop
    ip saddr . tcp dport @closed_out drop
    ip saddr . tcp sport . ip daddr . tcp dport @unmapped counter name unmapped drop
    ip saddr @lossy jump loss
    ip daddr @lossy jump loss
    ip saddr @thin jump rate
    ip daddr @thin jump rate
  }
}
";

/// The virtual network of a run.
#[derive(Clone, Debug)]
pub(crate) struct Net {
    scope: RunScope,
}

/// The TCP connections to one port that a namespace receives or makes.
#[derive(Clone, Debug)]
pub(crate) struct PortRule {
    pub(crate) netns: String,
    pub(crate) port: u16,
    pub(crate) is_incoming: bool,
}

impl PortRule {
    fn set(&self) -> &'static str {
        if self.is_incoming {
            "bridge chaos closed_in"
        } else {
            "bridge chaos closed_out"
        }
    }

    fn element(&self) -> String {
        format!("{} . {}", address(&self.netns), self.port)
    }

    fn elements(&self) -> impl Iterator<Item = Element> {
        let by_port = format!("\"{}\" . {}", self.netns, self.port);
        let by_port = self
            .is_incoming
            .then_some(("bridge chaos closed_ports", by_port));
        [(self.set(), self.element())].into_iter().chain(by_port)
    }
}

/// A set with its table, and a key.
type Element = (&'static str, String);

/// Returns the elements that cut a directed link.
fn cut_elements((from, to): &(String, String)) -> [Element; 2] {
    [
        (
            "bridge chaos cut",
            format!("{} . {}", address(from), address(to)),
        ),
        ("bridge chaos cut_ports", format!("\"{from}\" . \"{to}\"")),
    ]
}

/// Adding the element first makes the deletion succeed if it has expired.
fn delete_element((set, key): &Element) -> String {
    format!("add element {set} {{ {key} }}\ndelete element {set} {{ {key} }}\n")
}

/// An existing element would keep its old timeout, so each is deleted first.
fn add_elements(elements: impl Iterator<Item = Element>, duration: Duration) -> String {
    let timeout_ms = duration.as_millis().max(1);
    let mut script = String::new();
    for element in elements {
        script += &delete_element(&element);
        let (set, key) = element;
        let _ = writeln!(
            script,
            "add element {set} {{ {key} timeout {timeout_ms}ms }}"
        );
    }
    script
}

/// Returns the IP address of a namespace: a server (`s1`, …), a node (`n1`, …), a copy (`c1`), a
/// lost server (`l1`, …) or the clients.
pub(crate) fn address(netns: &str) -> Ipv4Addr {
    let number = netns
        .get(1..)
        .and_then(|n| n.parse::<u8>().ok())
        .unwrap_or(0);
    let base = match netns.chars().next() {
        Some('n') => 100,
        Some('c') => 200,
        Some('l') => 210,
        _ => 10,
    };
    if netns == CLIENTS_NETNS {
        CLIENTS_IP
    } else {
        Ipv4Addr::new(10, 99, 0, base + number)
    }
}

impl Net {
    /// Returns a handle to the network that was already created for a run.
    pub(crate) fn existing(scope: &RunScope) -> Self {
        Self {
            scope: scope.clone(),
        }
    }

    /// Creates the switch, the clients' namespace and one namespace for each name.
    ///
    /// # Errors
    /// Fails if a command fails. [`RunScope::remove`] removes anything that was created before
    /// that.
    pub(crate) fn create(scope: &RunScope, names: &[String]) -> Result<Self, ToolError> {
        let net = Self {
            scope: scope.clone(),
        };
        let switch = scope.netns(SWITCH_NETNS);
        netns::create_bridge(&switch)?;
        for name in names.iter().map(String::as_str).chain([CLIENTS_NETNS]) {
            netns::create(&scope.netns(name))?;
            netns::connect(&scope.netns(name), &[address(name).into()], &switch, name)?;
        }
        net.nft_apply(NFT_TABLE)?;
        for field in ["saddr", "daddr"] {
            let rule = format!("ip {field} {FLOATING_IP} jump floating");
            net.nft_apply(&format!("add rule bridge chaos forward {rule}\n"))?;
        }
        net.nft_apply(&format!(
            "add counter bridge chaos {COPY_CONNECTIONS_COUNTER}\n\
             add rule bridge chaos forward ip daddr {} tcp flags & (syn | ack) == syn | ack \
             counter name {COPY_CONNECTIONS_COUNTER}\n",
            address(COPY_NETNS)
        ))?;
        Ok(net)
    }

    /// Drops all connections to a TCP port of a namespace for the rest of the run.
    pub(crate) fn close_permanently(&self, netns: &str, port: u16) -> Result<(), ToolError> {
        let ip = address(netns);
        let rule = format!("add rule bridge chaos forward ip daddr {ip} tcp dport {port} drop\n");
        self.nft_apply(&rule).map(drop)
    }

    /// Drops the packets that match any of these nftables expressions for the rest of the run. The
    /// counter `lost` counts them.
    pub(crate) fn drop_permanently(
        &self,
        matches: impl Iterator<Item = String>,
    ) -> Result<(), ToolError> {
        let rule = |it| format!("add rule bridge chaos forward {it} counter name lost drop\n");
        self.nft_apply(&String::from_iter(matches.map(rule)))
            .map(drop)
    }

    /// Returns the command prefix that runs a command in a namespace.
    pub(crate) fn nsenter_args(&self, name: &str) -> Vec<String> {
        vec![
            "nsenter".into(),
            format!("--net={}", self.scope.netns_file(name).display()),
            "--".into(),
        ]
    }

    /// Applies a script as one nftables transaction in the switch.
    fn nft_apply(&self, script: &str) -> Result<String, ToolError> {
        let nsenter = self.nsenter_args(SWITCH_NETNS);
        let mut argv: Vec<&str> = nsenter.iter().map(String::as_str).collect();
        argv.extend(["nft", "-f", "-"]);
        tool::run_with_stdin(&argv, script)
    }

    fn nft_list(&self, object: &str) -> Result<String, ToolError> {
        let nsenter = self.nsenter_args(SWITCH_NETNS);
        let mut argv: Vec<&str> = nsenter.iter().map(String::as_str).collect();
        argv.extend(["nft", "list"]);
        argv.extend(object.split(' '));
        tool::run(&argv)
    }

    /// Drops all packets on these directed links for `duration`.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub(crate) fn cut(
        &self,
        links: &[(String, String)],
        duration: Duration,
    ) -> Result<(), ToolError> {
        let elements = links.iter().flat_map(cut_elements);
        self.nft_apply(&add_elements(elements, duration)).map(drop)
    }

    /// Restores these directed links immediately.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub(crate) fn heal(&self, links: &[(String, String)]) -> Result<(), ToolError> {
        let elements = links.iter().flat_map(cut_elements);
        self.nft_apply(&String::from_iter(elements.map(|e| delete_element(&e))))
            .map(drop)
    }

    /// Returns how many packets each cut link has dropped. The count is 0 for a link that is no
    /// longer cut.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub(crate) fn dropped_packets(
        &self,
        links: &[(String, String)],
    ) -> Result<Vec<u64>, ToolError> {
        let text = self.nft_list("set bridge chaos cut")?;
        Ok(links
            .iter()
            .map(|(from, to)| packets_after(&text, &format!("{} . {}", address(from), address(to))))
            .collect())
    }

    /// Drops the packets that match a rule for `duration`.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub(crate) fn block_port(&self, rule: &PortRule, duration: Duration) -> Result<(), ToolError> {
        self.nft_apply(&add_elements(rule.elements(), duration))
            .map(drop)
    }

    /// Removes a rule, and returns how many packets it has dropped.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub(crate) fn unblock_port(&self, rule: &PortRule) -> Result<u64, ToolError> {
        let listing = self.nft_list(&format!("set {}", rule.set()))?;
        self.nft_apply(&String::from_iter(
            rule.elements().map(|e| delete_element(&e)),
        ))?;
        Ok(packets_after(&listing, &rule.element()))
    }

    /// Drops the packets of a namespace's established TCP connections for `duration`. Returns their
    /// number.
    ///
    /// # Errors
    /// Fails if `ss` or `nft` fails.
    pub(crate) fn silence_connections(
        &self,
        name: &str,
        duration: Duration,
    ) -> Result<usize, ToolError> {
        let nsenter = self.nsenter_args(name);
        let mut argv: Vec<&str> = nsenter.iter().map(String::as_str).collect();
        argv.extend(["ss", "-Htn4", "state", "established"]);
        let connections = parse_connections(&tool::run(&argv)?);
        let directions = connections.iter().flat_map(|[a, b]| [(a, b), (b, a)]);
        let elements = directions.map(|(from, to)| {
            let key = format!("{from}:{to}").replace(':', " . ");
            ("bridge chaos unmapped", key)
        });
        self.nft_apply(&add_elements(elements, duration))?;
        Ok(connections.len())
    }

    /// Drops a percentage of a namespace's packets for `duration`.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub(crate) fn add_loss(
        &self,
        name: &str,
        percent: Percent,
        duration: Duration,
    ) -> Result<(), ToolError> {
        self.add_timed_rule(
            "loss",
            "lossy",
            name,
            &format!("numgen random mod 100 < {percent} counter name lost drop"),
            duration,
        )
    }

    /// Limits a namespace's bandwidth to `kbytes` per second for `duration`.
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub(crate) fn limit_bandwidth(
        &self,
        name: &str,
        kbytes: u32,
        duration: Duration,
    ) -> Result<(), ToolError> {
        self.add_timed_rule(
            "rate",
            "thin",
            name,
            &format!("limit rate over {kbytes} kbytes/second counter name thinned drop"),
            duration,
        )
    }

    fn add_timed_rule(
        &self,
        chain: &str,
        set: &str,
        name: &str,
        rule: &str,
        duration: Duration,
    ) -> Result<(), ToolError> {
        let ip = address(name);
        let script = format!(
            "flush chain bridge chaos {chain}\nadd rule bridge chaos {chain} {rule}\nadd element \
             bridge chaos {set} {{ {ip} }}\n\
             delete element bridge chaos {set} {{ {ip} }}\nadd element bridge chaos {set} {{ {ip} \
             timeout {}ms }}\n",
            duration.as_millis().max(1)
        );
        self.nft_apply(&script).map(drop)
    }

    /// Returns the packet count of the nftables counter `lost` (packet loss), `thinned` (bandwidth
    /// limit) or [`COPY_CONNECTIONS_COUNTER`].
    ///
    /// # Errors
    /// Fails if `nft` fails.
    pub(crate) fn counter(&self, name: &str) -> Result<u64, ToolError> {
        Ok(packets_after(
            &self.nft_list(&format!("counter bridge chaos {name}"))?,
            "",
        ))
    }

    /// Sends a few datagrams along a link, so that a cut has packets to drop.
    ///
    /// # Errors
    /// Fails if the namespace no longer exists.
    pub(crate) fn probe(&self, from: &str, to: &str) -> std::io::Result<()> {
        let target = (address(to), PROBE_PORT);
        self.run_in_namespace(from, move || {
            let socket = std::net::UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?;
            for _ in 0..3 {
                socket.send_to(b"probe", target)?;
            }
            Ok(())
        })
    }

    /// Runs `work` on a new thread inside a namespace and waits for the result.
    ///
    /// # Errors
    /// Fails if `work` fails or the namespace no longer exists.
    pub(crate) fn run_in_namespace<T: Send + 'static>(
        &self,
        name: &str,
        work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
    ) -> std::io::Result<T> {
        netns::run_in(&self.scope.netns(name), work)
    }

    /// Builds a Tokio runtime whose threads are in the clients' namespace. Its tasks can reach the
    /// cluster and nothing else.
    ///
    /// # Errors
    /// Fails if the threads cannot be started or the namespace no longer exists.
    pub(crate) fn client_runtime(&self) -> std::io::Result<tokio::runtime::Runtime> {
        let name = self.scope.netns(CLIENTS_NETNS);
        // The runtime's threads cannot return an error, so first check that entering works.
        netns::run_in(&name, || Ok(()))?;
        let enter = move || {
            if let Err(error) = netns::enter(&name) {
                tracing::error!(%error, "cannot enter the clients' network namespace");
            }
        };
        tokio::runtime::Builder::new_multi_thread()
            .enable_all()
            .thread_name("chaos")
            .on_thread_start(enter)
            .build()
    }
}

/// Returns the two ends of each connection to another host in the output of `ss`.
fn parse_connections(listing: &str) -> Vec<[SocketAddrV4; 2]> {
    let parse = |line: &str| {
        let mut ends = line.split_whitespace().filter_map(|word| word.parse().ok());
        let ends: [SocketAddrV4; 2] = [ends.next()?, ends.next()?];
        (ends[0].ip() != ends[1].ip()).then_some(ends)
    };
    listing.lines().filter_map(parse).collect()
}

/// Returns the first `packets` count that follows `marker` in the output of `nft`, or 0 if there is
/// none.
fn packets_after(text: &str, marker: &str) -> u64 {
    // An address must not match as the prefix of a longer address.
    let found = text
        .match_indices(marker)
        .map(|(at, _)| &text[at + marker.len()..]);
    let mut rest =
        found.filter(|rest| marker.is_empty() || !rest.starts_with(|c: char| c.is_ascii_digit()));
    let Some(rest) = rest.next() else { return 0 };
    let rest = rest.split_once("packets ").map_or("", |(_, rest)| rest);
    rest.split(|c: char| !c.is_ascii_digit())
        .next()
        .and_then(|n| n.parse().ok())
        .unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use kontiki_wait::blocking::eventually;

    use super::*;

    #[test]
    fn counters_are_parsed_from_nft_output() {
        let text = "set cut {\n elements = { 10.99.0.11 . 10.99.0.121 counter packets 7 bytes 420 \
                    timeout 4s expires 3s,\n\
                    10.99.0.11 . 10.99.0.12 counter packets 12 bytes 99 timeout 4s } }";
        assert_eq!(packets_after(text, "10.99.0.11 . 10.99.0.12"), 12);
        assert_eq!(packets_after(text, "10.99.0.11 . 10.99.0.121"), 7);
        assert_eq!(packets_after(text, "10.99.0.12 . 10.99.0.11"), 0);
        assert_eq!(
            packets_after("counter lost {\n packets 5 bytes 3\n}", ""),
            5
        );
    }

    #[test]
    fn namespaces_get_distinct_addresses() {
        assert_eq!(address("s1"), Ipv4Addr::new(10, 99, 0, 11));
        assert_eq!(address("n50"), Ipv4Addr::new(10, 99, 0, 150));
        assert_eq!(address(CLIENTS_NETNS), CLIENTS_IP);
    }

    #[test]
    fn cut_is_directional_expires_and_leaves_no_state() {
        if !kontiki_skip::have_root() || !kontiki_skip::have("nft") || !kontiki_skip::have("ip") {
            return;
        }
        let scope = RunScope::new(u64::from(std::process::id()).wrapping_mul(0x9e37)).unwrap();
        let net = Net::create(&scope, &["s1".to_owned(), "s2".to_owned()]).unwrap();
        let pair = |a: &str, b: &str| (a.to_owned(), b.to_owned());
        let forward = [pair("s1", "s2")];
        let reverse = [pair("s2", "s1")];
        net.cut(&forward, Duration::from_secs(3)).unwrap();
        net.probe("s1", "s2").unwrap();
        net.probe("s2", "s1").unwrap();
        assert_eq!(
            (
                net.dropped_packets(&forward).unwrap()[0] > 0,
                net.dropped_packets(&reverse).unwrap()[0]
            ),
            (true, 0)
        );
        eventually("the cut has expired", || {
            let cuts = net.nft_list("set bridge chaos cut").unwrap();
            !cuts.contains("10.99.0.11")
        });
        net.add_loss("s1", Percent::whole(99), Duration::from_secs(60))
            .unwrap();
        eventually("a packet is lost", || {
            net.probe("s1", "s2").unwrap();
            net.counter("lost").unwrap() > 0
        });
        scope.remove(false).unwrap();
        assert!(!any_netns_exists(&scope) && !scope.dir.exists());
    }

    fn any_netns_exists(scope: &RunScope) -> bool {
        ["sw", "s1", "s2", CLIENTS_NETNS]
            .iter()
            .any(|name| scope.netns_file(name).exists())
    }
}
