//! Member and cluster IDs, and the data directory's identity file.
//!
//! The initial members compute their IDs from their peer URLs and the cluster token, because they
//! must agree on the IDs before they can communicate. A member that is added later gets an ID from
//! the leader that also hashes the current time. A machine that lost its disk and is added again at
//! the same address is therefore a different member, and cannot vote twice in a term. (etcd does
//! both as well: server/etcdserver/api/membership.)
//!
//! An added member looks up its ID on the other members by its peer URLs, and stores it. IDs of
//! removed members are never reused ([`crate::raft::storage::removed`]).

use std::collections::BTreeSet;
use std::path::Path;

use kontiki_base::ids::MemberId;
use sha2::{Digest, Sha256};

use crate::raft::config::{InitialMember, StartError};
use crate::raft::types::{Peer, StoredMembership};

/// Computes the ID of an initial member from its peer URLs and the cluster token, so that all
/// members get the same result.
pub fn member_id(peer_urls: &[String], cluster_token: &str) -> MemberId {
    MemberId::new(hash_id(
        sorted(peer_urls).into_iter().chain([cluster_token]),
        "member",
    ))
}

/// Computes the ID of a member that is added at `second` (Unix time).
pub(crate) fn added_member_id(peer_urls: &[String], cluster_token: &str, second: i64) -> MemberId {
    let second = second.to_string();
    MemberId::new(hash_id(
        sorted(peer_urls)
            .into_iter()
            .chain([cluster_token, &second]),
        "added member",
    ))
}

/// The default `--initial-cluster-token` of `kontiki store`, which is etcd's.
pub const DEFAULT_STORE_TOKEN: &str = "etcd-cluster";
/// The default `--initial-cluster-token` of `kontiki server` and `kontiki snapshot restore`.
pub const DEFAULT_SERVER_TOKEN: &str = "kontiki";

/// Returns the cluster token from which the cluster ID `id` was derived, if it is one of the
/// defaults.
pub fn default_token_for(id: u64) -> Option<&'static str> {
    [DEFAULT_STORE_TOKEN, DEFAULT_SERVER_TOKEN]
        .into_iter()
        .find(|token| cluster_id(token) == id)
}

/// Computes the cluster ID from the cluster token.
pub fn cluster_id(cluster_token: &str) -> u64 {
    hash_id([cluster_token], "cluster")
}

pub(crate) fn sorted(urls: &[String]) -> Vec<&str> {
    let mut urls: Vec<&str> = urls.iter().map(String::as_str).collect();
    urls.sort_unstable();
    urls
}

/// Hashes `parts` to an ID. Never returns 0, which means "none".
fn hash_id<'a>(parts: impl IntoIterator<Item = &'a str>, domain: &'a str) -> u64 {
    let mut sha = Sha256::new();
    for part in [domain].into_iter().chain(parts) {
        sha.update((part.len() as u64).to_be_bytes());
        sha.update(part.as_bytes());
    }
    let digest = sha.finalize();
    u64::from_be_bytes(
        digest[..8]
            .try_into()
            .expect("a SHA-256 digest has 32 bytes"),
    )
    .max(1)
}

/// Name of the file that records the owner of a data directory.
const IDENTITY_FILE: &str = "identity";

/// Returns the contents of the identity file, which prevents another member or cluster from using
/// the directory.
fn format_identity(cluster: u64, id: MemberId) -> String {
    format!(
        "kontiki-store 1\ncluster {cluster:016x}\nmember {:016x}\n",
        id.get()
    )
}

/// Returns whether a member has claimed the data directory.
pub(crate) fn has_identity(dir: &Path) -> bool {
    dir.join(IDENTITY_FILE).exists()
}

/// Returns the member that owns the data directory, if any.
///
/// # Errors
/// [`StartError::DataDir`] if the identity file cannot be read, or the directory belongs to another
/// cluster.
pub(crate) fn read_owner(dir: &Path, cluster: u64) -> Result<Option<MemberId>, StartError> {
    let path = dir.join(IDENTITY_FILE);
    let dir_error = |message: String| StartError::DataDir(format!("{}: {message}", path.display()));
    let contents = match std::fs::read_to_string(&path) {
        Ok(contents) => contents,
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        Err(e) => return Err(dir_error(e.to_string())),
    };
    let parse_hex = |prefix: &str| {
        contents
            .lines()
            .find_map(|line| u64::from_str_radix(line.strip_prefix(prefix)?, 16).ok())
    };
    let (Some(stored_cluster), Some(member)) = (parse_hex("cluster "), parse_hex("member ")) else {
        return Err(dir_error(format!(
            "the identity file has no cluster or member ID:\n{contents}"
        )));
    };
    if format_identity(stored_cluster, MemberId::new(member)) != contents {
        return Err(dir_error(format!(
            "the identity file was written by another version:\n{contents}"
        )));
    }
    if stored_cluster != cluster {
        let remedy = match default_token_for(stored_cluster) {
            Some(token) => format!("to use this directory, set --initial-cluster-token={token}"),
            None => "check --initial-cluster-token and the data directory".to_owned(),
        };
        let message = format!(
            "the directory belongs to the cluster {stored_cluster:016x}, not to {cluster:016x}: \
             {remedy}"
        );
        return Err(dir_error(message));
    }
    Ok(Some(MemberId::new(member)))
}

/// Claims a directory for this member if it has no owner or holds no data (`is_empty`). An empty
/// directory has another owner if that member was refused, or was removed before it stored
/// anything.
///
/// # Errors
/// [`StartError::DataDir`] if the directory belongs to another member or cannot be written.
pub(crate) fn claim_dir(
    dir: &Path,
    cluster: u64,
    id: MemberId,
    is_empty: bool,
) -> Result<(), StartError> {
    match read_owner(dir, cluster)? {
        Some(owner) if owner == id => return Ok(()),
        Some(owner) if !is_empty => {
            let message = format!(
                "{} belongs to another member, {:016x}, but this member is {:016x}",
                dir.display(),
                owner.get(),
                id.get()
            );
            return Err(StartError::DataDir(message));
        }
        _ => {}
    }
    let path = dir.join(IDENTITY_FILE);
    let io_error = |e: std::io::Error| StartError::DataDir(format!("{}: {e}", path.display()));
    let temp_path = dir.join("identity.unfinished");
    std::fs::write(&temp_path, format_identity(cluster, id)).map_err(io_error)?;
    std::fs::File::open(&temp_path)
        .and_then(|f| f.sync_all())
        .map_err(io_error)?;
    std::fs::rename(&temp_path, &path).map_err(io_error)?;
    crate::wal::disk::sync_dir(dir).map_err(io_error)
}

/// Rejects a directory whose stored membership lists this ID under another name. That means another
/// member's directory was used by mistake.
pub(crate) fn check_name(
    membership: &StoredMembership,
    id: MemberId,
    name: &str,
) -> Result<(), StartError> {
    match membership.membership().get_node(&id.get()) {
        Some(peer) if !peer.name.is_empty() && peer.name != name => {
            let message = format!(
                "the directory belongs to another member, {}, but this member is {name}",
                peer.name
            );
            Err(StartError::DataDir(message))
        }
        _ => Ok(()),
    }
}

/// Validates the initial cluster and computes each member's ID.
pub(crate) fn initial_members(
    initial_cluster: &[InitialMember],
    cluster_token: &str,
) -> Result<Vec<(MemberId, Peer)>, StartError> {
    let mut names = BTreeSet::new();
    let mut urls = BTreeSet::new();
    for member in initial_cluster {
        if member.peer_urls.is_empty() {
            return Err(StartError::Config(format!(
                "member {} has no peer URL",
                member.name
            )));
        }
        if !names.insert(&member.name) {
            return Err(StartError::Config(format!(
                "two members are named {}",
                member.name
            )));
        }
        if let Some(duplicate) = member.peer_urls.iter().find(|url| !urls.insert(*url)) {
            return Err(StartError::Config(format!(
                "two members have the peer URL {duplicate}"
            )));
        }
    }
    let to_entry = |m: &InitialMember| {
        let peer = Peer {
            name: m.name.clone(),
            peer_urls: m.peer_urls.clone(),
            client_urls: m.client_urls.clone(),
            started: false,
        };
        (member_id(&m.peer_urls, cluster_token), peer)
    };
    Ok(initial_cluster.iter().map(to_entry).collect())
}

pub(crate) fn find_local_member(
    name: &str,
    members: &[(MemberId, Peer)],
) -> Result<(MemberId, Peer), StartError> {
    let local_peer = members.iter().find(|(_, peer)| peer.name == name).cloned();
    local_peer.ok_or_else(|| {
        StartError::Config(format!(
            "the initial cluster does not list this member, {name}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;
    use crate::raft::types::Membership;

    fn urls(list: &[&str]) -> Vec<String> {
        list.iter().map(|u| (*u).to_owned()).collect()
    }

    #[test]
    fn ids_depend_on_urls_and_token_but_not_url_order() {
        let id = member_id(&urls(&["http://a", "http://b"]), "t");
        assert_eq!(id, member_id(&urls(&["http://b", "http://a"]), "t"));
        assert_ne!(id, member_id(&urls(&["http://a"]), "t"));
        assert_ne!(id, member_id(&urls(&["http://a", "http://b"]), "u"));
        assert_ne!(cluster_id("t"), cluster_id("u"));
        let added = added_member_id(&urls(&["http://a", "http://b"]), "t", 7);
        assert_eq!(
            added,
            added_member_id(&urls(&["http://b", "http://a"]), "t", 7)
        );
        assert_ne!(
            added,
            added_member_id(&urls(&["http://a", "http://b"]), "t", 8),
            "a different timestamp gives a different ID"
        );
        assert_ne!(added, id);
    }

    #[test]
    fn data_directory_belongs_to_one_member() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(read_owner(dir.path(), 1).unwrap(), None);
        claim_dir(dir.path(), 1, MemberId::new(2), false).unwrap();
        claim_dir(dir.path(), 1, MemberId::new(2), false).unwrap();
        assert_eq!(read_owner(dir.path(), 1).unwrap(), Some(MemberId::new(2)));
        let error = claim_dir(dir.path(), 1, MemberId::new(3), false).unwrap_err();
        assert!(
            error.to_string().contains("belongs to another member"),
            "{error}"
        );
        claim_dir(dir.path(), 1, MemberId::new(3), true).unwrap();
        assert_eq!(
            read_owner(dir.path(), 1).unwrap(),
            Some(MemberId::new(3)),
            "an empty directory can be reclaimed"
        );
        let error = read_owner(dir.path(), 9).unwrap_err();
        assert!(
            error
                .to_string()
                .contains("belongs to the cluster 0000000000000001"),
            "{error}"
        );
        std::fs::write(
            dir.path().join(IDENTITY_FILE),
            "kontiki-store 2\ncluster 01\nmember 02\n",
        )
        .unwrap();
        assert!(
            read_owner(dir.path(), 1)
                .unwrap_err()
                .to_string()
                .contains("another version")
        );
        std::fs::write(dir.path().join(IDENTITY_FILE), "").unwrap();
        assert!(
            read_owner(dir.path(), 1)
                .unwrap_err()
                .to_string()
                .contains("has no cluster or member ID")
        );
    }

    #[test]
    fn check_name_rejects_state_of_another_member() {
        let peer = |name: &str| Peer {
            name: name.into(),
            ..Peer::default()
        };
        let nodes: BTreeMap<u64, Peer> = [(1, peer("a")), (2, peer(""))].into();
        let membership = Membership::new(vec![[1].into()], nodes).unwrap();
        let stored = StoredMembership::new(None, membership);
        assert!(check_name(&stored, MemberId::new(1), "a").is_ok());
        let error = check_name(&stored, MemberId::new(1), "b")
            .unwrap_err()
            .to_string();
        assert!(error.contains("belongs to another member, a"), "{error}");
        assert!(
            check_name(&stored, MemberId::new(2), "b").is_ok(),
            "the member has not published its name yet"
        );
        assert!(
            check_name(&stored, MemberId::new(3), "b").is_ok(),
            "the member has not learned yet that it was added"
        );
    }

    #[test]
    fn cluster_mismatch_names_the_default_token_of_the_directory() {
        let dir = tempfile::tempdir().unwrap();
        let restored = cluster_id(DEFAULT_SERVER_TOKEN);
        claim_dir(dir.path(), restored, MemberId::new(2), false).unwrap();
        let error = read_owner(dir.path(), cluster_id(DEFAULT_STORE_TOKEN)).unwrap_err();
        let error = error.to_string();
        assert!(
            error.ends_with("--initial-cluster-token=kontiki"),
            "{error}"
        );
    }
}
