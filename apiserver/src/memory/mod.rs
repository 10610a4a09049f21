//! What a request reserves of the server's memory, and on which threads it runs.
//!
//! [`kontiki_proto::memory`] shares the memory between users. The filters give each request a
//! [`Meter`], which the functions of this module find by themselves. Code reserves before it
//! allocates anything whose size a user controls. Outside a request, nothing is reserved.
//!
//! - `objects`: reservations for objects, which a write copies several times.
//! - `response`: meters the body of a response.
//! - `meter`: the current request's account.
//! - `offload`: the threads for expensive work.
//! - `estimate`: how large an object is when it is decoded.
//! - `allowance`: the limits of the caches, and what the server uses.

pub(crate) mod allowance;
pub(crate) mod estimate;
mod meter;
pub(crate) mod objects;
pub(crate) mod offload;
pub(crate) mod response;

pub(crate) use kontiki_proto::memory::{Charge, Demand};
pub(crate) use meter::{
    Meter, NoWaiting, Reservation, hold, hold_until_sent, keep, keep_for_long, leave_worker,
    refusal_status, release, release_held, reserve_for_response, scoped,
};
