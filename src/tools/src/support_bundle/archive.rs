//! Redacts the parts of a bundle, and writes them to a `.tar.gz` file that only its owner can read.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use anyhow::{Result, anyhow, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use jiff::Timestamp;
use serde::Serialize;
use tempfile::NamedTempFile;

use super::part::Part;
use super::redact::{redact_file, redact_message};

/// Maximum size of all files, before compression.
const MAX_BUNDLE_BYTES: usize = 128 << 20;

/// What a bundle has and lacks.
#[derive(Debug, Default, Serialize)]
pub struct Contents {
    pub path: PathBuf,
    pub files: Vec<String>,
    /// The cause for each file or directory that is missing or incomplete.
    errors: BTreeMap<String, String>,
}

impl Contents {
    pub fn format_errors(&self) -> String {
        self.errors
            .iter()
            .map(|(name, cause)| format!("incomplete: {name}: {cause}\n"))
            .collect()
    }
}

/// Returns the name of the archive's only top-level directory.
pub(super) fn name(now: Timestamp) -> String {
    format!("kontiki-support-{}", now.strftime("%Y%m%dT%H%M%SZ"))
}

/// Fails if [`write()`] is bound to, so that the user does not wait in vain.
pub(super) fn check_destination(path: &Path) -> Result<()> {
    ensure!(!path.try_exists()?, "it exists; choose another name");
    tempfile::tempfile_in(path.with_file_name("."))?;
    Ok(())
}

/// Writes the archive, which appears at `path` only when it is complete.
pub(super) fn write(path: &Path, now: Timestamp, mut parts: Vec<Part>) -> Result<Contents> {
    let file = NamedTempFile::new_in(path.with_file_name("."))?;
    let mut archive = tar::Builder::new(GzEncoder::new(file, Compression::default()));
    let mut append = |file_name: &str, text: &str| {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len() as u64);
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(now.as_second().unsigned_abs());
        archive.append_data(
            &mut header,
            format!("{}/{file_name}", name(now)),
            text.as_bytes(),
        )
    };
    let mut contents = Contents {
        path: path.into(),
        ..Contents::default()
    };
    let mut free = MAX_BUNDLE_BYTES;
    // If not all fit, the largest are left out.
    parts.sort_by_key(|part| part.bytes.len());
    for mut part in parts {
        let text = redact_file(&part.name, &String::from_utf8_lossy(&part.bytes));
        if text.len() > free {
            part.error = Some(anyhow!("the bundle has reached its maximum size"));
        } else if part.error.is_none() || !text.is_empty() {
            free -= text.len();
            append(&part.name, &text)?;
            contents.files.push(part.name.clone());
        }
        if let Some(error) = part.error {
            let cause = redact_message(&format!("{error:#}"));
            contents
                .errors
                .insert(part.name, cause.trim().replace(char::is_control, " "));
        }
    }
    append("errors.txt", &contents.format_errors())?;
    let file = archive.into_inner()?.finish()?;
    file.as_file().sync_all()?;
    file.persist_noclobber(path)
        .map_err(|failed| failed.error)?;
    contents.files.sort();
    Ok(contents)
}
