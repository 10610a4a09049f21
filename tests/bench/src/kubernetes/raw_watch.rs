//! Counts the events of a JSON watch. Parsing each one would take CPU time away from the server.

use anyhow::{Context as _, Result, ensure};
use memchr::{memchr_iter, memrchr};
use reqwest::Response;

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

/// The events of one response, which has one per line.
#[derive(Default)]
struct Lines {
    count: usize,
    last: Vec<u8>,
    incomplete: Vec<u8>,
}

impl Lines {
    fn add(&mut self, mut chunk: &[u8]) {
        self.count += memchr_iter(b'\n', chunk).count();
        if let Some(end) = memrchr(b'\n', chunk) {
            let start = memrchr(b'\n', &chunk[..end]).map_or(0, |newline| newline + 1);
            self.last.clear();
            if start == 0 {
                self.last.extend_from_slice(&self.incomplete);
            }
            self.last.extend_from_slice(&chunk[start..end]);
            self.incomplete.clear();
            chunk = &chunk[end + 1..];
        }
        self.incomplete.extend_from_slice(chunk);
    }

    /// Fails for an `ERROR` event, which is always the last one and has no resource version.
    fn last_revision(&self) -> Result<String> {
        let event: Event = serde_json::from_slice(&self.last)
            .with_context(|| format!("a watch sent {}", String::from_utf8_lossy(&self.last)))?;
        Ok(event.object.metadata.resource_version)
    }
}

/// Receives `count` events of a watch that began after `revision`. kube-apiserver closes a watch
/// whose client falls behind, so `open` resumes it after its last event, as an informer would do.
pub(super) async fn receive(
    mut watch: Response,
    mut revision: String,
    mut count: usize,
    open: &impl AsyncFn(String) -> Result<Response>,
) -> Result<()> {
    let mut resumes = 0;
    loop {
        let mut lines = Lines::default();
        while lines.count < count
            && let Some(chunk) = watch.chunk().await?
        {
            lines.add(&chunk);
        }
        if lines.count > 0 {
            revision = lines.last_revision()?;
            resumes = 0;
        }
        if lines.count >= count {
            return Ok(());
        }
        count -= lines.count;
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
            let mut lines = Lines::default();
            for chunk in body.as_bytes().chunks(size) {
                lines.add(chunk);
            }
            assert_eq!(lines.count, 3);
            assert_eq!(lines.last_revision().unwrap(), "3");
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
        receive(response(""), "1".into(), 7, &open).await.unwrap();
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
            let outcome = receive(response(&body), "1".into(), 1, &open).await;
            assert!(outcome.unwrap_err().to_string().contains(expected));
        }
    }
}
