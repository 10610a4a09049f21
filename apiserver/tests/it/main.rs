//! Black-box integration tests of the API server: real TLS, the REST and gRPC front ends, and the
//! real MVCC state machine in memory.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

mod access_matrix;
mod admission;
mod admission_plugins;
mod admission_policies;
mod admission_webhooks;
mod aggregation;
mod audit;
mod authentication;
mod body_limits;
mod bootstrap;
mod bootstrap_tokens;
mod common;
mod component_statuses;
mod connections;
mod conversion;
mod crds;
mod csr;
mod deny_all;
mod encodings;
mod encryption;
mod flow_control;
mod grpc;
mod grpc_parity;
mod grpc_typed;
mod health;
mod helpers;
mod idempotency;
mod impersonation;
mod kubectl;
mod lists;
mod logs;
mod merged_watch;
mod metrics;
mod mock_server;
mod node_authorizer;
mod node_proxy;
mod node_restriction;
mod proxies;
mod quotas;
mod rbac;
mod responses;
mod scale;
mod service_account_tokens;
mod store_watch_failures;
mod streams;
mod survey;
mod transact;
mod typed_client;
mod undecodable;
mod verbs;
mod watch_resume;
mod watches;
mod websockets;
