//! Kontiki's gRPC protocols: generated modules, conversions to and from the `kontiki-base` types,
//! and an etcd client.
//!
//! The crate also holds runtime support that all servers share: the real environment
//! ([`env::SystemEnv`]), [`trace`] context propagation, TCP options ([`socket`]), open file limits
//! ([`files`]), TLS certificate verification ([`trust`]) and [`revocation`], token signatures
//! ([`jwt`]), the reader of configuration files ([`settings_file`]), log output that never blocks
//! ([`line_writer`]), the health of an outside [`dependency`], the [`memory`] that clients may
//! occupy, and a [`supervisor`] for tasks.

#![warn(missing_docs)]

pub mod client;
pub mod convert;
pub mod dependency;
pub mod dial;
pub mod env;
pub mod etcd;
pub mod files;
#[doc(hidden)]
pub mod http2;
pub mod jwt;
pub mod line_writer;
pub mod memory;
pub mod process;
pub mod revocation;
pub mod settings_file;
pub mod socket;
pub mod supervisor;
pub mod trace;
pub mod trust;
#[doc(hidden)]
pub mod tunnel;
pub mod wire;

/// Generated: `kontiki.api.v1`, the native gRPC API.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod api {
    tonic::include_proto!("kontiki.api.v1");
}

/// Generated: `kontiki.typed.v1`, the requests that all typed services share.
pub use self::packages::typed::v1 as typed;

/// The module tree through which the generated code of one package refers to another.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
mod packages {
    mod api {
        pub use crate::api as v1;
    }

    pub mod typed {
        pub mod v1 {
            tonic::include_proto!("kontiki.typed.v1");
        }
    }
}

/// The name and source of each `.proto` file of the public API.
pub const API_FILES: [(&str, &str); 6] = [
    (
        "api/discovery.proto",
        include_str!("../api/discovery.proto"),
    ),
    ("api/history.proto", include_str!("../api/history.proto")),
    (
        "api/resources.proto",
        include_str!("../api/resources.proto"),
    ),
    ("api/streams.proto", include_str!("../api/streams.proto")),
    ("api/typed.proto", include_str!("../api/typed.proto")),
    ("api/watches.proto", include_str!("../api/watches.proto")),
];

/// Generated: `kontiki.machine.v1`, the API through which machines join an installed cluster.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod machine {
    tonic::include_proto!("kontiki.machine.v1");
}

/// Generated: `kontiki.node.v1`, the session between node agents and servers.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod node {
    tonic::include_proto!("kontiki.node.v1");
}

/// Generated: the cluster autoscaler's `externalgrpc` API, which node group providers implement.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod provider {
    tonic::include_proto!("clusterautoscaler.cloudprovider.v1.externalgrpc");
}

/// Generated: `runtime.v1`, the Container Runtime Interface.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod cri {
    tonic::include_proto!("runtime.v1");
}

/// Generated: containerd's snapshots service, which manages image file systems.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod snapshots {
    tonic::include_proto!("containerd.services.snapshots.v1");
}

/// Generated: the kubelet device plugin API.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod device {
    tonic::include_proto!("v1beta1");
}

/// Generated: the kubelet's pod resources API.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod pod_resources {
    tonic::include_proto!("v1");
}

/// Generated: the kubelet API of dynamic resource allocation (DRA) drivers.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod dra {
    tonic::include_proto!("k8s.io.kubelet.pkg.apis.dra.v1");
}

/// Generated: `csi.v1`, the Container Storage Interface.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod csi {
    tonic::include_proto!("csi.v1");
}

/// Generated: the KMS v2 plugin API, for encryption at rest.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod kms {
    tonic::include_proto!("v2");
}

/// Generated: `pluginregistration`, the API through which drivers register with a node agent.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod plugin {
    tonic::include_proto!("pluginregistration");
}

/// Generated: `kontiki.store.v1`, the status that store members report in addition to etcd's
/// services.
#[allow(missing_docs, clippy::all, clippy::too_many_lines, unreachable_pub)]
pub mod store {
    tonic::include_proto!("kontiki.store.v1");
}

/// The encoded descriptor set of all messages and services, for gRPC reflection.
pub const DESCRIPTORS: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/descriptors.bin"));

/// Returns the method names of the service with this full name, or none if it is unknown.
pub fn methods_of(service: &str) -> &'static [&'static str] {
    const SERVICES: &[(&str, &[&str])] = include!(concat!(env!("OUT_DIR"), "/methods.rs"));
    let found = SERVICES.iter().find(|(name, _)| *name == service);
    found.map_or(&[], |(_, methods)| methods)
}

/// Returns [`DESCRIPTORS`], decoded. The first call allocates about 10 MB, which are never freed.
pub fn pool() -> &'static prost_reflect::DescriptorPool {
    static POOL: std::sync::LazyLock<prost_reflect::DescriptorPool> =
        std::sync::LazyLock::new(|| {
            prost_reflect::DescriptorPool::decode(DESCRIPTORS)
                .expect("the descriptor set generated by build.rs is valid")
        });
    &POOL
}
