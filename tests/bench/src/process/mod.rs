//! The processes under test.
//!
//! - `store_cluster`: store members that a benchmark starts itself.
//! - `command`: processes that die with the benchmark.
//! - `callgrind`: counts the instructions of a process.
//! - `cgroup`: memory limits for the started processes.
//! - `procfs`: resource usage, from `/proc`.

pub(crate) mod callgrind;
pub(crate) mod cgroup;
pub(crate) mod command;
pub(crate) mod procfs;
pub(crate) mod store_cluster;
