//! Dynamic admission of CONNECT requests: exec, attach, port-forward and proxy.

use kontiki_registry::dynamic_admission::matching::Operation;
use kontiki_registry::resource_type::Subresource;
use kontiki_tree::{Value, json};

use crate::error::Result;
use crate::request::options::WriteOptions;
use crate::rest::request::RestRequest;

/// Runs the webhooks and policies that decide whether the connection may be opened.
pub(crate) async fn admit_connect(request: &RestRequest, subresource: &Subresource) -> Result<()> {
    let target = request.target();
    let options = WriteOptions {
        warnings: request.warning_recorder.clone(),
        ..WriteOptions::default()
    };
    let Some(dispatcher) = request
        .api
        .admission
        .admission_dispatcher(
            &request.user,
            &target,
            &subresource.name,
            Operation::Connect,
            &options,
        )
        .await?
    else {
        return Ok(());
    };
    dispatcher
        .without_options()
        .run_without_mutation(Some(&connect_options(request, subresource)), None)
        .await
}

/// Builds the options object, such as `PodExecOptions`, from the request's URL.
fn connect_options(request: &RestRequest, subresource: &Subresource) -> Value {
    let query = &request.query;
    let mut object =
        json!({"kind": subresource.gvk.kind, "apiVersion": subresource.gvk.api_version()});
    match subresource.name.as_str() {
        "portforward" => {
            let ports = query
                .get_all("ports")
                .flat_map(|list| list.split(','))
                .filter_map(|port| port.parse::<u16>().ok());
            object["ports"] = ports.collect();
        }
        "proxy" => {
            let prefix = format!("/{}/proxy", request.path.name);
            object["path"] = json!(
                request
                    .uri
                    .path()
                    .split_once(&prefix)
                    .map_or("", |(_, rest)| rest)
            );
        }
        _ => {
            for stream in ["stdin", "stdout", "stderr", "tty"]
                .into_iter()
                .filter(|stream| query.flag(stream))
            {
                object[stream] = json!(true);
            }
            if !query.get("container").is_empty() {
                object["container"] = json!(query.get("container"));
            }
            if subresource.name == "exec" {
                object["command"] = query.get_all("command").collect();
            }
        }
    }
    object
}
