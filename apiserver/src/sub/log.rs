//! `pods/log`: the output of a container, streamed from its node's agent.

use std::io;
use std::time::Duration;

use axum::body::Body;
use futures::StreamExt as _;
use http::{Request, Response, StatusCode, header};
use http_body_util::{BodyDataStream, BodyExt as _};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;

use super::endless::while_serving;
use super::kubelet;
use crate::error::Result;
use crate::reach::{Agent, refusal};
use crate::rest::Call;
use crate::websocket::{self, Deaf, Form, Voice, converse};

/// What a client may say about the log that it wants; passed on as it is.
const PASSED_ON: &[&str] = &["follow", "previous", "sinceSeconds", "sinceTime", "timestamps", "tailLines", "limitBytes", "stream"];

/// Bytes in text messages.
const BASE64: &str = "base64.binary.k8s.io";
/// What is spoken over a WebSocket; without a word about it the first.
const PROTOCOLS: &[&str] = &["binary.k8s.io", BASE64];

/// GET pods/{name}/log.
pub(super) async fn serve(call: &mut Call) -> Result<Response<Body>> {
    let pod = call.core.get_last_known(&call.target()).await?.value();
    let container = kubelet::container(&pod, call.query.get("container"))?;
    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    if node.is_empty() {
        let mut empty = Response::new(Body::empty());
        *empty.status_mut() = StatusCode::NO_CONTENT;
        return Ok(empty);
    }
    let options = kubelet::query(call.query.pairs().filter(|(k, _)| PASSED_ON.contains(k)));
    let uri = format!("/containerLogs/{}/{}/{container}?{options}", call.path.object_namespace(), call.path.name);
    let answer = Agent::of(&call.core, node).await?.ask(Request::get(uri), Body::empty()).await?;
    let speaks = answer.status().is_success() && websocket::is_asked_for(&call.headers);
    match call.upgrade.take().filter(|_| speaks) {
        Some(near) => spoken(call, near, answer),
        None => pass_on(call, answer).await,
    }
}

/// The log in messages over a WebSocket.
fn spoken(call: &Call, near: OnUpgrade, answer: Response<Incoming>) -> Result<Response<Body>> {
    let protocol = websocket::choose(&call.headers, PROTOCOLS)?;
    let form = if protocol == Some(BASE64) { Form::Base64 } else { Form::Binary };
    let response = websocket::accept(&call.headers, protocol)?;
    let lines = Lines { begun: false, log: answer.into_body().into_data_stream() };
    call.core.env.spawn("log", Box::pin(converse(call.core.clone(), near, form, Deaf, lines)));
    Ok(response)
}

struct Lines {
    begun: bool,
    log: BodyDataStream<Incoming>,
}

impl Voice for Lines {
    async fn next(&mut self) -> io::Result<Option<Vec<u8>>> {
        if !std::mem::replace(&mut self.begun, true) {
            // An empty message tells the client that the log has been opened.
            return Ok(Some(Vec::new()));
        }
        let next = self.log.next().await.transpose().map_err(io::Error::other)?;
        Ok(next.map(|bytes| bytes.to_vec()))
    }
}

async fn pass_on(call: &Call, answer: Response<Incoming>) -> Result<Response<Body>> {
    let status = answer.status();
    if status.is_success() {
        let log = answer.into_body();
        let follow = call.query.flag("follow");
        let mut response = Response::new(if follow { while_serving(&call.core, log, Duration::ZERO) } else { Body::new(log) });
        response.headers_mut().insert(header::CONTENT_TYPE, http::HeaderValue::from_static("text/plain"));
        return Ok(response);
    }
    Err(refusal(answer).await)
}
