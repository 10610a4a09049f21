//! Tests that the controllers, the scheduler and node agents can deserialize every object that the
//! API server's decoder accepts. The objects are generated from the schemas, so a field that a new
//! Kubernetes version adds is covered without a change here.

use k8s_openapi::api::core::v1::{ConfigMap, Secret};
use k8s_openapi::api::node::v1::RuntimeClass;
use kontiki_base::object::Gvk;
use kontiki_control::cluster_state::Change;
use kontiki_control::{ClusterState, Kind, decode};
use kontiki_registry::schema::{self, SchemaType, StructSchema};
use kontiki_tree::{Value, json};

/// The value used for every scalar of a generated object. All structs are present, and every list
/// and map has one element.
#[derive(Clone, Copy, Debug)]
enum Scalars {
    /// Null: the decoder drops the field, or stores a zero value inside a list or map.
    Null,
    Zero,
    Smallest,
    Largest,
}

fn generate(node: &SchemaType, scalars: Scalars) -> Value {
    let [zero, smallest, largest] = match node {
        SchemaType::Struct(name) => {
            return name
                .schema()
                .map_or(Value::Null, |fields| generate_struct(fields, scalars));
        }
        SchemaType::List(item) => return json!([generate(item, scalars)]),
        SchemaType::Map(item) => return json!({ "key": generate(item, scalars) }),
        SchemaType::String => [json!(""), json!("\0"), json!("text")],
        SchemaType::Bytes => [json!(""), json!("AA=="), json!("////\r\n////")],
        SchemaType::Integer(64) => [json!(0), json!(i64::MIN), json!(i64::MAX)],
        SchemaType::Integer(_) => [json!(0), json!(i32::MIN), json!(i32::MAX)],
        SchemaType::Number => [json!(0), json!(f64::MIN), json!(f64::MAX)],
        SchemaType::Boolean => [json!(false), json!(false), json!(true)],
        SchemaType::IntOrString => [json!(""), json!(i32::MIN), json!(i32::MAX)],
        SchemaType::Quantity => [json!(0), json!("-1n"), json!("8Ei")],
        SchemaType::Time | SchemaType::MicroTime => [
            json!("0000-01-01T00:00:00Z"),
            json!("0000-01-01T00:00:00+01:00"),
            json!("9999-12-31T23:59:59Z"),
        ],
        SchemaType::Any => [json!({}), json!([null]), json!({ "kind": 1 })],
    };
    match scalars {
        Scalars::Null => Value::Null,
        Scalars::Zero => zero,
        Scalars::Smallest => smallest,
        Scalars::Largest => largest,
    }
}

fn generate_struct(schema: &StructSchema, scalars: Scalars) -> Value {
    schema
        .fields
        .iter()
        .map(|(name, node)| (name.clone(), generate(node, scalars)))
        .collect()
}

/// Generates objects of a kind as the API server would store them if they passed validation.
fn stored_objects(kind: Kind) -> impl Iterator<Item = (Scalars, Vec<u8>)> {
    let gvk = Gvk::from_api_version(&kind.api_version(), kind.name());
    [
        Scalars::Null,
        Scalars::Zero,
        Scalars::Smallest,
        Scalars::Largest,
    ]
    .into_iter()
    .map(move |scalars| {
        let mut object = generate_struct(schema::schema_of(&gvk).unwrap(), scalars);
        object["apiVersion"] = json!(kind.api_version());
        object["kind"] = json!(kind.name());
        schema::normalize_and_prune(&gvk, &mut object)
            .unwrap_or_else(|error| panic!("{kind}, {scalars:?}: {error}"));
        (scalars, serde_json::to_vec(&object).unwrap())
    })
}

#[test]
fn controllers_can_read_every_object_that_the_decoder_accepts() {
    let mut unreadable = Vec::new();
    for kind in Kind::watched() {
        for (scalars, json) in stored_objects(kind) {
            let applied = ClusterState::default().apply(kind, Change::Upsert(&json));
            unreadable.extend(applied.err().map(|error| format!("{scalars:?}: {error}")));
        }
    }
    assert!(unreadable.is_empty(), "{unreadable:#?}");
}

#[test]
fn node_agents_can_read_the_kinds_that_no_controller_watches() {
    fn check<T: serde::de::DeserializeOwned>(kind: Kind) {
        for (scalars, json) in stored_objects(kind) {
            decode::from_slice::<T>(&json)
                .unwrap_or_else(|error| panic!("{kind}, {scalars:?}: {error}"));
        }
    }
    check::<Secret>(Kind::Secret);
    check::<ConfigMap>(Kind::ConfigMap);
    check::<RuntimeClass>(Kind::RuntimeClass);
}
