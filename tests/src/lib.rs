//! Helpers for end-to-end tests: clusters started with `kontiki up`, store members as processes,
//! golden tests of client scripts, a browser, and an OTLP trace collector.

pub mod browser;
pub mod cluster;
pub mod collector;
pub mod machine;
pub mod ports;
pub mod python;
pub mod run;
pub mod script;
pub mod stores;
mod turn;

pub use cluster::Cluster;
pub use collector::Collector;
pub use run::{Output, run};
pub use stores::{StoreCluster, StoreKind};
pub use turn::take_turn;
