//! Golden tests: compares defaulting, discovery and selector parsing with output recorded from
//! kube-apiserver 1.36 and its libraries.

use kontiki_base::object::Gvk;
use kontiki_registry::decode::{FieldValidation, decode};
use kontiki_registry::discovery;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::selector::{FieldSelector, LabelSelector};
use kontiki_registry::status::Status;
use kontiki_tree::{Value, json};

pub(super) fn parse_jsonl(text: &str) -> Vec<Value> {
    text.lines()
        .map(|l| serde_json::from_str(l).unwrap())
        .collect()
}

fn recorded_responses() -> Vec<Value> {
    parse_jsonl(include_str!("../golden/answers.jsonl"))
}

/// Compares two values, treating absent, null, empty, zero and false as equal, because JSON clients
/// cannot distinguish them.
pub(super) fn is_equivalent(a: &Value, b: &Value) -> bool {
    let is_zero = |v: &Value| match v {
        Value::Null | Value::Bool(false) => true,
        Value::Number(n) => n.as_i64() == Some(0),
        Value::String(s) => s.is_empty(),
        Value::Array(a) => a.is_empty(),
        Value::Bool(true) | Value::Object(_) => false,
    };
    let is_empty = |v: &Value| {
        is_zero(v)
            || v.as_object()
                .is_some_and(|m| m.values().all(|v| is_equivalent(v, &Value::Null)))
    };
    match (a, b) {
        (Value::Object(x), Value::Object(y)) => {
            x.iter()
                .all(|(k, v)| is_equivalent(v, y.get(k).unwrap_or(&Value::Null)))
                && y.iter()
                    .all(|(k, v)| x.contains_key(k) || is_equivalent(&Value::Null, v))
        }
        (Value::Array(x), Value::Array(y)) => {
            x.len() == y.len() && x.iter().zip(y).all(|(a, b)| is_equivalent(a, b))
        }
        _ => a == b || (is_empty(a) && is_empty(b)),
    }
}

#[test]
fn defaults_match_upstream() {
    let registry = Registry::builtin();
    let mut checked = 0;
    for case in parse_jsonl(include_str!("../golden/kinds.jsonl")) {
        let input = &case["in"];
        let mut expected = case["defaulted"].clone();
        if input["kind"] == "CSIDriver" {
            // The file was recorded with Kubernetes 1.36, and this default is new in 1.37.
            expected["spec"]["preventPodSchedulingIfMissing"] = false.into();
        }
        if let Some(rolling_update) = expected.pointer_mut("/spec/updateStrategy/rollingUpdate")
            && rolling_update["maxUnavailable"].is_null()
        {
            // `MaxUnavailableStatefulSet` is on by default in 1.37.
            rolling_update["maxUnavailable"] = 1.into();
        }
        let gvk = Gvk::from_api_version(
            input["apiVersion"].as_str().unwrap(),
            input["kind"].as_str().unwrap(),
        );
        let Some(resource_type) = registry.kind(&gvk).filter(|r| r.is_stored()) else {
            continue;
        };
        let mut obj = decode(&resource_type, input.clone(), &[], FieldValidation::Strict)
            .unwrap()
            .object;
        (resource_type.strategy.defaults)(&mut obj);
        assert!(
            is_equivalent(&obj, &expected),
            "{gvk}\n input    {input}\n actual   {obj}\n expected {expected}"
        );
        let defaulted_once = obj.clone();
        (resource_type.strategy.defaults)(&mut obj);
        assert_eq!(obj, defaulted_once, "{gvk}: defaults are idempotent");
        checked += 1;
    }
    assert!(checked > 70, "{checked}");
}

#[test]
fn discovery_matches_upstream() {
    let registry = Registry::builtin();
    let sorted_groups = |v: &Value| -> Vec<Value> {
        // Skip the groups that Kontiki does not serve: the recorded cluster's custom resources, and
        // alpha or beta groups. Storage migration became stable after the recording.
        let is_served = |g: &&Value| {
            registry.has_group(g["name"].as_str().unwrap())
                && g["name"] != "storagemigration.k8s.io"
        };
        v["groups"]
            .as_array()
            .unwrap()
            .iter()
            .filter(is_served)
            .cloned()
            .collect()
    };
    let mut checked = 0;
    for case in recorded_responses()
        .iter()
        .filter(|c| c["method"] == "GET" && !c["path"].as_str().unwrap().contains('?'))
    {
        let expected = &case["resp"];
        match case["path"].as_str().unwrap() {
            "/api" => assert_eq!(&discovery::api_versions("127.0.0.1:26443"), expected),
            "/apis" => assert_eq!(
                sorted_groups(&discovery::api_groups(&registry)),
                sorted_groups(expected)
            ),
            "/apis/apps" => assert_eq!(
                discovery::api_group(&registry, "apps").as_ref(),
                Some(expected)
            ),
            "/api/v1" => assert_eq!(
                discovery::resource_list(&registry, "", "v1").as_ref(),
                Some(expected)
            ),
            "/apis/apps/v1" => assert_eq!(
                discovery::resource_list(&registry, "apps", "v1").as_ref(),
                Some(expected)
            ),
            other => panic!("{other} has no test"),
        }
        checked += 1;
    }
    assert_eq!(checked, 5);
    assert!(
        discovery::resource_list(&registry, "apps", "v2").is_none()
            && discovery::api_group(&registry, "nope").is_none()
    );
}

/// Splits an API path into group, version, namespace and plural.
fn split_api_path(path: &str) -> (String, String, String, String) {
    let path = path.split('?').next().unwrap();
    let parts: Vec<&str> = path.trim_start_matches('/').split('/').collect();
    let (group, version, rest) = if parts[0] == "api" {
        ("", parts[1], &parts[2..])
    } else {
        (parts[1], parts[2], &parts[3..])
    };
    let (ns, plural) = if rest.len() == 3 {
        (rest[1], rest[2])
    } else {
        ("", rest[0])
    };
    (group.into(), version.into(), ns.into(), plural.into())
}

#[test]
fn selector_errors_match_upstream() {
    let registry = Registry::builtin();
    let mut checked = 0;
    for case in recorded_responses()
        .iter()
        .filter(|c| c["path"].as_str().unwrap().contains("elector="))
    {
        let path = case["path"].as_str().unwrap();
        let (group, version, _, plural) = split_api_path(path);
        let resource_type = registry.resource(&group, &version, &plural).unwrap();
        let query = path.split_once('?').unwrap().1;
        for pair in query.split('&') {
            let (key, value) = pair.split_once('=').unwrap();
            let text = percent_decode(value);
            let status = match key {
                "labelSelector" => LabelSelector::parse(&text).unwrap_err(),
                "fieldSelector" => FieldSelector::parse(&resource_type, &text).unwrap_err(),
                _ => continue,
            };
            assert_eq!(status.to_json(), case["resp"], "{path}");
            checked += 1;
        }
    }
    assert!(checked >= 6, "{checked}");
}

fn percent_decode(s: &str) -> String {
    let mut out = Vec::new();
    let mut bytes = s.bytes();
    while let Some(b) = bytes.next() {
        if b == b'%' {
            let hex: Vec<u8> = bytes.by_ref().take(2).collect();
            out.push(u8::from_str_radix(std::str::from_utf8(&hex).unwrap(), 16).unwrap());
        } else {
            out.push(b);
        }
    }
    String::from_utf8(out).unwrap()
}

#[test]
fn selector_parsing_and_matching_match_upstream() {
    let vectors = parse_jsonl(include_str!("../golden/selectors.jsonl"));
    let pod_type = Registry::builtin().resource("", "v1", "pods").unwrap();
    for group in &vectors {
        for case in group["cases"].as_array().unwrap() {
            let text = case["in"].as_str().unwrap();
            let (parsed, selector): (Result<String, Status>, Option<LabelSelector>) =
                if group["op"] == "labels" {
                    let s = LabelSelector::parse(text);
                    (s.clone().map(|s| s.to_string()), s.ok())
                } else {
                    // The vectors use fields that no kind has. Only selectors on pod fields can be
                    // parsed completely.
                    match FieldSelector::parse(&pod_type, text) {
                        Err(e) if e.message.starts_with("field label not supported") => continue,
                        other => (other.map(|s| s.to_string()), None),
                    }
                };
            match (parsed, case["error"].as_str()) {
                (Ok(canonical), None) => {
                    assert_eq!(canonical, case["canon"].as_str().unwrap(), "{text}")
                }
                (Err(e), Some(expected)) => assert_eq!(e.message, expected, "{text}"),
                (actual, expected) => panic!("{text}: {actual:?} {expected:?}"),
            }
            for (labels, should_match) in case["match"].as_object().into_iter().flatten() {
                let pairs = labels
                    .split(',')
                    .filter(|l| !l.is_empty())
                    .map(|l| l.split_once('=').unwrap());
                let labels: kontiki_tree::Map =
                    pairs.map(|(k, v)| (k.to_string(), json!(v))).collect();
                let obj = json!({"metadata": {"labels": labels}});
                assert_eq!(
                    selector.as_ref().unwrap().matches(&obj),
                    should_match.as_bool().unwrap(),
                    "{text} on {obj}"
                );
            }
        }
    }
}
