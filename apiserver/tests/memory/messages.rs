//! Requests for the untyped gRPC methods, built from their descriptors with every list, selector
//! and byte string as long as it may be.

use kontiki_base::limits;
use kontiki_registry::resource_type::ResourceType;
use prost::Message as _;
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;

use crate::client::Request;

/// Returns a label selector of about this length that selects everything.
pub(crate) fn long_selector(bytes: usize) -> String {
    let values = Vec::from_iter((0..bytes / 5).map(|n| format!("{n:x}")));
    format!("a notin ({})", values.join(","))
}

pub(crate) fn long_mask() -> String {
    let paths = (0..limits::MAX_FIELD_MASK_BYTES / 22).map(|n| format!(",metadata.labels.k{n:x}"));
    "spec".to_owned() + &String::from_iter(paths)
}

pub(crate) fn reflection() -> Request {
    let symbol = MessageRequest::FileContainingSymbol("kontiki.apps.v1.Deployments".into());
    let message = ServerReflectionRequest {
        host: String::new(),
        message_request: Some(symbol),
    };
    Request::grpc((
        "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo".into(),
        message.encode_to_vec(),
    ))
}

struct Filler<'a> {
    resource_type: &'a ResourceType,
    /// Where watches and the history start.
    revision: i64,
    time_ms: i64,
    divisor: usize,
    /// If set, the lists at this depth have that many empty entries instead.
    excess: Option<(usize, usize)>,
}

impl Filler<'_> {
    fn message(&self, descriptor: &MessageDescriptor, depth: usize) -> DynamicMessage {
        let mut message = DynamicMessage::new(descriptor.clone());
        for field in descriptor.fields() {
            let value = if field.is_list() {
                Some(Value::List(self.list(&field, depth)))
            } else {
                self.value(&field, depth)
            };
            value
                .into_iter()
                .for_each(|value| message.set_field(&field, value));
        }
        message
    }

    fn list(&self, field: &FieldDescriptor, depth: usize) -> Vec<Value> {
        let empty = Value::default_value(&field.kind());
        let count = match (self.excess, field.name()) {
            (Some((at, count)), _) if at == depth => return vec![empty; count],
            (Some(_), _) | (None, "fields") => 1,
            (None, "writes") => limits::MAX_TRANSACT_OBJECTS,
            (None, _) => limits::MAX_WATCH_SELECTIONS,
        };
        vec![self.value(field, depth).unwrap_or(empty); count]
    }

    fn value(&self, field: &FieldDescriptor, depth: usize) -> Option<Value> {
        let text = |text: &str| Value::String(text.into());
        Some(match (field.kind(), field.name()) {
            (Kind::Message(nested), _) => Value::Message(self.message(&nested, depth + 1)),
            (Kind::Bytes, _) if self.excess.is_none() => {
                Value::Bytes(vec![b' '; 3_000_000 / self.divisor].into())
            }
            (Kind::String, "group") => text(&self.resource_type.group),
            (Kind::String, "resource") => text(&self.resource_type.plural),
            (Kind::String, "namespace") => text("default"),
            (Kind::String, "pod") => text("sample"),
            (Kind::String, "name") if depth > 0 => text("sample"),
            (Kind::String, "label_selector") => text(&long_selector(40_000 / self.divisor)),
            (Kind::String, "fields") => text(&long_mask()),
            (Kind::Int64, "after_revision") => Value::I64(self.revision),
            (Kind::Int64, "time_ms") => Value::I64(self.time_ms),
            (Kind::Bool, "dry_run" | "routine") => Value::Bool(true),
            _ => return None,
        })
    }
}

pub(crate) fn all(
    resource_type: &ResourceType,
    revision: i64,
    time_ms: i64,
    divisor: usize,
) -> Vec<Request> {
    let allowed = limits::MAX_GRPC_REQUEST_FIELDS - 100;
    let variants = [
        None,
        Some((0, allowed)),
        Some((1, allowed)),
        Some((1, 1_000_000 / divisor)),
    ];
    let services = kontiki_proto::pool()
        .services()
        .filter(|s| s.package_name() == "kontiki.api.v1");
    let mut requests = Vec::new();
    for method in services.flat_map(|service| Vec::from_iter(service.methods())) {
        let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
        for excess in variants {
            let filler = Filler {
                resource_type,
                revision,
                time_ms,
                divisor,
                excess,
            };
            let message = filler.message(&method.input(), 0).encode_to_vec();
            let is_read = ["Get", "List", "Watch"]
                .iter()
                .any(|verb| method.name().starts_with(verb));
            let request = Request::grpc((path.clone(), message))
                .noted(&format!("all fields, excess {excess:?}"));
            requests.push(Request {
                may_fail: !is_read || excess.is_some(),
                ..request
            });
        }
    }
    requests.dedup_by(|a, b| a.path == b.path && a.body == b.body);
    requests
}
