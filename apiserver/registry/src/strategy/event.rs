//! Strategies and validation for Events, in the core group and in `events.k8s.io`.

use kontiki_tree::Value;

use super::{DEFAULT_STRATEGY, DefaultGcPolicy, SelectableField, Strategy, conversion};
use crate::field::{Errors, Path};
use crate::json::{is_semantically_empty, str_at};
use crate::validation::field_value::FieldValue;
use crate::validation::names::{self, NameRule};

/// How long an Event stays in the store.
const TTL_SECONDS: u32 = 3600;

/// The fields that only the core API can write, with their names there.
const DEPRECATED_FIELDS: [(&str, &str); 4] = [
    ("deprecatedFirstTimestamp", "firstTimestamp"),
    ("deprecatedLastTimestamp", "lastTimestamp"),
    ("deprecatedCount", "count"),
    ("deprecatedSource", "source"),
];

/// The strategy for core/v1 Events.
pub const CORE_V1: Strategy = Strategy {
    // Recorders derive the name from that of the object, such as the ClusterRole `system:node`.
    name_rule: NameRule::PathSegment,
    validate: validate_core_event,
    allow_create_on_update: true,
    default_gc_policy: DefaultGcPolicy::Unsupported,
    ttl_seconds: Some(TTL_SECONDS),
    selectable_fields: CORE_V1_SELECTABLE_FIELDS,
    ..DEFAULT_STRATEGY
};

/// The strategy for `events.k8s.io/v1` Events, which are stored as core Events.
pub const EVENTS_V1: Strategy = Strategy {
    name_rule: NameRule::Subdomain,
    validate: validate_v1_event,
    validate_create: validate_v1_event_create,
    validate_update: validate_v1_event_update,
    selectable_fields: EVENTS_V1_SELECTABLE_FIELDS,
    to_stored: Some(conversion::event_to_core),
    from_stored: Some(conversion::event_from_core),
    ..CORE_V1
};

macro_rules! object_fields {
    ($of:literal, $($field:literal),*) => {
        [$((
            concat!($of, ".", $field),
            (|e: &Value| str_at(e, &[$of, $field]).into()) as fn(&Value) -> String
        )),*]
    };
}

const INVOLVED_OBJECT_FIELDS: [SelectableField; 7] = object_fields!(
    "involvedObject",
    "kind",
    "namespace",
    "name",
    "uid",
    "apiVersion",
    "resourceVersion",
    "fieldPath"
);
const REGARDING_FIELDS: [SelectableField; 7] = object_fields!(
    "regarding",
    "kind",
    "namespace",
    "name",
    "uid",
    "apiVersion",
    "resourceVersion",
    "fieldPath"
);

const CORE_V1_SELECTABLE_FIELDS: &[SelectableField] = &{
    let [a, b, c, d, e, f, g] = INVOLVED_OBJECT_FIELDS;
    [
        a,
        b,
        c,
        d,
        e,
        f,
        g,
        ("reason", |e| str_at(e, &["reason"]).into()),
        ("reportingComponent", |e| {
            str_at(e, &["reportingComponent"]).into()
        }),
        ("source", source_component),
        ("type", |e| str_at(e, &["type"]).into()),
    ]
};

const EVENTS_V1_SELECTABLE_FIELDS: &[SelectableField] = &{
    let [a, b, c, d, e, f, g] = REGARDING_FIELDS;
    [
        a,
        b,
        c,
        d,
        e,
        f,
        g,
        ("reason", |e| str_at(e, &["reason"]).into()),
        ("reportingController", |e| {
            str_at(e, &["reportingController"]).into()
        }),
        ("type", |e| str_at(e, &["type"]).into()),
    ]
};

fn source_component(event: &Value) -> String {
    let [component, reporting] = [
        str_at(event, &["source", "component"]),
        str_at(event, &["reportingComponent"]),
    ];
    if component.is_empty() {
        reporting.into()
    } else {
        component.into()
    }
}

/// Validates that an Event is in the namespace of its object. Events about cluster-scoped objects
/// belong in `default` or `kube-system`.
fn validate_event_namespace(event: &Value, object_field: &str, errors: &mut Errors) {
    let namespace = str_at(event, &["metadata", "namespace"]);
    let object_namespace = str_at(event, &[object_field, "namespace"]);
    let path = Path::new(object_field).child("namespace");
    let is_match = if object_namespace.is_empty() {
        ["default", "kube-system"].contains(&namespace)
    } else {
        // Only events of the original API, which lack `eventTime`, must be next to their object.
        object_namespace == namespace || !event["eventTime"].is_null()
    };
    if !is_match {
        errors.invalid(&path, object_namespace, "does not match event.namespace");
    }
}

/// Validates the fields that an Event with an `eventTime` needs. The two APIs have different names
/// for `controller` and `note`.
fn validate_report(event: &Value, controller: &str, note: &str, errors: &mut Errors) {
    FieldValue::from_field(event, controller).check_format(errors, names::qualified_name);
    for field in [controller, "reportingInstance", "action", "reason"] {
        FieldValue::from_field(event, field).check_required(errors);
    }
    for (field, max) in [
        ("reportingInstance", 128),
        ("action", 128),
        ("reason", 128),
        (note, 1024),
    ] {
        if str_at(event, &[field]).len() > max {
            errors.invalid(
                &Path::new(field),
                "",
                format!("can have at most {max} characters"),
            );
        }
    }
}

fn validate_core_event(event: &Value, errors: &mut Errors) {
    validate_event_namespace(event, "involvedObject", errors);
    if !event["eventTime"].is_null() {
        validate_report(event, "reportingComponent", "message", errors);
    }
}

fn validate_v1_event(event: &Value, errors: &mut Errors) {
    validate_event_namespace(event, "regarding", errors);
    let series = FieldValue::from_field(event, "series");
    if series.is_set() {
        if series.get("count").int() < Some(2) {
            errors.invalid(&series.path.child("count"), "", "must be at least 2");
        }
        series.get("lastObservedTime").check_required(errors);
    }
}

fn validate_v1_event_create(event: &Value, errors: &mut Errors) {
    if event["eventTime"].is_null() {
        errors.required(&Path::new("eventTime"), "");
    }
    validate_report(event, "reportingController", "note", errors);
    for (field, core_field) in DEPRECATED_FIELDS {
        if !is_semantically_empty(&event[field]) {
            errors.invalid(
                &Path::new(core_field),
                "",
                format!("{field} must not be set"),
            );
        }
    }
    let event_type = str_at(event, &["type"]);
    if !["Normal", "Warning"].contains(&event_type) {
        errors.invalid(
            &Path::new("type"),
            "",
            format!("has invalid value: {event_type}"),
        );
    }
}

fn validate_v1_event_update(new: &Value, old: &Value, errors: &mut Errors) {
    for (field, core_field) in DEPRECATED_FIELDS {
        errors.immutable(&Path::new(core_field), &new[field], &old[field]);
    }
    for field in [
        "regarding",
        "related",
        "reason",
        "action",
        "note",
        "type",
        "eventTime",
        "reportingController",
        "reportingInstance",
    ] {
        errors.immutable(&Path::new(field), &new[field], &old[field]);
    }
}
