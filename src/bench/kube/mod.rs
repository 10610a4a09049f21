//! `kontiki bench kube`: Kubernetes API servers under the same load, in turns. `load.rs` has the workloads, `command.rs` turns and figures.

mod command;
mod load;

pub(super) use command::{KubeBenchArgs, run};
