//! The control-plane components of a server: controllers (kube-controller-manager), the scheduler,
//! the autoscalers and node sessions. All of them are ordinary API clients.
//!
//! - [`informer`]: [`Caches`] lists and watches every kind that controllers read, into one cluster
//!   state per process.
//! - [`workqueue`]: the queue of keys to reconcile.
//! - [`controller`]: workers that reconcile a key into a plan, and the execution of that plan.
//! - [`containment`]: quarantines an object whose reconcile panics or does not return.
//! - `fair_limit`: keeps writes that wait for a webhook from holding up the others.
//! - [`scheduler`]: the scheduling loop, which binds pods in batches.
//! - [`autoscale`]: resource usage, and the loops that scale pods and nodes.
//! - `aggregated_scale`: the `scale` subresources of aggregated APIs, for HPAs and PDBs.
//! - [`experiment`]: runs chaos experiments.
//! - `sidecars`: calls CSI drivers that are deployed without the provisioner, attacher and resizer
//!   sidecars.
//! - [`session`]: the server side of the node session.
//! - [`manager`]: [`Controllers`] runs all loops while the local member is the Raft leader.
//! - [`metrics`]: Prometheus metrics. [`component_metrics`] has those with Kubernetes' names.
//!
//! A server starts the caches, the controllers and the session service, which it mounts on the API
//! server's TLS port. They share the caches, the liveness table and the autoscalers' state:
//! ```text
//! let caches      = Caches::new(&api, env, metrics, settings)?;      caches.run(shutdown)
//! let liveness    = Arc::new(Liveness::new(env));
//! let autoscaling = Arc::new(AutoscalerState::default());
//! Controllers::run(ControllersConfig { caches, leadership, liveness, autoscaling, … }, shutdown)
//! session::service(SessionConfig { caches, leadership, liveness, autoscaling, … })
//! ```

mod aggregated_scale;
pub mod autoscale;
pub mod component_metrics;
pub mod containment;
pub mod controller;
pub mod experiment;
mod fair_limit;
pub mod informer;
pub mod manager;
pub mod metrics;
pub mod scheduler;
pub mod session;
mod sidecars;
pub mod workqueue;

pub use informer::Caches;
pub use manager::{Controllers, ControllersConfig};
