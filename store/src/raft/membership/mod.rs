//! The life of a member in its cluster, from its ID to its removal.
//!
//! - `identity`: member and cluster IDs, and the identity file.
//! - [`bootstrap`]: starts a new cluster from a restored snapshot.
//! - `discovery`: a starting member learns its ID from the others.
//! - `change`: the leader adds, promotes, replaces and removes members.
//! - `removal`: a removed member stops itself.
//! - `query`: asks the other members for their view of the cluster.
//! - `vitals`: members exchange their vitals, and probe each other.

pub mod bootstrap;
pub(crate) mod change;
pub(crate) mod discovery;
pub(crate) mod identity;
pub(crate) mod query;
pub(crate) mod removal;
pub(crate) mod vitals;
