//! `pods/exec`, `pods/attach`, `pods/portforward`: connections into a pod.
//!
//! The client asks for another protocol on its connection, SPDY or WebSocket. The same is asked of the node's agent, which asks the runtime;
//! when all have switched, the server copies bytes and understands none of them. What is newer than runtimes are is translated here.

use std::time::Duration;

use axum::body::Body;
use http::{Request, Response, StatusCode, header};
use hyper::upgrade::OnUpgrade;
use kontiki_base::Code;
use kontiki_registry::rbac::{self, Decision};
use kontiki_registry::status::Status;
use serde_json::Value;

use super::splice::splice;
use super::{command, kubelet, tunnel};
use crate::error::Result;
use crate::query::Query;
use crate::reach::{Agent, refusal};
use crate::rest::Call;
use crate::websocket::{self, Form, converse};

/// Headers by which client and runtime agree on a protocol, besides that over a WebSocket.
const PASSED_ON: &[&str] = &["connection", "upgrade", "x-stream-protocol-version", "sec-websocket-key", "sec-websocket-version"];
/// What is spoken over a WebSocket with a command, and with a port. Runtimes know all but the first.
const COMMANDS: &[&str] = &[command::PROTOCOL, "v4.channel.k8s.io", "v4.base64.channel.k8s.io", "channel.k8s.io", "base64.channel.k8s.io"];
const PORTS: &[&str] = &[tunnel::PROTOCOL, "v4.channel.k8s.io", "v4.base64.channel.k8s.io", "channel.k8s.io", "base64.channel.k8s.io"];
/// How long a runtime may take to open the streams of a command.
const PATIENCE: Duration = Duration::from_secs(30);

/// GET (WebSocket) and POST (SPDY) on one of the three.
pub(super) async fn serve(call: &mut Call) -> Result<Response<Body>> {
    may_open(call)?;
    let pod = call.core.get(&call.target(), None).await?.value();
    let uri = uri(call, &pod)?;
    let node = pod["spec"]["nodeName"].as_str().unwrap_or_default();
    if node.is_empty() {
        return Err(Status::bad_request(format!("pod {} does not have a host assigned", call.path.name)));
    }
    let Some(near) = call.upgrade.take() else { return Err(Status::bad_request("Upgrade request required")) };
    let known = if call.path.sub == "portforward" { PORTS } else { COMMANDS };
    let chosen = if websocket::is_asked_for(&call.headers) { websocket::choose(&call.headers, known)? } else { None };
    if let Some(newest) = chosen.filter(|chosen| *chosen == known[0]) {
        return translated(call, node, uri, near, newest).await;
    }
    let mut request = Request::builder().method(call.method.clone()).uri(uri);
    if let Some(chosen) = chosen {
        request = request.header(header::SEC_WEBSOCKET_PROTOCOL, chosen);
    }
    for name in PASSED_ON {
        for value in call.headers.get_all(*name) {
            request = request.header(*name, value);
        }
    }
    let answer = Agent::of(&call.core, node).await?.ask(request, Body::empty()).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(refusal(answer).await);
    }
    Ok(splice(&call.core, near, answer))
}

/// Speaks the newest protocols itself, and SPDY with the runtime.
async fn translated(call: &Call, node: &str, uri: String, near: OnUpgrade, protocol: &'static str) -> Result<Response<Body>> {
    let response = websocket::accept(&call.headers, Some(protocol))?;
    let is_command = protocol == command::PROTOCOL;
    let older = if is_command { command::OLDER } else { tunnel::OLDER };
    let query = Query::parse(uri.split_once('?').unwrap_or_default().1);
    let request = Request::post(uri).header(header::CONNECTION, "Upgrade").header(header::UPGRADE, "SPDY/3.1");
    let request = request.header("x-stream-protocol-version", older);
    let answer = Agent::of(&call.core, node).await?.ask(request, Body::empty()).await?;
    if answer.status() != StatusCode::SWITCHING_PROTOCOLS {
        return Err(refusal(answer).await);
    }
    let late = || Status::new(Code::Unavailable, "the runtime takes too long to open the streams");
    let core = call.core.clone();
    if is_command {
        let (input, output) = tokio::select! {
            open = command::open(answer, |switch| query.has(switch)) => open?,
            () = core.env.sleep(PATIENCE) => return Err(late()),
        };
        call.core.env.spawn("command", Box::pin(converse(core, near, Form::Binary, input, output)));
    } else {
        let (up, down) = tunnel::open(answer).await?;
        call.core.env.spawn("port-forward", Box::pin(converse(core, near, Form::Binary, up, down)));
    }
    Ok(response)
}

/// A WebSocket begins with a GET, but who may only look at pods may run nothing in them.
fn may_open(call: &Call) -> Result<()> {
    let path = &call.path;
    let target = rbac::Target::Resource {
        group: &path.group,
        resource: &path.plural,
        subresource: &path.sub,
        namespace: &path.namespace,
        name: &path.name,
    };
    match call.core.decide(&call.user, "create", target).0 {
        Decision::Allow => Ok(()),
        Decision::Deny(why) => Err(rbac::forbidden(&call.user, "create", target, &why)),
    }
}

/// What the agent is asked for, in the kubelet's words.
fn uri(call: &Call, pod: &Value) -> Result<String> {
    let (namespace, name, query) = (call.path.object_namespace(), &call.path.name, &call.query);
    if call.path.sub == "portforward" {
        let ports: Vec<&str> = query.all("ports").flat_map(|list| list.split(',')).filter(|port| !port.is_empty()).collect();
        if let Some(bad) = ports.iter().find(|port| !port.parse::<u16>().is_ok_and(|port| port > 0)) {
            return Err(Status::bad_request(format!("{bad:?} is no port: a number from 1 to 65535 is needed")));
        }
        return Ok(format!("/portForward/{namespace}/{name}?{}", kubelet::query(ports.into_iter().map(|port| ("port", port)))));
    }
    let container = kubelet::container(pod, query.get("container"))?;
    let tty = query.flag("tty");
    let wanted = [("input", query.flag("stdin")), ("output", query.flag("stdout")), ("error", query.flag("stderr") && !tty)];
    if !wanted.iter().any(|(_, wanted)| *wanted) {
        return Err(Status::bad_request("you must specify at least 1 of stdin, stdout, stderr"));
    }
    let command = query.all("command").map(|word| ("command", word));
    let command: Vec<_> = if call.path.sub == "exec" { command.collect() } else { Vec::new() };
    if call.path.sub == "exec" && command.is_empty() {
        return Err(Status::bad_request("you must specify at least one command for the container"));
    }
    let switches = wanted.into_iter().chain([("tty", tty)]).filter(|(_, on)| *on).map(|(name, _)| (name, "1"));
    Ok(format!("/{}/{namespace}/{name}/{container}?{}", call.path.sub, kubelet::query(command.into_iter().chain(switches))))
}
