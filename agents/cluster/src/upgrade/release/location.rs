//! Reads the files of a release from a directory or a URL.

use std::io::Write as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};

use super::checksums::{Archive, sha256_of};

/// The limit for `SHA256SUMS` and its signature, which the store holds during an upgrade.
pub(crate) const MAX_METADATA_BYTES: u64 = 64 << 10;
pub(crate) const MAX_ARCHIVE_BYTES: u64 = 2 << 30;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const READ_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) enum Location {
    Directory(PathBuf),
    Url {
        url: String,
        client: reqwest::Client,
        downloads: tempfile::TempDir,
    },
}

async fn download(client: &reqwest::Client, url: &str, path: &Path, limit: u64) -> Result<()> {
    let mut response = client.get(url).send().await?.error_for_status()?;
    let mut file = std::fs::File::create(path)?;
    while let Some(chunk) = response.chunk().await? {
        file.write_all(&chunk)
            .with_context(|| format!("cannot write {}; set TMPDIR", path.display()))?;
        ensure!(file.metadata()?.len() <= limit, "it is too large");
    }
    Ok(())
}

impl Location {
    pub(crate) fn new(text: &str) -> Result<Self> {
        if !text.contains("://") {
            return Ok(Self::Directory(text.into()));
        }
        // An error means that a provider is already installed.
        drop(rustls::crypto::ring::default_provider().install_default());
        let client = reqwest::Client::builder()
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT);
        Ok(Self::Url {
            url: text.trim_end_matches('/').into(),
            client: client.build().context("cannot create an HTTP client")?,
            downloads: tempfile::tempdir().context("cannot create a temporary directory")?,
        })
    }

    /// Returns the local path of a file that has at most `limit` bytes.
    async fn fetch(&self, name: &str, limit: u64) -> Result<PathBuf> {
        match self {
            Self::Directory(dir) => {
                let path = dir.join(name);
                let metadata = path.metadata();
                let metadata =
                    metadata.with_context(|| format!("cannot read {}", path.display()))?;
                ensure!(metadata.len() <= limit, "{} is too large", path.display());
                Ok(path)
            }
            Self::Url {
                url,
                client,
                downloads,
            } => {
                let path = downloads.path().join(name);
                download(client, &format!("{url}/{name}"), &path, limit)
                    .await
                    .with_context(|| format!("cannot download {name}"))?;
                Ok(path)
            }
        }
    }

    async fn read(&self, name: &str) -> Result<Vec<u8>> {
        let path = self.fetch(name, MAX_METADATA_BYTES).await?;
        std::fs::read(&path).with_context(|| format!("cannot read {}", path.display()))
    }

    /// Returns the contents of `SHA256SUMS`, and its signature.
    pub(crate) async fn signed_checksums(&self) -> Result<(String, Vec<u8>)> {
        let checksums = self.read("SHA256SUMS").await;
        let checksums = checksums.context("cannot find a release there")?;
        let signature = self.read("SHA256SUMS.sig").await;
        Ok((
            String::from_utf8(checksums).context("SHA256SUMS is not text")?,
            signature.context("machines accept only a signed release")?,
        ))
    }

    /// Returns the local path of an archive, once its checksum is verified.
    pub(crate) async fn archive(&self, archive: &Archive) -> Result<PathBuf> {
        let path = self.fetch(&archive.name, MAX_ARCHIVE_BYTES).await?;
        ensure!(
            sha256_of(&path).await? == archive.sha256,
            "the checksum of {} is wrong: the file is incomplete or was changed; download it again",
            archive.name
        );
        Ok(path)
    }
}
