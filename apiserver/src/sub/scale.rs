//! `scale`: the number of replicas of a workload, whichever kind it is.

use axum::body::Body;
use http::Response;
use kontiki_registry::field::{Errors, Path};
use kontiki_registry::patch::PatchType;
use kontiki_registry::patch::scale::{has_replicas_owner, owners_to_parent, owners_to_scale};
use kontiki_registry::row::{Row, Sub};
use kontiki_registry::status::Status;
use kontiki_registry::val;
use kontiki_registry::write_rules::Write;
use serde_json::{Map, Value, json};

use crate::core::Core;
use crate::error::Result;
use crate::negotiate;
use crate::rest::{Call, check_patch_options, patch_of};
use crate::verbs::update::{Change, Update};
use crate::verbs::{Target, WriteOptions, served};

/// What a patch sees as the replicas of a custom resource that has none. Zero would not do: a Scale omits it.
const UNSET_REPLICAS: i64 = i32::MIN as i64;

pub(super) async fn serve(call: &mut Call, sub: &Sub) -> Result<Response<Body>> {
    let row = call.row.clone();
    if call.method == http::Method::GET {
        let object = call.core.get(&call.target(), call.query.revision()?).await?;
        return answer(call, &of(&Paths::of(&call.core, &row), &served(&row, object.value()))?);
    }
    let (change, write, options) = if call.method == http::Method::PUT { put(call, sub).await? } else { patch(call).await? };
    let update = Update { target: call.target(), sub: Some(sub.clone()), write, own: false, change };
    let done = call.core.update(&call.user, &update, &options).await?;
    answer(call, &of(&Paths::of(&call.core, &row), &done.object)?)
}

fn answer(call: &mut Call, scale: &Value) -> Result<Response<Body>> {
    let row = call.core.registry().resource("autoscaling", "v1", "horizontalpodautoscalers").unwrap_or_else(|| call.row.clone());
    call.answer_object(200, &row, scale)
}

async fn put(call: &mut Call, sub: &Sub) -> Result<(Box<Change<'static>>, Write, WriteOptions)> {
    let (scale, options) = super::read_object(call, sub, "UpdateOptions").await?;
    Ok((replacing(&call.core, &call.target(), scale), Write::Patch, options))
}

/// The change that a new Scale makes to its parent.
pub(crate) fn replacing(core: &Core, target: &Target, scale: Value) -> Box<Change<'static>> {
    let (name, paths) = (target.name.clone(), Paths::of(core, &target.row));
    Box::new(move |live| apply(&paths, live, &scale, &name))
}

async fn patch(call: &mut Call) -> Result<(Box<Change<'static>>, Write, WriteOptions)> {
    let options = call.write_options("PatchOptions")?;
    let kind = negotiate::patch(call.header("content-type"))?;
    check_patch_options(kind, call.query.has("force"), call.query.get("fieldManager"))?;
    let bytes = call.read_body().await?;
    if kind == PatchType::ApplyYaml {
        return Ok((applying(&call.core, &call.target(), &bytes, &options, call.query.flag("force"))?, Write::Apply, options));
    }
    Ok((patching(&call.core, &call.target(), kind, &bytes, &options)?, Write::Patch, options))
}

/// The change that a patch of its Scale makes to a parent. Server-side apply goes through [`applying`].
pub(crate) fn patching(
    core: &Core,
    target: &Target,
    kind: PatchType,
    patch: &[u8],
    options: &WriteOptions,
) -> Result<Box<Change<'static>>> {
    let (inner, _) = patch_of(core, &scale_row(&target.row), kind, patch, options, false, "")?;
    let (name, paths) = (target.name.clone(), Paths::of(core, &target.row));
    Ok(Box::new(move |live| {
        let shown = live.map(|parent| scale_of(&paths, parent, Some(paths.replicas(parent).unwrap_or(UNSET_REPLICAS))));
        let scale = inner(shown.as_ref())?;
        if scale["spec"]["replicas"] == UNSET_REPLICAS && live.is_some_and(|parent| paths.replicas(parent).is_none()) {
            return Err(paths.replicas_required());
        }
        apply(&paths, live, &scale, &name)
    }))
}

/// The change that a server-side apply of its Scale makes to a parent. It sets the managed fields, so it is stored as [`Write::Apply`].
pub(crate) fn applying(core: &Core, target: &Target, body: &[u8], options: &WriteOptions, force: bool) -> Result<Box<Change<'static>>> {
    let (inner, _) = patch_of(core, &scale_row(&target.row), PatchType::ApplyYaml, body, options, force, "scale")?;
    let paths = Paths::of(core, &target.row);
    let target = target.clone();
    Ok(Box::new(move |live| {
        let parent = live.ok_or_else(|| Status::not_found(&target.row, &target.name))?;
        let replicas = paths.replicas(parent);
        let mut shown = scale_of(&paths, parent, replicas);
        owners_to_scale(parent, &paths.spec, &mut shown);
        let scale = inner(Some(&shown))?;
        if replicas.is_none() && !has_replicas_owner(&scale) {
            return Err(paths.replicas_required());
        }
        let mut new = apply(&paths, live, &scale, &target.name)?;
        owners_to_parent(&scale, &paths.spec, &mut new);
        Ok(new)
    }))
}

/// A row that stands for Scale where a patch wants to know what it patches.
fn scale_row(row: &std::sync::Arc<Row>) -> std::sync::Arc<Row> {
    let mut scale = Row::clone(row);
    scale.group = "autoscaling".into();
    scale.version = "v1".into();
    scale.kind = "Scale".into();
    scale.own = None;
    std::sync::Arc::new(scale)
}

/// The parent with the replicas of the scale; the scale's resource version and uid are preconditions.
fn apply(paths: &Paths, live: Option<&Value>, scale: &Value, name: &str) -> Result<Value> {
    let mut new = live.cloned().unwrap_or_default();
    let replicas = scale["spec"]["replicas"].as_i64().unwrap_or(0);
    if replicas < 0 {
        let mut errors = Errors::default();
        errors.invalid(&Path::new("spec.replicas"), replicas, "must be greater than or equal to 0");
        return Err(Status::invalid_kind("autoscaling", "Scale", name, &errors));
    }
    for field in ["resourceVersion", "uid"] {
        if scale["metadata"][field].as_str().is_some_and(|t| !t.is_empty()) {
            val::copy(&mut new, scale, &["metadata", field]);
        }
    }
    val::put(&mut new, &paths.spec.iter().map(String::as_str).collect::<Vec<_>>(), json!(replicas));
    Ok(new)
}

/// Where the numbers of a scale are in its parent.
#[derive(Clone, Debug)]
pub(crate) struct Paths {
    spec: Vec<String>,
    status: Vec<String>,
    /// Where a custom resource keeps its selector as text; a built-in kind has it as an object in `spec.selector`.
    selector: Option<Vec<String>>,
}

impl Paths {
    /// Those of a kind.
    pub(crate) fn of(core: &Core, row: &Row) -> Self {
        let split = |path: &str| path.split('.').filter(|p| !p.is_empty()).map(str::to_owned).collect::<Vec<_>>();
        let custom = core.custom(row).and_then(|c| c.scale.clone());
        match custom {
            Some([spec, status, selector]) => Self { spec: split(&spec), status: split(&status), selector: Some(split(&selector)) },
            None => Self { spec: split("spec.replicas"), status: split("status.replicas"), selector: None },
        }
    }

    /// The desired replicas of a parent; `None` only for a custom resource that lacks the field.
    fn replicas(&self, parent: &Value) -> Option<i64> {
        look(parent, &self.spec).as_i64().or(self.selector.is_none().then_some(0))
    }

    fn replicas_required(&self) -> Status {
        Status::bad_request(format!("the spec replicas field \".{}\" cannot be empty", self.spec.join(".")))
    }
}

fn look<'a>(object: &'a Value, path: &[String]) -> &'a Value {
    path.iter().fold(object, |value, key| &value[key])
}

/// The Scale of a workload.
pub(crate) fn of(paths: &Paths, parent: &Value) -> Result<Value> {
    let missing = || Status::internal(&format!("the spec replicas field \".{}\" does not exist", paths.spec.join(".")));
    Ok(scale_of(paths, parent, Some(paths.replicas(parent).ok_or_else(missing)?)))
}

/// The Scale that admission webhooks and policies see. A custom resource without replicas is shown with none, so that it can be scaled.
pub(crate) fn for_admission(paths: &Paths, parent: &Value) -> Value {
    scale_of(paths, parent, paths.replicas(parent))
}

fn scale_of(paths: &Paths, parent: &Value, replicas: Option<i64>) -> Value {
    let meta = &parent["metadata"];
    let mut shown = Map::new();
    for field in ["name", "namespace", "uid", "resourceVersion", "creationTimestamp"] {
        if !meta[field].is_null() {
            shown.insert(field.into(), meta[field].clone());
        }
    }
    let mut status = json!({"replicas": look(parent, &paths.status).as_i64().unwrap_or(0)});
    let selector = match &paths.selector {
        None => selector_text(&parent["spec"]["selector"]),
        Some(path) if path.is_empty() => String::new(),
        Some(path) => look(parent, path).as_str().unwrap_or_default().to_owned(),
    };
    if !selector.is_empty() {
        status["selector"] = json!(selector);
    }
    let spec = replicas.map_or_else(|| json!({}), |replicas| json!({"replicas": replicas}));
    json!({"kind": "Scale", "apiVersion": "autoscaling/v1", "metadata": shown, "spec": spec, "status": status})
}

/// A LabelSelector, or the plain map of a ReplicationController, as text.
fn selector_text(selector: &Value) -> String {
    let structured = selector["matchLabels"].is_object() || selector["matchExpressions"].is_array();
    let labels = if structured { &selector["matchLabels"] } else { selector };
    let mut parts: Vec<(String, String)> = Vec::new();
    for (key, value) in labels.as_object().into_iter().flatten() {
        parts.push((key.clone(), format!("{key}={}", value.as_str().unwrap_or_default())));
    }
    for e in selector["matchExpressions"].as_array().into_iter().flatten() {
        let key = e["key"].as_str().unwrap_or_default();
        let mut values: Vec<&str> = e["values"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        values.sort_unstable();
        let text = match e["operator"].as_str().unwrap_or_default() {
            "In" => format!("{key} in ({})", values.join(",")),
            "NotIn" => format!("{key} notin ({})", values.join(",")),
            "DoesNotExist" => format!("!{key}"),
            _ => key.to_owned(),
        };
        parts.push((key.to_owned(), text));
    }
    parts.sort();
    parts.into_iter().map(|(_, text)| text).collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selectors_are_shown_as_text() {
        let selector = json!({"matchLabels": {"app": "x"}, "matchExpressions": [{"key": "tier", "operator": "In", "values": ["b", "a"]}, {"key": "z", "operator": "DoesNotExist"}]});
        assert_eq!(selector_text(&selector), "app=x,tier in (a,b),!z");
        assert_eq!(selector_text(&json!({"b": "2", "a": "1"})), "a=1,b=2");
        assert_eq!(selector_text(&Value::Null), "");
    }

    #[test]
    fn a_scale_carries_replicas_and_preconditions() {
        let words = |a: &str| vec![a.to_owned(), "replicas".to_owned()];
        let paths = Paths { spec: words("spec"), status: words("status"), selector: None };
        let live = json!({"metadata": {"name": "d", "resourceVersion": "5"}, "spec": {"replicas": 1}});
        let new = apply(&paths, Some(&live), &json!({"metadata": {"resourceVersion": "4"}, "spec": {"replicas": 3}}), "d").unwrap();
        assert_eq!(new, json!({"metadata": {"name": "d", "resourceVersion": "4"}, "spec": {"replicas": 3}}));
        let refused = apply(&paths, Some(&live), &json!({"spec": {"replicas": -1}}), "d").unwrap_err();
        assert_eq!(
            refused.message,
            "Scale.autoscaling \"d\" is invalid: spec.replicas: Invalid value: -1: must be greater than or equal to 0"
        );
    }
}
