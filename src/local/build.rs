//! Compiles the binary of the demo and pause images as a static executable, which `kontiki` embeds.

use std::path::{Path, PathBuf};
use std::process::Command;

const DEMO_SOURCE: &str = "src/image/demo/main.rs";

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed=build.rs");
    println!("cargo:rerun-if-changed={DEMO_SOURCE}");
    let out = PathBuf::from(std::env::var("OUT_DIR")?).join("demo");
    let rustc = std::env::var("RUSTC")?;
    if let Err(error) = compile(&rustc, &std::env::var("TARGET")?, &out) {
        // Without a static libc, everything except the images still works. The command that writes
        // them reports the problem.
        println!("cargo:warning=building without the demo and pause images: {error}");
        std::fs::write(&out, [])?;
    }
    Ok(())
}

fn compile(rustc: &str, target: &str, out: &Path) -> Result<(), Box<dyn std::error::Error>> {
    let options = [
        "--edition=2024",
        "--crate-name=demo",
        "-Copt-level=z",
        "-Cpanic=abort",
        "-Cstrip=symbols",
        "-Ctarget-feature=+crt-static",
    ];
    // Cargo sets the variable if the target has its own linker, as in a cross build.
    let linker = std::env::var("RUSTC_LINKER").ok();
    let output = Command::new(rustc)
        .args(options)
        .args(linker.map(|linker| format!("-Clinker={linker}")))
        .args(["--target", target, "-o"])
        .arg(out)
        .arg(DEMO_SOURCE)
        .output()?;
    if output.status.success() {
        Ok(())
    } else {
        Err(String::from_utf8_lossy(&output.stderr).into_owned().into())
    }
}
