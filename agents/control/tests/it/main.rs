//! Integration tests for the controllers, the scheduler, the autoscalers and the service proxy.
//! Most run against an in-memory cluster that executes the controllers' plans.

#![allow(clippy::unwrap_used, reason = "tests may panic on unexpected errors")]

mod cluster;
mod cluster_autoscaler;
mod common;
mod controller_reports;
mod cronjobs;
mod csi_sidecars;
mod custom_owners;
mod daemonsets;
mod deployment_rollback;
mod deployments;
mod device_binding;
mod device_sharing;
mod device_taints;
mod disruption;
mod endpoints;
mod extended_resources;
mod generated_claims;
mod hpa;
mod jobs;
mod kubelets;
mod large_clusters;
mod load_balancer;
mod load_balancer_ranges;
mod network;
mod preemption;
mod proxy;
mod quotas;
mod refused_writes;
mod resource_claims;
mod resync;
mod scheduling;
mod scheduling_queue;
mod scheduling_remedies;
mod scheduling_spread;
mod scheduling_volumes;
mod statefulsets;
mod storage_protection;
mod suspected_nodes;
mod template_encodings;
mod undecodable;
mod unreachable_nodes;
mod volume_attributes;
mod volume_binding;
mod volumes;
mod workload;
mod workload_edge_cases;
