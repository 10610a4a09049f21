//! `containerLogs`: the log of the container that the pod's status speaks of.

use std::sync::Arc;

use bytes::Bytes;
use futures::StreamExt as _;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::StreamBody;
use http_body_util::combinators::BoxBody;
use hyper::body::Frame;
use k8s_openapi::api::core::v1::{ContainerStateTerminated, ContainerStatus, PodStatus};
use tokio::sync::mpsc;

use super::shared::{Body, Shared, plain};
use crate::lifecycle::ephemeral::any_container;
use crate::logs::{self, LogOptions};

/// Blocks of a log that wait for a slow reader; the log is read on when it has taken one.
const BLOCKS_AHEAD: usize = 16;

/// The log, or why there is none.
pub(super) async fn answer(shared: &Arc<Shared>, namespace: &str, pod: &str, container: &str, query: &str) -> Response<Body> {
    let options = match LogOptions::parse(query, shared.shop.env.now_wall().0) {
        Ok(options) => options,
        Err(name) => return plain(StatusCode::BAD_REQUEST, format!("the value of {name} cannot be read")),
    };
    let Some((object, _)) = shared.board.find(namespace, pod) else {
        return plain(StatusCode::NOT_FOUND, format!("pod \"{pod}_{namespace}\" does not exist"));
    };
    if any_container(&object, container).is_none() {
        return plain(StatusCode::NOT_FOUND, format!("container {container:?} not found in pod \"{pod}_{namespace}\""));
    }
    let id = match chosen(object.status.as_ref(), container, options.previous) {
        Ok(id) => id.to_owned(),
        Err(why) => return plain(StatusCode::BAD_REQUEST, format!("{} in pod {pod:?} {}", why.0, why.1)),
    };
    let Ok(permit) = Arc::clone(&shared.logs).try_acquire_owned() else {
        return plain(StatusCode::TOO_MANY_REQUESTS, "too many logs are being read");
    };
    // Opened before anything is answered: afterwards a failure could not be told from an empty log.
    let log = match shared.shop.runtime.log_source(&id).await {
        Ok(source) => logs::open(source).await.map_err(|e| (StatusCode::INTERNAL_SERVER_ERROR, e.to_string())),
        Err(e) => Err((StatusCode::from_u16(e.code().http()).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR), e.to_string())),
    };
    let log = match log {
        Ok(log) => log,
        Err((status, why)) => return plain(status, format!("the log of container {container:?} in pod {pod:?} cannot be read: {why}")),
    };
    let (tx, rx) = mpsc::channel::<std::io::Result<Bytes>>(BLOCKS_AHEAD);
    let task = Arc::clone(shared);
    shared.shop.env.spawn(
        "container log",
        Box::pin(async move {
            let _permit = permit;
            if let Err(error) = logs::stream(&task.shop, &id, log, options, &tx).await {
                tracing::info!(%error, container = %id, "a log cannot be read on");
                // Its reader may have gone.
                let _ = tx.send(Err(error)).await;
            }
        }),
    );
    let frames = tokio_stream::wrappers::ReceiverStream::new(rx).map(|block| block.map(Frame::data));
    let mut response = Response::new(BoxBody::new(StreamBody::new(frames)));
    response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

/// The runtime's id of the container whose log is meant, by what the pod's status says: `--previous` is the one that `lastState` names.
///
/// # Errors
/// Which container, and why it has no log: in the kubelet's words, which scripts look for. The name of the pod stands between the two.
fn chosen<'a>(status: Option<&'a PodStatus>, name: &str, previous: bool) -> Result<&'a str, (String, String)> {
    let all = status.map(|s| [&s.container_statuses, &s.init_container_statuses, &s.ephemeral_container_statuses]);
    let found: Option<&ContainerStatus> = all.into_iter().flatten().flatten().flatten().find(|c| c.name == name);
    let id = |text: Option<&'a String>| text.and_then(|t| t.split_once("://")).map(|(_, id)| id).filter(|id| !id.is_empty());
    let ended = |terminated: Option<&'a ContainerStateTerminated>| id(terminated?.container_id.as_ref());
    let waits = |reason: &str| (format!("container {name:?}"), format!("is waiting to start: {reason}"));
    let Some(container) = found else { return Err(waits("ContainerCreating")) };
    let last = ended(container.last_state.as_ref().and_then(|s| s.terminated.as_ref()));
    if previous {
        return last.ok_or_else(|| (format!("previous terminated container {name:?}"), "not found".to_owned()));
    }
    let state = container.state.as_ref();
    if state.is_some_and(|s| s.running.is_some()) {
        return id(container.container_id.as_ref()).ok_or_else(|| waits("ContainerCreating"));
    }
    if let Some(terminated) = state.and_then(|s| s.terminated.as_ref()) {
        return ended(Some(terminated)).or(last).ok_or_else(|| (format!("container {name:?}"), "is terminated".to_owned()));
    }
    let reason = state.and_then(|s| s.waiting.as_ref()?.reason.as_deref()).unwrap_or("ContainerCreating");
    last.ok_or_else(|| match reason {
        "ErrImagePull" => waits("image can't be pulled"),
        "ImagePullBackOff" => waits("trying and failing to pull image"),
        reason => waits(reason),
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    #[test]
    fn the_status_says_whose_log_is_meant() {
        let ended = |id: &str| json!({"terminated": {"exitCode": 1, "containerID": format!("containerd://{id}")}});
        let waits = |reason: &str| json!({"waiting": {"reason": reason}});
        let runs = json!({"running": {}});
        // Current state, last state, and whose log is meant without and with --previous.
        type Found = Result<&'static str, &'static str>;
        let table: [(Value, Value, Found, Found); 7] = [
            (runs.clone(), json!({}), Ok("c2"), Err("not found")),
            (runs, ended("c1"), Ok("c2"), Ok("c1")),
            (waits("CrashLoopBackOff"), ended("c2"), Ok("c2"), Ok("c2")),
            (ended("c2"), ended("c1"), Ok("c2"), Ok("c1")),
            (waits("ImagePullBackOff"), json!({}), Err("is waiting to start: trying and failing to pull image"), Err("not found")),
            (waits("PodInitializing"), json!({}), Err("is waiting to start: PodInitializing"), Err("not found")),
            (json!({"terminated": {"exitCode": 137}}), json!({}), Err("is terminated"), Err("not found")),
        ];
        for (state, last, now, before) in table {
            let container = json!({
                "name": "c", "image": "", "imageID": "", "ready": false, "restartCount": 0,
                "containerID": "containerd://c2", "state": state, "lastState": last,
            });
            let status: PodStatus = serde_json::from_value(json!({"containerStatuses": [container]})).unwrap();
            let of = |previous| chosen(Some(&status), "c", previous).map_err(|(_, why)| why);
            assert_eq!(of(false), now.map_err(str::to_owned), "{status:?}");
            assert_eq!(of(true), before.map_err(str::to_owned), "{status:?}");
        }
        assert!(chosen(None, "c", false).is_err());
    }
}
