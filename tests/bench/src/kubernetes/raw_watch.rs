//! Counts the events of a watch. Parsing each one would take CPU time away from the server.

use anyhow::{Context as _, Result, ensure};
use bytes::{Bytes, BytesMut};
use reqwest::Response;

use super::encoding::{Encoding, PartialObject, decode_event};

/// A workload fails if the server closes a watch more often than this without sending an event.
pub(super) const MAX_RESUMES_PER_EVENT: u32 = 5;

#[derive(serde::Deserialize)]
struct Event {
    object: Object,
}

#[derive(serde::Deserialize)]
struct Object {
    metadata: Metadata,
}

#[derive(serde::Deserialize)]
#[serde(rename_all = "camelCase")]
struct Metadata {
    resource_version: String,
}

/// The events of one response.
#[derive(Default)]
struct Events {
    count: usize,
    last: Bytes,
    incomplete: BytesMut,
}

impl Events {
    fn add(&mut self, encoding: Encoding, chunk: &[u8]) {
        self.incomplete.extend_from_slice(chunk);
        while let Some(event) = encoding.split_event(&mut self.incomplete) {
            self.count += 1;
            self.last = event;
        }
    }

    /// Fails for an `ERROR` event, which is always the last one and has no resource version.
    fn last_revision(&self, encoding: Encoding) -> Result<String> {
        if encoding == Encoding::Protobuf {
            let (_, object) = decode_event::<PartialObject>(self.last.clone())?;
            return Ok(object.metadata.resource_version);
        }
        let event: Event = serde_json::from_slice(&self.last)
            .with_context(|| format!("a watch sent {}", String::from_utf8_lossy(&self.last)))?;
        Ok(event.object.metadata.resource_version)
    }
}

/// Receives `count` events of a watch that began after `revision`. kube-apiserver closes a watch
/// whose client falls behind, so `open` resumes it after its last event, as an informer would do.
pub(super) async fn receive(
    encoding: Encoding,
    mut watch: Response,
    mut revision: String,
    mut count: usize,
    open: &impl AsyncFn(String) -> Result<Response>,
) -> Result<()> {
    let mut resumes = 0;
    loop {
        let mut events = Events::default();
        while events.count < count
            && let Some(chunk) = watch.chunk().await?
        {
            events.add(encoding, &chunk);
        }
        if events.count > 0 {
            revision = events.last_revision(encoding)?;
            resumes = 0;
        }
        if events.count >= count {
            return Ok(());
        }
        count -= events.count;
        resumes += 1;
        ensure!(
            resumes <= MAX_RESUMES_PER_EVENT,
            "the server keeps closing a watch: try fewer --watchers"
        );
        watch = open(revision.clone()).await?;
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use serde_json::json;

    use super::*;

    fn event(revision: u32) -> String {
        let metadata = json!({"resourceVersion": revision.to_string()});
        format!(
            "{}\n",
            json!({"type": "MODIFIED", "object": {"metadata": metadata}})
        )
    }

    fn response(body: &str) -> Response {
        tonic::codegen::http::Response::new(body.to_owned()).into()
    }

    #[test]
    fn last_complete_event_is_found_in_chunks_of_any_size() {
        let body = format!("{}{}{}{{", event(1), event(2), event(3));
        for size in 1..=body.len() {
            let mut events = Events::default();
            for chunk in body.as_bytes().chunks(size) {
                events.add(Encoding::Json, chunk);
            }
            assert_eq!(events.count, 3);
            assert_eq!(events.last_revision(Encoding::Json).unwrap(), "3");
        }
    }

    #[tokio::test]
    async fn closed_watch_resumes_after_its_last_event() {
        let opened = RefCell::new(Vec::new());
        let open = async |revision: String| {
            let revision: u32 = revision.parse().unwrap();
            opened.borrow_mut().push(revision);
            anyhow::Ok(response(&event(revision + 1)))
        };
        receive(Encoding::Json, response(""), "1".into(), 7, &open)
            .await
            .unwrap();
        assert_eq!(opened.take(), [1, 2, 3, 4, 5, 6, 7]);
    }

    #[tokio::test]
    async fn watch_without_progress_fails() {
        let expired = json!({"type": "ERROR", "object": {"metadata": {}, "code": 410}});
        let open = async |_: String| anyhow::Ok(response(""));
        for (body, expected) in [
            (String::new(), "keeps closing"),
            (format!("{expired}\n"), "410"),
        ] {
            let outcome = receive(Encoding::Json, response(&body), "1".into(), 1, &open).await;
            assert!(outcome.unwrap_err().to_string().contains(expected));
        }
    }
}
