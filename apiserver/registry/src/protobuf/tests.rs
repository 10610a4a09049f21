//! Tests the protobuf codec against golden bytes from Kubernetes 1.36, with round trips of random
//! objects, and with garbage input.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_tree::{Map, Value, json};
use proptest::prelude::*;

use super::*;
use crate::schema::messages::{
    Cardinality, Field, FieldKind, JsonShape, Message, MessageId, MessageTable,
};

/// Removes the parts of Go's JSON that carry no information: nulls, empty objects and empty lists.
/// Also removes the `apiVersion` and `kind` of embedded objects, which protobuf does not carry.
fn strip_insignificant(value: &mut Value, is_root: bool) {
    match value {
        Value::Object(map) => {
            if !is_root
                && map.contains_key("apiVersion")
                && map
                    .get("kind")
                    .is_some_and(|k| k == "PersistentVolumeClaim")
            {
                map.remove("apiVersion");
                map.remove("kind");
            }
            map.values_mut().for_each(|v| strip_insignificant(v, false));
            map.retain(|_, v| {
                !v.is_null()
                    && v.as_object().is_none_or(|m| !m.is_empty())
                    && v.as_array().is_none_or(|l| !l.is_empty())
            });
        }
        Value::Array(list) => list.iter_mut().for_each(|v| strip_insignificant(v, false)),
        _ => {}
    }
}

fn golden_cases() -> Vec<Value> {
    include_str!("../../tests/golden/kinds.jsonl")
        .lines()
        .map(|l| serde_json::from_str(l).unwrap())
        .collect()
}

#[test]
fn golden_bytes_decode_to_upstream_json() {
    for case in golden_cases() {
        let bytes = STANDARD.decode(case["protobuf"].as_str().unwrap()).unwrap();
        let (gvk, mut got) = decode(&bytes).unwrap_or_else(|e| panic!("{e}: {}", case["in"]));
        let mut want = case["defaulted"].clone();
        assert_eq!(gvk.kind, want["kind"].as_str().unwrap());
        strip_insignificant(&mut got, true);
        strip_insignificant(&mut want, true);
        assert_eq!(got, want);
    }
}

#[test]
fn golden_json_encodes_to_upstream_bytes() {
    for case in golden_cases() {
        let want = STANDARD.decode(case["protobuf"].as_str().unwrap()).unwrap();
        let object = &case["defaulted"];
        let gvk = Gvk::from_api_version(
            object["apiVersion"].as_str().unwrap(),
            object["kind"].as_str().unwrap(),
        );
        let got = encode(&gvk, object).unwrap_or_else(|e| panic!("{e}: {object}"));
        let id = MessageTable::get().find_kind(&gvk).unwrap();
        let from_text = encode_text(id, object.to_string().as_bytes()).unwrap();
        assert!(encode_envelope(&gvk, &from_text) == got, "{object}");
        if gvk.kind == "ControllerRevision" {
            // Its `data` is raw JSON that keeps the client's whitespace, so the bytes can differ.
            assert_eq!(decode(&got).unwrap(), decode(&want).unwrap());
            continue;
        }
        assert!(
            got == want,
            "{object}\n got {}\nwant {}",
            got.escape_ascii(),
            want.escape_ascii()
        );
    }
}

/// Compares request bodies recorded from kubectl 1.32 with the JSON that it prints for the same
/// command.
#[test]
fn kubectl_bodies_decode_to_its_printed_json() {
    let mut seen = 0;
    for line in include_str!("../../tests/golden/kubectl.jsonl").lines() {
        let case: Value = serde_json::from_str(line).unwrap();
        let bytes = STANDARD.decode(case["body"].as_str().unwrap()).unwrap();
        let (gvk, mut got) = decode(&bytes).unwrap_or_else(|e| panic!("{e}: {}", case["command"]));
        assert!(
            is_enveloped(&bytes) && encode(&gvk, &got).unwrap() == bytes,
            "{}",
            case["command"]
        );
        seen += 1;
        if case["json"].is_null() {
            continue;
        }
        let mut want = case["json"].clone();
        // kubectl prints the namespace, but sends it only in the request path.
        for value in [&mut got, &mut want] {
            if let Some(metadata) = value["metadata"].as_object_mut() {
                metadata.remove("namespace");
            }
            strip_insignificant(value, true);
        }
        assert_eq!(got, want, "{}", case["command"]);
    }
    assert_eq!(seen, 17);
}

#[test]
fn zero_in_pointer_field_survives_round_trip() {
    let gvk = Gvk::from_api_version("apps/v1", "Deployment");
    let object = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": "d" },
        "spec": { "replicas": 0, "template": {} },
    });
    let (_, decoded) = decode(&encode(&gvk, &object).unwrap()).unwrap();
    assert_eq!(decoded["spec"]["replicas"], 0);
    assert_eq!(decoded["spec"].get("minReadySeconds"), None);
    assert_eq!(decoded.get("status"), None);
    assert_eq!(decoded["metadata"], json!({"name": "d"}));
}

#[test]
fn options_decode_in_any_group() {
    let gvk = Gvk::from_api_version("policy/v1", "DeleteOptions");
    let object = json!({
        "apiVersion": "policy/v1",
        "kind": "DeleteOptions",
        "gracePeriodSeconds": 0,
        "preconditions": { "uid": "u" },
    });
    assert_eq!(
        decode(&encode(&gvk, &object).unwrap()).unwrap(),
        (gvk, object)
    );
}

#[test]
fn schema_unions_keep_their_form() {
    let gvk = Gvk::from_api_version("apiextensions.k8s.io/v1", "JSONSchemaProps");
    let schema = json!({
        "type": "object",
        "additionalProperties": false,
        "properties": {
            "a": { "items": { "type": "string" }, "default": [1, null] },
            "b": { "additionalProperties": { "x-kubernetes-int-or-string": true } },
        },
        "items": [{ "type": "string" }],
        "x-kubernetes-preserve-unknown-fields": false,
    });
    let bytes = encode_message(&gvk, &schema).unwrap();
    assert_eq!(decode_message(&gvk, &bytes).unwrap(), schema);
}

#[test]
fn errors_name_the_field() {
    let gvk = Gvk::from_api_version("v1", "Pod");
    let bad = json!({"spec": {"containers": [{"name": 7}]}});
    assert_eq!(
        encode(&gvk, &bad).unwrap_err().to_string(),
        "spec.containers.name: invalid type: integer `7`, expected a string"
    );
    assert_eq!(decode(b"nope"), Err(DecodeError::MissingMagic));
    let unknown = Gvk::from_api_version("v1", "Nope");
    assert_eq!(
        encode(&unknown, &json!({})),
        Err(EncodeError::UnknownKind(unknown.clone()))
    );
    assert_eq!(
        decode(&encode_envelope(&unknown, b"")),
        Err(DecodeError::UnknownKind(unknown))
    );
}

#[test]
fn depth_and_size_are_bounded() {
    // `JSONSchemaProps` is recursive through its field `not`.
    let gvk = Gvk::from_api_version("apiextensions.k8s.io/v1", "JSONSchemaProps");
    let nested =
        |key, depth| (1..depth).fold(json!({}), |inner, _| Value::from_iter([(key, inner)]));
    encode_message(&gvk, &nested("not", 2 * limits::MAX_BODY_DEPTH)).unwrap_err();
    // Whatever is stored must be served, although each of these levels takes two messages.
    encode_message(&gvk, &nested("items", limits::MAX_OBJECT_DEPTH)).unwrap();
    let not = MessageTable::get()
        .message(MessageTable::get().find_kind(&gvk).unwrap())
        .fields
        .iter()
        .find(|f| f.json_name == "not")
        .unwrap()
        .number;
    let mut bytes = Vec::new();
    for _ in 0..5_000 {
        let mut outer = Vec::new();
        for part in [u64::from(not) << 3 | 2, bytes.len() as u64] {
            let mut n = part;
            while n >= 0x80 {
                outer.push(n as u8 | 0x80);
                n >>= 7;
            }
            outer.push(n as u8);
        }
        outer.extend_from_slice(&bytes);
        bytes = outer;
    }
    assert_eq!(decode_message(&gvk, &bytes), Err(DecodeError::TooDeep));
    // Each pair of bytes encodes one empty container.
    let many = [0x12, 0x00].repeat(1 << 20);
    let spec = Gvk::from_api_version("v1", "PodSpec");
    assert_eq!(
        decode_message(&spec, &many),
        Err(DecodeError::TooManyValues)
    );
}

/// Generates random message values in canonical form, which is the form that decoding returns.
struct MessageGenerator<'a> {
    random: &'a mut dyn Iterator<Item = u64>,
    table: &'static MessageTable,
}

impl MessageGenerator<'_> {
    fn next_random(&mut self) -> u64 {
        self.random.next().unwrap_or(0)
    }

    fn message(&mut self, id: MessageId, depth: u32) -> Value {
        let message = self.table.message(id);
        match message.shape {
            JsonShape::Object => {
                let mut out = Map::new();
                self.fields(message, depth, &mut out);
                Value::Object(out)
            }
            JsonShape::Time => json!(crate::time::format(
                1 + (self.next_random() % 4_000_000_000) as i64
            )),
            JsonShape::MicroTime => json!(crate::time::format_micro(
                1 + (self.next_random() % 4_000_000_000) as i64,
                123_456_000
            )),
            JsonShape::Duration => json!(kontiki_machinery::duration::format(
                self.next_random() as i64
            )),
            JsonShape::Quantity => json!(format!("{}m", self.next_random() % 1000 + 1)),
            JsonShape::IntOrString => {
                if self.next_random().is_multiple_of(2) {
                    json!(1 + (self.next_random() % 100) as i32)
                } else {
                    json!("25%")
                }
            }
            JsonShape::RawJson => json!({"f:a": {}, "n": self.next_random() % 9}),
            JsonShape::List => json!(["x", "y"]),
            JsonShape::SchemaOrBool => json!(self.next_random().is_multiple_of(2)),
            JsonShape::SchemaOrArray => json!([{"type": "string"}]),
            JsonShape::SchemaOrStrings => json!(["p"]),
        }
    }

    fn fields(&mut self, message: &'static Message, depth: u32, out: &mut Map) {
        for field in &message.fields {
            if let (true, FieldKind::Msg(id)) = (field.is_inline, field.kind) {
                self.fields(self.table.message(id), depth + 1, out);
                continue;
            }
            let shape = match field.kind {
                FieldKind::Msg(id) => Some(self.table.message(id).shape),
                _ => None,
            };
            // Fields that Go prints even when zero must be present. The others are present at
            // random, less often at greater depth.
            let is_always_printed = match (field.cardinality, shape) {
                (Cardinality::Singular, None) => {
                    field.keep_zero && !field.is_pointer && field.kind != FieldKind::Bytes
                }
                (Cardinality::Singular, Some(shape)) => {
                    !field.is_pointer && shape == JsonShape::Object
                }
                (Cardinality::Repeated, _) => field.keep_zero,
                (Cardinality::Map, _) => false,
            };
            let value_shape = !field.is_pointer
                && matches!(
                    shape,
                    Some(JsonShape::IntOrString | JsonShape::Duration | JsonShape::Quantity)
                );
            let always =
                is_always_printed || (value_shape && field.cardinality == Cardinality::Singular);
            if !always
                && (depth > 2 || !self.next_random().is_multiple_of(u64::from(3 + depth * 2)))
            {
                continue;
            }
            if let Some(value) = self.field(field, depth) {
                out.insert(field.json_name.into(), value);
            }
        }
    }

    fn field(&mut self, field: &'static Field, depth: u32) -> Option<Value> {
        let first = self.single(field, depth)?;
        Some(match field.cardinality {
            Cardinality::Singular => first,
            Cardinality::Repeated => {
                let second = self.single(field, depth)?;
                json!([first, second])
            }
            Cardinality::Map => json!({"k": first}),
        })
    }

    fn single(&mut self, field: &'static Field, depth: u32) -> Option<Value> {
        let may_be_zero =
            field.is_pointer || field.keep_zero || field.cardinality != Cardinality::Singular;
        let n = if may_be_zero {
            self.next_random() % 3
        } else {
            1 + self.next_random() % 3
        };
        Some(match field.kind {
            FieldKind::Str => json!("é".repeat(n as usize)),
            FieldKind::Bool => json!(n != 0),
            FieldKind::I32 => json!(-(n as i32)),
            FieldKind::I64 => json!(-(n as i64) << 40),
            // A whole number is decoded as an integer.
            FieldKind::F64 if n == 0 => json!(0),
            FieldKind::F64 => json!(n as f64 + 0.5),
            FieldKind::Bytes => json!(STANDARD.encode([0, 255, 7].repeat(n as usize + 1))),
            FieldKind::Msg(id) => {
                let value = self.message(id, depth + 1);
                let empty = value.as_object().is_some_and(Map::is_empty);
                if empty && !may_be_zero {
                    return None;
                }
                value
            }
        })
    }
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 16,
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    /// decode(encode(x)) == x for every message of the table.
    #[test]
    fn every_message_round_trips(seed in proptest::collection::vec(any::<u64>(), 1..400)) {
        let table = MessageTable::get();
        let mut random = seed
            .iter()
            .copied()
            .cycle()
            .enumerate()
            .map(|(i, w)| w.rotate_left(i as u32).wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 7);
        for (id, message) in table
            .iter()
            .filter(|(_, m)| m.shape == JsonShape::Object)
        {
            let object = MessageGenerator {
                random: &mut random,
                table,
            }
            .message(id, 0);
            let bytes = encode_text(id, &object.to_json()).unwrap();
            prop_assert_eq!(
                decode::decode_message(id, &bytes).unwrap(),
                object,
                "{}.{}",
                message.package,
                message.name
            );
        }
    }

    /// Decoding never panics on random bytes, or on a valid body with one byte changed.
    #[test]
    fn decoding_garbage_never_panics(
        noise in proptest::collection::vec(any::<u8>(), 0..300),
        at in any::<usize>(),
        byte in any::<u8>(),
        pick in any::<usize>()
    ) {
        let kinds = ["Pod", "ConfigMap", "Status", "Event"];
        for kind in kinds {
            let _ = decode_message(&Gvk::from_api_version("v1", kind), &noise);
        }
        let mut enveloped = MAGIC.to_vec();
        enveloped.extend_from_slice(&noise);
        let _ = decode(&enveloped);
        let all = golden_cases();
        let mut valid = STANDARD
            .decode(all[pick % all.len()]["protobuf"].as_str().unwrap())
            .unwrap();
        let at = at % valid.len();
        valid[at] = byte;
        let _ = decode(&valid);
        let _ = decode(&valid[..at]);
    }
}
