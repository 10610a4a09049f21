//! Routes to the pods of other nodes: directly over a shared network, or else through the VXLAN
//! tunnel.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use anyhow::{Context as _, Result, bail};
use kontiki_machinery::cidr::{IpFamily, IpNet};
use kontiki_model::cluster_network::Backend;

use super::peers::{Peer, Peers};
use super::vxlan::{self, Vtep};
use crate::host::changes::Change;
use crate::host::netlink::{LOOPBACK, Netlink, NextHop, Route};

/// The routing protocol ID that marks Kontiki's routes, so that other routes are left alone.
pub const ROUTE_PROTOCOL: u8 = 76;

/// Returns false for the routes that the agent adds, and the addresses that it keeps renewing.
pub(crate) fn may_need_repair(change: &Change) -> bool {
    match change {
        Change::AddressAdded(address) => !address.is_floating && address.device != LOOPBACK,
        Change::RouteAdded(route) => route.protocol != ROUTE_PROTOCOL,
        Change::Link | Change::AddressRemoved(_) | Change::RouteRemoved => true,
        Change::PodDevice => false,
    }
}

/// Removes the peers whose pods get no route, because NAT lies between them and this node.
///
/// The address of a node behind NAT means something only on its own link. Elsewhere it is
/// unreachable, or belongs to an unrelated host. `behind_router` is as for [`sync`].
pub(super) async fn remove_peers_across_nat(
    node_ip: IpAddr,
    is_behind_nat: bool,
    peers: &mut Peers,
    behind_router: &mut BTreeSet<IpAddr>,
) -> Result<()> {
    let needs_same_link = |peer: &Peer| {
        let ip = peer.ip(IpFamily::of(node_ip));
        ip.filter(|_| is_behind_nat || peer.is_behind_nat())
    };
    let mut unchecked = Vec::from_iter(peers.values().filter_map(needs_same_link));
    unchecked.retain(|ip| !behind_router.contains(ip));
    if !unchecked.is_empty() {
        let netlink = Netlink::connect().context("cannot open a netlink socket")?;
        for ip in unchecked {
            // The lookup fails if there is no route at all.
            if ip == node_ip || !matches!(netlink.is_behind_router(ip).await, Ok(false)) {
                behind_router.insert(ip);
            }
        }
    }
    peers.retain(|_, peer| needs_same_link(peer).is_none_or(|ip| !behind_router.contains(&ip)));
    Ok(())
}

/// Adds the routes to the `peers`, which do not include this node, and removes stale ones. Routes
/// that are already correct are not written again.
///
/// `behind_router` remembers the node addresses to which a direct route has failed, so that it is
/// not tried again at each call.
///
/// # Errors
/// Returns the last failure. All other changes have still been made.
pub(super) async fn sync(
    local: Vtep<'_>,
    backend: Backend,
    peers: &Peers,
    behind_router: &mut BTreeSet<IpAddr>,
) -> Result<()> {
    let netlink = Netlink::connect().context("cannot open a netlink socket")?;
    let present = netlink.routes().await.context("cannot list the routes")?;
    let foreign = present
        .iter()
        .filter(|route| route.protocol != ROUTE_PROTOCOL);
    let foreign: BTreeSet<IpNet> = foreign.map(|route| route.destination).collect();
    let own = present
        .iter()
        .filter(|route| route.protocol == ROUTE_PROTOCOL);
    let mut table = RouteTable {
        netlink: &netlink,
        listed: own.map(|route| (route.destination, route)).collect(),
    };
    let mut outcome = Ok(());
    let mut tunneled = Vec::new();
    for (name, peer) in peers.iter().filter(|(_, peer)| !peer.ips.is_empty()) {
        let routed = match peer.pod_cidrs.iter().find(|cidr| foreign.contains(cidr)) {
            Some(cidr) => Err(anyhow::anyhow!(
                "this machine already has another route to {cidr}; remove it, or use --cni none if \
                 it belongs to another CNI plugin"
            )),
            None => route_directly(&mut table, local, backend, peer, behind_router).await,
        };
        match routed.with_context(|| format!("cannot add the route to the pods of {name}")) {
            Ok(vtep) => tunneled.extend(vtep),
            Err(error) => outcome = Err(error),
        }
    }
    let tunnel = route_through_tunnel(&mut table, local, &tunneled).await;
    outcome = tunnel
        .context("cannot set up the VXLAN tunnel")
        .and(outcome);
    remove_stale(&netlink, &present, peers).await.and(outcome)
}

/// Writes Kontiki's routes where they differ from the kernel's.
struct RouteTable<'a> {
    netlink: &'a Netlink,
    /// Kontiki's routes that were listed and have not been replaced since.
    listed: BTreeMap<IpNet, &'a Route>,
}

impl RouteTable<'_> {
    async fn ensure(&mut self, cidr: IpNet, next_hop: NextHop) -> std::io::Result<()> {
        if !self
            .listed
            .get(&cidr)
            .is_some_and(|route| route.leads_to(next_hop))
        {
            self.netlink
                .replace_route(cidr, next_hop, ROUTE_PROTOCOL)
                .await?;
            self.listed.remove(&cidr);
        }
        Ok(())
    }
}

/// Adds plain routes to a node's pods if the backends and the network allow it. Otherwise returns
/// the node's tunnel endpoint. Both nodes come to the same decision.
async fn route_directly<'a>(
    table: &mut RouteTable<'_>,
    local: Vtep<'_>,
    backend: Backend,
    peer: &'a Peer,
    behind_router: &mut BTreeSet<IpAddr>,
) -> Result<Option<Vtep<'a>>> {
    let family = IpFamily::of(local.node_ip);
    let Some(node_ip) = peer.ip(family) else {
        bail!("that node has no {family} address; set its --node-ip");
    };
    let vtep = Vtep {
        pod_cidrs: &peer.pod_cidrs,
        node_ip,
    };
    if backend == Backend::Vxlan
        || peer.requires_vxlan()
        || peer.ips.iter().any(|ip| behind_router.contains(ip))
    {
        return Ok(Some(vtep));
    }
    for &pod_cidr in &peer.pod_cidrs {
        let family = IpFamily::of_cidr(pod_cidr);
        let Some(gateway) = peer.ip(family) else {
            bail!("that node has no {family} address; set its --node-ip");
        };
        let Err(error) = table.ensure(pod_cidr, NextHop::Gateway(gateway)).await else {
            continue;
        };
        if !matches!(table.netlink.is_behind_router(gateway).await, Ok(true)) {
            return Err(error).with_context(|| format!("via {gateway}"));
        }
        if backend == Backend::HostGw {
            bail!("{gateway} is behind a router, which host-gw cannot cross; use --cni vxlan");
        }
        behind_router.insert(gateway);
        return Ok(Some(vtep));
    }
    Ok(None)
}

async fn route_through_tunnel(
    table: &mut RouteTable<'_>,
    local: Vtep<'_>,
    remotes: &[Vtep<'_>],
) -> Result<()> {
    let Some(device) = vxlan::sync(table.netlink, local, remotes).await? else {
        return Ok(());
    };
    for vtep in remotes {
        for &pod_cidr in vtep.pod_cidrs {
            let gateway = vtep.gateway(pod_cidr);
            table
                .ensure(pod_cidr, NextHop::OnLink { gateway, device })
                .await
                .with_context(|| format!("cannot add the route to {pod_cidr}"))?;
        }
    }
    Ok(())
}

/// Deletes Kontiki's routes that lead to no node.
async fn remove_stale(netlink: &Netlink, present: &[Route], peers: &Peers) -> Result<()> {
    let wanted: BTreeSet<&IpNet> = peers.values().flat_map(|peer| &peer.pod_cidrs).collect();
    let mut outcome = Ok(());
    for route in present
        .iter()
        .filter(|route| route.protocol == ROUTE_PROTOCOL)
    {
        let cidr = route.destination;
        // The route to a single address leads to this node's probe.
        if wanted.contains(&cidr) || cidr.prefix_len() == cidr.max_prefix_len() {
            continue;
        }
        match netlink.delete_route(route).await {
            // The route has gone with the tunnel's device.
            Err(error) if error.raw_os_error() == Some(nix::libc::ESRCH) => {}
            Err(error) => {
                outcome = Err(error).context(format!("cannot delete the route to {cidr}"))
            }
            Ok(()) => {}
        }
    }
    outcome
}

#[cfg(test)]
mod tests {
    use super::super::peers::Advertised;
    use super::vxlan::DEVICE;
    use super::*;
    use crate::host::command::run;

    /// Returns the node with this number.
    fn peer(n: u8) -> Peer {
        Peer {
            pod_cidrs: vec![format!("10.244.{n}.0/24").parse().unwrap()],
            ips: vec![[10, 0, n, 2].into()],
            ..Peer::default()
        }
    }

    fn peers(nodes: &[u8]) -> Peers {
        nodes.iter().map(|n| (n.to_string(), peer(*n))).collect()
    }

    /// Syncs the routes of the node with this number.
    async fn sync_as(n: u8, backend: Backend, peers: &Peers) -> Result<(), String> {
        let Peer { pod_cidrs, ips, .. } = &peer(n);
        let local = Vtep {
            pod_cidrs,
            node_ip: ips[0],
        };
        sync(local, backend, peers, &mut BTreeSet::new())
            .await
            .map_err(|error| format!("{error:#}"))
    }

    /// Runs `program`, and returns the first word of each line that it prints.
    async fn first_column(program: &str, args: &str) -> Vec<String> {
        let args: Vec<&str> = args.split(' ').collect();
        let output = run(program, &args, "").await.unwrap();
        let words = output.lines().filter_map(|line| line.split(' ').next());
        words.map(str::to_owned).collect()
    }

    #[tokio::test]
    async fn sync_replaces_its_own_routes_and_leaves_others_alone() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
            return kontiki_skip::skip("needs root");
        }
        let setup = "link add v0 up type veth peer name v1\nlink set v1 up\n\
            address add 10.0.0.2/16 dev v0\nroute add 10.244.7.0/24 via 10.0.7.2\n";
        run("ip", &["-batch", "-"], setup).await.unwrap();
        let pod_routes = async || first_column("ip", "route show root 10.244.0.0/16").await;
        sync_as(0, Backend::Auto, &peers(&[1, 2])).await.unwrap();
        assert_eq!(
            pod_routes().await,
            ["10.244.1.0/24", "10.244.2.0/24", "10.244.7.0/24"]
        );

        // Replacing the route would remove this attribute.
        let mark = "route change 10.244.1.0/24 via 10.0.1.2 proto 76 mtu 1234\n";
        run("ip", &["-batch", "-"], mark).await.unwrap();
        sync_as(0, Backend::Auto, &peers(&[1, 2, 5])).await.unwrap();
        let route = run("ip", &["route", "show", "10.244.1.0/24"], "")
            .await
            .unwrap();
        assert!(
            route.contains("mtu 1234"),
            "an unchanged route is left alone: {route}"
        );

        let moved = Peers::from([(
            "2".to_owned(),
            Peer {
                ips: peer(3).ips,
                ..peer(2)
            },
        )]);
        sync_as(0, Backend::Auto, &moved).await.unwrap();
        assert_eq!(pod_routes().await, ["10.244.2.0/24", "10.244.7.0/24"]);
        assert_eq!(
            first_column("ip", "route show via 10.0.3.2 proto 76").await,
            ["10.244.2.0/24"]
        );

        let ips = vec![[192, 0, 2, 1].into()];
        let unreachable = Peers::from([("4".to_owned(), Peer { ips, ..peer(4) })]);
        let error = sync_as(0, Backend::Auto, &unreachable).await.unwrap_err();
        assert!(error.contains("the pods of 4: via 192.0.2.1"), "{error}");

        let error = sync_as(0, Backend::Auto, &peers(&[7])).await.unwrap_err();
        assert!(error.contains("another route to 10.244.7.0/24"), "{error}");
        assert!(first_column("ip", "route show proto 76").await.is_empty());
    }

    #[tokio::test]
    async fn node_behind_nat_is_routed_only_on_its_own_link() {
        if nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).is_err() {
            return kontiki_skip::skip("needs root");
        }
        let setup = "link add v0 up type veth peer name v1\nlink set v1 up\n\
            address add 10.0.0.2/23 dev v0\nroute add 10.0.2.0/24 via 10.0.0.1\n";
        run("ip", &["-batch", "-"], setup).await.unwrap();
        // 0 has this node's address, 1 is on its link, 2 is behind a router, and 3 has no route.
        for (is_own_behind_nat, is_behind_nat, expected) in [
            (false, false, "0123"),
            (true, false, "1"),
            (false, true, "1"),
        ] {
            let mut nodes = peers(&[0, 1, 2, 3]);
            for peer in nodes.values_mut() {
                peer.advertised = Some(Advertised {
                    backend: "auto".into(),
                    mtu: 1_450,
                    is_behind_nat,
                });
            }
            let own_ip = peer(0).ips[0];
            remove_peers_across_nat(own_ip, is_own_behind_nat, &mut nodes, &mut BTreeSet::new())
                .await
                .unwrap();
            assert_eq!(String::from_iter(nodes.into_keys()), expected);
        }
    }

    /// Sets up two nodes and a router, each in a network namespace that is destroyed with the test.
    #[tokio::test]
    async fn pods_behind_a_router_are_reachable_through_vxlan() {
        use std::os::fd::AsRawFd as _;

        use nix::sched::{CloneFlags, setns, unshare};
        let new_netns = || {
            unshare(CloneFlags::CLONE_NEWNET)
                .ok()
                .and_then(|()| std::fs::File::open("/proc/thread-self/ns/net").ok())
        };
        let ip = async |commands: &str| run("ip", &["-batch", "-"], commands).await;
        let [Some(a), Some(b), Some(router)] = [new_netns(), new_netns(), new_netns()] else {
            return kontiki_skip::skip("needs root");
        };
        if ip("link add probe type vxlan id 1 dstport 1\n")
            .await
            .is_err()
        {
            return kontiki_skip::skip("needs the ip command and a kernel with VXLAN");
        }
        std::fs::write("/proc/sys/net/ipv4/ip_forward", "1").unwrap();
        let mut pods = Vec::new();
        for (n, node) in [(1, &a), (2, &b)] {
            setns(&router, CloneFlags::CLONE_NEWNET).unwrap();
            let netns_path = format!("/proc/{}/fd/{}", std::process::id(), node.as_raw_fd());
            ip(&format!(
                "link add r{n} up type veth peer name eth0 netns {netns_path}\naddress \
                add 10.0.{n}.1/24 dev r{n}\n"
            ))
            .await
            .unwrap();
            setns(node, CloneFlags::CLONE_NEWNET).unwrap();
            ip(&format!(
                "link set eth0 up\naddress add 10.0.{n}.2/24 dev eth0\nroute add default \
                via 10.0.{n}.1\n"
            ))
            .await
            .unwrap();
            ip(&format!(
                "link set lo up\naddress add 10.244.{n}.5/32 dev lo\n"
            ))
            .await
            .unwrap();
            let error = sync_as(n, Backend::HostGw, &peers(&[9])).await.unwrap_err();
            assert!(error.contains("is behind a router"), "{error}");
            sync_as(n, Backend::Auto, &peers(&[3 - n, 9]))
                .await
                .unwrap();
            sync_as(n, Backend::Auto, &peers(&[3 - n])).await.unwrap();
            // Nothing is left of node 9.
            let fdb = first_column("bridge", &format!("fdb show dev {DEVICE}")).await;
            assert_eq!(fdb, [format!("02:4b:0a:00:0{}:02", 3 - n)]);
            let arp = first_column("ip", &format!("-4 neigh show dev {DEVICE}")).await;
            assert_eq!(arp, [format!("10.244.{}.0", 3 - n)]);
            let routes = first_column("ip", "route show proto 76").await;
            assert_eq!(routes, [peer(3 - n).pod_cidrs[0].to_string()]);
            pods.push(std::net::UdpSocket::bind(format!("10.244.{n}.5:0")).unwrap());
        }
        for (from, to) in [(&pods[0], &pods[1]), (&pods[1], &pods[0])] {
            from.send_to(&[7; 3_000], to.local_addr().unwrap()).unwrap();
            to.set_read_timeout(Some(std::time::Duration::from_secs(30)))
                .unwrap();
            assert_eq!(
                to.recv_from(&mut [0; 4_000]).unwrap(),
                (3_000, from.local_addr().unwrap())
            );
        }
        sync_as(2, Backend::Auto, &Peers::new()).await.unwrap();
        assert!(ip(&format!("link show {DEVICE}\n")).await.is_err());
    }
}
