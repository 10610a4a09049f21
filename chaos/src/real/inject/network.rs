//! Network faults: partitions, blocked ports, lost NAT mappings, packet loss, bandwidth limits and delay.

use std::process::Stdio;
use std::time::Duration;

use kontiki_control::plural::counted;
use kontiki_experiment::fault::{Direction, Percent, Plane, Port, Shape};

use super::{FaultTargets, InjectError, Injector, Proof};
use crate::plan::PlanRng;
use crate::real::net::{CLIENTS_NETNS, Net, PortRule};

/// If the harness does not heal a cut on time, the kernel ends it this much later.
const EXPIRY_GRACE_PERIOD: Duration = Duration::from_secs(5);

/// A connection that is not established within this time counts as blocked.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

/// A directed link between two network namespaces, as source and destination.
type Link = (String, String);

/// Returns the links from each namespace in `a` to each other namespace in `b`.
fn links_between(a: &[String], b: &[String]) -> Vec<Link> {
    a.iter()
        .flat_map(|x| b.iter().map(move |y| (x.clone(), y.clone())))
        .filter(|(x, y)| x != y)
        .collect()
}

fn directed_links(direction: Direction, targets: &[String], others: &[String]) -> Vec<Link> {
    let outbound = links_between(targets, others);
    let inbound = links_between(others, targets);
    match direction {
        Direction::Both => outbound.into_iter().chain(inbound).collect(),
        Direction::Out => outbound,
        Direction::In => inbound,
    }
}

impl Injector {
    pub(super) fn net(&self) -> Result<&Net, InjectError> {
        let reason = self
            .cluster
            .missing
            .netns
            .clone()
            .unwrap_or_else(|| "the cluster has no virtual network".into());
        self.cluster
            .net
            .as_ref()
            .ok_or(InjectError::Skipped(reason))
    }

    fn server_netns(&self, server: usize) -> String {
        self.cluster.servers[server].netns.clone()
    }

    /// Returns the directed links of a node. Its peers are the other nodes, and the rest of its
    /// traffic is with servers and clients.
    pub(super) fn node_links(&self, node: usize, direction: Direction, plane: Plane) -> Vec<Link> {
        let nodes = self.cluster.nodes.iter().map(|node| node.netns.clone());
        let servers = self
            .cluster
            .servers
            .iter()
            .map(|server| server.netns.clone());
        let rest = servers.chain([CLIENTS_NETNS.to_owned()]);
        let others: Vec<String> = match plane {
            Plane::Peers => nodes.collect(),
            Plane::Clients => rest.collect(),
            Plane::All => nodes.chain(rest).collect(),
        };
        directed_links(
            direction,
            std::slice::from_ref(&self.cluster.nodes[node].netns),
            &others,
        )
    }

    /// Returns the directed links that a partition cuts.
    fn partition_links(
        &self,
        targets: &FaultTargets,
        shape: Shape,
        direction: Direction,
        plane: Plane,
        rng: &mut PlanRng,
    ) -> Vec<Link> {
        if let [node] = targets.nodes[..] {
            return self.node_links(node, direction, plane);
        }
        let all_servers: Vec<usize> = (0..self.cluster.servers.len()).collect();
        let rest: Vec<usize> = all_servers
            .iter()
            .copied()
            .filter(|s| !targets.servers.contains(s))
            .collect();
        let names = |indices: &[usize]| {
            indices
                .iter()
                .map(|s| self.server_netns(*s))
                .collect::<Vec<_>>()
        };
        let outside: Vec<String> = self
            .cluster
            .nodes
            .iter()
            .map(|n| n.netns.clone())
            .chain([CLIENTS_NETNS.to_owned()])
            .collect();
        let (side, other) = match shape {
            Shape::Isolate => (names(&targets.servers), names(&rest)),
            Shape::Halves => {
                // The target plus as many other servers as still form a minority.
                let extra =
                    usize::from(self.plan.fault_tolerance()).saturating_sub(targets.servers.len());
                let mut side = targets.servers.clone();
                side.extend(rng.choose(&rest, extra));
                let other: Vec<usize> = all_servers
                    .iter()
                    .copied()
                    .filter(|s| !side.contains(s))
                    .collect();
                (names(&side), names(&other))
            }
            Shape::Bridge => {
                let half = rng.choose(&rest, rest.len() / 2);
                let other: Vec<usize> =
                    rest.iter().copied().filter(|s| !half.contains(s)).collect();
                (names(&half), names(&other))
            }
            Shape::Ring | Shape::Random => unreachable!("plans cannot have the shape {shape:?}"),
        };
        let peers = directed_links(direction, &side, &other);
        // A bridge partition separates only the other members. Its target stays connected to all of
        // them.
        let clients = if shape == Shape::Bridge {
            vec![]
        } else {
            directed_links(direction, &side, &outside)
        };
        match plane {
            Plane::Peers => peers,
            Plane::Clients => clients,
            Plane::All => peers.into_iter().chain(clients).collect(),
        }
    }

    pub(super) async fn partition(
        &self,
        targets: &FaultTargets,
        cut: (Shape, Direction, Plane),
        duration: Duration,
        rng: &mut PlanRng,
    ) -> Proof {
        let net = self.net()?.clone();
        let (shape, direction, plane) = cut;
        let links = self.partition_links(targets, shape, direction, plane, rng);
        if links.is_empty() {
            return Err(InjectError::Skipped(
                "this partition shape cuts no link in a cluster of this size".into(),
            ));
        }
        net.cut(&links, duration + EXPIRY_GRACE_PERIOD)?;
        let probed = {
            let net = net.clone();
            let links = links.clone();
            let probe = move || links.iter().try_for_each(|(from, to)| net.probe(from, to));
            tokio::task::spawn_blocking(probe).await
        };
        let counts = net.dropped_packets(&links);
        self.run.env.sleep(duration).await;
        net.heal(&links)?;
        probed??;
        let counts = counts?;
        let unproven_links: Vec<&Link> = links
            .iter()
            .zip(&counts)
            .filter(|(_, n)| **n == 0)
            .map(|(link, _)| link)
            .collect();
        if unproven_links.is_empty() {
            return Ok(format!(
                "{} dropped every probe ({})",
                counted(links.len(), "directed link"),
                counted(counts.iter().sum::<u64>(), "packet")
            ));
        }
        Err(InjectError::Unproven(format!(
            "these links dropped no packets: {unproven_links:?}"
        )))
    }

    pub(super) async fn block_port(
        &self,
        target: usize,
        (port, direction): (Port, Direction),
        duration: Duration,
        id: u32,
    ) -> Proof {
        let net = self.net()?;
        let servers = &self.cluster.servers;
        let other = usize::from(target == 0);
        if other == servers.len() {
            return Err(InjectError::Skipped("there is no other server".into()));
        }
        let address = |server: usize| match port {
            Port::Api => servers[server].api,
            Port::Peer => servers[server].peer,
        };
        let rule = |is_incoming| PortRule {
            netns: self.server_netns(target),
            port: address(target).port(),
            is_incoming,
        };
        let rules = match direction {
            Direction::Both => vec![rule(true), rule(false)],
            one => vec![rule(one == Direction::In)],
        };
        let mut probes = Vec::new();
        for rule in &rules {
            net.block_port(rule, duration + EXPIRY_GRACE_PERIOD)?;
            let (from, to) = if rule.is_incoming {
                (other, target)
            } else {
                (target, other)
            };
            let (net, from, to) = (net.clone(), self.server_netns(from), address(to));
            let connect = move || std::net::TcpStream::connect_timeout(&to, CONNECT_TIMEOUT);
            probes.push(tokio::task::spawn_blocking(move || {
                net.run_in_namespace(&from, connect)
            }));
        }
        self.hold(id, duration, std::future::pending()).await;
        let dropped: Result<Vec<u64>, _> = rules.iter().map(|r| net.unblock_port(r)).collect();
        for probe in probes {
            if !probe
                .await?
                .is_err_and(|e| e.kind() == std::io::ErrorKind::TimedOut)
            {
                return Err(InjectError::Unproven(
                    "a new connection did not time out".into(),
                ));
            }
        }
        match dropped?.iter().sum::<u64>() {
            0 => Err(InjectError::Unproven("the rule dropped no packets".into())),
            packets => Ok(format!(
                "a new connection timed out; {} dropped",
                counted(packets, "packet")
            )),
        }
    }

    pub(super) async fn reset_nat(&self, targets: &FaultTargets, duration: Duration) -> Proof {
        let net = self.net()?;
        let before = net.counter("unmapped")?;
        let mut connections = 0;
        for node in &targets.nodes {
            connections += net.silence_connections(&self.cluster.nodes[*node].netns, duration)?;
        }
        self.run.env.sleep(duration).await;
        match net.counter("unmapped")?.saturating_sub(before) {
            0 => Err(InjectError::Unproven("the rule dropped no packets".into())),
            packets => Ok(format!(
                "{} of {} dropped",
                counted(packets, "packet"),
                counted(connections, "connection")
            )),
        }
    }

    pub(super) async fn loss(
        &self,
        targets: &FaultTargets,
        percent: Percent,
        duration: Duration,
    ) -> Proof {
        let net = self.net()?;
        let before = net.counter("lost")?;
        for server in &targets.servers {
            net.add_loss(&self.server_netns(*server), percent, duration)?;
        }
        self.run.env.sleep(duration).await;
        let lost = net.counter("lost")?.saturating_sub(before);
        if lost > 0 {
            Ok(format!("{} lost", counted(lost, "packet")))
        } else {
            Err(InjectError::Unproven("no packet was lost".into()))
        }
    }

    pub(super) async fn bandwidth(
        &self,
        targets: &FaultTargets,
        kbytes: u32,
        duration: Duration,
    ) -> Proof {
        let net = self.net()?;
        let before = net.counter("thinned")?;
        for server in &targets.servers {
            net.limit_bandwidth(&self.server_netns(*server), kbytes, duration)?;
        }
        self.run.env.sleep(duration).await;
        let dropped = net.counter("thinned")?.saturating_sub(before);
        if dropped > 0 {
            Ok(format!(
                "{} dropped for exceeding {kbytes} kB/s",
                counted(dropped, "packet")
            ))
        } else {
            Err(InjectError::Unproven(
                "traffic never reached the bandwidth limit".into(),
            ))
        }
    }

    /// Measures the round trip of a TCP handshake with a server's client port.
    async fn measure_round_trip(&self, server: usize) -> Result<Duration, InjectError> {
        let start = self.run.env.now_mono();
        let connected = tokio::time::timeout(
            Duration::from_secs(5),
            tokio::net::TcpStream::connect(self.cluster.servers[server].client),
        )
        .await;
        drop(connected??);
        Ok(self.run.env.now_mono().since(start))
    }

    pub(super) async fn delay(
        &self,
        targets: &FaultTargets,
        added_delay: Duration,
        jitter: Duration,
        duration: Duration,
        rng: &mut PlanRng,
    ) -> Proof {
        let net = self.net()?;
        if let Some(reason) = &self.cluster.missing.packet_queue {
            return Err(InjectError::Skipped(reason.clone()));
        }
        let [server] = targets.servers.as_slice() else {
            return Err(InjectError::Skipped(
                "this fault supports only one server at a time".into(),
            ));
        };
        let before = self.measure_round_trip(*server).await?;
        let mut argv = net.nsenter_args(&self.server_netns(*server));
        argv.push(std::env::current_exe()?.display().to_string());
        argv.extend(["chaos".into(), "delayer".into()]);
        let ms = |d: Duration| d.as_millis().to_string();
        argv.extend([
            ms(added_delay),
            ms(jitter),
            ms(duration),
            rng.next_u64().to_string(),
        ]);
        let mut command = tokio::process::Command::new(&argv[0]);
        command
            .args(&argv[1..])
            .env(
                crate::real::system::run_scope::RUN_ID_ENV_VAR,
                &self.cluster.scope.id,
            )
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        let mut child = command.kill_on_drop(true).process_group(0).spawn()?;
        let mut line = String::new();
        if let Some(stdout) = child.stdout.take() {
            use tokio::io::AsyncBufReadExt as _;
            let mut reader = tokio::io::BufReader::new(stdout);
            let _ = tokio::time::timeout(Duration::from_secs(5), reader.read_line(&mut line)).await;
        }
        let during = self.measure_round_trip(*server).await;
        let exit = tokio::time::timeout(duration + EXPIRY_GRACE_PERIOD, child.wait()).await;
        let _ = child.start_kill();
        let status = exit??;
        let during = during?;
        if !status.success() {
            return Err(InjectError::Unproven(format!(
                "the packet delay process failed: {status}"
            )));
        }
        let before_ms = before.as_millis();
        let during_ms = during.as_millis();
        if during >= added_delay {
            Ok(format!(
                "a round trip took {during_ms} ms, up from {before_ms} ms"
            ))
        } else {
            Err(InjectError::Unproven(format!(
                "a round trip took only {during_ms} ms despite the delay"
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn direction_is_relative_to_the_target() {
        let a = vec!["s1".to_owned()];
        let b = vec!["s2".to_owned(), "s3".to_owned()];
        let pair = |x: &str, y: &str| (x.to_owned(), y.to_owned());
        assert_eq!(
            directed_links(Direction::Out, &a, &b),
            [pair("s1", "s2"), pair("s1", "s3")]
        );
        assert_eq!(
            directed_links(Direction::In, &a, &b),
            [pair("s2", "s1"), pair("s3", "s1")]
        );
        assert_eq!(directed_links(Direction::Both, &a, &b).len(), 4);
    }
}
