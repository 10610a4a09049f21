//! Integration tests of whole store members, driven through etcd's API and etcdctl, and compared
//! with a real etcd.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

mod acceptance;
mod auth;
mod auth_migration;
mod auto_heal;
mod backups;
mod cert_rotation;
mod changes;
mod cluster;
mod differential;
mod etcd;
mod etcdctl;
mod format_compat;
mod full_disk;
mod kube_apiserver;
mod kv_suite;
mod leadership;
mod maintenance;
mod member;
mod metrics;
mod ports;
mod s3;
mod snapshot;
mod tls;
mod verify;
