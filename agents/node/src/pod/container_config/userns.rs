//! Allocates host UID and GID ranges for pods with a user namespace (`hostUsers: false`).
//!
//! Each pod gets its own range, so that its root user is unprivileged on the host and in other
//! pods. The range is stored in a sandbox annotation and therefore survives agent restarts.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context as _, ensure};
use sha2::{Digest as _, Sha256};

/// Number of IDs in a pod's range: all the IDs that programs expect to exist.
pub(crate) const IDS_PER_POD: u32 = 1 << 16;

/// The first range belongs to the host. IDs above 2^31 are not supported everywhere.
pub(crate) const DEFAULT_POOL: Range<u32> = IDS_PER_POD..1 << 31;

/// The user whose subordinate IDs are for pods.
const POOL_OWNER: &str = "kubelet";

/// Returns the rest of each line whose first field is one of `users`.
fn read_entries(path: &Path, users: &[&str]) -> anyhow::Result<Vec<String>> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => Vec::new(),
        result => result.with_context(|| format!("cannot read {}", path.display()))?,
    };
    Ok(String::from_utf8_lossy(&bytes)
        .lines()
        .filter_map(|line| line.trim().split_once(':'))
        .filter(|(user, _)| users.contains(user))
        .map(|(_, rest)| rest.to_owned())
        .collect())
}

/// Parses `FIRST:COUNT`. Alignment keeps new ranges from overlapping those of an earlier pool.
fn parse_pool(entry: &str) -> Option<Range<u32>> {
    let (first, count) = entry.split_once(':')?;
    let parse = |text: &str| {
        let number: u32 = text.parse().ok()?;
        (number > 0 && number.is_multiple_of(IDS_PER_POD)).then_some(number)
    };
    let first = parse(first)?;
    Some(first..first.saturating_add(parse(count)?))
}

/// Returns the host IDs that pods may use, according to `subuid` and `subgid` in `etc`.
pub(crate) fn read_pool(etc: &Path) -> anyhow::Result<Range<u32>> {
    // An entry names its owner by login name or by UID.
    let accounts = read_entries(&etc.join("passwd"), &[POOL_OWNER])?;
    let mut owner = vec![POOL_OWNER];
    owner.extend(accounts.first().and_then(|rest| rest.split(':').nth(1)));
    let uids = read_entries(&etc.join("subuid"), &owner)?;
    let gids = read_entries(&etc.join("subgid"), &owner)?;
    ensure!(
        uids == gids && uids.len() <= 1,
        "user {POOL_OWNER} must have one range, the same in /etc/subuid and /etc/subgid"
    );
    let Some(entry) = uids.first() else {
        return Ok(DEFAULT_POOL);
    };
    parse_pool(entry).with_context(|| {
        format!(
            "invalid range {entry:?} of user {POOL_OWNER} in /etc/subuid: the first ID and the \
             count must be positive multiples of {IDS_PER_POD}"
        )
    })
}

/// The first host ID of each pod's range, by pod UID.
#[derive(Debug, Default)]
pub(crate) struct UsernsAllocator(BTreeMap<String, u32>);

impl UsernsAllocator {
    /// Records the range of an existing sandbox.
    pub(crate) fn record(&mut self, uid: &str, base: u32) {
        self.0.insert(uid.to_owned(), base);
    }

    /// Returns the first ID of the pod's range, and allocates a free range if it has none.
    /// Returns `None` if all ranges of `pool` are in use. A pod keeps a range outside the pool.
    pub(crate) fn get_or_allocate(&mut self, uid: &str, pool: &Range<u32>) -> Option<u32> {
        if let Some(base) = self.0.get(uid) {
            return Some(*base);
        }
        // The search starts at a random range, as in the kubelet, so that a pod rarely gets the IDs
        // of an earlier pod, or of a pod on another node.
        let ranges = pool.start / IDS_PER_POD..pool.end / IDS_PER_POD;
        let digest = Sha256::digest(uid);
        let random = u32::from_be_bytes([digest[0], digest[1], digest[2], digest[3]]);
        let first = ranges.start + random.checked_rem(ranges.end - ranges.start)?;
        let base = (first..ranges.end)
            .chain(ranges.start..first)
            .map(|n| n * IDS_PER_POD)
            .find(|base| !self.0.values().any(|taken| taken == base))?;
        self.record(uid, base);
        Some(base)
    }

    /// Releases the ranges of pods that no longer exist.
    pub(crate) fn retain(&mut self, pod_exists: impl Fn(&str) -> bool) {
        self.0.retain(|uid, _| pod_exists(uid));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocator_gives_each_pod_its_own_range() {
        let mut allocator = UsernsAllocator::default();
        allocator.record("old", IDS_PER_POD);
        let pool = IDS_PER_POD..21 * IDS_PER_POD;
        let mut allocate_all = || {
            let uids = (1..20).map(|n| n.to_string());
            Vec::from_iter(uids.map(|uid| allocator.get_or_allocate(&uid, &pool).unwrap()))
        };
        let mut bases = allocate_all();
        assert_eq!(allocate_all(), bases);
        bases.sort_unstable();
        assert_eq!(bases, Vec::from_iter((2..21).map(|n| n * IDS_PER_POD)));
        assert_eq!(allocator.get_or_allocate("new", &pool), None);
        allocator.retain(|uid| uid != "old");
        assert_eq!(
            allocator.get_or_allocate("new", &pool),
            Some(IDS_PER_POD),
            "a released range is reused"
        );
    }

    #[test]
    fn first_pods_of_two_nodes_get_different_ranges() {
        let first_range = |uid| UsernsAllocator::default().get_or_allocate(uid, &DEFAULT_POOL);
        assert_ne!(first_range("a"), first_range("b"));
    }

    #[test]
    fn only_new_pods_are_confined_to_the_pool() {
        let mut allocator = UsernsAllocator::default();
        allocator.record("old", IDS_PER_POD);
        let pool = 5 * IDS_PER_POD..6 * IDS_PER_POD;
        assert_eq!(
            ["a", "b", "old"].map(|uid| allocator.get_or_allocate(uid, &pool)),
            [Some(pool.start), None, Some(IDS_PER_POD)]
        );
    }

    #[test]
    fn pool_is_the_subordinate_range_of_the_kubelet_user() {
        let etc = tempfile::tempdir().unwrap();
        let write = |file, text| std::fs::write(etc.path().join(file), text).unwrap();
        assert_eq!(read_pool(etc.path()).unwrap(), DEFAULT_POOL);
        write("passwd", "kubelet:x:990:991::/:/bin/false\n");
        for (text, expected) in [
            ("kubelet2:100000:65536\n", Some(DEFAULT_POOL)),
            ("a:1:2\nkubelet:131072:65536\n", Some(131_072..196_608)),
            ("990:131072:65536", Some(131_072..196_608)),
            ("kubelet:65536:4294901760", Some(65_536..u32::MAX)),
            ("kubelet:0:65536", None),
            ("kubelet:100000:65536", None),
            ("kubelet:65536:1000", None),
            ("kubelet:65536", None),
            ("kubelet:65536:65536\nkubelet:131072:65536", None),
        ] {
            write("subuid", text);
            write("subgid", text);
            assert_eq!(read_pool(etc.path()).ok(), expected, "{text}");
        }
        write("subuid", "kubelet:65536:65536");
        write("subgid", "kubelet:131072:65536");
        assert!(read_pool(etc.path()).is_err());
    }
}
