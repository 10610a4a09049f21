//! Sends a release's archives to the servers. An interrupted upload resumes where it stopped.

use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use kontiki_proto::machine::ArchiveChunk;
use kontiki_proto::machine::upgrades_client::UpgradesClient;
use kontiki_store::snapshot::Progress;
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::release::checksums::{Archive, CHUNK_BYTES};
use crate::backup::progress::ProgressDisplay;
use crate::client::machines::{FailoverClient, TRANSFER_BURST};

/// Sends chunks for a few seconds. Returns the number of bytes that the server has, and whether it
/// has discarded a damaged copy.
async fn send_burst(
    channel: Channel,
    file: &File,
    empty: &ArchiveChunk,
) -> Result<Response<(u64, bool)>, Status> {
    let mut server = UpgradesClient::new(channel);
    let start = Instant::now();
    let mut chunk = empty.clone();
    loop {
        let was_sent = !chunk.data.is_empty();
        let length = server.upload_archive(chunk).await?.into_inner().length;
        let was_discarded = was_sent && length == 0;
        if length >= empty.size || was_discarded || was_sent && start.elapsed() > TRANSFER_BURST {
            return Ok(Response::new((length, was_discarded)));
        }
        let mut data = vec![0; (empty.size - length).min(CHUNK_BYTES) as usize];
        file.read_exact_at(&mut data, length)?;
        chunk = ArchiveChunk {
            offset: length,
            data: data.into(),
            ..empty.clone()
        };
    }
}

async fn upload_to(server: &mut FailoverClient, archive: &Archive, path: &Path) -> Result<()> {
    let file = File::open(path).with_context(|| format!("cannot read {}", path.display()))?;
    let empty = ArchiveChunk {
        sha256: archive.sha256.clone(),
        size: file.metadata()?.len(),
        ..Default::default()
    };
    let display = ProgressDisplay::new();
    let mut discarded = 0;
    loop {
        let burst = server.call_channel(async |channel| send_burst(channel, &file, &empty).await);
        let (length, was_discarded) = burst.await?;
        if length >= empty.size {
            return Ok(());
        }
        discarded += u32::from(was_discarded);
        ensure!(discarded < 2, "its copy keeps having the wrong checksum");
        display.update(Progress {
            phase: "uploading",
            done: length,
            total: empty.size,
        });
    }
}

/// Gives each of the servers at `urls` a copy. One copy is enough, since machines try every server.
pub(super) async fn upload(
    client: &mut FailoverClient,
    urls: &[String],
    archive: &Archive,
    path: &Path,
) -> Result<()> {
    let mut copies = 0;
    for url in urls {
        match upload_to(&mut client.with_servers([url.clone()])?, archive, path).await {
            Ok(()) => copies += 1,
            Err(error) => eprintln!("warning: cannot upload to {url}: {error:#}"),
        }
    }
    if copies == 0 {
        // This machine may reach the servers only through the kubeconfig's address.
        let uploaded = upload_to(client, archive, path).await;
        uploaded.with_context(|| format!("cannot upload {}", archive.name))?;
    }
    Ok(())
}
