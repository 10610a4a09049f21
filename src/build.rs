//! Embeds the commit and the build profile in the binary.

use std::env;
use std::error::Error;
use std::path::{Path, PathBuf};
use std::process::Command;

fn main() -> Result<(), Box<dyn Error>> {
    // Without any such line, cargo would run this script after a change to any file.
    println!("cargo::rerun-if-env-changed=KONTIKI_COMMIT");
    let commit = env::var("KONTIKI_COMMIT")
        .ok()
        .filter(|commit| !commit.is_empty())
        .or_else(checked_out_commit)
        .unwrap_or_else(|| "unknown".into());
    let opt_level = env::var("OPT_LEVEL")?;
    // PROFILE is only ever `debug` or `release`, but OUT_DIR is below PROFILE_NAME/build.
    let out_dir = PathBuf::from(env::var("OUT_DIR")?);
    let build_dir = out_dir.ancestors().find(|dir| dir.ends_with("build"));
    let profile = match build_dir.and_then(|dir| dir.parent()?.file_name()?.to_str()) {
        Some("debug") => "dev",
        Some("release") if opt_level == "0" => "quick",
        name => name.unwrap_or("unknown"),
    };
    println!("cargo::rustc-env=BUILD_COMMIT={commit}");
    println!("cargo::rustc-env=BUILD_PROFILE={profile}");
    println!("cargo::rustc-env=BUILD_OPT_LEVEL={opt_level}");
    Ok(())
}

/// Returns the commit of HEAD, and makes cargo watch the files that determine it.
fn checked_out_commit() -> Option<String> {
    // Sources that were unpacked inside another repository must not take its commit.
    if !Path::new(".git").exists() {
        return None;
    }
    let path_of = |name: &str| git(&["rev-parse", "--git-path", name]).map(PathBuf::from);
    // A packed branch has no file until its next commit creates one in this directory.
    let branch = git(&["symbolic-ref", "HEAD"]).and_then(|name| {
        let path = path_of(&name)?;
        path.ancestors()
            .find(|path| path.exists())
            .map(Path::to_owned)
    });
    let watched = [path_of("HEAD"), path_of("reftable"), branch];
    // To cargo, a missing file has always changed.
    for path in watched.iter().flatten().filter(|path| path.exists()) {
        println!("cargo::rerun-if-changed={}", path.display());
    }
    git(&["rev-parse", "HEAD"])
}

fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    output.status.success().then(|| text.trim().to_owned())
}
