//! Stores snapshots as objects in an S3-compatible bucket.
//!
//! Objects are written with a multipart upload, a few parts at a time, so memory use does not grow
//! with the object. The object becomes visible, and replaces an existing one, only when the upload
//! completes. Credentials and endpoints come from the standard AWS environment variables.

use std::fmt;
use std::io::Write as _;
use std::ops::Range;
use std::path::Path as FilePath;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt as _;
use kontiki_base::{format_error_chain, limits};
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey as Key, Checksum};
use object_store::path::Path;
use object_store::{
    ClientOptions, ListResult, ObjectMeta, ObjectStore, ObjectStoreExt as _, RetryConfig,
    WriteMultipart,
};

use super::file::create_private;
use super::s3_error::explain;
use crate::snapshot::{OnProgress, Progress, SnapshotError, io_error};

/// The minimum part size. S3 requires at least 5 MiB for every part but the last.
const MIN_PART_BYTES: u64 = 8 << 20;
/// S3 allows 10,000 parts per object. Planning for half of that allows for a store that grows while
/// it is saved.
const TARGET_MAX_PARTS: u64 = 5_000;
/// How long to wait for data from S3. On a slow link, sending the parts in flight takes some of
/// this time.
const READ_TIMEOUT: Duration = Duration::from_secs(120);
/// How long an abort waits for the parts in flight. It is short, because Ctrl-C waits too.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(2);
/// How often a request is retried after a transient error. The retries take about half a minute in
/// total.
const MAX_RETRIES: usize = 8;
const CONCURRENT_DELETES: usize = 8;
/// The object that a ping requests if the listing has shown that there is none.
const ABSENT_OBJECT: &str = "absent";

/// Settings for connecting to S3.
#[derive(Clone, Default)]
pub struct S3Options {
    /// The `AWS_…` environment variables, interpreted as the AWS tools do.
    pub variables: Vec<(String, String)>,
    /// The `http://` or `https://` URL of the service. Defaults to `AWS_ENDPOINT_URL_S3`,
    /// `AWS_ENDPOINT_URL`, or AWS itself.
    pub endpoint: Option<String>,
    /// The bucket's region. Defaults to `AWS_REGION`.
    pub region: Option<String>,
}

/// An S3 object or key prefix.
#[derive(Clone, Debug)]
pub struct S3Location {
    store: Arc<dyn ObjectStore>,
    /// A client that does not retry, so that it reports the cause of a failure at once.
    probe_store: Arc<dyn ObjectStore>,
    bucket: String,
    key: Path,
    is_dir: bool,
}

impl S3Location {
    /// Parses `name`, which is `bucket/key`. `url` is the operator's original input, for error
    /// messages.
    pub(super) fn new(url: &str, name: &str, options: &S3Options) -> Result<Self, SnapshotError> {
        let refused =
            |reason: &dyn fmt::Display| SnapshotError::Refused(format!("{url}: {reason}"));
        let (bucket, key) = name.split_once('/').unwrap_or((name, ""));
        if bucket.is_empty() {
            return Err(refused(&"missing bucket name; expected s3://bucket/name"));
        }
        let builder = configure(bucket, options).map_err(|reason| refused(&reason))?;
        let no_retries = builder.clone().with_retry(RetryConfig {
            max_retries: 0,
            ..RetryConfig::default()
        });
        let probe_store = no_retries.build().map_err(|e| refused(&explain(&e)))?;
        let store = builder.build().map_err(|e| refused(&explain(&e)))?;
        let key_path = Path::parse(key).map_err(|e| refused(&e))?;
        Ok(Self {
            store: Arc::new(store),
            probe_store: Arc::new(probe_store),
            bucket: bucket.into(),
            key: key_path,
            is_dir: key.is_empty() || key.ends_with('/'),
        })
    }

    pub(super) fn join(&self, name: &str) -> Self {
        Self {
            key: self.key.clone().join(name),
            is_dir: false,
            ..self.clone()
        }
    }

    /// Returns the prefix and the last part of the key.
    pub(super) fn split(&self) -> Option<(Self, &str)> {
        let dir = Self {
            key: self.key.parent().unwrap_or_default(),
            is_dir: true,
            ..self.clone()
        };
        Some((dir, self.key.filename()?))
    }

    pub(super) const fn is_dir(&self) -> bool {
        self.is_dir
    }

    fn request_error<'b>(
        &'b self,
        action: &'static str,
    ) -> impl FnOnce(object_store::Error) -> SnapshotError + 'b {
        move |error| SnapshotError::Bucket {
            action,
            location: self.to_string(),
            reason: explain(&error),
        }
    }

    /// Lists one level, so that the change logs below it cost nothing.
    async fn list_level(&self) -> Result<ListResult, SnapshotError> {
        self.store
            .list_with_delimiter(Some(&self.key))
            .await
            .map_err(self.request_error("list"))
    }

    pub(super) async fn ping(&self) -> Result<(), SnapshotError> {
        let listed = self.probe_store.list_with_delimiter(Some(&self.key)).await;
        let listed = listed.map_err(self.request_error("list"))?;
        if listed.objects.is_empty() && listed.common_prefixes.is_empty() {
            self.check_is_bucket().await?;
        }
        Ok(())
    }

    /// Tells an empty prefix from a web server that answers every request with a page, because the
    /// client parses such a page as an empty listing.
    async fn check_is_bucket(&self) -> Result<(), SnapshotError> {
        match self.probe_store.head(&self.join(ABSENT_OBJECT).key).await {
            // S3 denies the request if the policy allows listing only for some prefixes.
            Err(
                object_store::Error::NotFound { .. } | object_store::Error::PermissionDenied { .. },
            ) => Ok(()),
            Err(error) => Err(self.request_error("read")(error)),
            Ok(_) => Err(SnapshotError::Bucket {
                action: "list",
                location: self.to_string(),
                reason: "the server does not answer as S3 does: check the endpoint and any proxy"
                    .into(),
            }),
        }
    }

    pub(super) async fn list(
        &self,
        filter: fn(&str) -> bool,
    ) -> Result<Vec<String>, SnapshotError> {
        let objects = self.list_level().await?.objects;
        let names = objects
            .iter()
            .filter_map(|object| object.location.filename());
        Ok(names.filter(|name| filter(name)).map(Into::into).collect())
    }

    pub(super) async fn list_dirs(&self) -> Result<Vec<String>, SnapshotError> {
        let prefixes = self.list_level().await?.common_prefixes;
        let names = prefixes.iter().filter_map(Path::filename);
        Ok(names.map(Into::into).collect())
    }

    pub(super) async fn list_after(
        &self,
        start: Option<&str>,
    ) -> Result<Vec<String>, SnapshotError> {
        let objects = match start {
            Some(name) => self
                .store
                .list_with_offset(Some(&self.key), &self.join(name).key),
            None => self.store.list(Some(&self.key)),
        };
        objects
            .map_ok(|object| object.location.filename().unwrap_or_default().to_owned())
            .try_collect()
            .await
            .map_err(self.request_error("list"))
    }

    pub(super) async fn remove_dir(&self) -> Result<(), SnapshotError> {
        let remove = |object: ObjectMeta| async move {
            match self.store.delete(&object.location).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                outcome => outcome,
            }
        };
        self.store
            .list(Some(&self.key))
            .try_for_each_concurrent(CONCURRENT_DELETES, remove)
            .await
            .map_err(self.request_error("remove"))
    }

    pub(super) async fn put(&self, contents: Bytes) -> Result<(), SnapshotError> {
        self.store
            .put(&self.key, contents.into())
            .await
            .map(drop)
            .map_err(self.request_error("write"))
    }

    pub(super) async fn get(&self) -> Result<Bytes, SnapshotError> {
        let read = async { self.store.get(&self.key).await?.bytes().await };
        read.await.map_err(self.request_error("read"))
    }

    pub(super) async fn get_range(&self, range: Range<u64>) -> Result<Bytes, SnapshotError> {
        let read = self.store.get_range(&self.key, range).await;
        read.map_err(self.request_error("read"))
    }

    /// Returns the object's size, or `None` if it has been deleted or moved to an archive.
    pub(super) async fn readable_size(&self) -> Result<Option<u64>, SnapshotError> {
        let size = async {
            let size = self.store.head(&self.key).await?.size;
            if size > 0 {
                self.store.get_range(&self.key, 0..1).await?;
            }
            Ok(size)
        };
        match size.await {
            Err(object_store::Error::NotFound { .. }) => Ok(None),
            Err(error) if format_error_chain(&error).contains("InvalidObjectState") => Ok(None),
            outcome => outcome.map(Some).map_err(self.request_error("read")),
        }
    }

    pub(super) async fn remove(&self) -> Result<(), SnapshotError> {
        match self.store.delete(&self.key).await {
            Err(object_store::Error::NotFound { .. }) => Ok(()),
            outcome => outcome.map_err(self.request_error("remove")),
        }
    }

    pub(super) async fn start_upload(&self, bytes: u64) -> Result<Upload, SnapshotError> {
        let parts = self
            .store
            .put_multipart(&self.key)
            .await
            .map_err(self.request_error("write"))?;
        Ok(Upload {
            parts: WriteMultipart::new_with_chunk_size(parts, part_bytes(bytes)),
            object: self.clone(),
        })
    }

    pub(super) async fn download(
        &self,
        destination: &FilePath,
        progress: OnProgress<'_>,
    ) -> Result<(), SnapshotError> {
        let response = self
            .store
            .get(&self.key)
            .await
            .map_err(self.request_error("read"))?;
        let mut done = 0;
        let total = response.meta.size;
        let mut file = create_private(destination)?;
        let mut stream = response.into_stream();
        while let Some(bytes) = stream
            .try_next()
            .await
            .map_err(self.request_error("read"))?
        {
            file.write_all(&bytes)
                .map_err(io_error("write", destination))?;
            done += bytes.len() as u64;
            progress(Progress {
                phase: "fetching",
                done,
                total,
            });
        }
        Ok(())
    }
}

impl fmt::Display for S3Location {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}/{}", super::S3_SCHEME, self.bucket, self.key)
    }
}

/// Returns the part size for an object of approximately `bytes` bytes. All parts have the same
/// size.
fn part_bytes(bytes: u64) -> usize {
    let needed = bytes.div_ceil(TARGET_MAX_PARTS).next_multiple_of(1 << 20);
    usize::try_from(needed.max(MIN_PART_BYTES)).unwrap_or(usize::MAX)
}

/// The S3 options are invalid or incomplete.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
enum S3ConfigError {
    #[error("invalid S3 endpoint {0:?}: it must start with http:// or https://")]
    Endpoint(String),
    #[error("{0}")]
    Credentials(&'static str),
}

/// Builds the client configuration for `bucket`.
fn configure(bucket: &str, options: &S3Options) -> Result<AmazonS3Builder, S3ConfigError> {
    // ring is the only crypto provider in this binary. An error only means that it is already
    // installed.
    drop(rustls::crypto::ring::default_provider().install_default());
    // Buckets with Object Lock reject uploads without a checksum. Some services do not support bulk
    // delete, which `object_store` would use even for a single object.
    let mut builder = AmazonS3Builder::new()
        .with_checksum_algorithm(Checksum::SHA256)
        .with_disable_bulk_delete(true);
    // As in the AWS tools, an empty variable counts as unset.
    for (name, value) in options
        .variables
        .iter()
        .filter(|(_, value)| !value.is_empty())
    {
        if let Ok(key) = name.to_ascii_lowercase().parse() {
            builder = builder.with_config(key, value);
        }
    }
    builder = builder.with_bucket_name(bucket);
    if let Some(region) = &options.region {
        builder = builder.with_region(region);
    }
    if let Some(endpoint) = &options.endpoint {
        builder = builder.with_config(Key::S3Endpoint, endpoint);
    }
    let endpoint = builder
        .get_config_value(&Key::S3Endpoint)
        .or_else(|| builder.get_config_value(&Key::Endpoint));
    let scheme = endpoint.as_deref().map_or("https", |url| {
        url.split_once("://").map_or("", |(scheme, _)| scheme)
    });
    if !matches!(scheme, "http" | "https") {
        return Err(S3ConfigError::Endpoint(endpoint.unwrap_or_default()));
    }
    check_credentials(&|key| builder.get_config_value(key))?;
    let client = ClientOptions::new()
        .with_allow_http(scheme == "http")
        .with_timeout_disabled()
        .with_read_timeout(READ_TIMEOUT);
    let retry = RetryConfig {
        max_retries: MAX_RETRIES,
        ..RetryConfig::default()
    };
    Ok(builder.with_client_options(client).with_retry(retry))
}

/// The supported sources of credentials: the [variables](Key) that each needs, and the error to
/// report if only the first of them is set.
///
/// If no source is complete, `object_store` would query the EC2 instance metadata service, which
/// exists nowhere else. Kontiki uses that service only if it is configured explicitly.
const CREDENTIAL_SOURCES: &[(&[Key], &str)] = &[
    // `object_store` itself reports which half of the key pair is missing.
    (&[Key::AccessKeyId], ""),
    (&[Key::SecretAccessKey], ""),
    (&[Key::ContainerCredentialsRelativeUri], ""),
    (&[Key::MetadataEndpoint], ""),
    (
        &[Key::WebIdentityTokenFile, Key::RoleArn],
        "AWS_WEB_IDENTITY_TOKEN_FILE also requires AWS_ROLE_ARN",
    ),
    (
        &[
            Key::ContainerCredentialsFullUri,
            Key::ContainerAuthorizationTokenFile,
        ],
        "AWS_CONTAINER_CREDENTIALS_FULL_URI also requires AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE",
    ),
];

const NO_CREDENTIALS_MESSAGE: &str = "no credentials: set AWS_ACCESS_KEY_ID and \
    AWS_SECRET_ACCESS_KEY (and AWS_SESSION_TOKEN, if there is one). For a profile of the aws \
    command line: eval \"$(aws configure export-credentials --format env)\". For the role of an \
    EC2 instance: AWS_METADATA_ENDPOINT=http://169.254.169.254. For a public bucket: \
    AWS_SKIP_SIGNATURE=true";

/// The values that `object_store` parses as true.
const TRUE_VALUES: [&str; 5] = ["1", "true", "on", "yes", "y"];

/// Checks that one source of credentials is complete, or that request signing is disabled.
fn check_credentials(value: &dyn Fn(&Key) -> Option<String>) -> Result<(), S3ConfigError> {
    let unsigned = value(&Key::SkipSignature)
        .is_some_and(|skip| TRUE_VALUES.contains(&skip.to_ascii_lowercase().as_str()));
    if unsigned
        || CREDENTIAL_SOURCES
            .iter()
            .any(|(keys, _)| keys.iter().all(|key| value(key).is_some()))
    {
        return Ok(());
    }
    let partial = CREDENTIAL_SOURCES
        .iter()
        .find(|(keys, _)| value(&keys[0]).is_some());
    let message = partial.map_or(NO_CREDENTIALS_MESSAGE, |(_, message)| *message);
    Err(S3ConfigError::Credentials(message))
}

/// A multipart upload in progress.
pub(in crate::snapshot) struct Upload {
    parts: WriteMultipart,
    object: S3Location,
}

impl Upload {
    pub(super) async fn write(&mut self, bytes: Bytes) -> Result<(), SnapshotError> {
        self.parts
            .wait_for_capacity(limits::MAX_CONCURRENT_UPLOAD_PARTS)
            .await
            .map_err(self.object.request_error("write"))?;
        self.parts.put(bytes);
        Ok(())
    }

    /// Waits until all parts are uploaded except the last, which is not full yet.
    pub(super) async fn flush(&mut self) -> Result<(), SnapshotError> {
        self.parts
            .wait_for_capacity(1)
            .await
            .map_err(self.object.request_error("write"))
    }

    pub(super) async fn commit(self) -> Result<(), SnapshotError> {
        // If this fails, `object_store` aborts the upload itself.
        self.parts
            .finish()
            .await
            .map(drop)
            .map_err(self.object.request_error("write"))
    }

    pub(super) async fn abort(mut self) {
        // S3 can keep a part that it is still writing when the upload is aborted.
        let drain = async {
            while let Err(error) = self.flush().await {
                tracing::debug!(%error, "a part of an aborted upload failed");
            }
        };
        if tokio::time::timeout(DRAIN_TIMEOUT, drain).await.is_err() {
            tracing::warn!(
                object = %self.object,
                "aborting the multipart upload with parts in flight; a bucket lifecycle rule can \
                 remove any that remain"
            );
        }
        if let Err(error) = self.parts.abort().await {
            let reason = explain(&error);
            tracing::warn!(
                object = %self.object,
                reason,
                "cannot abort the multipart upload; a bucket lifecycle rule can remove the \
                 remaining parts"
            );
        }
    }
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;
    use object_store::throttle::{ThrottleConfig, ThrottledStore};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn abort_waits_briefly_for_parts_in_flight() {
        for (part_secs, abort_secs) in [(1, 1), (3600, 2)] {
            let config = ThrottleConfig {
                wait_put_per_call: Duration::from_secs(part_secs),
                ..ThrottleConfig::default()
            };
            let store = Arc::new(ThrottledStore::new(InMemory::new(), config));
            let object = S3Location {
                store: store.clone(),
                probe_store: store,
                bucket: "backups".into(),
                key: "it.db".into(),
                is_dir: false,
            };
            let mut upload = object.start_upload(0).await.unwrap();
            upload
                .write(vec![0_u8; part_bytes(0)].into())
                .await
                .unwrap();
            let start = tokio::time::Instant::now();
            upload.abort().await;
            assert_eq!(start.elapsed().as_secs(), abort_secs);
        }
    }

    #[tokio::test]
    async fn ping_tells_a_web_page_from_an_empty_bucket() {
        use axum::http::StatusCode;
        for (status, is_bucket) in [(StatusCode::NOT_FOUND, true), (StatusCode::OK, false)] {
            let router = axum::Router::new()
                .route("/bucket", axum::routing::get(async || "<h1>Welcome</h1>"))
                .fallback(async move || (status, "<h1>Welcome</h1>"));
            let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
            let options = S3Options {
                variables: vec![("AWS_SKIP_SIGNATURE".into(), "true".into())],
                endpoint: Some(format!("http://{}", listener.local_addr().unwrap())),
                region: None,
            };
            tokio::spawn(axum::serve(listener, router).into_future());
            let location = S3Location::new("s3://bucket/a", "bucket/a", &options).unwrap();
            assert_eq!(location.ping().await.is_ok(), is_bucket, "{status}");
        }
    }

    /// Validates these variables without making any request.
    fn validate(variables: &[(&str, &str)]) -> Result<(), S3ConfigError> {
        let variables = variables
            .iter()
            .map(|(name, value)| ((*name).to_owned(), (*value).to_owned()))
            .collect();
        configure(
            "backups",
            &S3Options {
                variables,
                ..S3Options::default()
            },
        )
        .map(drop)
    }

    #[test]
    fn incomplete_credentials_are_rejected_naming_the_missing_variable() {
        let token = ("AWS_WEB_IDENTITY_TOKEN_FILE", "/token");
        let uri = ("AWS_CONTAINER_CREDENTIALS_FULL_URI", "http://127.0.0.1/");
        for complete in [
            &[("AWS_ACCESS_KEY_ID", "a"), ("AWS_SECRET_ACCESS_KEY", "b")][..],
            &[token, ("AWS_ROLE_ARN", "arn")],
            &[uri, ("AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE", "/token")],
            &[("AWS_SKIP_SIGNATURE", "true")],
            &[("AWS_SKIP_SIGNATURE", "1")],
            &[("AWS_SKIP_SIGNATURE", "YES")],
        ] {
            assert_eq!(validate(complete), Ok(()), "{complete:?}");
        }
        for (partial, missing) in [
            (&[token][..], "AWS_ROLE_ARN"),
            (&[uri], "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"),
            (&[("AWS_SKIP_SIGNATURE", "no")], "set AWS_ACCESS_KEY_ID"),
            (&[("AWS_ACCESS_KEY_ID", "")], "set AWS_ACCESS_KEY_ID"),
            (&[("AWS_ROLE_ARN", "arn")], "set AWS_ACCESS_KEY_ID"),
        ] {
            let error = validate(partial).unwrap_err().to_string();
            assert!(error.contains(missing), "{partial:?}: {error}");
        }
    }
}
