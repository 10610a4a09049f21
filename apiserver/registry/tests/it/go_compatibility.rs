//! Behaviour that clients expect because Kubernetes is written in Go: zero values, quantities that
//! are compared by value, and the syntax of regular expressions and URLs.

use std::sync::Arc;

use kontiki_base::object::Gvk;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::schema::{format, pattern};
use kontiki_registry::structural::StructuralSchema;
use kontiki_registry::{patch, protobuf};
use kontiki_tree::{Value, json};

use crate::validation_cases::{apply_change, create, update, update_status};

/// The fields that Kubernetes adds to [`pod_spec`], and earlier versions of Kontiki did not store.
const IMPLIED: [(&str, &str); 5] = [
    (
        "/containers/0/env/0/valueFrom/resourceFieldRef/divisor",
        r#""0""#,
    ),
    (
        "/containers/0/livenessProbe/httpGet/httpHeaders/0/value",
        r#""""#,
    ),
    ("/containers/0/lifecycle/preStop/sleep/seconds", "0"),
    ("/securityContext/sysctls/0/value", r#""""#),
    ("/volumes/0/azureDisk/fsType", r#""ext4""#),
];
const WORKLOADS: [&str; 5] = ["Pod", "Job", "Deployment", "StatefulSet", "DaemonSet"];

fn pod_spec() -> Value {
    let limit = json!({"resourceFieldRef": {"resource": "limits.memory"}});
    json!({
        "containers": [{
            "name": "c",
            "image": "i",
            "env": [{"name": "GOMEMLIMIT", "valueFrom": limit}, {"name": "SIZE", "value": "1Gi"}],
            "resources": {"limits": {"memory": "1Gi"}},
            "livenessProbe": {"httpGet": {"port": 80, "httpHeaders": [{"name": "Accept"}]}},
            "lifecycle": {"preStop": {"sleep": {}}},
        }],
        "securityContext": {"sysctls": [{"name": "net.ipv4.ip_local_reserved_ports"}]},
        "volumes": [{"name": "v", "azureDisk": {"diskName": "d", "diskURI": "https://d"}}],
    })
}

/// Returns the type and a manifest of a workload, and the JSON pointer to its pod spec.
fn workload(kind: &str) -> (Arc<ResourceType>, Value, &'static str) {
    let mut spec = json!({"template": {"spec": pod_spec()}});
    let mut pointer = "/spec/template/spec";
    let api_version = match kind {
        "Pod" => {
            spec = pod_spec();
            pointer = "/spec";
            "v1"
        }
        "Job" => {
            spec["template"]["spec"]["restartPolicy"] = json!("Never");
            "batch/v1"
        }
        _ => {
            spec["selector"] = json!({"matchLabels": {"a": "b"}});
            spec["template"]["metadata"] = json!({"labels": {"a": "b"}});
            "apps/v1"
        }
    };
    if kind == "StatefulSet" {
        let resources = json!({"requests": {"storage": "1Gi"}});
        spec["volumeClaimTemplates"] = json!([{
            "apiVersion": "core/v1",
            "metadata": {"name": "data"},
            "spec": {"accessModes": ["ReadWriteOnce"], "resources": resources},
        }]);
    }
    let gvk = Gvk::from_api_version(api_version, kind);
    let manifest =
        json!({"apiVersion": api_version, "kind": kind, "metadata": {"name": "a"}, "spec": spec});
    (Registry::builtin().kind(&gvk).unwrap(), manifest, pointer)
}

fn changed(object: &Value, change: &str) -> Value {
    let mut object = object.clone();
    apply_change(&mut object, change);
    object
}

fn without_implied_values(object: &Value, spec: &str) -> Value {
    IMPLIED.iter().fold(object.clone(), |object, (path, _)| {
        changed(&object, &format!("{spec}{path}="))
    })
}

fn through_protobuf(resource_type: &ResourceType, object: &Value) -> Value {
    let bytes = protobuf::encode(&resource_type.gvk(), object).unwrap();
    protobuf::decode(&bytes).unwrap().1
}

#[test]
fn new_objects_have_the_zero_values_that_go_writes() {
    for kind in WORKLOADS {
        let (resource_type, manifest, spec) = workload(kind);
        let stored = create(&resource_type, manifest).unwrap();
        for (path, zero) in IMPLIED {
            let actual = stored
                .pointer(&format!("{spec}{path}"))
                .map(Value::to_string);
            assert_eq!(actual.as_deref(), Some(zero), "{kind} {path}");
        }
    }
}

#[test]
fn adding_or_omitting_zero_values_changes_nothing() {
    for kind in WORKLOADS {
        let (resource_type, manifest, spec) = workload(kind);
        let current = create(&resource_type, manifest).unwrap();
        let earlier = without_implied_values(&current, spec);
        for stored in [&earlier, &current] {
            for sent in [
                through_protobuf(&resource_type, stored),
                earlier.clone(),
                current.clone(),
            ] {
                assert_eq!(update(&resource_type, stored, sent).unwrap(), *stored);
            }
        }
    }
}

#[test]
fn scaling_keeps_the_stored_form_of_the_template() {
    for kind in ["Deployment", "StatefulSet"] {
        let (resource_type, manifest, spec) = workload(kind);
        let stored = without_implied_values(&create(&resource_type, manifest).unwrap(), spec);
        let sent = through_protobuf(&resource_type, &changed(&stored, "/spec/replicas=3"));
        let scaled = update(&resource_type, &stored, sent).unwrap();
        assert_eq!(scaled["spec"]["template"], stored["spec"]["template"]);
        assert_eq!(scaled["metadata"]["generation"], 2);
    }
}

#[test]
fn replica_set_keeps_the_form_of_its_deployments_template() {
    let (resource_type, manifest, spec) = workload("ReplicaSet");
    let mut sent = without_implied_values(&create(&resource_type, manifest).unwrap(), spec);
    sent["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "apps/v1", "kind": "Deployment", "name": "a", "uid": "d"}]);
    assert_eq!(
        create(&resource_type, sent.clone()).unwrap()["spec"],
        sent["spec"]
    );
}

#[test]
fn only_quantities_are_compared_by_value() {
    for kind in WORKLOADS {
        let (resource_type, manifest, spec) = workload(kind);
        let stored = create(&resource_type, manifest).unwrap();
        let respelled = stored.to_string().replace("1Gi", "1073741824");
        let respelled: Value = serde_json::from_str(&respelled).unwrap();
        let sent = changed(
            &respelled,
            &format!(r#"{spec}/containers/0/env/1/value="1Gi""#),
        );
        assert_eq!(update(&resource_type, &stored, sent).unwrap(), stored);

        let zero_in_pointer = changed(&stored, &format!("{spec}/securityContext/runAsUser=0"));
        for sent in [respelled, zero_in_pointer] {
            let updated = update(&resource_type, &stored, sent).ok();
            let generation = updated.map(|object| object["metadata"]["generation"].clone());
            assert_eq!(
                generation,
                (resource_type.group == "apps").then(|| json!(2))
            );
        }
    }
}

#[test]
fn apply_that_omits_zero_values_causes_no_conflict() {
    let (resource_type, manifest, _) = workload("Deployment");
    let stored = create(&resource_type, manifest.clone()).unwrap();
    let now = "2026-01-01T00:00:00Z";
    let live = through_protobuf(&resource_type, &stored);
    patch::apply(
        Some(&live),
        &manifest,
        &resource_type.gvk(),
        "m",
        false,
        now,
    )
    .unwrap();
}

#[test]
fn explicit_rolling_update_of_a_stateful_set_can_become_on_delete() {
    let (resource_type, manifest, _) = workload("StatefulSet");
    let manifest = changed(&manifest, r#"/spec/updateStrategy/type="RollingUpdate""#);
    let stored = create(&resource_type, manifest).unwrap();
    let sent = changed(&stored, r#"/spec/updateStrategy/type="OnDelete""#);
    update(&resource_type, &stored, sent).unwrap();
}

#[test]
fn hpa_with_an_empty_list_of_policies_is_invalid() {
    let gvk = Gvk::from_api_version("autoscaling/v2", "HorizontalPodAutoscaler");
    let hpa = json!({"metadata": {"name": "a"}, "spec": {
        "scaleTargetRef": {"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"},
        "maxReplicas": 2,
        "behavior": {"scaleDown": {"policies": []}},
    }});
    let error = create(&Registry::builtin().kind(&gvk).unwrap(), hpa).unwrap_err();
    assert!(error.message.contains("scaleDown.policies: Required"));
}

/// Container runtimes report this time for a container that could not start.
#[test]
fn unix_epoch_survives_protobuf() {
    let (resource_type, mut pod, _) = workload("Pod");
    pod["status"] = json!({"startTime": "1970-01-01T00:00:00Z"});
    assert_eq!(
        through_protobuf(&resource_type, &pod)["status"],
        pod["status"]
    );
}

#[test]
fn patterns_that_go_accepts_compile_and_match() {
    let mut wrong = Vec::new();
    for (text, matching, other) in [
        (
            r"^[\p{L}\p{S}]{0,61}(\.[\p{L}]{2,63})$",
            "bü€😀.中国",
            "b.中€",
        ),
        (r"^[\p{L}\p{Z}\p{N}_.:/=+\-@]{1,256}$", "Größe ٣", "a¿"),
        (r"^é\pL{1,1000}[^ü]$", "éüö", "èüö"),
        (r"(?i)^(?:ä\pL{1,2}){1,99}?\b.+$", "Äx-", "Öx-"),
        (r"^(?:\pL{99})?$", "", "ü"),
        (r"^\p{^Greek}\P{^Greek}$", "aβ", "βa"),
        (r"^(?P<n>a)(?P<n>b)(?<1>c)$", "abc", "ab"),
        (r"^[--/]$", ".", "a"),
        (r"^[a-c--/]$", ".", "d"),
        (r"^[\w-.\pL-\x41-\x43]+$", "a-.é", "/"),
        (r"^[]-a]$", "_", "-"),
        (r"^[^\p{Cs}a]$", "b", "a"),
        (r"^a{01}$", "a{01}", "a"),
    ] {
        let result = pattern::compile(text).map(|p| [p.is_match(matching), p.is_match(other)]);
        if result != Ok([true, false]) {
            wrong.push((text, result));
        }
    }
    assert_eq!(wrong, []);
}

#[test]
fn uris_are_parsed_as_in_go() {
    let valid = "* a:%zz /a?%zz https://a<b> https://ü%C3%BC https://u:p@x@h https://[::1%25e]:1 \
        db://a:1,b:2/c //a^b https://a/b^c#d";
    let invalid = "https://a^b https://a|b https://{a} https://a\\b https://a#b https://%41 \
        https://u^@h https://[::1 https://[a] https://[1.2.3.4] https://a[::1] https://a:1:2 /%zz";
    let is_uri = |text: &&str| format::is_valid("uri", text);
    let refused = valid.split(' ').filter(|text| !is_uri(text));
    let wrong = Vec::from_iter(refused.chain(invalid.split(' ').filter(is_uri)));
    assert!(wrong.is_empty(), "{wrong:?}");
}

#[test]
fn custom_resource_has_a_status_only_after_a_client_wrote_one() {
    let schema = json!({"type": "object", "properties": {"status": {"type": "object"}}});
    let things = ResourceType {
        group: "example.com".into(),
        strategy: &kontiki_registry::strategy::CUSTOM_RESOURCE_STRATEGY,
        custom_schema: Some(Arc::new(StructuralSchema::new(&schema))),
        ..ResourceType::clone(&workload("Job").0)
    };
    let stored = create(&things, json!({"metadata": {"name": "a"}, "status": {}})).unwrap();
    assert_eq!(stored.get("status"), None);
    let written = update_status(&things, &stored, "/status={}").unwrap();
    assert_eq!(written["status"], json!({}));
}
