//! End-to-end tests of the `kontiki` binary. They share one test binary so that linking happens
//! only once.

mod autoscaling;
mod bench_cluster;
mod bench_kube;
mod chaos;
mod cluster;
mod commands;
mod console;
mod containers;
mod crash;
mod devices;
mod doctor;
mod drivers;
mod etcdctl;
mod experiments;
mod failover;
mod grpc;
mod guards;
mod import_cycles;
mod kubeconfig;
mod leader_kills;
mod lifecycle;
mod links;
mod machines;
mod manual;
mod memory;
mod metrics_reference;
mod migration;
mod networks;
mod nodes;
mod pod_certificates;
#[path = "../src/ports.rs"]
mod ports;
mod recovery;
mod registries;
mod retried_creates;
mod sdk;
mod services;
mod sessions;
mod status;
mod tidy;
mod tracing;
mod undo;
mod upgrade;
mod volumes;
mod webhook;
