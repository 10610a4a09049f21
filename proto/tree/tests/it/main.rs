//! Compares the tree with `serde_json::Value`, and checks what its operations cost.

#![allow(clippy::unwrap_used)]

mod compatibility;
mod sharing;
