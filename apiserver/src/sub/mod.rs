//! Subresources, and kinds that are served but never stored.
//!
//! | file | what it does |
//! |---|---|
//! | `binding.rs`, `eviction.rs`, `scale.rs`, `review.rs` | what the API decides itself |
//! | `log.rs` | the output of containers |
//! | `stream.rs` | commands in containers, ports of pods: connections that are passed through |
//! | `command.rs`, `tunnel.rs` | the same in protocols that are newer than runtimes; `spdy.rs` carries them |
//! | `proxy.rs` | HTTP to pods, Services and nodes; `links.rs` and `html.rs` lead what is in the answers back through it |
//! | `kubelet.rs`, `splice.rs`, `endless.rs` | what they share |

pub(crate) mod binding;
mod command;
mod endless;
pub(crate) mod eviction;
mod html;
mod kubelet;
mod links;
mod log;
mod proxy;
pub(crate) mod review;
pub(crate) mod scale;
mod spdy;
mod splice;
mod stream;
mod tunnel;

use axum::body::Body;
use http::Response;
use kontiki_registry::row::Sub;
use kontiki_registry::status::Status;
use kontiki_registry::write_rules::Write;
use serde_json::Value;

use crate::error::Result;
use crate::hooks::subresources::hear_connection;
use crate::metrics::labels::CONNECTIONS;
use crate::negotiate;
use crate::rest::{self, Call};
use crate::verbs::Target;
use crate::verbs::update::Update;
use crate::{body, verbs};

/// Carries out a request on a subresource.
pub(crate) async fn serve(call: &mut Call, sub: &Sub) -> Result<Response<Body>> {
    let method = call.method.as_str().to_owned();
    if CONNECTIONS.contains(&sub.name.as_str()) {
        hear_connection(call, sub).await?;
    }
    match (sub.name.as_str(), method.as_str()) {
        ("status" | "ephemeralcontainers" | "resize" | "approval", "GET") => rest::get(call).await,
        ("status" | "ephemeralcontainers" | "resize" | "approval", "PUT") => rest::update(call, sub).await,
        ("status" | "ephemeralcontainers" | "resize" | "approval", "PATCH") => rest::patch(call, sub).await,
        ("scale", "GET" | "PUT" | "PATCH") => scale::serve(call, sub).await,
        ("binding", "POST") => binding::serve(call).await,
        ("eviction", "POST") => eviction::serve(call).await,
        ("finalize", "PUT") => finalize(call, sub).await,
        ("log", "GET") => log::serve(call).await,
        ("exec" | "attach" | "portforward", "GET" | "POST") => stream::serve(call).await,
        ("proxy", _) => proxy::serve(call).await,
        ("token", "POST") => {
            let (request, options) = read_object(call, sub, "CreateOptions").await?;
            let issued = call.core.issue(&call.user, &call.target(), request, &options, &mut call.warnings).await?;
            call.answer_tree(201, &issued)
        }
        _ => Err(Status::method_not_allowed()),
    }
}

/// Reads the body of a POST or PUT to a subresource whose kind is not that of the row.
pub(crate) async fn read_object(call: &mut Call, sub: &Sub, kind: &str) -> Result<(Value, verbs::WriteOptions)> {
    let options = call.write_options(kind)?;
    let media = negotiate::content(call.header("content-type"))?;
    let bytes = call.read_body().await?;
    let object = body::of_kind(&sub.gvk, media, &bytes, options.validation, &mut call.warnings)?;
    Ok((object, options))
}

/// PUT namespaces/{name}/finalize: only `spec.finalizers` is taken.
async fn finalize(call: &mut Call, sub: &Sub) -> Result<Response<Body>> {
    let options = call.write_options("UpdateOptions")?;
    let media = negotiate::content(call.header("content-type"))?;
    let bytes = call.read_body().await?;
    let row = call.row.clone();
    let given = body::object(&row, media, &bytes, options.validation, &mut call.warnings)?;
    let update = finalizing(call.target(), sub, given);
    let done = call.core.update(&call.user, &update, &options).await?;
    call.answer_object(200, &row, &done.object)
}

/// The change that takes `spec.finalizers` of `given`, with its resource version and uid as preconditions.
pub(crate) fn finalizing<'a>(target: Target, sub: &Sub, given: Value) -> Update<'a> {
    let change = move |live: Option<&Value>| {
        // A patch is refused before this runs if there is no object.
        let mut new = live.cloned().unwrap_or_default();
        for field in ["resourceVersion", "uid"] {
            if given["metadata"][field].is_string() {
                kontiki_registry::val::copy(&mut new, &given, &["metadata", field]);
            }
        }
        kontiki_registry::val::copy(&mut new, &given, &["spec", "finalizers"]);
        if kontiki_registry::val::list_at(&new, &["spec", "finalizers"]).is_empty() {
            kontiki_registry::val::take(&mut new, &["spec", "finalizers"]);
        }
        Ok(new)
    };
    Update { target, sub: Some(sub.clone()), write: Write::Patch, own: false, change: Box::new(change) }
}
