//! Sends calls to a usable server with current credentials, and retries them.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use jiff::Timestamp;
use tokio::sync::Mutex;
use tonic::metadata::{AsciiMetadataValue, MetadataMap};
use tonic::transport::Channel;
use tonic::{Code, Request, Response};

use crate::config::Config;
use crate::credentials::{self, Caller};
use crate::error::{Error, Result};
use crate::fence::Fence;
use crate::mask::MaskedTypes;
use crate::pool::{self, Pool};
use crate::proto::resources_client::ResourcesClient;
use crate::proto::{self, write::Write};

const DEFAULT_TIMEOUT: Duration = Duration::from_secs(30);
/// Servers keep an idempotency key for this long, so a later retry would not be safe.
pub(crate) const MAX_TIMEOUT: Duration = Duration::from_secs(600);

type Stub = ResourcesClient<Channel>;

/// Clones share their connections.
#[derive(Clone)]
pub(crate) struct Session {
    pub(crate) config: Arc<Config>,
    pub(crate) timeout: Duration,
    pub(crate) on_warning: Arc<dyn Fn(&str) + Send + Sync>,
    pub(crate) masked_types: MaskedTypes,
    /// Set in a leader's client.
    pub(crate) fence: Option<Arc<Fence>>,
    current: Arc<Mutex<Current>>,
}

struct Current {
    pool: Arc<Pool>,
    /// When to load the credentials again.
    expires: Timestamp,
}

impl Current {
    async fn reload(&mut self, config: &Config) -> Result<()> {
        let (credentials, expires) = credentials::load(&config.context, Caller::Program).await?;
        if credentials != self.pool.credentials {
            self.pool = Arc::new(Pool::new(config, credentials)?);
        }
        self.expires = expires;
        Ok(())
    }
}

impl Session {
    pub(crate) async fn new(config: Config) -> Result<Self> {
        let (credentials, expires) = credentials::load(&config.context, Caller::Program).await?;
        let pool = Arc::new(Pool::new(&config, credentials)?);
        Ok(Self {
            config: Arc::new(config),
            timeout: DEFAULT_TIMEOUT,
            on_warning: Arc::new(|text| tracing::warn!("{text}")),
            masked_types: MaskedTypes::default(),
            fence: None,
            current: Arc::new(Mutex::new(Current { pool, expires })),
        })
    }

    /// Commits a transaction. A leader's is committed only while its term lasts.
    pub(crate) async fn transact(
        &self,
        mut request: proto::TransactRequest,
    ) -> Result<proto::TransactResponse> {
        let send = |mut stub: Stub, request| async move { stub.transact(request).await };
        let Some(fence) = &self.fence else {
            return self.write(request, send).await;
        };
        if request.writes.len() > Fence::MAX_WRITES {
            let limit = Fence::MAX_WRITES;
            return Err(Error::Config(format!(
                "a leader's transaction can have at most {limit} writes, because its fence is one more"
            )));
        }
        request.writes.push(fence.condition());
        let mut response = match self.write(request, send).await {
            Err(error) if fence.may_have_caused(&error) => {
                let alone = proto::TransactRequest {
                    writes: vec![fence.condition()],
                    options: None,
                };
                self.write(alone, send)
                    .await
                    .map_err(|error| fence.explain_patch(error))?;
                return Err(error);
            }
            result => result?,
        };
        response.objects.pop();
        Ok(response)
    }

    /// Commits a transaction of one write, and returns its object.
    pub(crate) async fn transact_one(&self, write: Write) -> Result<proto::Object> {
        let writes = vec![proto::Write { write: Some(write) }];
        let mut response = self
            .transact(proto::TransactRequest {
                writes,
                options: None,
            })
            .await?;
        let missing = || Error::local(Code::Internal, "the transaction has no result");
        response.objects.pop().ok_or_else(missing)
    }

    /// Writes one object with `send`. A leader sends the same request as a transaction's write.
    pub(crate) async fn write_object<M: Clone, F>(
        &self,
        message: M,
        to_write: fn(M) -> Write,
        send: impl Fn(Stub, Request<M>) -> F,
    ) -> Result<proto::Object>
    where
        F: Future<Output = Result<Response<proto::Object>, tonic::Status>>,
    {
        match self.fence {
            Some(_) => self.transact_one(to_write(message)).await,
            None => self.write(message, send).await,
        }
    }

    /// Like [`Self::call`], with one idempotency key for all attempts.
    pub(crate) async fn write<M: Clone, R, F>(
        &self,
        message: M,
        send: impl Fn(Stub, Request<M>) -> F,
    ) -> Result<R>
    where
        F: Future<Output = Result<Response<R>, tonic::Status>>,
    {
        let key = URL_SAFE_NO_PAD.encode(pool::random::<16>()?);
        self.call(message, metadata("idempotency-key", &key)?, send)
            .await
    }

    /// Sends a request until it succeeds, fails permanently, or the timeout has passed.
    pub(crate) async fn call<M: Clone, R, F>(
        &self,
        message: M,
        metadata: MetadataMap,
        send: impl Fn(Stub, Request<M>) -> F,
    ) -> Result<R>
    where
        F: Future<Output = Result<Response<R>, tonic::Status>>,
    {
        let timeout = self.timeout;
        if timeout > MAX_TIMEOUT {
            let message = format!("the timeout must be at most {MAX_TIMEOUT:?}");
            return Err(Error::local(Code::InvalidArgument, message));
        }
        let deadline = tokio::time::Instant::now() + timeout;
        let mut cause = String::new();
        let attempts = async {
            let mut failures = 0;
            loop {
                let error = match self.attempt(message.clone(), metadata.clone(), &send).await {
                    Ok(response) => return Ok(response),
                    Err(error) => error,
                };
                failures += 1;
                let Some(delay) = error.retry_delay(failures) else {
                    return Err(error);
                };
                let retry_at = tokio::time::Instant::now() + delay;
                if error.http_status() == Some(429) && retry_at >= deadline {
                    return Err(error);
                }
                cause = format!("; last error: {error}");
                tokio::time::sleep_until(retry_at).await;
            }
        };
        let result = tokio::time::timeout_at(deadline, Box::pin(attempts)).await;
        result.unwrap_or_else(|_| {
            let message = format!("no server completed the call within {timeout:?}{cause}");
            Err(Error::local(Code::DeadlineExceeded, message))
        })
    }

    /// Sends a request to one server, and reports the response's warnings.
    pub(crate) async fn attempt<M, R, F>(
        &self,
        message: M,
        mut metadata: MetadataMap,
        send: &impl Fn(Stub, Request<M>) -> F,
    ) -> Result<R>
    where
        F: Future<Output = Result<Response<R>, tonic::Status>>,
    {
        let pool = self.pool().await?;
        let stub = ResourcesClient::new(pool.pick().await?);
        metadata.insert("kontiki-failover", AsciiMetadataValue::from_static("true"));
        if let Some(value) = pool.credentials.authorization.clone() {
            metadata.insert("authorization", value);
        }
        let request = Request::from_parts(metadata, tonic::Extensions::new(), message);
        let error = match send(stub, request).await {
            Ok(response) => {
                self.report_warnings(response.metadata());
                return Ok(response.into_inner());
            }
            Err(status) => {
                self.report_warnings(status.metadata());
                Error::from(status)
            }
        };
        if error.code() == Some(Code::Unauthenticated) && self.replace(&pool).await? {
            let message = format!("{error}; the credentials have changed since");
            return Err(Error::local(Code::Unavailable, message));
        }
        Err(error)
    }

    fn report_warnings(&self, metadata: &MetadataMap) {
        for warning in metadata.get_all("warning") {
            (self.on_warning)(&String::from_utf8_lossy(warning.as_encoded_bytes()));
        }
    }

    async fn pool(&self) -> Result<Arc<Pool>> {
        let mut current = self.current.lock().await;
        if Timestamp::now() >= current.expires {
            current.reload(&self.config).await?;
        }
        Ok(current.pool.clone())
    }

    /// Reloads credentials that a server has rejected, and returns whether there are other ones.
    async fn replace(&self, rejected: &Arc<Pool>) -> Result<bool> {
        let mut current = self.current.lock().await;
        if Arc::ptr_eq(&current.pool, rejected) {
            current.reload(&self.config).await?;
        }
        Ok(!Arc::ptr_eq(&current.pool, rejected))
    }
}

/// Returns metadata with one entry, or with none if `value` is empty.
pub(crate) fn metadata(key: &'static str, value: &str) -> Result<MetadataMap> {
    let mut metadata = MetadataMap::new();
    if !value.is_empty() {
        let invalid = |_| Error::local(Code::InvalidArgument, format!("{key}: must be ASCII"));
        metadata.insert(key, value.parse().map_err(invalid)?);
    }
    Ok(metadata)
}
