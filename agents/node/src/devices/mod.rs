//! Hardware devices for containers: device plugins, dynamic resource allocation (DRA) and the
//! Container Device Interface (CDI).
//!
//! A device plugin advertises devices as an extended resource, and the node chooses which ones a
//! container gets. With DRA the scheduler chooses, and a driver prepares the devices on the node.
//!
//! - `registration`, `inventory`: device plugins and the devices that they advertise
//! - `allocate`: allocates those devices to containers
//! - `dra`: prepares and unprepares ResourceClaims
//! - `dra_drivers`: the running instances of DRA drivers
//! - `health`, `dra_health`: the health of devices, in container statuses and from DRA drivers
//! - `pod_checkpoint`: reads what `allocate` and `dra` have recorded for a pod
//! - `cdi`: resolves CDI devices for runtimes that cannot

mod allocate;
pub(crate) mod cdi;
pub(crate) mod dra;
mod dra_drivers;
mod dra_health;
mod health;
mod inventory;
mod pod_checkpoint;
mod registration;

pub(crate) use allocate::{allocate, allocate_pod, allocated_devices, apply_allocation, release};
pub(crate) use health::PodDevices;
pub(crate) use inventory::DeviceInventory;
pub(crate) use registration::{register_plugin, retain_plugins, run_device_manager};
