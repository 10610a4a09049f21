//! The `Maintenance.Snapshot` RPC: streams the member's state in chunks, with backpressure from the
//! client.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{Stream, StreamExt as _};
use kontiki_base::KeyRange;
use kontiki_base::env::Env;
use kontiki_base::kv::RangeReq;
use kontiki_base::limits;
use kontiki_proto::etcd::etcdserverpb as pb;
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use super::Api;
use crate::read::Workers;
use crate::snapshot::export::SnapshotSource;
use crate::snapshot::schema::STORAGE_VERSION;
use crate::snapshot::{BoltError, SnapshotError};

/// The response stream of `Maintenance.Snapshot`.
pub(super) type SnapshotChunks =
    Pin<Box<dyn Stream<Item = Result<pb::SnapshotResponse, Status>> + Send>>;

/// How long a client may read nothing before its snapshot is aborted. The open view keeps deleted
/// data on disk.
const CLIENT_STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// Limits concurrent snapshots across all members in this process.
static SNAPSHOT_PERMITS: Semaphore = Semaphore::const_new(limits::MAX_CONCURRENT_SNAPSHOTS);

impl Api {
    /// Streams a snapshot of this member's state.
    ///
    /// With a quorum, the snapshot contains every write that was acknowledged before the call.
    /// Without one, it contains the member's local state, because that is when a snapshot is needed
    /// most. A client that saves regular backups sets `hasleader` to exclude such a member.
    pub(super) async fn stream_snapshot(
        &self,
        needs_quorum: bool,
    ) -> Result<SnapshotChunks, Status> {
        let permit = SNAPSHOT_PERMITS
            .try_acquire()
            .map_err(|_| Status::resource_exhausted("kontiki: too many snapshots at once"))?;
        if let Err(error) = self.service.reader.read_barrier().await {
            if needs_quorum {
                return Err(Status::unavailable(format!(
                    "kontiki: this member has no quorum, so its snapshot could be stale: {error}"
                )));
            }
            tracing::warn!(
                %error,
                "read barrier failed; the snapshot contains this member's local state and may be \
                 stale"
            );
        } else if let Some(veto) = self.service.snapshot_veto {
            let request = RangeReq::new(KeyRange::single(veto.key));
            let stored = self.service.reader.range_uncounted(request).await;
            let stored = stored.map_err(|error| Status::unavailable(error.to_string()))?;
            if let Some(reason) = stored.kvs.first().and_then(|kv| (veto.reason)(&kv.value)) {
                return Err(Status::failed_precondition(format!("kontiki: {reason}")));
            }
        }
        let source = SnapshotSource {
            view: self.service.reader.view(),
            members: self.service.raft_status().members,
            label: None,
        };
        let header = self.current_header();
        let to_response = move |remaining: u64, blob: Bytes| pb::SnapshotResponse {
            header,
            remaining_bytes: remaining,
            blob,
            version: STORAGE_VERSION.into(),
        };
        if matches!(self.service.reader.workers(), Workers::Inline) {
            let mut chunks = Vec::new();
            write_chunks(&source, |remaining, blob| {
                chunks.push(Ok(to_response(remaining, blob)));
                Ok(())
            })
            .map_err(|e| snapshot_error_status(&e))?;
            return Ok(futures::stream::iter(chunks).boxed());
        }
        let (chunks, receiver) = mpsc::channel(limits::MAX_QUEUED_SNAPSHOT_PARTS);
        let env = Arc::clone(&self.service.env);
        let runtime = tokio::runtime::Handle::current();
        drop(tokio::task::spawn_blocking(move || {
            let _permit = permit;
            let result = write_chunks(&source, |remaining, blob| {
                runtime.block_on(send_chunk(&chunks, &*env, to_response(remaining, blob)))
            });
            // Report the error only if the client is still connected.
            if let Err(error) = result
                && !chunks.is_closed()
            {
                tracing::warn!(%error, "snapshot stream failed");
                drop(chunks.blocking_send(Err(snapshot_error_status(&error))));
            }
        }));
        Ok(ReceiverStream::new(receiver).boxed())
    }
}

/// Queues a chunk for the client. Fails if the client disconnects or stalls.
async fn send_chunk(
    sender: &mpsc::Sender<Result<pb::SnapshotResponse, Status>>,
    env: &dyn Env,
    chunk: pb::SnapshotResponse,
) -> io::Result<()> {
    tokio::select! {
        biased;
        sent = sender.send(Ok(chunk)) => {
            sent.map_err(|_| io::Error::new(io::ErrorKind::BrokenPipe, "the client disconnected"))
        }
        () = env.sleep(CLIENT_STALL_TIMEOUT) => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            "timed out waiting for the client to read the snapshot",
        )),
    }
}

/// Calls `on_chunk` with each chunk and the number of bytes that remain after it, not counting the
/// trailing hash.
fn write_chunks(
    source: &SnapshotSource,
    mut on_chunk: impl FnMut(u64, Bytes) -> io::Result<()>,
) -> Result<(), SnapshotError> {
    let layout = source.layout()?;
    let mut remaining = layout.bytes();
    source.write(layout, |blob| {
        remaining = remaining.saturating_sub(blob.len() as u64);
        on_chunk(remaining, blob)
    })
}

fn snapshot_error_status(error: &SnapshotError) -> Status {
    match error {
        SnapshotError::Bolt(BoltError::Io(error)) if error.kind() == io::ErrorKind::TimedOut => {
            Status::deadline_exceeded(error.to_string())
        }
        other => Status::internal(format!("kontiki: snapshot: {other}")),
    }
}
