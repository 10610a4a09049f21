//! The `paths` section of an OpenAPI document: the operations of each resource type and
//! subresource.

use kontiki_tree::{Map, Value, json};

use super::{schema_name, schema_ref};
use crate::resource_type::{ResourceType, Subresource, Verb};
use crate::schema;

const STATUS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.Status";
const DELETE_OPTIONS: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.DeleteOptions";
const STRATEGIC_MERGE_PATCH: &str = "application/strategic-merge-patch+json";
const PATCH_MEDIA_TYPES: [&str; 4] = [
    "application/json-patch+json",
    "application/merge-patch+json",
    STRATEGIC_MERGE_PATCH,
    "application/apply-patch+yaml",
];

/// Adds the paths of a resource type and its subresources.
pub(super) fn add_resource_paths(paths: &mut Map, resource_type: &ResourceType) {
    let root = if resource_type.group.is_empty() {
        format!("/api/{}", resource_type.version)
    } else {
        format!("/apis/{}/{}", resource_type.group, resource_type.version)
    };
    let collection = if resource_type.namespaced {
        format!("{root}/namespaces/{{namespace}}/{}", resource_type.plural)
    } else {
        format!("{root}/{}", resource_type.plural)
    };
    let object = format!("{collection}/{{name}}");
    insert_path(paths, &collection, collection_item(resource_type));
    insert_path(paths, &object, object_item(resource_type));
    if resource_type.namespaced && resource_type.has_verb(Verb::List) {
        let mut item = Map::new();
        item.insert(
            "get".into(),
            operation(
                resource_type,
                "list",
                &gvk_of(resource_type),
                LIST_PARAMS,
                None,
                &format!("{}List", schema_name(resource_type)),
            ),
        );
        item.insert(
            "parameters".into(),
            json!([query_parameter("pretty", "string")]),
        );
        insert_path(paths, &format!("{root}/{}", resource_type.plural), item);
    }
    for subresource in &resource_type.subresources {
        insert_path(
            paths,
            &format!("{object}/{}", subresource.name),
            subresource_item(resource_type, subresource),
        );
    }
}

/// Inserts a path item unless it has no operations.
fn insert_path(paths: &mut Map, path: &str, item: Map) {
    if item.keys().any(|k| k != "parameters") {
        paths.insert(path.into(), Value::Object(item));
    }
}

fn gvk_of(resource_type: &ResourceType) -> Value {
    json!({
        "group": resource_type.group,
        "version": resource_type.version,
        "kind": resource_type.kind,
    })
}

/// The query parameters of each action, as name and type.
const LIST_PARAMS: &[(&str, &str)] = &[
    ("allowWatchBookmarks", "boolean"),
    ("continue", "string"),
    ("fieldSelector", "string"),
    ("labelSelector", "string"),
    ("limit", "integer"),
    ("resourceVersion", "string"),
    ("resourceVersionMatch", "string"),
    ("sendInitialEvents", "boolean"),
    ("timeoutSeconds", "integer"),
    ("watch", "boolean"),
];
const WRITE_PARAMS: &[(&str, &str)] = &[
    ("dryRun", "string"),
    ("fieldManager", "string"),
    ("fieldValidation", "string"),
];
const PATCH_PARAMS: &[(&str, &str)] = &[
    ("dryRun", "string"),
    ("fieldManager", "string"),
    ("fieldValidation", "string"),
    ("force", "boolean"),
];
const DELETE_PARAMS: &[(&str, &str)] = &[
    ("dryRun", "string"),
    ("gracePeriodSeconds", "integer"),
    (
        "ignoreStoreReadErrorWithClusterBreakingPotential",
        "boolean",
    ),
    ("orphanDependents", "boolean"),
    ("propagationPolicy", "string"),
];
const NO_PARAMS: &[(&str, &str)] = &[];

fn query_parameter(name: &str, kind: &str) -> Value {
    json!({"name": name, "in": "query", "schema": {"type": kind, "uniqueItems": true}})
}

fn path_parameters(resource_type: &ResourceType, has_name: bool) -> Value {
    let mut out = Vec::new();
    let path_parameter = |name: &str| {
        json!({
            "name": name,
            "in": "path",
            "required": true,
            "schema": { "type": "string", "uniqueItems": true },
        })
    };
    if has_name {
        out.push(path_parameter("name"));
    }
    if resource_type.namespaced {
        out.push(path_parameter("namespace"));
    }
    out.push(query_parameter("pretty", "string"));
    Value::Array(out.into())
}

fn operation(
    resource_type: &ResourceType,
    action: &str,
    gvk: &Value,
    queries: &[(&str, &str)],
    body: Option<Value>,
    response_schema: &str,
) -> Value {
    let group = resource_type
        .group
        .split('.')
        .next()
        .filter(|g| !g.is_empty())
        .unwrap_or("core");
    let parameters: Vec<Value> = queries
        .iter()
        .map(|(name, kind)| query_parameter(name, kind))
        .collect();
    let content = json!({"application/json": {"schema": schema_ref(response_schema)}});
    let response = |text: &str| json!({"description": text, "content": content});
    let mut responses = Map::new();
    responses.insert("200".into(), response("OK"));
    match action {
        "post" | "put" | "patch" => {
            responses.insert("201".into(), response("Created"));
        }
        "delete" => {
            responses.insert("202".into(), response("Accepted"));
        }
        _ => {}
    }
    responses.insert("401".into(), json!({"description": "Unauthorized"}));
    let mut op = json!({
        "tags": [format!("{group}_{}", resource_type.version)],
        "description": format!("{action} {}", resource_type.kind),
        "responses": responses,
        "x-kubernetes-action": action,
        "x-kubernetes-group-version-kind": gvk,
    });
    // Clients drop an empty list when they re-encode the document, which would then differ from the
    // original.
    if !parameters.is_empty() {
        op["parameters"] = parameters.into();
    }
    if let Some(body) = body {
        op["requestBody"] = body;
    }
    op
}

fn request_body(schema: &str, media_types: &[&str], required: bool) -> Value {
    let content: Map = media_types
        .iter()
        .map(|t| ((*t).to_string(), json!({"schema": schema_ref(schema)})))
        .collect();
    json!({"content": content, "required": required})
}

/// Returns the request body of a PATCH. The schema is an open object, because the format depends on
/// the patch type. Clients choose the patch type from the media types listed here; custom resources
/// do not support strategic merge patch.
fn patch_body(resource_type: &ResourceType) -> Value {
    let offered = PATCH_MEDIA_TYPES
        .iter()
        .filter(|t| resource_type.custom_schema.is_none() || **t != STRATEGIC_MERGE_PATCH);
    let content: Map = offered
        .map(|t| ((*t).to_string(), json!({"schema": {"type": "object"}})))
        .collect();
    json!({"content": content, "required": true})
}

fn collection_item(resource_type: &ResourceType) -> Map {
    let name = schema_name(resource_type);
    let gvk = gvk_of(resource_type);
    let mut item = Map::new();
    if resource_type.has_verb(Verb::List) {
        item.insert(
            "get".into(),
            operation(
                resource_type,
                "list",
                &gvk,
                LIST_PARAMS,
                None,
                &format!("{name}List"),
            ),
        );
    }
    if resource_type.has_verb(Verb::Create) {
        item.insert(
            "post".into(),
            operation(
                resource_type,
                "post",
                &gvk,
                WRITE_PARAMS,
                Some(request_body(&name, &["application/json"], true)),
                &name,
            ),
        );
    }
    if resource_type.has_verb(Verb::DeleteCollection) {
        let options = request_body(DELETE_OPTIONS, &["application/json"], false);
        let queries: Vec<(&str, &str)> = DELETE_PARAMS.iter().chain(LIST_PARAMS).copied().collect();
        item.insert(
            "delete".into(),
            operation(
                resource_type,
                "deletecollection",
                &gvk,
                &queries,
                Some(options),
                STATUS,
            ),
        );
    }
    item.insert("parameters".into(), path_parameters(resource_type, false));
    item
}

fn object_item(resource_type: &ResourceType) -> Map {
    let name = schema_name(resource_type);
    let gvk = gvk_of(resource_type);
    let mut item = Map::new();
    if resource_type.has_verb(Verb::Get) {
        item.insert(
            "get".into(),
            operation(resource_type, "get", &gvk, NO_PARAMS, None, &name),
        );
    }
    if resource_type.has_verb(Verb::Update) {
        item.insert(
            "put".into(),
            operation(
                resource_type,
                "put",
                &gvk,
                WRITE_PARAMS,
                Some(request_body(&name, &["application/json"], true)),
                &name,
            ),
        );
    }
    if resource_type.has_verb(Verb::Patch) {
        item.insert(
            "patch".into(),
            operation(
                resource_type,
                "patch",
                &gvk,
                PATCH_PARAMS,
                Some(patch_body(resource_type)),
                &name,
            ),
        );
    }
    if resource_type.has_verb(Verb::Delete) {
        let options = request_body(DELETE_OPTIONS, &["application/json"], false);
        let response_schema = if resource_type.strategy.return_deleted_object {
            name.as_str()
        } else {
            STATUS
        };
        item.insert(
            "delete".into(),
            operation(
                resource_type,
                "delete",
                &gvk,
                DELETE_PARAMS,
                Some(options),
                response_schema,
            ),
        );
    }
    item.insert("parameters".into(), path_parameters(resource_type, true));
    item
}

fn subresource_item(resource_type: &ResourceType, subresource: &Subresource) -> Map {
    let is_same_kind = subresource.gvk == resource_type.gvk();
    let name = if is_same_kind {
        schema_name(resource_type)
    } else {
        schema::schema_name(&subresource.gvk)
            .unwrap_or_default()
            .to_string()
    };
    let gvk = json!({
        "group": subresource.gvk.group,
        "version": subresource.gvk.version,
        "kind": subresource.gvk.kind,
    });
    let mut item = Map::new();
    for verb in subresource.verbs.iter() {
        // Streaming subresources have no body that a schema could describe.
        if name.is_empty() || subresource.name == "log" {
            let mut op = operation(resource_type, "connect", &gvk, NO_PARAMS, None, STATUS);
            op["responses"] = json!({"200": {"description": "OK"}});
            item.insert(http_method(verb).into(), op);
            continue;
        }
        let op = match verb {
            Verb::Get => operation(resource_type, "get", &gvk, NO_PARAMS, None, &name),
            Verb::Create => operation(
                resource_type,
                "post",
                &gvk,
                WRITE_PARAMS,
                Some(request_body(&name, &["application/json"], true)),
                &name,
            ),
            Verb::Update => operation(
                resource_type,
                "put",
                &gvk,
                WRITE_PARAMS,
                Some(request_body(&name, &["application/json"], true)),
                &name,
            ),
            Verb::Patch => operation(
                resource_type,
                "patch",
                &gvk,
                PATCH_PARAMS,
                Some(patch_body(resource_type)),
                &name,
            ),
            _ => operation(resource_type, "delete", &gvk, DELETE_PARAMS, None, STATUS),
        };
        item.insert(http_method(verb).into(), op);
    }
    item.insert("parameters".into(), path_parameters(resource_type, true));
    item
}

const fn http_method(verb: Verb) -> &'static str {
    match verb {
        Verb::Get | Verb::List | Verb::Watch => "get",
        Verb::Create => "post",
        Verb::Update => "put",
        Verb::Patch => "patch",
        Verb::Delete | Verb::DeleteCollection => "delete",
    }
}
