//! The API as controllers and node agents use it.
//!
//! | module | what it holds |
//! |---|---|
//! | [`transport`] | the seam to the servers: TLS, or a simulated network |
//! | [`api`] | the client: any of several servers, retries by outcome code, fenced writes |
//! | [`events`] | Kubernetes events, counted and written in the background |
//! | [`error`], `task` | what can go wrong; tasks that end with their owner |

pub mod api;
pub mod error;
pub mod events;
mod rest;
mod task;
pub mod transport;

pub use api::Client;
pub use error::{ApiError, ConfigError};
pub use task::Owned;
pub use transport::ApiConfig;
