//! Decodes stored protobuf. etcd keeps an object in the API version in which it was last written,
//! so a cluster that has been upgraded can hold versions that no API server serves any more.

use kontiki_base::object::Gvk;
use kontiki_registry::json::{at_mut, list_mut};
use kontiki_registry::protobuf::{DecodeError, MAGIC, decode_message};
use kontiki_registry::resource_type::ResourceType;
use kontiki_tree::{Value, json};
use prost::Message;

use super::versions::{DecodeResult, UnsupportedVersion, is_convertible};

/// `runtime.Unknown`, the envelope of a stored object.
#[derive(Message)]
struct Envelope {
    #[prost(message, required, tag = "1")]
    type_meta: TypeMeta,
    #[prost(bytes, tag = "2")]
    raw: Vec<u8>,
}

#[derive(Message)]
struct TypeMeta {
    #[prost(string, tag = "1")]
    api_version: String,
    #[prost(string, tag = "2")]
    kind: String,
}

/// Returns the object with the `apiVersion` that it was stored in. `stored` starts with [`MAGIC`].
pub(super) fn decode(resource_type: &ResourceType, stored: &[u8]) -> DecodeResult {
    let Envelope { type_meta, raw } = Envelope::decode(&stored[MAGIC.len()..])?;
    let TypeMeta { api_version, kind } = type_meta;
    if kind != resource_type.kind {
        return Err(format!("the value is of kind {kind:?}, not {}", resource_type.kind).into());
    }
    if !is_convertible(resource_type, &api_version) {
        return Err(UnsupportedVersion::new(resource_type, &api_version).into());
    }
    let (group, version) = api_version.split_once('/').unwrap_or(("", &api_version));
    let stored_gvk = Gvk {
        group: group.into(),
        version: version.into(),
        kind: kind.clone(),
    };
    let mut object = match decode_message(&stored_gvk, &raw) {
        // A convertible version without a message table has the field numbers of today's version.
        Err(DecodeError::UnknownKind(_)) => decode_message(&resource_type.gvk(), &raw)?,
        decoded => decoded?,
    };
    if kind == "Ingress" && version == "v1beta1" {
        convert_backends(&mut object, BetaIngress::decode(&raw[..])?.spec);
    }
    object["apiVersion"] = json!(api_version);
    object["kind"] = json!(kind);
    Ok(object)
}

/// The way to the backends of a `v1beta1` Ingress, which are its only fields that `v1` lacks.
#[derive(Message)]
struct BetaIngress {
    #[prost(message, required, tag = "2")]
    spec: BetaSpec,
}

#[derive(Message)]
struct BetaSpec {
    #[prost(message, required, tag = "1")]
    backend: BetaBackend,
    #[prost(message, repeated, tag = "3")]
    rules: Vec<BetaRule>,
}

#[derive(Message)]
struct BetaRule {
    #[prost(message, required, tag = "2")]
    value: BetaRuleValue,
}

#[derive(Message)]
struct BetaRuleValue {
    #[prost(message, required, tag = "1")]
    http: BetaHttp,
}

#[derive(Message)]
struct BetaHttp {
    #[prost(message, repeated, tag = "1")]
    paths: Vec<BetaPath>,
}

#[derive(Message)]
struct BetaPath {
    #[prost(message, required, tag = "2")]
    backend: BetaBackend,
}

#[derive(Message)]
struct BetaBackend {
    #[prost(string, tag = "1")]
    service_name: String,
    #[prost(message, required, tag = "2")]
    service_port: IntOrString,
}

#[derive(Message)]
struct IntOrString {
    #[prost(int32, tag = "2")]
    number: i32,
    #[prost(string, tag = "3")]
    name: String,
}

/// Sets the backends of an Ingress that was decoded as `v1` from those of `beta`.
fn convert_backends(ingress: &mut Value, beta: BetaSpec) {
    let convert = |backend: &mut Value, beta: BetaBackend| {
        let IntOrString { number, name } = beta.service_port;
        let port = if name.is_empty() {
            json!({ "number": number })
        } else {
            json!({ "name": name })
        };
        if !beta.service_name.is_empty() {
            *backend = json!({"service": {"name": beta.service_name, "port": port}});
        }
    };
    if let Some(backend) = at_mut(ingress, &["spec", "defaultBackend"]) {
        convert(backend, beta.backend);
    }
    let rules = list_mut(ingress, &["spec", "rules"]);
    for (rule, beta) in rules.iter_mut().zip(beta.rules) {
        let paths = list_mut(rule, &["http", "paths"]);
        for (path, beta) in paths.iter_mut().zip(beta.value.http.paths) {
            convert(&mut path["backend"], beta.backend);
            if path["pathType"].is_null() {
                path["pathType"] = json!("ImplementationSpecific");
            }
        }
    }
}
