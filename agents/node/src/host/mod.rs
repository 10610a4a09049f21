//! Low-level access to the host. Nothing here knows about Kubernetes objects.
//!
//! - `blocking`: runs file system calls outside the async workers
//! - `changes`: notices changes of links, addresses and routes
//! - `checkpoint`: JSON files that survive a restart of the agent
//! - `command`: runs `nft` and `iptables`
//! - `conntrack`: deletes stale flows
//! - [`floating`], [`announce`]: addresses that move between hosts, and their announcements
//! - `iptables`: notices reloads of an iptables firewall
//! - `logind`: inhibitor locks and the shutdown signal
//! - [`netlink`]: network devices, addresses, routes and neighbors
//! - `netfilter`: requests to conntrack and nftables over netlink
//! - `sysctl`: IP forwarding, and filtering on bridges
//! - [`meminfo`]: the host's memory counters
//! - [`mountinfo`], [`resolv_conf`]: the mount table and the resolver configuration
//! - [`paths`]: the root directory and the data directory
//! - `permissions`: keeps the host's other users out of those directories
//! - `plugin_access`: mount propagation and SELinux labels of the root directory
//! - `socket`: gRPC channels over Unix domain sockets
//! - `systemd`: whether the host is stopping its services
//! - `ttl_cache`: a bounded cache whose entries expire
//! - [`tuning`]: the kernel settings that workloads expect of a node

pub mod announce;
pub(crate) mod blocking;
pub(crate) mod changes;
pub(crate) mod checkpoint;
pub(crate) mod command;
pub(crate) mod conntrack;
pub mod floating;
pub(crate) mod iptables;
pub(crate) mod logind;
pub mod meminfo;
pub mod mountinfo;
pub(crate) mod netfilter;
pub mod netlink;
pub mod paths;
pub(crate) mod permissions;
pub(crate) mod plugin_access;
pub mod resolv_conf;
pub(crate) mod socket;
pub(crate) mod sysctl;
pub(crate) mod systemd;
pub(crate) mod ttl_cache;
pub mod tuning;
