//! Generates the client of `kontiki.api.v1.Resources`. `resources.proto` is a symbolic link, which
//! `cargo package` replaces with the file.

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=resources.proto");
    let descriptors = protox::compile(["resources.proto"], ["."])?;
    tonic_prost_build::configure()
        .build_server(false)
        .bytes(".")
        .compile_fds(descriptors)?;
    Ok(())
}
