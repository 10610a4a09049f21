//! Which snapshots at a location belong to this cluster.
//!
//! The cluster's ID is a key in the store, so a cluster that is restored or recovered keeps it, and
//! a new cluster never has it, even with the same names, addresses and token.

use std::collections::BTreeSet;

use kontiki_base::ids::Revision;
use kontiki_base::key::KeyRange;
use kontiki_base::kv::{Compare, KvError, Op, PutReq, RangeReq, Txn};
use kontiki_base::{limits, mutant};
use serde::{Deserialize, Serialize};

use crate::raft::membership::bootstrap::is_restored_term;
use crate::service::Service;
use crate::snapshot::catalog::{Listing, Snapshot};
use crate::snapshot::header::{Header, Label};

const IDENTITY_KEY: &str = "/kontiki/backup-identity";

/// The value of [`IDENTITY_KEY`].
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
struct Identity {
    cluster: u64,
    raft_cluster: u64,
    /// The newest snapshot that this Raft cluster found when it began to take backups. It may
    /// delete those up to this revision. Later ones of its predecessor mean that both are running.
    inherited_revision: i64,
}

/// This cluster, as of one linearizable read.
pub(super) struct Owner {
    identity: Option<Identity>,
    identity_revision: Revision,
    raft_cluster: u64,
    members: BTreeSet<u64>,
    is_restored: bool,
    pub(super) revision: Revision,
}

impl Owner {
    /// Call this after the location was listed, so that none of its snapshots is newer.
    pub(super) async fn read(store: &Service) -> Result<Self, KvError> {
        let request = RangeReq::new(KeyRange::single(IDENTITY_KEY));
        // Mutant M116: a member without a quorum saves its stale state as the newest snapshot.
        let response = mutant!(
            "M116",
            store.range(request).await,
            store.reader.range_local(request).await
        )?;
        let stored = response.kvs.first();
        let identity = stored
            .map(|kv| serde_json::from_slice(&kv.value))
            .transpose();
        let raft = store.raft_status();
        Ok(Self {
            identity: identity.map_err(|error| {
                KvError::Internal(format!("the value of {IDENTITY_KEY} is invalid: {error}"))
            })?,
            identity_revision: stored.map_or(Revision::ZERO, |kv| kv.mod_revision),
            raft_cluster: raft.cluster_id,
            members: raft.members.iter().map(|member| member.id.get()).collect(),
            is_restored: is_restored_term(raft.term.get()),
            revision: response.revision,
        })
    }

    /// Stores the identity, if the cluster is new or has been restored since it was stored.
    pub(super) async fn register(
        self,
        store: &Service,
        listing: &Listing,
    ) -> Result<Self, KvError> {
        if self
            .identity
            .is_some_and(|stored| stored.raft_cluster == self.raft_cluster)
        {
            return Ok(self);
        }
        let newest = listing
            .snapshots
            .iter()
            .rfind(|snapshot| self.may_own(&snapshot.header));
        let identity = Identity {
            cluster: self
                .identity
                .map_or_else(|| store.env.random_u64(), |stored| stored.cluster),
            raft_cluster: self.raft_cluster,
            inherited_revision: newest.map_or(0, |snapshot| snapshot.header.revision.get()),
        };
        let value = serde_json::to_vec(&identity).expect("numbers always serialize");
        let txn = Txn {
            compare: vec![Compare::mod_equals(IDENTITY_KEY, self.identity_revision)],
            success: vec![Op::Put(PutReq {
                key: IDENTITY_KEY.into(),
                value: value.into(),
                ..PutReq::default()
            })],
            failure: Vec::new(),
        };
        match store.txn(txn, None, limits::MAX_TXN_OPS).await {
            // If the comparison failed, another server has stored it.
            Ok(_) => Self::read(store).await,
            // A full store needs its backups too. They have no label until there is space.
            Err(KvError::NoSpace) => Ok(self),
            Err(error) => Err(error),
        }
    }

    pub(super) fn label(&self, generation: u64) -> Option<Label> {
        self.identity.map(|identity| Label {
            cluster: identity.cluster,
            raft_cluster: self.raft_cluster,
            generation,
        })
    }

    fn has_own_id(&self, label: Label) -> bool {
        self.identity
            .is_some_and(|identity| identity.cluster == label.cluster)
    }

    /// Returns whether a snapshot can be of this cluster, or of one that it was restored from.
    pub(super) fn may_own(&self, header: &Header) -> bool {
        match header.label {
            Some(label) => self.has_own_id(label),
            None => self.has_saved(header) || self.is_restored && header.revision <= self.revision,
        }
    }

    /// Returns whether a snapshot is of this Raft cluster.
    pub(super) fn has_saved(&self, header: &Header) -> bool {
        let is_own = match header.label {
            Some(label) => self.has_own_id(label) && label.raft_cluster == self.raft_cluster,
            None => !self.members.is_disjoint(&header.members),
        };
        is_own && header.revision <= self.revision
    }

    /// Returns the newest snapshot that is certainly of this Raft cluster. The others are compared
    /// with it.
    pub(super) fn anchor<'a>(&self, listing: &'a Listing) -> Option<&'a Snapshot> {
        listing.snapshots.iter().rfind(|snapshot| {
            self.has_saved(&snapshot.header)
                && snapshot.header.label.is_some() == self.identity.is_some()
        })
    }

    /// Returns the snapshots that this cluster may delete, oldest first. `is_exclusive` means that
    /// no other running cluster can write to the location.
    pub(super) fn snapshots(&self, listing: &Listing, is_exclusive: bool) -> Vec<Snapshot> {
        let inherited = self
            .identity
            .map_or(0, |identity| identity.inherited_revision);
        let is_own = |snapshot: &&Snapshot| {
            let header = &snapshot.header;
            header.revision <= self.revision
                && (is_exclusive || self.has_saved(header) || header.revision.get() <= inherited)
        };
        match self.anchor(listing) {
            Some(anchor) => listing.cluster_of(anchor).filter(is_own).cloned().collect(),
            // The first snapshot must be able to make space for itself.
            None if is_exclusive => {
                let snapshots = listing.snapshots.iter().filter(is_own);
                snapshots
                    .filter(|snapshot| self.may_own(&snapshot.header))
                    .cloned()
                    .collect()
            }
            None => Vec::new(),
        }
    }
}
