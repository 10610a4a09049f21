//! Volumes of CSI drivers that run on this node. Their makers' own provisioner and attacher stand beside them and follow the API; the agent does
//! what a node has to do.
//!
//! | file | what it does |
//! |---|---|
//! | `driver.rs` | calls a driver |
//! | `register.rs` | takes notice of the drivers that come and go |
//! | `publish.rs` | mounts a volume for a pod, and gives it back |

mod driver;
mod publish;
mod register;
#[cfg(test)]
mod tests;

pub(super) use publish::{publish, unpublish};
pub(super) use register::look_after;
