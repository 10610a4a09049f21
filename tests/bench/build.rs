//! Generates the typed gRPC client for pods.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed=pods.proto");
    tonic_prost_build::configure()
        .build_server(false)
        .compile_fds(protox::compile(["pods.proto"], ["."])?)?;
    Ok(())
}
