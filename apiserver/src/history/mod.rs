//! The object history: who changed what, and what existed at an earlier time.
//!
//! The leader follows the store's watch, and stores the changes in compressed batches, in the same
//! store. Writes do not wait for it. A read combines those batches with the changes that the
//! leader has not stored yet, so it sees every acknowledged write.
//!
//! A change has the object before and after it. The state at a time is therefore the current state
//! with the later changes taken back, and old changes can be dropped without keeping a baseline.
//!
//! - `layout`: the stored keys and values.
//! - `classify`: tells routine changes from those that people make.
//! - `transcribe`: turns the store's events into changes.
//! - `batch`: collects changes, and encodes them for the store.
//! - `clock`: ages batches without a wall clock, and corrects times from the future.
//! - `retention`: the settings, and which batches they drop.
//! - `horizon`: which changes are missing.
//! - `floods`: leaves out what changes too fast.
//! - `recorder`, `health`: the leader's loop, and its problems.
//! - `scan`: reads changes, newest first.
//! - `access`: which changes a user may read.
//! - `forget`: removes one object's changes.
//! - `queries`: [`History`], with pages of changes and lists at a time.

mod access;
mod batch;
mod classify;
mod clock;
mod floods;
mod forget;
pub(crate) mod health;
mod horizon;
mod layout;
pub(crate) mod queries;
pub(crate) mod recorder;
pub(crate) mod retention;
mod scan;
#[cfg(test)]
mod tests;
mod transcribe;

pub(crate) use queries::History;
