//! The API server from outside: real TLS, both doors, the real state machine in memory.

#![allow(clippy::unwrap_used, reason = "a test that cannot go on has failed")]

mod access;
mod access_matrix;
mod admission;
mod aggregation;
mod answers;
mod audit;
mod bootstrap;
mod breaks;
mod callers;
mod certificates;
mod common;
mod components;
mod connections;
mod conversion;
mod crds;
mod deny_all;
mod encryption;
mod fairness;
mod grpc;
mod guarded;
mod guards;
mod hooks;
mod kubectl;
mod lists;
mod logins;
mod logs;
mod metrics;
mod node_restriction;
mod nodes;
mod outside;
mod passed;
mod policies;
mod proxies;
mod quotas;
mod resume;
mod streams;
mod survey;
mod tokens;
mod transact;
mod verbs;
mod watches;
mod websockets;
