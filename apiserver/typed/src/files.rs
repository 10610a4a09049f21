//! The `.proto` files of the typed services, as descriptors.
//!
//! Each built-in API version has a `types.proto` and a `services.proto`. Each version of a custom
//! resource has one file with its message and its service.

use std::collections::BTreeMap;

use kontiki_registry::resource_table::Registry;
use kontiki_registry::schema::messages::MessageTable;
use prost_types::field_descriptor_proto::Type;
use prost_types::{FileDescriptorProto, MethodDescriptorProto, ServiceDescriptorProto};

use crate::builtin;
use crate::codec::object_meta;
use crate::custom::schema::{self, METADATA_NUMBER};
use crate::descriptor::{self, Count, FieldSpec, FieldType};
use crate::names;
use crate::service::{Method, Service, Services, Verb};

/// Returns the files of all built-in resource types.
pub fn built_in() -> Vec<FileDescriptorProto> {
    let services = Services::new(&Registry::builtin());
    let methods = services.iter().flat_map(|service| &service.methods);
    let kinds = methods.filter_map(|method| MessageTable::get().find_kind(&method.kind));
    let mut files = builtin::files(kinds);
    let mut service_files = BTreeMap::new();
    for service in services.iter() {
        let file = service_files
            .entry(&service.package)
            .or_insert_with(|| descriptor::file(&service.package, "services"));
        add_service(file, service);
    }
    service_files.values_mut().for_each(descriptor::add_imports);
    files.extend(service_files.into_values());
    files
}

/// Returns the name of the file of a custom resource.
pub fn custom_file_name(service: &Service) -> String {
    names::file(&service.package, &custom_file_stem(service))
}

fn custom_file_stem(service: &Service) -> String {
    names::package_segment(&service.resource_type.plural)
}

/// Returns whether the file of a custom resource defines a symbol.
pub fn custom_file_defines(service: &Service, symbol: &str) -> bool {
    let Some((package, name)) = descriptor::split_type_name(symbol) else {
        return false;
    };
    if package != service.package {
        return false;
    }
    let mut file = descriptor::file(package, "");
    add_service(&mut file, service);
    name == service.name
        || name == names::type_name(&service.resource_type.kind)
        || file.message_type.iter().any(|m| m.name() == name)
}

/// Returns the file of a custom resource, or `None` for a built-in one.
pub fn custom(service: &Service) -> Option<FileDescriptorProto> {
    let schema = service.resource_type.custom_schema.as_ref()?;
    let name = names::type_name(&service.resource_type.kind);
    let mut message = schema::derive(&service.package, &name, schema.root()).descriptor;
    let metadata = FieldSpec {
        name: "metadata",
        json_name: "metadata",
        number: METADATA_NUMBER,
        count: Count::One,
        value: FieldType::Message(builtin::full_name(object_meta())),
    };
    descriptor::add_field(&mut message, &name, metadata);
    message.field.rotate_right(1);
    let mut file = descriptor::file(&service.package, &custom_file_stem(service));
    file.message_type.push(message);
    add_service(&mut file, service);
    descriptor::add_imports(&mut file);
    Some(file)
}

/// Adds a service, and the requests and responses that contain its objects.
fn add_service(file: &mut FileDescriptorProto, service: &Service) {
    let mut methods = Vec::new();
    for method in &service.methods {
        let mut signature = Signature {
            file,
            service,
            method,
        };
        methods.push(MethodDescriptorProto {
            name: Some(method.name.clone()),
            input_type: Some(format!(".{}", signature.request())),
            output_type: Some(format!(".{}", signature.response())),
            server_streaming: matches!(method.verb, Verb::List | Verb::Watch).then_some(true),
            ..MethodDescriptorProto::default()
        });
    }
    file.service.push(ServiceDescriptorProto {
        name: Some(service.name.clone()),
        method: methods,
        options: None,
    });
}

/// Names the request and the response of a method, and defines them where necessary.
struct Signature<'a> {
    file: &'a mut FileDescriptorProto,
    service: &'a Service,
    method: &'a Method,
}

/// The fields of a message, numbered from 1.
type Fields = Vec<(&'static str, Count, FieldType)>;

fn scalar(name: &'static str, kind: Type) -> (&'static str, Count, FieldType) {
    (name, Count::One, FieldType::Scalar(kind))
}

impl Signature<'_> {
    /// Returns the full name of the message of the method's objects.
    fn object(&self) -> String {
        match MessageTable::get().find_kind(&self.method.kind) {
            Some(id) if !self.service.is_custom(self.method) => builtin::full_name(id),
            _ => format!("{}.{}", self.service.package, self.kind()),
        }
    }

    fn kind(&self) -> String {
        names::type_name(&self.service.resource_type.kind)
    }

    fn request(&mut self) -> String {
        let verb = self.method.verb;
        if !matches!(verb, Verb::Create | Verb::Update | Verb::Apply) {
            return format!("kontiki.typed.v1.{verb:?}Request");
        }
        let options = FieldType::Message("kontiki.api.v1.WriteOptions".into());
        let mut fields = vec![
            ("object", Count::One, FieldType::Message(self.object())),
            ("options", Count::One, options),
        ];
        if verb == Verb::Apply {
            fields.push(scalar("force", Type::Bool));
        }
        // A subresource that takes the whole object shares the requests of the object.
        let suffix = if self.method.kind == self.service.resource_type.gvk() {
            String::new()
        } else {
            names::type_name(&self.method.subresource)
        };
        self.define(&format!("{verb:?}{}{suffix}Request", self.kind()), fields)
    }

    fn response(&mut self) -> String {
        let object = FieldType::Message(self.object());
        let revision = scalar("revision", Type::Int64);
        let fields = match self.method.verb {
            Verb::List => vec![
                revision,
                ("items", Count::List, object),
                scalar("continue_token", Type::String),
                scalar("remaining", Type::Int64),
            ],
            Verb::Watch => vec![
                (
                    "type",
                    Count::One,
                    FieldType::Enum("kontiki.api.v1.EventType"),
                ),
                ("object", Count::One, object),
                revision,
            ],
            Verb::Delete => vec![("object", Count::One, object), scalar("gone", Type::Bool)],
            Verb::DeleteCollection => return "kontiki.api.v1.DeleteCollectionResponse".into(),
            _ if self.method.returns_nothing() => return "google.protobuf.Empty".into(),
            _ => return self.object(),
        };
        self.define(
            &format!("{}{}Response", self.method.name, self.kind()),
            fields,
        )
    }

    /// Adds a message to the file unless it is already there, and returns its full name.
    fn define(&mut self, name: &str, fields: Fields) -> String {
        let full_name = format!("{}.{name}", self.service.package);
        if self.file.message_type.iter().all(|m| m.name() != name) {
            let mut message = descriptor::message(name);
            for ((name, count, value), number) in fields.into_iter().zip(1..) {
                let spec = FieldSpec {
                    name,
                    json_name: &names::field_name(name),
                    number,
                    count,
                    value,
                };
                descriptor::add_field(&mut message, &full_name, spec);
            }
            self.file.message_type.push(message);
        }
        full_name
    }
}
