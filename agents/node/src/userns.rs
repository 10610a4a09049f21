//! User ids for pods with a user namespace (`hostUsers: false`): each has a range of the node's ids to itself, so that root in one is
//! nobody on the node, and nobody in another. Which pod has which is noted on its sandbox, so it outlives the agent.

use std::collections::BTreeMap;

/// Ids that a pod gets, which is all that a program expects to find.
pub(super) const LENGTH: u32 = 1 << 16;

/// The ranges of a node's pods, by uid: the first id of each.
#[derive(Debug, Default)]
pub(super) struct Ranges(BTreeMap<String, u32>);

impl Ranges {
    /// Notes what a sandbox says.
    pub(super) fn note(&mut self, uid: &str, first: u32) {
        self.0.insert(uid.to_owned(), first);
    }

    /// The range of a pod: the one that it has, or the lowest that nobody has. `None`: all are taken.
    pub(super) fn of(&mut self, uid: &str) -> Option<u32> {
        if let Some(first) = self.0.get(uid) {
            return Some(*first);
        }
        // The first range is the node's own; ids above 2^31 are not good everywhere.
        let mut all = (1..1 << 15).map(|n| n * LENGTH);
        let first = all.find(|first| !self.0.values().any(|taken| taken == first))?;
        self.note(uid, first);
        Some(first)
    }

    /// Forgets pods that are gone.
    pub(super) fn retain(&mut self, there: impl Fn(&str) -> bool) {
        self.0.retain(|uid, _| there(uid));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_two_pods_share_ids() {
        let mut ranges = Ranges::default();
        ranges.note("old", LENGTH);
        assert_eq!([ranges.of("a"), ranges.of("b"), ranges.of("a")], [Some(2 * LENGTH), Some(3 * LENGTH), Some(2 * LENGTH)]);
        ranges.retain(|uid| uid != "old");
        assert_eq!(ranges.of("c"), Some(LENGTH), "what is free is used again");
    }
}
