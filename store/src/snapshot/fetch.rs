//! Downloads and saves a snapshot from a running Kontiki or etcd member.
//!
//! The file or object gets its final name only when it is complete, verified against its hash and
//! durable. If an endpoint fails midway, the download restarts from the beginning at the next one,
//! because no two members produce the same bytes.

use std::error::Error as _;
use std::pin::Pin;
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_proto::client::{ClientTls, endpoint};
use kontiki_proto::etcd::etcdserverpb as pb;
use pb::auth_client::AuthClient;
use pb::maintenance_client::MaintenanceClient;
use sha2::{Digest as _, Sha256};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use super::file::HASH_BYTES;
use super::location::{PendingSnapshot, SnapshotLocation};
use super::{OnProgress, Progress, SnapshotError};

/// How long to wait for a member's next message. The member may have to read its whole state before
/// it sends the first.
const READ_TIMEOUT: Duration = Duration::from_secs(300);

/// The kernel accepts connections for a member that hangs.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// The endpoints and credentials for connecting to a store.
#[derive(Clone, Debug, Default)]
pub struct RemoteStore {
    /// URLs of the form `http(s)://host:port`, tried in order.
    pub endpoints: Vec<String>,
    /// The TLS configuration for `https` endpoints.
    pub tls: Option<ClientTls>,
    /// User name and password, if the store has auth enabled.
    pub user: Option<(String, String)>,
}

/// Describes a snapshot that was saved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SavedSnapshot {
    /// The endpoint that served the snapshot.
    pub endpoint: String,
    /// The file size.
    pub bytes: u64,
    /// The storage version that the member reported. Empty for old etcd versions.
    pub version: String,
}

/// A future that completes when the caller cancels the operation. It is not polled again after
/// that.
pub type StopSignal<'a> = Pin<&'a mut (dyn Future<Output = ()> + Send)>;

/// Saves a snapshot to `destination`. An existing snapshot there is replaced only once the new one
/// is complete.
///
/// # Errors
/// [`SnapshotError::Unavailable`] with each endpoint's error, an error from writing to
/// `destination`, or [`SnapshotError::Stopped`]. Partial data is removed.
pub async fn save(
    remote: &RemoteStore,
    destination: &SnapshotLocation,
    env: &dyn Env,
    progress: OnProgress<'_>,
    stop: StopSignal<'_>,
) -> Result<SavedSnapshot, SnapshotError> {
    save_with(remote, Quorum::Optional, destination, env, progress, stop).await
}

/// Whether a member that is cut off from the others may serve a snapshot of its local state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quorum {
    Optional,
    Required,
}

/// Like [`save`], but can skip the members that have no quorum.
///
/// # Errors
/// The same as [`save`].
pub async fn save_with(
    remote: &RemoteStore,
    quorum: Quorum,
    destination: &SnapshotLocation,
    env: &dyn Env,
    progress: OnProgress<'_>,
    mut stop: StopSignal<'_>,
) -> Result<SavedSnapshot, SnapshotError> {
    let mut failures = Vec::new();
    let mut lacks_quorum = false;
    for url in &remote.endpoints {
        match save_from(
            remote,
            quorum,
            url,
            destination,
            env,
            progress,
            stop.as_mut(),
        )
        .await
        {
            Ok(saved) => return Ok(saved),
            Err(FetchError::Remote(reason)) => failures.push(format!("{url}: {reason}")),
            Err(FetchError::NoQuorum(reason)) => {
                lacks_quorum = true;
                failures.push(format!("{url}: {reason}"));
            }
            Err(FetchError::Local(error)) => return Err(error),
        }
    }
    let causes = if failures.is_empty() {
        "no endpoints were specified".into()
    } else {
        failures.join("; ")
    };
    Err(SnapshotError::Unavailable {
        causes,
        lacks_quorum,
    })
}

async fn save_from(
    remote: &RemoteStore,
    quorum: Quorum,
    url: &str,
    destination: &SnapshotLocation,
    env: &dyn Env,
    progress: OnProgress<'_>,
    mut stop: StopSignal<'_>,
) -> Result<SavedSnapshot, FetchError> {
    let open = Download::open(remote, quorum, url, env);
    let mut download = unless_stopped(stop.as_mut(), open).await?;
    // From here on there is partial data, which must be committed or aborted even if the operation
    // is canceled.
    let mut pending = destination.begin_write(download.total_bytes()).await?;
    let copied = unless_stopped(stop, download.copy_to(&mut pending, env, progress)).await;
    match copied {
        Ok(bytes) => {
            pending.commit().await?;
            Ok(SavedSnapshot {
                endpoint: url.into(),
                bytes,
                version: download.last.version,
            })
        }
        Err(error) => {
            pending.abort().await;
            Err(error)
        }
    }
}

/// Runs `work` until it completes or `stop` does.
async fn unless_stopped<T>(
    stop: StopSignal<'_>,
    work: impl Future<Output = Result<T, FetchError>>,
) -> Result<T, FetchError> {
    tokio::select! {
        biased;
        () = stop => Err(FetchError::Local(SnapshotError::Stopped)),
        result = work => result,
    }
}

/// The origin of a failure. After a remote failure, another endpoint may succeed.
enum FetchError {
    Remote(String),
    NoQuorum(String),
    Local(SnapshotError),
}

impl From<SnapshotError> for FetchError {
    fn from(error: SnapshotError) -> Self {
        Self::Local(error)
    }
}

impl From<Status> for FetchError {
    fn from(status: Status) -> Self {
        Self::Remote(format!("{:?}: {}", status.code(), status.message()))
    }
}

/// A snapshot stream from a member.
struct Download {
    stream: Streaming<pb::SnapshotResponse>,
    /// The most recent message. The final message holds the hash of all bytes before it.
    last: pb::SnapshotResponse,
}

impl Download {
    /// Requests a snapshot and waits for the first message.
    async fn open(
        remote: &RemoteStore,
        quorum: Quorum,
        url: &str,
        env: &dyn Env,
    ) -> Result<Self, FetchError> {
        let endpoint =
            endpoint(url, remote.tls.as_ref()).map_err(|e| FetchError::Remote(e.to_string()))?;
        let connected = tokio::select! {
            biased;
            channel = endpoint.connect() => channel.map_err(|e| kontiki_base::format_error_chain(&e)),
            () = env.sleep(HANDSHAKE_TIMEOUT) => Err("the TLS handshake timed out".into()),
        };
        let channel = connected.map_err(FetchError::Remote)?;
        let mut request = Request::new(pb::SnapshotRequest {});
        if quorum == Quorum::Required {
            let required = AsciiMetadataValue::from_static("true");
            request.metadata_mut().insert("hasleader", required);
        }
        remote.authenticate_request(&channel, &mut request).await?;
        let mut client = MaintenanceClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut stream = match client.snapshot(request).await {
            // A broken connection has this code too, but it has a source.
            Err(status) if status.code() == Code::Unavailable && status.source().is_none() => {
                return Err(FetchError::NoQuorum(status.message().into()));
            }
            response => response?.into_inner(),
        };
        let last = next_message(&mut stream, env)
            .await?
            .ok_or_else(truncated_error)?;
        Ok(Self { stream, last })
    }

    /// Returns the size that the member announced. Valid only before any data has been copied.
    fn total_bytes(&self) -> u64 {
        self.last.blob.len() as u64 + self.last.remaining_bytes
    }

    /// Copies the stream to `pending` and verifies its hash. Returns the number of bytes written.
    async fn copy_to(
        &mut self,
        pending: &mut PendingSnapshot,
        env: &dyn Env,
        progress: OnProgress<'_>,
    ) -> Result<u64, FetchError> {
        let mut hasher = Sha256::new();
        let mut done = 0;
        while let Some(message) = next_message(&mut self.stream, env).await? {
            let previous = std::mem::replace(&mut self.last, message);
            hasher.update(&previous.blob);
            done += previous.blob.len() as u64;
            pending.write(previous.blob).await?;
            progress(Progress {
                phase: "saving",
                done,
                total: done + previous.remaining_bytes,
            });
        }
        let hash = std::mem::take(&mut self.last.blob);
        if hash.len() as u64 != HASH_BYTES {
            return Err(truncated_error());
        }
        if hasher.finalize()[..] != hash[..] {
            return Err(FetchError::Remote(
                "snapshot hash mismatch: the data does not match the hash sent with it".into(),
            ));
        }
        pending.write(hash).await?;
        pending.flush().await?;
        Ok(done + HASH_BYTES)
    }
}

fn truncated_error() -> FetchError {
    FetchError::Remote("the snapshot stream ended before its hash".into())
}

/// Returns the next message, waiting at most [`READ_TIMEOUT`].
async fn next_message(
    stream: &mut Streaming<pb::SnapshotResponse>,
    env: &dyn Env,
) -> Result<Option<pb::SnapshotResponse>, FetchError> {
    tokio::select! {
        biased;
        message = stream.message() => Ok(message?),
        () = env.sleep(READ_TIMEOUT) => Err(FetchError::Remote(
            "timed out waiting for snapshot data".into(),
        )),
    }
}

impl RemoteStore {
    /// Authenticates if a user is configured. Returns the token to send with each request.
    ///
    /// # Errors
    /// Fails if the user name or password is wrong, or the store does not respond.
    pub async fn authenticate(&self, channel: &Channel) -> Result<Option<AuthToken>, Status> {
        let Some((name, password)) = self.user.clone() else {
            return Ok(None);
        };
        let credentials = pb::AuthenticateRequest { name, password };
        let token = AuthClient::new(channel.clone())
            .authenticate(credentials)
            .await?
            .into_inner()
            .token;
        token
            .parse()
            .map(|token| Some(AuthToken(token)))
            .map_err(|_| {
                Status::internal(
                    "the store returned an auth token that is not a valid header value",
                )
            })
    }

    /// Authenticates if a user is configured, and attaches the token to `request`.
    ///
    /// # Errors
    /// The same as [`RemoteStore::authenticate`].
    pub async fn authenticate_request<T>(
        &self,
        channel: &Channel,
        request: &mut Request<T>,
    ) -> Result<(), Status> {
        if let Some(token) = self.authenticate(channel).await? {
            token.attach(request);
        }
        Ok(())
    }
}

/// An etcd auth token.
#[derive(Clone)]
pub struct AuthToken(AsciiMetadataValue);

impl AuthToken {
    /// Adds the token to the metadata of `request`.
    pub fn attach<T>(&self, request: &mut Request<T>) {
        request.metadata_mut().insert("token", self.0.clone());
    }
}
