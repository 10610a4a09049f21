//! Network faults: which links a partition cuts, which ports are blocked, and helpers to make links
//! slow, lossy or bandwidth-limited.

use std::collections::BTreeSet;

use kontiki_experiment::fault::{Direction, Fault, Plane, Shape};
use tokio::time::Instant;

use super::Nemesis;
use crate::sim::etcd::load;
use crate::sim::etcd::load::FIRST_CLIENT;
use crate::sim::kube;
use crate::sim::runtime::trace::NodeId;
use crate::sim::schedule::{Cut, MemberSelector};
use crate::sim::transport::net::Net;

impl Nemesis<'_> {
    pub(super) fn all_nodes(&self) -> Vec<NodeId> {
        let clients = (0..load::client_count(self.cluster.knobs)).map(|c| FIRST_CLIENT + c);
        let nodes = NodeId::from(self.cluster.knobs.nodes);
        let agents = (0..nodes).map(|n| kube::node::FIRST_AGENT + n);
        let operators = (0..if nodes > 0 {
            kube::load::CLIENT_NODES
        } else {
            0
        })
            .map(|n| kube::load::FIRST_CLIENT + n);
        self.cluster
            .hosts
            .iter()
            .map(|host| host.node)
            .chain(clients)
            .chain(agents)
            .chain(operators)
            .collect()
    }

    pub(super) fn for_each_link(&self, action: impl Fn(&Net, NodeId, NodeId)) {
        let all = self.all_nodes();
        all.iter()
            .flat_map(|a| all.iter().map(move |b| (*a, *b)))
            .filter(|(a, b)| a != b)
            .for_each(|(a, b)| action(&self.cluster.net, a, b));
    }

    /// Applies an action to the links of one member or, without one, to all links.
    pub(super) fn for_each_link_of(
        &self,
        member: Option<usize>,
        action: impl Fn(&Net, NodeId, NodeId),
    ) {
        let target = member.map(|n| self.cluster.hosts[n].node);
        self.for_each_link(|net, a, b| {
            if target.is_none_or(|target| a == target || b == target) {
                action(net, a, b);
            }
        });
    }

    pub(super) fn set_cuts(&self, cuts: &[(NodeId, NodeId)], cut: bool) {
        cuts.iter()
            .for_each(|(a, b)| self.cluster.net.set_cut(*a, *b, cut));
    }

    /// Reapplies the cuts of all active faults, so that healing one fault does not restore
    /// another's links.
    pub(super) fn restore_cuts(&self) {
        for active in self
            .active
            .iter()
            .filter(|active| active.next_flap.is_none_or(|(_, cut)| cut))
        {
            self.set_cuts(&active.cuts, true);
        }
    }

    /// Blocks the ports of the active faults, and no others.
    pub(super) fn apply_port_blocks(&self) {
        let mut routes = BTreeSet::new();
        for active in &self.active {
            let (&Fault::PortBlock { port, direction }, Some(member)) =
                (&active.entry.fault, active.members.first())
            else {
                continue;
            };
            let target = self.cluster.hosts[*member].node;
            for other in self.all_nodes().into_iter().filter(|node| *node != target) {
                routes.extend((direction != Direction::Out).then_some((other, target, port)));
                routes.extend((direction != Direction::In).then_some((target, other, port)));
            }
        }
        self.cluster.net.set_blocked(routes);
    }

    /// Returns the leader and as many other members as still form a minority.
    pub(super) fn leader_minority(&self) -> Vec<usize> {
        let leader = self.cluster.resolve(MemberSelector::Leader);
        let all = self.cluster.occupied_hosts();
        let others = all.iter().copied().filter(|n| *n != leader);
        std::iter::once(leader)
            .chain(others)
            .take(all.len().saturating_sub(1) / 2)
            .collect()
    }

    /// Returns the links that a partition cuts. `member` is the one to isolate, if any.
    pub(super) fn links_to_cut(&mut self, cut: Cut, member: usize) -> Vec<(NodeId, NodeId)> {
        if cut.plane == Plane::Clients {
            let member = self.cluster.hosts[member].node;
            let clients = (0..load::client_count(self.cluster.knobs)).map(|c| FIRST_CLIENT + c);
            return clients
                .flat_map(|client| [(client, member), (member, client)])
                .collect();
        }
        // Shapes are defined in terms of positions in this list.
        let members = self.cluster.occupied_hosts();
        let count = members.len();
        let position = |n: &usize| members.iter().position(|member| member == n);
        let pairs = || {
            (0..count)
                .flat_map(|a| (0..count).map(move |b| (a, b)))
                .filter(|(a, b)| a != b)
        };
        let target = position(&member).unwrap_or(0);
        let minority: BTreeSet<usize> =
            self.leader_minority().iter().filter_map(position).collect();
        let chosen: Vec<(usize, usize)> = match cut.shape {
            Shape::Isolate => pairs()
                .filter(|(from, to)| match cut.direction {
                    Direction::Both => *from == target || *to == target,
                    Direction::In => *to == target,
                    Direction::Out => *from == target,
                })
                .collect(),
            Shape::Halves => pairs()
                .filter(|(a, b)| minority.contains(a) != minority.contains(b))
                .collect(),
            // The member in the middle can reach both sides.
            Shape::Bridge => pairs()
                .filter(|(a, b)| {
                    (*a < count / 2 && *b > count / 2) || (*a > count / 2 && *b < count / 2)
                })
                .collect(),
            Shape::Ring => pairs()
                .filter(|(a, b)| count > 3 && a.abs_diff(*b) != 1 && a.abs_diff(*b) != count - 1)
                .collect(),
            Shape::Random => pairs().filter(|_| self.rng.chance(300_000)).collect(),
        };
        let node = |position: usize| self.cluster.hosts[members[position]].node;
        chosen
            .into_iter()
            .map(|(a, b)| (node(a), node(b)))
            .collect()
    }

    pub(super) fn flap(&mut self, index: usize, now: Instant) {
        let Fault::Flapping { every, .. } = self.active[index].entry.fault else {
            return;
        };
        let Some((due, cut)) = self.active[index].next_flap.filter(|(due, _)| *due <= now) else {
            return;
        };
        self.active[index].next_flap = Some((due + every.0, !cut));
        let cuts = self.active[index].cuts.clone();
        self.set_cuts(&cuts, !cut);
        self.restore_cuts();
    }
}
