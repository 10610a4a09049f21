//! Input that Go's decoders accept or repair. Whatever is stored must be readable as protobuf,
//! because one object that is not would break every list of its kind.

use kontiki_base::object::Gvk;
use kontiki_registry::decode::{FieldValidation, decode};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::schema::{self, normalize_and_prune};
use kontiki_registry::structural::StructuralSchema;
use kontiki_registry::{protobuf, time};
use kontiki_tree::{Value, json};

fn through_protobuf(gvk: &Gvk, object: &Value) -> Value {
    let message = protobuf::encode(gvk, object).unwrap();
    protobuf::decode(&message).unwrap().1
}

#[test]
fn time_before_the_year_zero_becomes_its_start() {
    let start = "0000-01-01T00:00:00Z";
    assert_eq!(time::normalize("0000-01-01T00:00:00+01:00").unwrap(), start);
    let gvk = Gvk::from_api_version("v1", "Pod");
    let stored_earlier = json!({"status": {"startTime": "-001-12-31T23:00:00Z"}});
    let served = through_protobuf(&gvk, &stored_earlier);
    assert_eq!(served["status"]["startTime"], start);
}

fn crd_with(schema: Value) -> (Gvk, Value) {
    (
        Gvk::from_api_version("apiextensions.k8s.io/v1", "CustomResourceDefinition"),
        json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": schema}}]}}),
    )
}

#[test]
fn scalar_in_place_of_a_schema_is_dropped_or_rejected() {
    for scalar in [json!("string"), json!(5), json!(true)] {
        let (gvk, mut crd) = crd_with(json!({"items": scalar}));
        normalize_and_prune(&gvk, &mut crd).unwrap();
        assert_eq!(crd, crd_with(json!({})).1);
    }
    for value in [json!("true"), json!(5), json!([])] {
        let (gvk, mut crd) = crd_with(json!({"additionalProperties": value}));
        let error = normalize_and_prune(&gvk, &mut crd).unwrap_err();
        assert_eq!(error.to_string(), "boolean or JSON schema expected");
    }
}

#[test]
fn stored_crd_with_a_scalar_in_place_of_a_schema_is_served_as_protobuf() {
    for (field, value) in [
        ("items", json!("string")),
        ("items", json!(5)),
        ("items", json!(true)),
        ("additionalProperties", json!("true")),
        ("additionalProperties", json!([1])),
    ] {
        let (gvk, crd) = crd_with(json!({field: value, "type": "array"}));
        let served = through_protobuf(&gvk, &crd);
        let schema = &served["spec"]["versions"][0]["schema"]["openAPIV3Schema"];
        assert_eq!(schema["type"], "array");
    }
}

#[test]
fn invalid_text_in_json_is_replaced() {
    for (sent, expected) in [
        (&b"a\xe2\x82z"[..], "a\u{fffd}\u{fffd}z"),
        (br"a\ud800z", "a\u{fffd}z"),
        (br"\uDC00\ud83d\ude00\ud83d", "\u{fffd}\u{1f600}\u{fffd}"),
        (br"\\ud800", r"\ud800"),
    ] {
        let parsed = schema::json::parse(&[b"\"", sent, b"\""].concat()).unwrap();
        assert_eq!(parsed.value, expected);
    }
    assert!(schema::json::parse(b"\"\\ud8").is_err());
}

/// Go programs cut long messages at a number of bytes, and send them as they are.
#[test]
fn character_that_was_cut_in_protobuf_is_replaced() {
    let gvk = Gvk::from_api_version("v1", "Event");
    let mut message = protobuf::encode(&gvk, &json!({"message": "5 ??"})).unwrap();
    let at = message.windows(2).position(|pair| pair == b"??").unwrap();
    message[at..at + 2].copy_from_slice(&"€".as_bytes()[..2]);
    let (_, event) = protobuf::decode(&message).unwrap();
    assert_eq!(event["message"], "5 \u{fffd}\u{fffd}");
}

/// A Go client cannot decode `1.0` into an integer.
#[test]
fn whole_numbers_of_a_custom_resource_lose_their_fraction() {
    let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
    let config_maps = Registry::builtin().resource("", "v1", "configmaps");
    let widgets = ResourceType {
        group: "example.com".into(),
        kind: "Widget".into(),
        custom_schema: Some(StructuralSchema::new(&schema).into()),
        ..ResourceType::clone(&config_maps.unwrap())
    };
    let sent = r#"{"metadata":{"name":"a"},"spec":{"n":[1.0,1e3,-0.0,1.5,1e30]}}"#;
    let sent = schema::json::parse(sent.as_bytes()).unwrap().value;
    let decoded = decode(&widgets, sent, &[], FieldValidation::Strict).unwrap();
    assert_eq!(
        decoded.object["spec"]["n"].to_string(),
        "[1,1000,0,1.5,1e+30]"
    );
}

#[test]
fn time_that_go_cannot_parse_is_rejected() {
    for text in [
        "2016-12-31T23:59:60Z",
        "2026-01-01t00:00:00Z",
        "2026-01-01T00:00:00z",
        "2026-01-01 00:00:00Z",
        "2026-01-01T00:00Z",
        "20260101T000000Z",
        "2026-01-01T00:00:00+01",
        "2026-01-01T00:00:00+0100",
        "2026-01-01T00:00:00+01:00[Europe/Paris]",
    ] {
        assert_eq!(time::normalize(text), None, "{text}");
        assert_eq!(time::normalize_micro(text), None, "{text}");
    }
    for text in ["2026-01-01T00:00:00,5Z", "2025-12-31T22:30:00.5-01:30"] {
        assert_eq!(time::normalize(text).unwrap(), "2026-01-01T00:00:00Z");
    }
}
