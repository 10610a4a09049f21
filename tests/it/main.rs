//! One binary for all tests from outside: it is linked once.

mod autoscaling;
mod cluster;
mod commands;
mod containers;
mod crash;
mod devices;
mod drivers;
mod etcdctl;
mod failover;
mod guards;
mod leader_kills;
mod lifecycle;
mod machines;
mod manual;
mod memory;
mod nodes;
#[path = "../src/ports.rs"]
mod ports;
mod services;
mod sessions;
mod status;
mod tidy;
mod tracing;
mod upgrade;
mod volumes;
mod webhook;
