//! The tree behaves and prints like `serde_json::Value`.

use std::collections::BTreeMap;

use kontiki_tree::{Map, ToValue as _, Value, from_value, json};
use proptest::collection::{btree_map, vec};
use proptest::prelude::*;
use serde::Deserialize;

fn any_json() -> impl Strategy<Value = serde_json::Value> {
    let scalar = prop_oneof![
        Just(serde_json::Value::Null),
        any::<bool>().prop_map(Into::into),
        any::<i64>().prop_map(Into::into),
        any::<u64>().prop_map(Into::into),
        (-1000..1000).prop_map(|n| (f64::from(n) / 8.0).into()),
        "[\\x00-\\x7fé😀]{0,40}".prop_map(Into::into),
    ];
    scalar.prop_recursive(3, 200, 40, |inner| {
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Into::into),
            btree_map("[a-c~/\"]{0,4}", inner, 0..40).prop_map(serde_json::Value::from_iter),
        ]
    })
}

#[derive(Clone, Debug)]
enum Edit {
    Insert(u8, u8),
    OrInsert(u8, u8),
    Change(u8, u8),
    Remove(u8),
    RemoveMultiplesOf(u8),
}

fn any_edit() -> impl Strategy<Value = Edit> {
    let key = || 0..80_u8;
    prop_oneof![
        20 => (key(), any::<u8>()).prop_map(|(k, v)| Edit::Insert(k, v)),
        10 => (key(), any::<u8>()).prop_map(|(k, v)| Edit::OrInsert(k, v)),
        5 => (key(), any::<u8>()).prop_map(|(k, v)| Edit::Change(k, v)),
        5 => key().prop_map(Edit::Remove),
        1 => (2..9_u8).prop_map(Edit::RemoveMultiplesOf),
    ]
}

/// Makes the same call on both kinds of map.
macro_rules! apply {
    ($map:expr, $edit:expr) => {
        match *$edit {
            Edit::Insert(k, v) => _ = $map.insert(k.to_string().as_str().into(), v.into()),
            Edit::OrInsert(k, v) => _ = $map.entry(k.to_string()).or_insert(v.into()),
            Edit::Change(k, v) => _ = $map.get_mut(&k.to_string()).map(|old| *old = v.into()),
            Edit::Remove(k) => _ = $map.remove(&k.to_string()),
            Edit::RemoveMultiplesOf(n) => {
                $map.retain(|_, v| !v.as_u64().unwrap().is_multiple_of(n.into()));
            }
        }
    };
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn parsing_and_printing_match(expected in any_json()) {
        let text = expected.to_string();
        let value: Value = text.parse().unwrap();
        prop_assert_eq!(&value, &expected.to_value());
        prop_assert_eq!(&value.to_string(), &text);
        prop_assert_eq!(&serde_json::to_string(&value).unwrap(), &text);
        prop_assert_eq!(format!("{value:#}"), format!("{expected:#}"));
        prop_assert_eq!(from_value::<serde_json::Value>(value).unwrap(), expected);
    }

    #[test]
    fn edits_match_and_leave_clones_unchanged(edits in vec(any_edit(), 0..120)) {
        let mut map = Map::new();
        let mut expected = serde_json::Map::new();
        let mut clones = Vec::new();
        for (step, edit) in edits.iter().enumerate() {
            let text = serde_json::to_string(&expected).unwrap();
            if step % 7 == 0 {
                map = Map::unparsed(text.as_str());
            }
            clones.push((map.clone(), text));
            apply!(map, edit);
            apply!(expected, edit);
            prop_assert_eq!(map.len(), expected.len());
        }
        clones.push((map, serde_json::to_string(&expected).unwrap()));
        for (clone, text) in clones {
            prop_assert_eq!(&clone, &serde_json::from_str::<Map>(&text).unwrap());
            prop_assert_eq!(Value::from_iter(clone).to_string(), text);
        }
    }
}

#[test]
fn pointers_match() {
    let expected = serde_json::json!({"a/b": [1, {"~": 2, "": 3}], "": 4});
    let mut value = expected.to_value();
    for pointer in [
        "",
        "/",
        "a",
        "/a~1b",
        "/a~1b/0",
        "/a~1b/00",
        "/a~1b/+1",
        "/a~1b/-",
        "/a~1b/1/~0",
        "/a~1b/1/",
        "/a~1b/2",
        "/a~1b/0/x",
    ] {
        let found = expected.pointer(pointer).map(|found| found.to_value());
        assert_eq!(value.pointer(pointer), found.as_ref(), "{pointer}");
        assert_eq!(value.pointer_mut(pointer).cloned(), found, "{pointer}");
    }
}

#[test]
fn macro_matches() {
    macro_rules! assert_same {
        ($($json:tt)*) => {
            assert_eq!(json!($($json)*).to_string(), serde_json::json!($($json)*).to_string())
        };
    }
    let name = "n";
    let labels = BTreeMap::from([("app", Some(1.5)), ("tier", None)]);
    assert_same!([null, true, -1, [], {}, [[1], 2,], name.repeat(2)]);
    assert_same!({"z": 1, "a": {"b": null}, name: labels, format!("{name}2"): name.len() + 1,});
    assert_same!({"twice": 1, "twice": 2, (name): [name]});
}

#[test]
fn structs_and_enums_are_deserialized() {
    #[derive(Debug, Deserialize, PartialEq)]
    enum Probe {
        Never,
        Port(u16),
    }
    #[derive(Debug, Deserialize, PartialEq)]
    struct Spec {
        probes: Vec<Probe>,
        replicas: Option<u8>,
    }
    let spec = json!({"probes": ["Never", {"Port": 80}], "replicas": null, "unknown": [1]});
    let expected = Spec {
        probes: vec![Probe::Never, Probe::Port(80)],
        replicas: None,
    };
    assert_eq!(from_value::<Spec>(spec).unwrap(), expected);
    let error = from_value::<Spec>(json!({"probes": [], "replicas": 256})).unwrap_err();
    assert_eq!(
        error.to_string(),
        "invalid value: integer `256`, expected u8"
    );
}
