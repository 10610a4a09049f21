//! Snapshot streaming between members: the files of an engine checkpoint, sent in chunks.
//!
//! 1. The sender sends an offer with its vote, the snapshot metadata and the file list.
//! 2. The receiver replies with the position from which it needs data.
//! 3. The sender sends the files in order, in checksummed chunks.
//! 4. The receiver replies once, after it has installed the snapshot.
//!
//! Both sides keep an interrupted transfer for a while (`SnapshotTransfers`), so that it can resume
//! where it stopped.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use kontiki_base::ids::MemberId;
use kontiki_base::limits;
use kontiki_base::net::{NetError, PeerRpc, PeerStream};
use openraft::errors::{NetworkError, StreamingError};
use openraft::raft::SnapshotResponse;
use openraft::storage::SnapshotMeta as Meta;

use super::network::{Network, rpc_error};
use super::snapshot_transfers::{
    IncomingError, IncomingSnapshot, OutgoingSnapshot, ScratchDir, TransferPosition,
};
use crate::engine::Engine;
use crate::raft::task::{run_blocking, with_timeout};
use crate::raft::types::{LogId, Snapshot, SnapshotData, SnapshotMeta, TypeConfig, Vote};
use crate::raft::wire::decode_membership;
use crate::raft::{types, wire};

type C = TypeConfig;

/// How long the sender may take to create a checkpoint, and the receiver to install it.
const INSTALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The receiver aborts a transfer after this long without a chunk. If the sender's process is
/// suspended, its host keeps the connection open, and no other member can send a snapshot
/// meanwhile.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(20);

/// Delay before retrying a snapshot that the receiver rejected, for example for lack of disk space.
const REJECTION_BACKOFF: Duration = Duration::from_secs(2);

/// The reason why a transfer failed, on either side.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TransferError {
    #[error(transparent)]
    Net(#[from] NetError),
    #[error(transparent)]
    Decode(#[from] wire::DecodeError),
    #[error(transparent)]
    Checkpoint(Box<StreamingError<C>>),
    #[error("the peer did not reply to the snapshot offer")]
    OfferUnanswered,
    #[error("cannot read a checkpoint: {0}")]
    Read(std::io::Error),
    #[error(transparent)]
    Incoming(#[from] IncomingError),
    #[error("timed out waiting for the snapshot sender")]
    SenderTimeout,
    #[error("the sender is no longer the leader")]
    SenderDeposed,
    #[error("the snapshot stream ended early")]
    EndedEarly,
    #[error("invalid file name in snapshot: {0:?}")]
    InvalidFileName(String),
    #[error("a snapshot chunk is too short")]
    ShortChunk,
    #[error("a snapshot chunk is corrupt")]
    CorruptChunk,
    #[error("cannot store a snapshot: {0}")]
    Write(std::io::Error),
    #[error("the received snapshot has no files")]
    NoFiles,
}

impl TransferError {
    fn into_streaming(self) -> StreamingError<C> {
        match self {
            Self::Net(error) => streaming_error(&error),
            other => NetworkError::from_string(other.to_string()).into(),
        }
    }
}

/// The first message of a snapshot stream.
pub(crate) struct SnapshotOffer {
    /// Identifies the transfer to start or resume.
    transfer_id: u64,
    pub(crate) vote: Vote,
    meta: SnapshotMeta,
    files: Vec<(String, u64)>,
}

impl SnapshotOffer {
    fn encode(&self) -> Bytes {
        let mut out = BytesMut::new();
        out.put_u64(self.transfer_id);
        wire::put_vote(&mut out, &self.vote);
        wire::put_snapshot_meta(&mut out, &self.meta);
        out.put_u32(
            u32::try_from(self.files.len()).expect("a checkpoint has fewer than 2^32 files"),
        );
        for (name, size) in &self.files {
            wire::put_bytes(&mut out, name.as_bytes());
            out.put_u64(*size);
        }
        out.freeze()
    }

    fn decode(buf: &mut Bytes) -> Option<Self> {
        let transfer_id = wire::get_u64(buf)?;
        let vote = wire::get_vote(buf)?;
        let meta = wire::get_snapshot_meta(buf)?;
        let count = buf.try_get_u32().ok()?;
        let mut files = Vec::new();
        for _ in 0..count {
            let name = wire::get_string(buf)?;
            let size = wire::get_u64(buf)?;
            files.push((name, size));
        }
        Some(Self {
            transfer_id,
            vote,
            meta,
            files,
        })
    }
}

/// Sends the engine's state to a member and waits until the member has installed it.
///
/// A recently interrupted transfer to that member resumes with its original checkpoint, unless that
/// is older than the log ID, which openraft assumes the receiver has afterwards. Otherwise the
/// current state is sent.
pub(crate) async fn send(
    network: &Network,
    to: MemberId,
    addr: &str,
    vote_and_log_id: (Vote, Option<LogId>),
    engine: Arc<dyn Engine>,
) -> Result<SnapshotResponse<C>, StreamingError<C>> {
    // Connect first, so that no checkpoint is created and retained for an unreachable member.
    let opening = network.net.open(to, addr, PeerRpc::Snapshot);
    let stream = opening.await.map_err(|error| {
        // This repeats many times a second for as long as the member is down.
        tracing::debug!(%to, %error, "cannot connect to send a snapshot");
        streaming_error(&error)
    })?;
    let sent = send_on(network, to, stream, vote_and_log_id, engine).await;
    // openraft retries without logging the failure.
    sent.inspect_err(|error| tracing::info!(%to, %error, "failed to send snapshot"))
}

async fn send_on(
    network: &Network,
    to: MemberId,
    mut stream: Box<dyn PeerStream>,
    (vote, min_log_id): (Vote, Option<LogId>),
    engine: Arc<dyn Engine>,
) -> Result<SnapshotResponse<C>, StreamingError<C>> {
    let outgoing = match network.transfers.resume_outgoing(to, min_log_id) {
        Some(existing) => existing,
        None => {
            let outgoing = create_checkpoint(network, engine).await?;
            network
                .transfers
                .insert_outgoing(to, outgoing.clone(), network.env.now_mono());
            outgoing
        }
    };
    let result = transmit(
        network,
        &mut *stream,
        vote,
        &outgoing,
        &format!("member {to}"),
    )
    .await;
    if let Err(TransferError::Net(NetError::Refused { .. })) = &result {
        // Release the checkpoint during the backoff so that it does not count as in use. If the
        // member keeps rejecting it, it then expires, and the WAL retained for it can be purged.
        drop(outgoing);
        network.env.sleep(REJECTION_BACKOFF).await;
    }
    result.map_err(TransferError::into_streaming)?;
    let reply = with_timeout(&*network.env, INSTALL_TIMEOUT, stream.recv()).await;
    match reply.unwrap_or(Some(Err(NetError::Timeout { to }))) {
        Some(Ok(body)) => {
            network.transfers.finish_outgoing(to);
            let vote = wire::decode(body, wire::get_vote)
                .map_err(|error| TransferError::from(error).into_streaming())?;
            Ok(SnapshotResponse::new(vote))
        }
        Some(Err(error)) => Err(streaming_error(&error)),
        None => Err(NetworkError::from_string(
            "the peer closed the snapshot stream without a response",
        )
        .into()),
    }
}

/// Creates a checkpoint and collects its metadata and file list.
async fn create_checkpoint(
    network: &Network,
    engine: Arc<dyn Engine>,
) -> Result<OutgoingSnapshot, StreamingError<C>> {
    let transfer_id = network.env.random_u64();
    let scratch = Arc::new(ScratchDir(
        network.scratch.join(format!("out-{transfer_id:016x}")),
    ));
    let dir = scratch.clone();
    let result = run_blocking(network.inline, move || engine.checkpoint(&dir.0)).await;
    let local_error = |message: String| {
        StreamingError::from(NetworkError::from_string(format!(
            "cannot create a checkpoint: {message}"
        )))
    };
    let mark = result
        .map_err(|e| local_error(e.to_string()))?
        .map_err(|e| local_error(e.to_string()))?;
    let meta = Meta {
        last_log_id: types::log_id(mark.pos),
        last_membership: decode_membership(&mark).map_err(|e| local_error(e.to_string()))?,
    };
    let files = list_files(&scratch.0).map_err(|e| local_error(e.to_string()))?;
    Ok(OutgoingSnapshot {
        transfer_id,
        scratch,
        meta,
        files: files.into(),
    })
}

/// Sends the offer, waits for the receiver's resume position, and sends the files from there.
async fn transmit(
    network: &Network,
    stream: &mut dyn PeerStream,
    vote: Vote,
    outgoing: &OutgoingSnapshot,
    to: &str,
) -> Result<(), TransferError> {
    let offer = SnapshotOffer {
        transfer_id: outgoing.transfer_id,
        vote,
        meta: outgoing.meta.clone(),
        files: outgoing.files.to_vec(),
    };
    stream.send(offer.encode()).await?;
    let resume = with_timeout(&*network.env, INSTALL_TIMEOUT, stream.recv())
        .await
        .flatten();
    let resume = resume.ok_or(TransferError::OfferUnanswered)??;
    let resume = wire::decode(resume, TransferPosition::decode)?;
    let last_log_id = outgoing.meta.last_log_id;
    let files = outgoing.files.len();
    let skipped = resume.file;
    tracing::info!(
        to,
        ?last_log_id,
        files,
        skipped,
        offset = resume.offset,
        "sending a snapshot"
    );
    for (n, (name, size)) in outgoing
        .files
        .iter()
        .enumerate()
        .skip(usize::try_from(resume.file).unwrap_or(usize::MAX))
    {
        let offset = if n as u64 == resume.file {
            resume.offset
        } else {
            0
        };
        send_file(
            network,
            stream,
            outgoing.scratch.0.join(name),
            offset..*size,
        )
        .await?;
    }
    Ok(())
}

/// Sends the current state on a stream that the receiver has opened for a rebuild. The transfer
/// cannot be resumed and does not involve openraft.
pub(crate) async fn send_state(
    network: &Network,
    stream: &mut dyn PeerStream,
    engine: Arc<dyn Engine>,
) -> Result<(), TransferError> {
    let outgoing = create_checkpoint(network, engine)
        .await
        .map_err(|error| TransferError::Checkpoint(Box::new(error)))?;
    transmit(
        network,
        stream,
        Vote::new(0, network.local_id.get()),
        &outgoing,
        "a member being rebuilt",
    )
    .await?;
    // Wait for the receiver to close the stream once it has everything. Closing it here could
    // discard data that is still in flight.
    drop(with_timeout(&*network.env, INSTALL_TIMEOUT, stream.recv()).await);
    Ok(())
}

fn streaming_error(error: &NetError) -> StreamingError<C> {
    rpc_error(error).into()
}

fn list_files(dir: &Path) -> std::io::Result<Vec<(String, u64)>> {
    let mut files = Vec::new();
    for entry in std::fs::read_dir(dir)? {
        let entry = entry?;
        let name = entry
            .file_name()
            .into_string()
            .map_err(|_| std::io::Error::other("a checkpoint file name is not valid UTF-8"))?;
        files.push((name, entry.metadata()?.len()));
    }
    files.sort();
    Ok(files)
}

async fn send_file(
    network: &Network,
    stream: &mut dyn PeerStream,
    path: PathBuf,
    range: std::ops::Range<u64>,
) -> Result<(), TransferError> {
    use std::os::unix::fs::FileExt as _;
    let file = Arc::new(std::fs::File::open(path).map_err(TransferError::Read)?);
    let mut offset = range.start;
    while offset < range.end {
        let length = (range.end - offset).min(limits::MAX_SNAPSHOT_CHUNK_BYTES as u64) as usize;
        let reader = file.clone();
        let read = move || {
            let mut chunk = vec![0; 4 + length];
            reader.read_exact_at(&mut chunk[4..], offset)?;
            let crc = crc32c::crc32c(&chunk[4..]);
            chunk[..4].copy_from_slice(&crc.to_be_bytes());
            Ok(chunk)
        };
        let chunk = run_blocking(network.inline, read)
            .await
            .and_then(|r| r)
            .map_err(TransferError::Read)?;
        stream.send(chunk.into()).await?;
        offset += length as u64;
    }
    Ok(())
}

/// Receives the next message from the snapshot's sender.
async fn recv_message(
    network: &Network,
    stream: &mut dyn PeerStream,
    timeout: Duration,
) -> Result<Bytes, TransferError> {
    let message = with_timeout(&*network.env, timeout, stream.recv())
        .await
        .ok_or(TransferError::SenderTimeout)?;
    Ok(message.ok_or(TransferError::EndedEarly)??)
}

/// Waits for the offer. The sender creates a checkpoint before it sends the offer.
pub(crate) async fn receive_offer(
    network: &Network,
    stream: &mut dyn PeerStream,
) -> Result<SnapshotOffer, TransferError> {
    let message = recv_message(network, stream, INSTALL_TIMEOUT).await?;
    Ok(wire::decode(message, SnapshotOffer::decode)?)
}

/// Receives the files of an offered snapshot. Returns the sender's vote and the snapshot, whose
/// files are in a new directory under `scratch`.
pub(crate) async fn receive(
    network: &Network,
    stream: &mut dyn PeerStream,
    offer: SnapshotOffer,
) -> Result<(Vote, Snapshot), TransferError> {
    if let Some((name, _)) = offer.files.iter().find(|(name, _)| {
        name.is_empty() || name.contains(['/', '\\', '\0']) || name.starts_with('.')
    }) {
        return Err(TransferError::InvalidFileName(name.clone()));
    }
    let mut incoming = network.transfers.begin_incoming(
        &network.scratch,
        &network.env,
        &network.space_limits,
        offer.transfer_id,
        &offer.files,
    )?;
    stream.send(incoming.position().encode()).await?;
    while let Some((name, size)) = offer.files.get(incoming.file_index()) {
        receive_file(network, stream, name, *size, &mut incoming).await?;
    }
    // The state machine takes over the directory from here.
    Ok((
        offer.vote,
        Snapshot {
            meta: offer.meta,
            snapshot: SnapshotData::Files(incoming.finish()),
        },
    ))
}

/// Receives a file, or its missing part. A corrupt chunk fails the transfer, but the data before it
/// remains valid.
async fn receive_file(
    network: &Network,
    stream: &mut dyn PeerStream,
    name: &str,
    size: u64,
    incoming: &mut IncomingSnapshot,
) -> Result<(), TransferError> {
    use std::os::unix::fs::FileExt as _;
    let file = std::fs::File::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(incoming.dir().join(name))
        .map_err(TransferError::Write)?;
    // Cut off any partially written chunk after the resume offset.
    file.set_len(incoming.position().offset)
        .map_err(TransferError::Write)?;
    let file = Arc::new(file);
    while incoming.position().offset < size {
        let offset = incoming.position().offset;
        let mut chunk = recv_message(network, stream, CHUNK_TIMEOUT).await?;
        let crc = chunk.try_get_u32().map_err(|_| TransferError::ShortChunk)?;
        let length = chunk.len() as u64;
        if crc32c::crc32c(&chunk) != crc || chunk.is_empty() || length > size - offset {
            return Err(TransferError::CorruptChunk);
        }
        let writer = file.clone();
        run_blocking(network.inline, move || writer.write_all_at(&chunk, offset))
            .await
            .and_then(|r| r)
            .map_err(TransferError::Write)?;
        incoming.advance(length);
    }
    incoming.next_file();
    Ok(())
}

/// Encodes the receiver's final response.
pub(crate) fn encode_response(response: &SnapshotResponse<C>) -> Bytes {
    let mut out = BytesMut::new();
    wire::put_vote(&mut out, &response.vote);
    out.freeze()
}
