//! Objects in the store. This layer returns them in their storage version and calls no other
//! server.
//!
//! - `store`: [`Storage`], which holds the store, the watch cache and the served resource types.
//! - `target`, `keys`, `key_write`: the object of a request, special keys, and the write of a key.
//! - `get`, `list`, `cached`, `history`: read objects and past changes.
//! - `writer`: the user and time that accompany a write, for the object history.
//! - `undecodable`: the error for stored values that are not objects.
//! - `cache`: the watch cache.
//! - `codec`, `scanner`, `encryption`: the stored bytes, and encryption at rest.
//! - `migrations`: brings what earlier releases stored into today's form.
//! - `resources`: the resource types that are served.
//! - `versions`, `scale`: other views of a stored object.
//! - `lease_manager`: store leases for objects that expire.
//! - `component_status`: the health of the store, as objects.

pub(crate) mod cache;
mod cached;
pub(crate) mod codec;
mod component_status;
pub(crate) mod encryption;
pub(crate) mod get;
pub(crate) mod history;
pub(crate) mod key_write;
pub(crate) mod keys;
pub(crate) mod lease_manager;
pub(crate) mod list;
pub(crate) mod migrations;
pub(crate) mod resources;
pub(crate) mod scale;
pub(crate) mod scanner;
pub(crate) mod store;
mod target;
mod undecodable;
pub(crate) mod versions;
pub(crate) mod writer;

pub(crate) use store::Storage;
pub(crate) use target::Target;
