//! `kontiki login`: writes a kubeconfig that survives the loss of any server and the expiry of
//! certificates.
//!
//! A kubeconfig context can name only one server. This one points to a local port instead, and uses
//! `kontiki credential` as its exec credential plugin. Clients run the plugin before they connect.
//! It renews the client certificate and makes sure that a local proxy listens on the port.
//!
//! - `profile`: the saved state of a login.
//! - `command`: obtains a certificate and writes the kubeconfig.
//! - `credential`: the exec credential plugin.
//! - `proxy`: forwards each connection to a server that is ready.
//! - `failover`: closes the connections to a server that has lost power.

pub mod command;
pub mod credential;
mod failover;
mod profile;
mod proxy;
