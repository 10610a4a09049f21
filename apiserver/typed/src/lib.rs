//! Typed gRPC services, such as `kontiki.apps.v1.Deployments`. No code is generated for them: the
//! server derives their descriptors from its resource types, and converts their messages to and
//! from the JSON that it stores. This crate does no I/O.
//!
//! Each module uses only those that follow it in this list:
//!
//! - [`files`]: the `.proto` files of the services, as descriptors.
//! - [`print`](mod@print): writes a descriptor as `.proto` text.
//! - [`service`]: the services and their methods.
//! - [`codec`]: converts between JSON and the message of any kind.
//! - [`mask`]: field masks.
//! - [`partial`]: marks an object that lacks some of its fields.
//! - `builtin`: the messages of built-in kinds, which are wire-compatible with Kubernetes' own.
//! - `custom`: the messages of custom resources, derived from their schemas.
//! - `descriptor`, `names`: building blocks of descriptors, and the rules for protobuf names.

mod builtin;
pub mod codec;
mod custom;
mod descriptor;
pub mod files;
pub mod mask;
mod names;
pub mod partial;
pub mod print;
pub mod service;
