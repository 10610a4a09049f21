//! A watch that outlives connections, servers and compactions.

use std::marker::PhantomData;

use serde::de::DeserializeOwned;
use tonic::{Code, Streaming};

use crate::error::{Error, Result};
use crate::object;
use crate::proto::resources_client::ResourcesClient;
use crate::proto::{self, EventType};
use crate::session::{self, Session};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Event<T> {
    Added(T),
    Modified(T),
    Deleted(T),
    /// All existing objects follow as `Added`, and then `Synced`.
    Reset,
    /// Objects that have not been added since `Reset` no longer exist.
    Synced,
}

/// The changes of a selection. [`Api::watch`](crate::Api::watch) returns one.
pub struct Watch<T> {
    session: Session,
    /// Its `after_revision` advances with each event.
    request: proto::WatchRequest,
    fields: String,
    stream: Option<Streaming<proto::WatchResponse>>,
    failures: u32,
    object_type: PhantomData<fn() -> T>,
}

impl<T: DeserializeOwned> Watch<T> {
    pub(crate) fn new(session: Session, request: proto::WatchRequest, fields: String) -> Self {
        Self {
            session,
            request,
            fields,
            stream: None,
            failures: 0,
            object_type: PhantomData,
        }
    }

    /// Skips the existing objects, and delivers the changes after `revision`.
    #[must_use]
    pub fn after(mut self, revision: i64) -> Self {
        self.request.after_revision = revision;
        self.stream = None;
        self
    }

    /// Returns where the watch would resume, or 0 until it has delivered all existing objects.
    pub fn revision(&self) -> i64 {
        self.request.after_revision
    }

    /// Waits for the next event, for as long as it takes. Cancelling the future loses no event.
    ///
    /// # Errors
    /// Returns only errors that a retry cannot cure. After [`Error::Json`], the next call continues
    /// with the next event.
    pub async fn next(&mut self) -> Result<Event<T>> {
        Ok(match self.next_raw().await? {
            Event::Added(raw) => Event::Added(object::decode(&raw)?),
            Event::Modified(raw) => Event::Modified(object::decode(&raw)?),
            Event::Deleted(raw) => Event::Deleted(object::decode(&raw)?),
            Event::Reset => Event::Reset,
            Event::Synced => Event::Synced,
        })
    }

    pub(crate) async fn next_raw(&mut self) -> Result<Event<proto::Object>> {
        loop {
            let error = match self.receive().await {
                Ok(Some(event)) => return Ok(event),
                Ok(None) => continue,
                Err(error) => error,
            };
            self.stream = None;
            self.failures = self.failures.saturating_add(1);
            let is_expired =
                error.code() == Some(Code::OutOfRange) && error.http_status().is_some();
            let delay = match error.retry_delay(self.failures) {
                Some(delay) => delay,
                None if is_expired && self.revision() != 0 => {
                    self.request.after_revision = 0;
                    std::time::Duration::ZERO
                }
                None if is_expired => std::time::Duration::from_secs(1),
                None => return Err(error),
            };
            // Each attempt fails during an outage, so only the 1st, 2nd, 4th and so on are logged.
            if self.failures.is_power_of_two() {
                let resource = self.request.resource.as_ref().map(|r| &r.resource);
                tracing::warn!(resource, %error, "watch failed; retrying");
            }
            tokio::time::sleep(delay).await;
        }
    }

    /// Opens the stream or reads one message, and returns the resulting event, if there is one.
    async fn receive(&mut self) -> Result<Option<Event<proto::Object>>> {
        let was_synced = self.revision() != 0;
        let Some(stream) = &mut self.stream else {
            let metadata = session::metadata("kontiki-fields", &self.fields)?;
            let send =
                |mut stub: ResourcesClient<_>, request| async move { stub.watch(request).await };
            let opened = self.session.attempt(self.request.clone(), metadata, &send);
            self.stream = Some(Box::pin(opened).await?);
            return Ok((!was_synced).then_some(Event::Reset));
        };
        let Some(response) = stream.message().await? else {
            return Err(Error::local(
                Code::Unavailable,
                "the server ended the watch",
            ));
        };
        self.failures = 0;
        if response.revision != 0 {
            self.request.after_revision = response.revision;
        }
        let event_type = response.r#type();
        if !self.fields.is_empty()
            && let (Some(resource), Some(masked)) = (&self.request.resource, &response.object)
            && event_type != EventType::Bookmark
        {
            self.session.masked_types.record::<T>(resource, masked);
        }
        let object = response.object.unwrap_or_default();
        Ok(match event_type {
            EventType::Added => Some(Event::Added(object)),
            EventType::Modified => Some(Event::Modified(object)),
            EventType::Deleted => Some(Event::Deleted(object)),
            EventType::Bookmark => (!was_synced).then_some(Event::Synced),
            EventType::Unspecified => {
                let message = "the watch has an unknown type of event: upgrade kontiki-sdk";
                return Err(Error::local(Code::Unimplemented, message));
            }
        })
    }
}
