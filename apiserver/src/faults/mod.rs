//! The API faults of chaos experiments. Each is a lease in this server's memory that is aimed at
//! one user, and ends unless it is renewed.
//!
//! - `leases`: the leases, and which requests they hit.
//! - `seeded`, `log`: the same faults for test suites, selected by a seed, and the list of hits.
//! - `watch`: the faults of running watches.
//!
//! `filters::faults` applies the faults to requests, and serves the endpoint that creates leases.

pub(crate) mod leases;
mod log;
pub(crate) mod seeded;
pub(crate) mod watch;
