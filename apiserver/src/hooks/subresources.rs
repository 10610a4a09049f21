//! Admission of connections: exec, attach, port-forward and proxy.

use kontiki_registry::hooks::matching::Operation;
use kontiki_registry::row::Sub;
use serde_json::{Value, json};

use crate::error::Result;
use crate::rest::Call;
use crate::verbs::WriteOptions;

/// Asks whether a connection may be opened.
pub(crate) async fn hear_connection(call: &Call, sub: &Sub) -> Result<()> {
    let (target, options) = (call.target(), WriteOptions { said: call.said.clone(), ..WriteOptions::default() });
    let Some(hearing) = call.core.hearing(&call.user, &target, &sub.name, Operation::Connect, &options).await? else { return Ok(()) };
    hearing.without_options().ask_all(Some(&wanted(call, sub)), None).await
}

/// What the query of a connection says, as an object: `PodExecOptions` and its like.
fn wanted(call: &Call, sub: &Sub) -> Value {
    let query = &call.query;
    let mut object = json!({"kind": sub.gvk.kind, "apiVersion": sub.gvk.api_version()});
    match sub.name.as_str() {
        "portforward" => {
            let ports = query.all("ports").flat_map(|list| list.split(',')).filter_map(|port| port.parse::<u16>().ok());
            object["ports"] = ports.collect();
        }
        "proxy" => {
            let lead = format!("/{}/proxy", call.path.name);
            object["path"] = json!(call.uri.path().split_once(&lead).map_or("", |(_, rest)| rest));
        }
        _ => {
            for stream in ["stdin", "stdout", "stderr", "tty"].into_iter().filter(|stream| query.flag(stream)) {
                object[stream] = json!(true);
            }
            if !query.get("container").is_empty() {
                object["container"] = json!(query.get("container"));
            }
            if sub.name == "exec" {
                object["command"] = query.all("command").collect();
            }
        }
    }
    object
}
