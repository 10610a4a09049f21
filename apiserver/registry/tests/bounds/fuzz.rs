//! Fuzzes the parsers of request bodies and selectors. None may panic or allocate out of proportion
//! to its input.

use std::sync::{Arc, LazyLock};

use base64::Engine as _;
use kontiki_base::object::Gvk;
use kontiki_base::{limits, yaml};
use kontiki_registry::patch::{self, Operation};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::schema;
use kontiki_registry::selector::{FieldSelector, LabelSelector};
use kontiki_registry::{json, protobuf};
use kontiki_tree::{Value, json};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::{Index, select};
use proptest::test_runner::RngSeed;

use crate::scaling::NOW;

/// Protobuf request bodies recorded from kubectl.
static PROTOBUF_BODIES: LazyLock<Vec<Vec<u8>>> = LazyLock::new(|| {
    let body = |line: &str| {
        let case: Value = serde_json::from_str(line).unwrap();
        base64::engine::general_purpose::STANDARD
            .decode(case["body"].as_str().unwrap())
            .unwrap()
    };
    include_str!("../golden/kubectl.jsonl")
        .lines()
        .map(body)
        .collect()
});

static PODS: LazyLock<Arc<ResourceType>> =
    LazyLock::new(|| Registry::builtin().resource("", "v1", "pods").unwrap());

/// A pod with keyed lists, sets, maps and managed fields.
static POD: LazyLock<Value> =
    LazyLock::new(|| patch::apply(None, &pod_config(), &PODS.gvk(), "a", false, NOW).unwrap());

fn pod_config() -> Value {
    let container = |name: &str| {
        json!({
            "name": name,
            "env": [{ "name": "a" }, { "name": "b" }],
            "ports": [{ "containerPort": 1 }],
            "args": ["a"],
        })
    };
    let metadata = json!({"name": "a", "finalizers": ["a", "b"], "labels": {"a": "b"}});
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": metadata,
        "spec": { "containers": [container("a"), container("b")] },
    })
}

/// Runs `work`, and asserts that its peak memory is proportional to the size of its input.
#[track_caller]
fn with_bounded_memory<T>(input_bytes: usize, work: impl FnOnce() -> T) -> T {
    // Initialize the lazy tables first, so that their allocations are not attributed to the input.
    LazyLock::force(&POD);
    let mut result = None;
    let peak = allocation_counter::measure(|| result = Some(work())).bytes_max;
    assert!(
        peak <= (256 << 10) + 1_000 * input_bytes as u64,
        "{peak} bytes for an input of {input_bytes}"
    );
    result.unwrap()
}

fn text_from_fragments(
    fragments: &'static [&'static str],
    max: usize,
) -> impl Strategy<Value = String> {
    vec(select(fragments), 0..max).prop_map(|fragments| fragments.concat())
}

const INTERESTING_STRINGS: &[&str] = &[
    "a",
    "b",
    "",
    "name",
    "env",
    "ports",
    "containers",
    "containerPort",
    "finalizers",
    "managedFields",
    "$patch",
    "delete",
    "replace",
    "$retainKeys",
    "$setElementOrder/containers",
    "$setElementOrder/env",
    "$setElementOrder/finalizers",
    "$deleteFromPrimitiveList/finalizers",
    ".",
    "f:a",
    "v:[1]",
    "k:{\"name\":1}",
    "i:0",
];

fn any_json() -> impl Strategy<Value = Value> {
    let numbers = select(vec![
        json!(0),
        json!(-1),
        json!(1.0),
        json!(u64::MAX),
        json!(1e300),
        json!(true),
        Value::Null,
    ]);
    let element = select(&["a", "b", "c"][..]).prop_map(|name| json!({"name": name}));
    prop_oneof![
        numbers,
        select(INTERESTING_STRINGS).prop_map(Value::from),
        element
    ]
    .prop_recursive(3, 12, 4, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::from),
            vec((select(INTERESTING_STRINGS), inner), 0..3).prop_map(Value::from_iter)
        ]
    })
}

/// Returns the JSON pointers of a value and of all its descendants.
fn json_pointers(value: &Value) -> Vec<String> {
    let children: Vec<(String, &Value)> = match value {
        Value::Array(list) => list
            .iter()
            .enumerate()
            .map(|(i, item)| (i.to_string(), item))
            .collect(),
        Value::Object(map) => map
            .iter()
            .map(|(key, item)| (key.replace('/', "~1"), item))
            .collect(),
        _ => Vec::new(),
    };
    let descendants = children.into_iter().flat_map(|(key, item)| {
        json_pointers(item)
            .into_iter()
            .map(move |rest| format!("/{key}{rest}"))
    });
    descendants.chain([String::new()]).collect()
}

/// Generates copies of `document` with a few values added or replaced.
fn mutated(document: Value) -> impl Strategy<Value = Value> {
    vec(
        (any::<Index>(), select(INTERESTING_STRINGS), any_json()),
        0..4,
    )
    .prop_map(move |changes| {
        let mut document = document.clone();
        for (position, key, value) in changes {
            let pointer = position.get(&json_pointers(&document)).clone();
            match document.pointer_mut(&pointer).unwrap() {
                Value::Object(map) => _ = map.insert(key.into(), value),
                Value::Array(list) => list.push(value),
                scalar => *scalar = value,
            }
        }
        document
    })
}

fn any_operation() -> impl Strategy<Value = Value> {
    let suffix = &[
        "",
        "",
        "",
        "",
        "/-",
        "/0",
        "/-1",
        "/-0",
        "/-9223372036854775808",
        "/18446744073709551615",
        "/a",
        "/~",
        "/",
    ][..];
    let path = move || {
        (select(json_pointers(&pod_config())), select(suffix))
            .prop_map(|(path, suffix)| path + suffix)
    };
    let op = select(&["add", "remove", "replace", "move", "copy", "test"][..]);
    (op, path(), path(), any_json()).prop_map(
        |(op, path, from, value)| json!({"op": op, "path": path, "from": from, "value": value}),
    )
}

const SELECTOR_FRAGMENTS: &[&str] = &[
    "a",
    "b/c",
    "1",
    "=",
    "==",
    "!=",
    "!",
    " in (",
    " notin (",
    "(",
    ")",
    ",",
    ",",
    "<",
    ">",
    " ",
    "\\",
    "é",
    "metadata.name=",
    "spec.host!=",
];

const YAML_FRAGMENTS: &[&str] = &[
    "a", "a", "a: ", "a: ", "- ", "- ", "? ", ": ", ":", "-", " ", " ", "\t", "\n", "\n", "\n ",
    "\n  ", "\n   ", "\r\n", "\u{85}", "\u{2028}", "\u{feff}", "é", "[", "]", "{", "}", ",", "'",
    "''", "\"", "\\", "#", " #", "|\n", ">-\n", "|2\n", "&a ", "*a", "!!str ", "!<]> ", "---",
    "...",
];

proptest! {
    #![proptest_config(ProptestConfig {
        failure_persistence: None,
        rng_seed: RngSeed::Fixed(1),
        ..ProptestConfig::default()
    })]

    #[test]
    fn fuzz_protobuf(
        body in any::<Index>(),
        edits in vec((any::<Index>(), 0..3_usize, vec(any::<u8>(), 1..3)), 1..4)
    ) {
        let mut body = body.get(&PROTOBUF_BODIES).clone();
        for (position, kind, bytes) in edits {
            // Overwriting keeps the enclosing lengths valid, so it is more frequent than inserting.
            let start = position.index(body.len());
            let end = if kind == 0 {
                start
            } else {
                (start + bytes.len()).min(body.len())
            };
            body.splice(start..end, bytes);
        }
        if let Ok((gvk, mut object)) = with_bounded_memory(body.len(), || protobuf::decode(&body)) {
            prop_assert!(
                json::nesting_depth(&object) <= limits::MAX_PROTOBUF_DEPTH + limits::MAX_BODY_DEPTH
            );
            if schema::normalize_and_prune(&gvk, &mut object).is_ok() {
                prop_assert!(protobuf::encode(&gvk, &object).is_ok());
            }
        }
    }

    #[test]
    fn fuzz_json_patch(operations in vec(any_operation(), 0..5)) {
        let patch = Value::from(operations);
        if let Ok(patched) =
            with_bounded_memory(patch.to_string().len(), || patch::json(&POD, &patch))
        {
            prop_assert!(json::nesting_depth(&patched) <= limits::MAX_JSON_PATCH_DEPTH);
        }
    }

    #[test]
    fn fuzz_merge_patches(patch in mutated(pod_config())) {
        let bytes = patch.to_string().len();
        let results = with_bounded_memory(bytes, || {
            [
                patch::strategic(&POD, &patch, &PODS.gvk()),
                patch::merge(&POD, &patch),
            ]
        });
        for patched in results.into_iter().flatten() {
            prop_assert!(patched.to_string().len() <= POD.to_string().len() + bytes);
        }
    }

    #[test]
    fn fuzz_apply_and_managed_fields(
        live in mutated(POD.clone()),
        mut config in mutated(pod_config()),
        built_in: bool,
        force: bool
    ) {
        let gvk = Gvk::from_api_version("v1", if built_in { "Pod" } else { "Widget" });
        config["kind"] = json!(gvk.kind);
        let bytes = live.to_string().len() + config.to_string().len();
        if let Ok(applied) = with_bounded_memory(bytes, || {
            patch::apply(
                Some(&live),
                &config,
                &gvk,
                if force { "b" } else { "a" },
                force,
                NOW,
            )
        }) {
            prop_assert!(applied.to_string().len() <= 4 * bytes);
        }
        with_bounded_memory(bytes, || {
            patch::update_managed_fields(
                Some(&live),
                &mut config,
                &gvk,
                "c",
                Operation::Update,
                "",
                NOW,
            )
        });
    }

    #[test]
    fn fuzz_selectors(text in text_from_fragments(SELECTOR_FRAGMENTS, 9)) {
        if let Ok(labels) = with_bounded_memory(text.len(), || LabelSelector::parse(&text)) {
            prop_assert_eq!(LabelSelector::parse(&labels.to_string()), Ok(labels));
        }
        if let Ok(fields) = with_bounded_memory(text.len(), || FieldSelector::parse(&PODS, &text)) {
            prop_assert_eq!(FieldSelector::parse(&PODS, &fields.to_string()), Ok(fields));
        }
    }

    /// The pre-parse scan and the YAML library must agree on whether brackets after arbitrary text
    /// open collections.
    #[test]
    fn fuzz_yaml_scan(
        before in text_from_fragments(YAML_FRAGMENTS, 9),
        quote in select(&["", "", "'", "\""][..])
    ) {
        let depth = limits::MAX_BODY_DEPTH + 1;
        let body = format!("{before}{}{}{quote}", "[".repeat(depth), "]".repeat(depth));
        let is_rejected = with_bounded_memory(0, || yaml::scan(body.as_bytes())).is_err();
        match yaml_serde::from_str::<yaml_serde::Value>(&body) {
            Ok(_) => prop_assert!(!is_rejected),
            Err(error) => prop_assert!(
                is_rejected
                    || !error.to_string().contains("recursion limit")
                    || before.contains('*')
            ),
        }
    }
}
