//! Fuzzes the write path with objects that are generated from the schemas and filled with edge
//! values. Nothing may panic, decoding must be idempotent, and an object that was accepted once
//! must be accepted again.

use kontiki_registry::admission::{self, RelatedObjects, Request};
use kontiki_registry::authz::User;
use kontiki_registry::before_write::{self, CreateContext};
use kontiki_registry::decode::{FieldValidation, decode};
use kontiki_registry::delete::{DeleteDecision, DeleteOptions, decide_delete};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::schema::{self, SchemaType, normalize_and_prune};
use kontiki_registry::{printers, write_preconditions};
use kontiki_tree::{Map, Value, json};

const NOW: &str = "2026-01-01T00:00:00Z";

/// A small deterministic generator: the same seed gives the same objects.
struct Generator(u64);

impl Generator {
    fn below(&mut self, bound: u64) -> u64 {
        self.0 = self
            .0
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (self.0 >> 33) % bound
    }

    fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[usize::try_from(self.below(choices.len() as u64)).unwrap()].clone()
    }

    fn generate_value(&mut self, node: &SchemaType, depth: u32) -> Value {
        let strings = [
            "",
            "a",
            "None",
            "A_b",
            "x/y/z",
            "10.96.0.5",
            "50%",
            "-1",
            "é",
            "é-",
            "0.0.0.0",
            "ClusterIP",
            "RollingUpdate",
            "name",
        ];
        match node {
            SchemaType::Struct(name) => self.generate_struct(&name.name, depth),
            SchemaType::Map(item) => {
                let n = self.below(3);
                Value::Object(
                    (0..n)
                        .map(|_| {
                            (
                                self.pick(&strings).to_string(),
                                self.generate_value(item, depth + 1),
                            )
                        })
                        .collect(),
                )
            }
            SchemaType::List(item) => {
                let n = self.below(3);
                Value::Array(
                    (0..n)
                        .map(|_| self.generate_value(item, depth + 1))
                        .collect(),
                )
            }
            SchemaType::String => json!(self.pick(&strings)),
            SchemaType::Bytes => json!(self.pick(&["", "YQ==", "e30="])),
            SchemaType::Integer(32) => json!(self.pick(&[0, 1, -1, 80, i32::MAX, i32::MIN])),
            SchemaType::Integer(_) => json!(self.pick(&[0, 1, -1, 30, i64::MAX, i64::MIN])),
            SchemaType::Number => json!(self.pick(&[0.0, -1.5, 1e300])),
            SchemaType::Boolean => json!(self.below(2) == 0),
            SchemaType::IntOrString => self.pick(&[
                json!(0),
                json!("25%"),
                json!("http"),
                json!(-5),
                json!("200%"),
            ]),
            SchemaType::Quantity => {
                json!(self.pick(&["0", "1", "100m", "-1", "9223372036854775807Ei", "0.1n"]))
            }
            SchemaType::Time => {
                json!(self.pick(&[NOW, "9999-12-31T23:59:59Z", "0001-01-01T00:00:00Z"]))
            }
            SchemaType::MicroTime => json!("2026-01-01T00:00:00.000000Z"),
            SchemaType::Any => {
                self.pick(&[json!({}), json!({"x": [1, null]}), json!("text"), json!(7)])
            }
        }
    }

    fn generate_struct(&mut self, name: &str, depth: u32) -> Value {
        let Some(node) = schema::struct_schema(name) else {
            return json!({});
        };
        let mut object = Map::new();
        for (field, field_type) in &node.fields {
            // Fields get sparser with depth, or generating a pod would never finish.
            if self.below(u64::from(2 + depth)) == 0 {
                object.insert(
                    field.as_str().into(),
                    self.generate_value(field_type, depth + 1),
                );
            }
        }
        Value::Object(object)
    }
}

fn generate_object(resource_type: &ResourceType, generator: &mut Generator) -> Value {
    let mut obj = generator.generate_struct(&resource_type.schema_name, 0);
    obj["apiVersion"] = json!(resource_type.api_version());
    obj["kind"] = json!(resource_type.kind);
    if generator.below(4) > 0 {
        obj["metadata"]["name"] = json!("name");
        obj["metadata"]["namespace"] = json!(if resource_type.namespaced { "ns" } else { "" });
        for field in [
            "labels",
            "annotations",
            "finalizers",
            "ownerReferences",
            "generateName",
        ] {
            obj["metadata"].as_object_mut().unwrap().remove(field);
        }
    }
    obj
}

/// Runs an object through decoding, admission, create, update, printing and deletion, as a server
/// does. Returns whether the create succeeded.
fn run_lifecycle(resource_type: &ResourceType, obj: Value, other: Value) -> bool {
    let user = User {
        name: "system:node:n1".into(),
        groups: vec!["system:nodes".into()],
        ..User::default()
    };
    let ns = if resource_type.namespaced { "ns" } else { "" };
    let request = Request {
        user: &user,
        resource_type,
        subresource: None,
        namespace: ns,
        name_suffix: "abcde",
    };
    let account = json!({"metadata": {"name": "default"}});
    let related = RelatedObjects {
        namespace: Some(&account),
        service_account: Some(&account),
        allocations: admission::service::Allocations {
            taken: &admission::allocation::held_by(&other),
            service_cidrs: &[
                &other,
                &json!({"metadata": {"name": "kubernetes"}, "spec": {"cidrs": ["10.96.0.0/16", "fd00::/112"]}}),
            ],
            ..Default::default()
        },
        limit_ranges: &[&other],
        pods: &[&other],
        ..RelatedObjects::default()
    };
    let mut obj = decode(resource_type, obj, &[], FieldValidation::Warn)
        .unwrap()
        .object;
    let mut renormalized = obj.clone();
    assert_eq!(
        normalize_and_prune(&resource_type.gvk(), &mut renormalized),
        Ok(Vec::new())
    );
    assert_eq!(renormalized, obj, "decoding is idempotent");
    (resource_type.strategy.defaults)(&mut obj);
    let mut admitted = obj.clone();
    // A rejection is fine, but a panic is not.
    drop(admission::admit_create(&request, &mut admitted, &related));
    drop(admission::allocate_service(
        &request,
        &mut admitted,
        &related,
    ));
    drop(admission::validate(
        &request,
        &admitted,
        None,
        &RelatedObjects {
            namespace: Some(&other),
            ..related.clone()
        },
    ));
    drop(
        admission::quota::Charge::new(resource_type, &admitted, Some(&other))
            .apply_to(&mut other.clone()),
    );
    let ctx = CreateContext {
        uid: "u".into(),
        now: NOW,
        user: &user,
        is_by_controller: false,
        name_suffix: "abcde",
        namespace: ns,
    };
    let created = before_write::prepare_create(resource_type, &mut obj, &ctx).is_ok();
    for subresource in resource_type.subresources.iter().map(Some).chain([None]) {
        let mut new = decode(resource_type, other.clone(), &[], FieldValidation::Warn)
            .unwrap()
            .object;
        drop(before_write::prepare_update(
            resource_type,
            &mut new,
            &obj,
            subresource,
            NOW,
        ));
        drop(admission::admit_update(&request, &mut new, &obj, &related));
        drop(admission::validate(&request, &new, Some(&obj), &related));
        let _ = write_preconditions::is_no_op(&new, &obj)
            || write_preconditions::completes_deletion(&new, &obj);
    }
    for (field, read) in resource_type.strategy.selectable_fields {
        let _ = (field, read(&obj));
    }
    let _ = printers::cells(&resource_type.gvk(), &obj, 1_800_000_000);
    for grace in [None, Some(0), Some(i64::MAX), Some(i64::MIN)] {
        let options = DeleteOptions {
            grace_period_seconds: grace,
            ..DeleteOptions::default()
        };
        if let DeleteDecision::MarkAndKeep(marked) =
            decide_delete(resource_type, &obj, &options, NOW)
        {
            let _ = decide_delete(resource_type, &marked, &options, NOW);
        }
    }
    if let (Some(to_stored), Some(from_stored)) = (
        resource_type.strategy.to_stored,
        resource_type.strategy.from_stored,
    ) {
        let _ = from_stored(to_stored(obj.clone()));
    }
    if created {
        let mut unchanged = obj.clone();
        before_write::prepare_update(resource_type, &mut unchanged, &obj, None, NOW)
            .unwrap_or_else(|e| {
                panic!(
                    "{}: accepted on create, but rejected on an unchanged update: {e}\n{obj}",
                    resource_type.gvk()
                )
            });
    }
    created
}

#[test]
fn generated_objects_never_panic_and_stay_valid_once_accepted() {
    let registry = Registry::builtin();
    let mut created = 0;
    for (n, resource_type) in registry
        .resource_types()
        .filter(|r| r.is_stored())
        .enumerate()
    {
        for seed in 0..60 {
            let mut generator = Generator(seed * 1000 + n as u64 + 1);
            let obj = generate_object(resource_type, &mut generator);
            let other = generate_object(resource_type, &mut generator);
            created += u32::from(run_lifecycle(resource_type, obj, other));
        }
    }
    assert!(
        created > 300,
        "too few generated objects were valid: {created}"
    );
}

#[test]
fn decode_rejects_malformed_json_with_bad_request() {
    let registry = Registry::builtin();
    let resource_type = registry.resource("", "v1", "pods").unwrap();
    for text in [
        "null",
        "1",
        "\"x\"",
        "[]",
        "{}",
        "{\"kind\":1}",
        "{\"apiVersion\":[]}",
        "{\"metadata\":[]}",
        "{\"spec\":null}",
        "{\"spec\":{\"containers\":{}}}",
    ] {
        let value: Value = serde_json::from_str(text).unwrap();
        let decoded = decode(&resource_type, value, &[], FieldValidation::Strict);
        assert_eq!(
            decoded.is_ok(),
            ["{}", "{\"spec\":null}"].contains(&text),
            "{text}: {decoded:?}"
        );
        if let Err(e) = decoded {
            assert_eq!(e.http_code, 400, "{text}");
        }
    }
}
