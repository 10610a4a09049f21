//! Compiles the `.proto` files with protox, so that the build does not need `protoc`.

use std::path::PathBuf;

use prost::Message as _;
use protox::prost_reflect::prost_types::FileDescriptorSet;

/// The files to compile. These paths and the files' imports are relative to the crate root.
const PROTO_FILES: &[&str] = &[
    "api/discovery.proto",
    "api/history.proto",
    "api/resources.proto",
    "api/streams.proto",
    "api/typed.proto",
    "api/watches.proto",
    "cri/api.proto",
    "cri/snapshots.proto",
    "csi/csi.proto",
    "csi/registration.proto",
    "device/dra.proto",
    "device/plugin.proto",
    "device/pod_resources.proto",
    "kms/api.proto",
    "etcd/auth.proto",
    "etcd/election.proto",
    "etcd/kv.proto",
    "etcd/lock.proto",
    "etcd/rpc.proto",
    "machine/machines.proto",
    "node/session.proto",
    "provider/externalgrpc.proto",
    "store/leadership.proto",
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    let root = PathBuf::from(std::env::var("CARGO_MANIFEST_DIR")?);
    let out_dir = PathBuf::from(std::env::var("OUT_DIR")?);
    for file in PROTO_FILES {
        println!("cargo:rerun-if-changed={}", root.join(file).display());
    }
    let descriptors = protox::compile(PROTO_FILES, [&root])?;
    std::fs::write(out_dir.join("descriptors.bin"), descriptors.encode_to_vec())?;
    std::fs::write(out_dir.join("methods.rs"), method_table(&descriptors))?;
    tonic_prost_build::configure()
        .bytes(".")
        .compile_fds(descriptors)?;
    Ok(())
}

/// Returns a Rust expression with the full name of each service and the names of its methods.
fn method_table(descriptors: &FileDescriptorSet) -> String {
    let mut rows = Vec::new();
    for file in &descriptors.file {
        for service in &file.service {
            let name = format!("{}.{}", file.package(), service.name());
            let methods = Vec::from_iter(service.method.iter().map(|method| method.name()));
            rows.push(format!("({name:?}, &{methods:?})"));
        }
    }
    format!("&[{}]", rows.join(", "))
}
