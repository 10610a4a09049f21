//! etcd watches: deliver every change to the watched keys in order, without duplicates or gaps.
//!
//! ```text
//! apply thread -> Ring -> dispatcher -> WatchSession -> client
//!                  |                      ^    ^
//!                  +-- recent history ----+    |
//!                      engine history ---------+
//! ```
//!
//! The apply thread only appends each batch to the [`ring`], a bounded buffer of recent events. The
//! dispatcher in the [`hub`] matches each batch against all watched keys at once, and sends one
//! `Delivery` to each stream that watches a key in it.
//!
//! A stream that falls behind is evicted from the index. Its watches then read history from the
//! ring or the engine, and rejoin the index when they have caught up. A slow watcher therefore
//! delays no other, and no event is ever dropped.
//!
//! - [`spec`]: the parameters of one watch.
//! - [`cursor`]: the position of one watch, as a state machine.
//! - [`ring`]: recent events in memory.
//! - [`index`]: finds the watches of a key.
//! - [`hub`]: receives applied batches, dispatches them and registers watches.
//! - [`replay`]: reads history from the engine.
//! - [`prev_kv`]: finds the key-values that events replaced.
//! - [`events`]: the events for one watch, encoded once for all watches.
//! - [`session`]: one watch stream, and the next message for its client.

pub mod cursor;
pub mod events;
pub mod hub;
pub mod index;
pub mod prev_kv;
pub mod replay;
pub mod ring;
pub mod session;
pub mod spec;
#[cfg(test)]
mod tests;

pub use events::WatchEvents;
pub use hub::WatchHub;
pub use session::{CancelReason, ProgressMode, WatchOutput, WatchSession};
pub use spec::WatchSpec;
