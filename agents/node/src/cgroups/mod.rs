//! The cgroups of pods and QoS classes. The runtime manages those of containers.
//!
//! - `driver`: the `cgroupfs` and `systemd` drivers, and cgroup names
//! - `manager`: sets limits and removes cgroups
//! - `stats`, `pressure`: read resource usage and pressure stall information

mod driver;
mod manager;
pub(crate) mod pressure;
pub(crate) mod stats;

pub(crate) use driver::driver_path;
pub use driver::{CgroupDriver, UnknownCgroupDriver, pod_cgroup};
pub(crate) use manager::{
    SYSTEMD_DROP_IN_DIR, pod_pid_count, pod_working_set, run_blocking, set_pod_pid_limit,
    unified_settings, working_set,
};
pub use manager::{lift_pod_limits, remove_pod_cgroup, set_pod_limits, set_root_limits};
