//! The development cluster of `kontiki up`, which runs entirely on this machine.
//!
//! - `args`: the flags of `kontiki up` and `kontiki down`.
//! - `agent_args`: the flags that are passed on to every agent.
//! - `up`: starts the cluster, and runs it until it is stopped.
//! - `down`: stops the cluster, even if the supervisor was killed.
//! - `ephemeral`: a cluster that another command starts for one test.
//! - `import`: `kontiki image`, which imports images into the nodes.
//! - `layout`: paths, ports and the state file.
//! - `sandbox`: a cluster that starts from a backup.
//! - `plan`: the command line of each process.
//! - `children`: runs the processes, and records their PIDs.
//! - `signals`: the events that stop the cluster.
//! - `node_pool`: adds and removes nodes for the cluster autoscaler.
//! - `publish`: forwards local ports to the nodes.
//! - `load_balancer`: one local address for all servers.
//! - `kubeconfig`: writes the kubeconfig.
//! - `readiness`: waits until the cluster is ready, and shows progress.

mod agent_args;
pub mod args;
mod children;
pub mod down;
pub mod ephemeral;
pub mod import;
pub mod kubeconfig;
pub mod layout;
pub mod load_balancer;
mod node_pool;
mod plan;
mod publish;
pub mod readiness;
mod sandbox;
pub mod signals;
pub mod up;
