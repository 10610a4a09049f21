//! Reads a release's `SHA256SUMS`, and computes the checksums of files.

use std::io::Read as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use semver::Version;

/// The version of this binary.
pub(crate) const OWN_VERSION: &str = env!("CARGO_PKG_VERSION");
/// The size of the parts in which an archive is sent. One part must arrive within a call's timeout.
pub(crate) const CHUNK_BYTES: u64 = 512 << 10;

/// Returns this machine's platform, as in the names of archives.
pub(crate) fn own_platform() -> String {
    format!("{}-{}", std::env::consts::OS, std::env::consts::ARCH)
}

/// The file `kontiki-VERSION-PLATFORM.tar.gz`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Archive {
    pub name: String,
    pub platform: String,
    pub sha256: String,
}

#[derive(Debug)]
pub(crate) struct Release {
    pub(crate) version: Version,
    pub(crate) archives: Vec<Archive>,
}

/// Returns `None` for the lines of other artifacts.
fn parse_line(line: &str) -> Option<(Version, Archive)> {
    let (sha256, name) = line.split_once("  ")?;
    let stem = name.strip_prefix("kontiki-")?.strip_suffix(".tar.gz")?;
    let (version, arch) = stem.rsplit_once("-linux-")?;
    let is_valid = sha256.len() == 64
        && sha256.bytes().all(|byte| byte.is_ascii_hexdigit())
        && arch.chars().all(|c| c.is_ascii_alphanumeric() || c == '_')
        && !version.ends_with("-offline");
    let archive = Archive {
        name: name.into(),
        platform: format!("linux-{arch}"),
        sha256: sha256.to_ascii_lowercase(),
    };
    Some((version.parse().ok().filter(|_| is_valid)?, archive))
}

impl Release {
    pub(crate) fn parse(checksums: &str) -> Result<Self> {
        let (versions, archives): (Vec<_>, _) = checksums.lines().filter_map(parse_line).unzip();
        let version = versions
            .first()
            .context("SHA256SUMS lists no file named kontiki-VERSION-linux-ARCH.tar.gz")?;
        ensure!(
            versions.iter().all(|other| other == version),
            "SHA256SUMS lists more than one version"
        );
        Ok(Self {
            version: version.clone(),
            archives,
        })
    }

    pub(crate) fn archive_for(&self, platform: &str) -> Result<&Archive> {
        let mut archives = self.archives.iter();
        archives
            .find(|archive| archive.platform == platform)
            .with_context(|| format!("the release has no archive for {platform}"))
    }

    /// Returns whether this release is a downgrade for a machine that runs `version`.
    pub(crate) fn is_older_than(&self, version: &str) -> bool {
        Version::parse(version).is_ok_and(|version| self.version < version)
    }
}

/// Returns the SHA-256 hash of a file, in hex.
pub(crate) async fn sha256_of(path: &Path) -> Result<String> {
    let file = std::fs::File::open(path);
    let hashed = tokio::task::spawn_blocking(move || {
        let mut file = file?;
        let mut hash = ring::digest::Context::new(&ring::digest::SHA256);
        let mut buffer = vec![0; 1 << 20];
        loop {
            match file.read(&mut buffer)? {
                0 => return std::io::Result::Ok(hash.finish()),
                length => hash.update(&buffer[..length]),
            }
        }
    });
    let hash = hashed
        .await?
        .with_context(|| format!("cannot read {}", path.display()))?;
    Ok(hex::encode(hash))
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;

    pub(crate) fn checksums_of(names: &[&str]) -> String {
        let lines = (0_u8..).zip(names);
        lines
            .map(|(n, name)| format!("{n:064x}  {name}\n"))
            .collect()
    }

    #[test]
    fn only_the_archives_of_the_binary_count() {
        let release = Release::parse(&checksums_of(&[
            "install.sh",
            "kontiki-0.10.0-rc.1-linux-aarch64.tar.gz",
            "kontiki-0.10.0-rc.1-linux-x86_64.tar.gz",
            "kontiki-0.10.0-rc.1-linux-x86_64.cdx.json",
            "kontiki-0.10.0-rc.1-linux-../../etc.tar.gz",
            "kontiki-0.10.0-rc.1-offline-linux-x86_64.tar.gz",
            "kontiki-sdk-0.10.0.tar.gz",
        ]))
        .unwrap();
        assert_eq!(release.archives.len(), 2);
        assert!(
            release
                .archive_for("linux-x86_64")
                .unwrap()
                .sha256
                .ends_with("02")
        );
        assert!(release.archive_for("linux-riscv64").is_err());
        let is_downgrade = ["0.9.0", "0.10.0-rc.1", "0.10.0"].map(|v| release.is_older_than(v));
        assert_eq!(is_downgrade, [false, false, true]);
    }

    #[test]
    fn release_has_exactly_one_version() {
        let two = [
            "kontiki-1.0.0-linux-x86_64.tar.gz",
            "kontiki-1.0.1-linux-aarch64.tar.gz",
        ];
        assert!(Release::parse(&checksums_of(&two)).is_err());
        assert!(Release::parse("<html>").is_err());
    }
}
