//! The built-in images: a demo application, and the pause image for pod sandboxes.
//!
//! Both contain the same static binary (`demo/main.rs`), which the build script compiles with only
//! the standard library.
//!
//! - `archive`: writes images as an OCI archive.

mod archive;

use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;

use anyhow::{Context as _, Result};
use archive::{Image, ImageFile};

/// The demo image. `:2` is the same binary but reports another version, for trying rolling updates.
pub const DEMO_IMAGES: [&str; 2] = ["kontiki.dev/demo:1", "kontiki.dev/demo:2"];
/// The sandbox image.
pub(crate) const PAUSE_IMAGE: &str = "kontiki.dev/pause:1";

/// Empty if the build machine could not link a static binary.
const DEMO_BINARY: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/demo"));

fn build_image(reference: &str, command: &[&str], env: &[String]) -> Image {
    Image {
        references: vec![reference.to_owned()],
        files: vec![ImageFile {
            path: "/demo".into(),
            mode: 0o755,
            bytes: DEMO_BINARY.to_vec(),
        }],
        directories: vec![("/tmp".into(), 0o1777), ("/data".into(), 0o777)],
        entrypoint: vec!["/demo".into()],
        command: command.iter().map(|&arg| arg.to_owned()).collect(),
        env: env.to_vec(),
        // PID 1 of a PID namespace ignores signals for which it has no handler, and safe std-only
        // Rust cannot install one. SIGTERM would be ignored, and every deletion would take the
        // whole grace period. SIGKILL always works.
        stop_signal: "SIGKILL".into(),
        ports: vec!["8080/tcp".into()],
        ..Image::default()
    }
}

/// Writes all built-in images as one OCI archive.
///
/// # Errors
/// If `out` cannot be written, or this build does not include the demo binary.
pub(crate) fn write_demo_archive(out: impl Write) -> io::Result<()> {
    if DEMO_BINARY.is_empty() {
        return Err(io::Error::new(
            io::ErrorKind::Unsupported,
            "this build does not include the demo image, because no static libc was available at \
             build time",
        ));
    }
    let mut images = vec![build_image(PAUSE_IMAGE, &["pause"], &[])];
    for reference in DEMO_IMAGES {
        let version = reference.rsplit_once(':').map_or("", |(_, tag)| tag);
        images.push(build_image(
            reference,
            &["serve"],
            &[format!("DEMO_VERSION={version}")],
        ));
    }
    archive::write(&images, out)
}

/// Writes the archive of the built-in images to a file.
pub fn write_demo_file(path: &Path) -> Result<()> {
    let file = File::create(path).with_context(|| format!("cannot write {}", path.display()))?;
    let mut out = BufWriter::new(file);
    write_demo_archive(&mut out).with_context(|| format!("cannot write {}", path.display()))?;
    out.flush()
        .with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn archive_contains_all_images() {
        let mut bytes = Vec::new();
        write_demo_archive(&mut bytes).unwrap();
        let mut tar = tar::Archive::new(bytes.as_slice());
        let mut entries = tar.entries().unwrap();
        let index = entries
            .find_map(|e| {
                e.ok()
                    .filter(|e| e.path().is_ok_and(|p| p.ends_with("index.json")))
            })
            .unwrap();
        let index: serde_json::Value = serde_json::from_reader(index).unwrap();
        let names: Vec<&str> = index["manifests"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|m| m["annotations"]["io.containerd.image.name"].as_str())
            .collect();
        assert_eq!(names, [PAUSE_IMAGE, DEMO_IMAGES[0], DEMO_IMAGES[1]]);
    }
}
