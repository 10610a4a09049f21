//! Hostile input takes bounded work and memory.
//!
//! Work is measured as bytes allocated, which does not depend on the machine. Counting slows every allocation down, so these tests have a
//! binary of their own. `PROPTEST_CASES` and `PROPTEST_RNG_SEED` control the fuzz tests.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod fuzz;
mod lists;
mod scaling;
