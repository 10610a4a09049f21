//! Remembers the pod CIDRs of deleted Nodes, whose machines may still run pods with those
//! addresses.

use std::collections::VecDeque;

use kontiki_machinery::cidr::IpNet;

use super::delta::{Delta, OldNew};
use crate::cluster_network::pod_cidrs;

const MAX_CIDRS: usize = 1_024;

/// The pod CIDRs that were released last, oldest first. Like upstream's position in the cluster
/// CIDR, they are kept only in memory.
#[derive(Clone, Debug, Default)]
pub struct ReleasedPodCidrs(VecDeque<IpNet>);

impl ReleasedPodCidrs {
    pub(super) fn observe(&mut self, delta: &Delta) {
        let Delta::Node(OldNew {
            old: Some(node),
            new: None,
        }) = delta
        else {
            return;
        };
        for cidr in pod_cidrs(node) {
            self.0.retain(|known| *known != cidr);
            if self.0.len() == MAX_CIDRS {
                self.0.pop_front();
            }
            self.0.push_back(cidr);
        }
    }

    /// Returns the CIDRs, oldest first. Some may have been assigned again.
    pub fn iter(&self) -> impl Iterator<Item = IpNet> {
        self.0.iter().copied()
    }
}
