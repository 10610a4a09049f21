//! Routes to the pods of other nodes: directly over a shared network, or else through the VXLAN
//! tunnel.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::IpAddr;

use anyhow::Context as _;
use kontiki_machinery::cidr::{self, IpNet};
use serde_json::Value;

use super::vxlan::{self, Vtep};
use crate::host::netlink::{Netlink, Route};

/// The routing protocol ID that marks Kontiki's routes, so that other routes are left alone.
const ROUTE_PROTOCOL: u8 = 76;

/// The pod CIDR and IP address of each other node, by node name.
pub(super) type PeerRoutes = BTreeMap<String, (IpNet, IpAddr)>;

/// Returns a node's pod CIDR and `InternalIP`, if it has both.
pub(super) fn node_route(node: &Value) -> Option<(IpNet, IpAddr)> {
    let pod_cidr = cidr::parse(node["spec"]["podCIDR"].as_str()?).ok()?;
    let addresses = node["status"]["addresses"].as_array()?;
    let internal = addresses.iter().find(|a| a["type"] == "InternalIP")?;
    Some((
        pod_cidr.trunc(),
        internal["address"].as_str()?.parse().ok()?,
    ))
}

/// Adds missing routes and removes stale ones. Returns false if any change failed.
pub(super) async fn sync(local_vtep: Option<Vtep>, peers: &PeerRoutes) -> bool {
    let Ok(netlink) = Netlink::connect()
        .inspect_err(|error| tracing::warn!(%error, "cannot open a netlink socket for routes"))
    else {
        return false;
    };
    let mut succeeded = true;
    let mut tunneled = Vec::new();
    for (name, &(pod_cidr, node_ip)) in peers {
        let direct = netlink.replace_route(pod_cidr, node_ip, None, ROUTE_PROTOCOL);
        let Err(error) = direct.await else {
            continue;
        };
        if let Some(vtep) = local_vtep.and(Vtep::new(pod_cidr, node_ip))
            && matches!(netlink.is_behind_router(vtep.node_ip).await, Ok(true))
        {
            tunneled.push((pod_cidr, vtep));
        } else {
            tracing::warn!(
                node = %name,
                %pod_cidr,
                via = %node_ip,
                %error,
                "cannot add the route to a node's pods"
            );
            succeeded = false;
        }
    }
    if let Some(local_vtep) = local_vtep
        && let Err(error) = sync_vxlan_routes(&netlink, local_vtep, &tunneled).await
    {
        tracing::warn!(
            error = %format_args!("{error:#}"),
            "cannot set up the VXLAN tunnel to nodes in other subnets"
        );
        succeeded = false;
    }
    remove_stale(&netlink, netlink.routes().await, peers).await && succeeded
}

/// Deletes Kontiki's routes that lead to no node. Returns false if the listing or a deletion
/// failed, so that the caller retries.
async fn remove_stale(
    netlink: &Netlink,
    listing: io::Result<Vec<Route>>,
    peers: &PeerRoutes,
) -> bool {
    let Ok(present) = listing
        .inspect_err(|error| tracing::warn!(%error, "cannot list routes; stale ones may remain"))
    else {
        return false;
    };
    let wanted: BTreeSet<IpNet> = peers.values().map(|(pod_cidr, _)| *pod_cidr).collect();
    let mut succeeded = true;
    for route in present {
        let cidr = route.destination;
        if route.protocol == ROUTE_PROTOCOL
            && !wanted.contains(&cidr.into())
            && let Err(error) = netlink.delete_route(&route).await
        {
            tracing::warn!(%cidr, %error, "cannot delete the route to a removed node");
            succeeded = false;
        }
    }
    succeeded
}

async fn sync_vxlan_routes(
    netlink: &Netlink,
    local_vtep: Vtep,
    tunneled: &[(IpNet, Vtep)],
) -> anyhow::Result<()> {
    let remotes: Vec<Vtep> = tunneled.iter().map(|(_, vtep)| *vtep).collect();
    let device = vxlan::sync(netlink, local_vtep, &remotes).await?;
    for (pod_cidr, vtep) in tunneled {
        netlink
            .replace_route(*pod_cidr, vtep.overlay_ip.into(), device, ROUTE_PROTOCOL)
            .await
            .with_context(|| format!("cannot add the route to {pod_cidr}"))?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::vxlan::DEVICE;
    use super::*;
    use crate::host::command::run;

    /// Returns the pod CIDR and IP address of the node with this number.
    fn route(n: u8) -> (IpNet, IpAddr) {
        (
            format!("10.244.{n}.0/24").parse().unwrap(),
            [10, 0, n, 2].into(),
        )
    }

    fn peers(nodes: &[u8]) -> PeerRoutes {
        nodes.iter().map(|n| (n.to_string(), route(*n))).collect()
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
            address add 10.0.0.1/16 dev v0\nroute add 10.244.7.0/24 via 10.0.7.2\n";
        run("ip", &["-batch", "-"], setup).await.unwrap();
        let pod_routes = async || first_column("ip", "route show root 10.244.0.0/16").await;
        assert!(sync(None, &peers(&[1, 2])).await);
        assert_eq!(
            pod_routes().await,
            ["10.244.1.0/24", "10.244.2.0/24", "10.244.7.0/24"]
        );

        let moved = PeerRoutes::from([("2".to_owned(), (route(2).0, route(3).1))]);
        assert!(sync(None, &moved).await);
        assert_eq!(pod_routes().await, ["10.244.2.0/24", "10.244.7.0/24"]);
        assert_eq!(
            first_column("ip", "route show via 10.0.3.2 proto 76").await,
            ["10.244.2.0/24"]
        );

        let unreachable = (route(4).0, [192, 0, 2, 1].into());
        assert!(!sync(None, &PeerRoutes::from([("4".to_owned(), unreachable)])).await);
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
        let vtep = |n| Vtep::new(route(n).0, route(n).1);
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
            assert!(
                sync(vtep(n), &peers(&[3 - n, 9])).await && sync(vtep(n), &peers(&[3 - n])).await
            );
            // Nothing is left of node 9.
            let fdb = first_column("bridge", &format!("fdb show dev {DEVICE}")).await;
            assert_eq!(fdb, [format!("02:4b:0a:00:0{}:02", 3 - n)]);
            let arp = first_column("ip", &format!("-4 neigh show dev {DEVICE}")).await;
            assert_eq!(arp, [format!("10.244.{}.0", 3 - n)]);
            let routes = first_column("ip", "route show proto 76").await;
            assert_eq!(routes, [route(3 - n).0.to_string()]);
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
        assert!(
            sync(vtep(2), &PeerRoutes::new()).await
                && ip(&format!("link show {DEVICE}\n")).await.is_err()
        );
    }

    #[test]
    fn node_route_requires_pod_cidr_and_internal_ip() {
        let node = json!({
            "spec": { "podCIDR": "10.244.1.0/24" },
            "status": {
                "addresses": [
                    { "type": "Hostname", "address": "n" },
                    { "type": "InternalIP", "address": "10.0.0.1" },
                ],
            },
        });
        assert_eq!(node_route(&node), Some((route(1).0, [10, 0, 0, 1].into())));
        assert_eq!(
            node_route(&json!({"spec": {}, "status": node["status"]})),
            None
        );
    }

    #[tokio::test]
    async fn failed_route_listing_is_retried() {
        let netlink = Netlink::connect().unwrap();
        assert!(remove_stale(&netlink, Ok(Vec::new()), &PeerRoutes::new()).await);
        let error = io::ErrorKind::OutOfMemory.into();
        assert!(!remove_stale(&netlink, Err(error), &PeerRoutes::new()).await);
    }
}
