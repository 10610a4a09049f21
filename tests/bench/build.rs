//! Generates the typed gRPC client for pods, and passes the optimization level to the crate, so
//! that benchmarks can warn about a slow build.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed=pods.proto");
    println!("cargo:rustc-env=OPT_LEVEL={}", std::env::var("OPT_LEVEL")?);
    tonic_prost_build::configure()
        .build_server(false)
        .compile_fds(protox::compile(["pods.proto"], ["."])?)?;
    Ok(())
}
