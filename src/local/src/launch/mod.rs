//! The cluster launcher of `kontiki up`, `kontiki chaos real`, the benchmarks and the end-to-end
//! tests. They choose where each process runs, and add their own flags.
//!
//! What to run:
//!
//! - [`cluster`]: the addresses, certificates and command lines of servers and agents.
//! - [`store`]: a cluster of `kontiki store` or etcd members.
//! - [`test_server`]: a store and a standalone API server, for the tests of an operator.
//!
//! How to run it:
//!
//! - [`child`]: a process with a log file that runs once.
//! - [`supervisor`]: a process that is restarted when it exits.
//! - [`wait`]: waits for readiness.

pub mod child;
pub mod cluster;
pub mod store;
pub mod supervisor;
pub mod test_server;
pub mod wait;
