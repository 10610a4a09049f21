//! How much memory requests make the server allocate. This is a binary of its own, because counting
//! replaces the allocator.
//!
//! - `costs`: no request holds more than it has reserved.
//! - `shares`: one user's excess is refused or slowed, and others are served.
//! - `flood`: real servers under a hard cap survive all of that at once.
//! - `failover`: they also survive the loss of one, with any objects that they have accepted.
//! - `capped`: starts those servers.
//! - `multipliers`: transactions and watches that name an object many times.
//! - `requests`, `messages`: the most expensive requests, from the lists of routes and methods.
//! - `shapes`: the most expensive objects.
//! - `client`: sends them, and need not read the responses.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

#[path = "../it/activity.rs"]
mod activity;
mod capped;
mod client;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../it/common.rs"]
mod common;
mod costs;
mod failover;
mod flood;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../it/grpc_operation.rs"]
mod grpc_operation;
mod messages;
mod multipliers;
mod requests;
#[allow(dead_code, reason = "shared with other tests")]
#[path = "../it/samples.rs"]
mod samples;
mod shapes;
mod shares;
