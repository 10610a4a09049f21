//! Saves a snapshot of this member at a backup location.

use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use kontiki_base::limits;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

use crate::raft::task::run_blocking;
use crate::read::Workers;
use crate::service::Service;
use crate::snapshot::export::SnapshotSource;
use crate::snapshot::header::Label;
use crate::snapshot::location::SnapshotLocation;
use crate::snapshot::{BoltError, SnapshotError};

type Chunks = BoxStream<'static, Result<Bytes, SnapshotError>>;

/// Saves the member's current state, and returns the size of the file. The caller makes a
/// linearizable read first, so that the state is not stale.
///
/// # Errors
/// [`SnapshotError::Stopped`] if `stop` completes. Partial data is removed.
pub(super) async fn save(
    store: &Service,
    label: Option<Label>,
    destination: &SnapshotLocation,
    stop: impl Future<Output = ()>,
) -> Result<u64, SnapshotError> {
    let source = SnapshotSource {
        view: store.reader.view(),
        members: store.raft_status().members,
        label,
    };
    let is_inline = matches!(store.reader.workers(), Workers::Inline);
    let (bytes, mut chunks) = export(source, is_inline).await?;
    let mut pending = destination.begin_write(bytes).await?;
    let copy = async {
        while let Some(chunk) = chunks.next().await {
            let chunk = chunk?;
            if chunk.is_empty() {
                return pending.flush().await;
            }
            pending.write(chunk).await?;
        }
        Err(SnapshotError::Refused(
            "the export of the store ended early".into(),
        ))
    };
    let copied = tokio::select! {
        biased;
        copied = copy => copied,
        () = stop => Err(SnapshotError::Stopped),
    };
    match copied {
        Ok(()) => pending.commit().await.map(|()| bytes),
        Err(error) => {
            pending.abort().await;
            Err(error)
        }
    }
}

/// Returns the size and the chunks of the file. An empty chunk marks its end.
async fn export(source: SnapshotSource, is_inline: bool) -> Result<(u64, Chunks), SnapshotError> {
    let measured = run_blocking(is_inline, move || (source.layout(), source)).await;
    let (layout, source) = measured.map_err(BoltError::from)?;
    let layout = layout?;
    let bytes = layout.bytes();
    if is_inline {
        let mut chunks = Vec::new();
        source.write(layout, |chunk| {
            chunks.push(Ok(chunk));
            Ok(())
        })?;
        chunks.push(Ok(Bytes::new()));
        return Ok((bytes, stream::iter(chunks).boxed()));
    }
    let (sender, chunks) = mpsc::channel(limits::MAX_QUEUED_SNAPSHOT_PARTS);
    drop(tokio::task::spawn_blocking(move || {
        let written = source.write(layout, |chunk| {
            let sent = sender.blocking_send(Ok(chunk));
            sent.map_err(|_| std::io::ErrorKind::BrokenPipe.into())
        });
        // This fails only if the save has been given up.
        drop(sender.blocking_send(written.map(|()| Bytes::new())));
    }));
    Ok((bytes, ReceiverStream::new(chunks).boxed()))
}
