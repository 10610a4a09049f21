//! Checks invariants over every built-in resource type, so that no kind can be overlooked.

use kontiki_registry::authz::User;
use kontiki_registry::before_write::{self, CreateContext};
use kontiki_registry::decode::unknown_fields;
use kontiki_registry::delete::{DeleteDecision, DeleteOptions, Propagation, decide_delete};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::{Persistence, ResourceType, Verb};
use kontiki_registry::schema::{self, normalize_and_prune};
use kontiki_registry::{discovery, printers};
use kontiki_tree::{Value, json};

const NOW: &str = "2026-01-01T00:00:00Z";

#[test]
fn resource_types_have_schema_storage_key_verbs_and_discovery() {
    let registry = Registry::builtin();
    let mut checked = 0;
    for resource_type in registry.resource_types() {
        let gvk = resource_type.gvk();
        assert!(schema::schema_of(&gvk).is_some(), "{gvk} has a schema");
        assert_eq!(
            resource_type.is_stored(),
            resource_type.persistence == Persistence::Stored,
            "{gvk}"
        );
        if resource_type.is_stored() {
            let key = resource_type.storage_key("ns", "name");
            assert!(key.starts_with("/registry/"), "{key}");
            let parsed = resource_type.parse_storage_key(key.as_bytes()).unwrap();
            assert_eq!(
                (parsed.namespace.as_str(), parsed.name.as_str()),
                (if resource_type.namespaced { "ns" } else { "" }, "name")
            );
            assert!(key.starts_with(&resource_type.storage_prefix(Some("ns"))));
            assert_eq!(
                registry
                    .resource_type_for_key(key.as_bytes())
                    .unwrap()
                    .gvk(),
                resource_type.storage_gvk,
                "{key}"
            );
            for verb in [
                Verb::Create,
                Verb::Get,
                Verb::List,
                Verb::Watch,
                Verb::Update,
                Verb::Patch,
                Verb::Delete,
            ] {
                assert!(resource_type.has_verb(verb), "{gvk} {verb}");
            }
            assert!(!printers::columns(&gvk).is_empty(), "{gvk} has columns");
        }
        assert_eq!(
            registry
                .resource(
                    &resource_type.group,
                    &resource_type.version,
                    &resource_type.plural
                )
                .unwrap()
                .gvk(),
            gvk
        );
        let list =
            discovery::resource_list(&registry, &resource_type.group, &resource_type.version)
                .unwrap();
        assert!(
            list["resources"]
                .as_array()
                .unwrap()
                .iter()
                .any(|r| r["name"] == resource_type.plural.as_str())
        );
        checked += 1;
    }
    assert!(checked > 60, "{checked}");
}

#[test]
fn storage_prefixes_do_not_contain_each_other() {
    let registry = Registry::builtin();
    // Include the kinds that are not stored: listing one of them must not return objects of another
    // kind.
    let virtual_types = registry.resource_types().filter(|r| !r.is_stored());
    let prefixes: Vec<String> = registry
        .storage_types()
        .chain(virtual_types)
        .map(|r| r.storage_prefix(None))
        .collect();
    assert!(prefixes.len() > 60);
    for (i, a) in prefixes.iter().enumerate() {
        for (j, b) in prefixes.iter().enumerate() {
            assert!(
                i == j || !a.starts_with(b.as_str()),
                "storage prefix {a} is nested in {b}"
            );
        }
    }
}

/// Returns the smallest object of a kind that passes validation.
#[allow(clippy::too_many_lines, reason = "a table of test cases")]
fn minimal_object(resource_type: &ResourceType) -> Value {
    let pod = json!({"containers": [{"name": "c", "image": "i"}]});
    let labels = json!({"a": "b"});
    let template = json!({"metadata": {"labels": labels}, "spec": pod});
    let workload = json!({"selector": {"matchLabels": labels}, "template": template});
    let mut job_template = template.clone();
    job_template["spec"]["restartPolicy"] = json!("Never");
    let constraints = json!({
        "resourceRules": [{
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "resources": ["pods"],
            "operations": ["CREATE"],
        }],
    });
    let fields = match resource_type.kind.as_str() {
        "Pod" => json!({"spec": pod}),
        "PodTemplate" => json!({"template": template}),
        "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet" => json!({"spec": workload}),
        "ReplicationController" => json!({"spec": {"selector": labels, "template": template}}),
        "Job" => json!({"spec": {"template": job_template}}),
        "CronJob" => {
            json!({
                "spec": {
                    "schedule": "* * * * *",
                    "jobTemplate": { "spec": { "template": job_template } },
                },
            })
        }
        "Service" => json!({"spec": {"ports": [{"port": 80}]}}),
        "PersistentVolumeClaim" => {
            json!({
                "spec": {
                    "accessModes": ["ReadWriteOnce"],
                    "resources": { "requests": { "storage": "1Gi" } },
                },
            })
        }
        "PersistentVolume" => {
            json!({
                "spec": {
                    "accessModes": ["ReadWriteOnce"],
                    "capacity": { "storage": "1Gi" },
                    "hostPath": { "path": "/x" },
                },
            })
        }
        "StorageClass" => json!({"provisioner": "p"}),
        "ResourceSlice" => {
            json!({
                "spec": {
                    "driver": "x.io",
                    "allNodes": true,
                    "pool": { "name": "p", "resourceSliceCount": 1 },
                },
            })
        }
        "DeviceTaintRule" => json!({"spec": {"taint": {"key": "k", "effect": "None"}}}),
        "StorageVersionMigration" => json!({"spec": {"resource": {"resource": "secrets"}}}),
        "PodCertificateRequest" => json!({"spec": {
            "signerName": "example.com/s",
            "podName": "p",
            "podUID": "1",
            "serviceAccountName": "a",
            "serviceAccountUID": "2",
            "nodeName": "n",
            "nodeUID": "3",
            "stubPKCS10Request": "AAAA",
        }}),
        "VolumeAttributesClass" => json!({"driverName": "d", "parameters": {"a": "b"}}),
        "VolumeAttachment" => {
            json!({
                "spec": {
                    "attacher": "a",
                    "nodeName": "n",
                    "source": { "persistentVolumeName": "v" },
                },
            })
        }
        "CSIStorageCapacity" => json!({"storageClassName": "c"}),
        "Ingress" => {
            json!({"spec": {"defaultBackend": {"service": {"name": "s", "port": {"number": 80}}}}})
        }
        "IngressClass" => json!({"spec": {"controller": "example.com/c"}}),
        "RuntimeClass" => json!({"handler": "h"}),
        "PriorityLevelConfiguration" => {
            json!({"spec": {"type": "Limited", "limited": {"limitResponse": {"type": "Reject"}}}})
        }
        "FlowSchema" => {
            json!({"spec": {"priorityLevelConfiguration": {"name": "p"}, "matchingPrecedence": 2}})
        }
        "APIService" => {
            json!({
                "spec": {
                    "group": "x.io",
                    "version": "v1",
                    "groupPriorityMinimum": 1,
                    "versionPriority": 1,
                    "insecureSkipTLSVerify": true,
                    "service": { "namespace": "ns", "name": "s" },
                },
            })
        }
        "CertificateSigningRequest" => {
            json!({"spec": {"signerName": "example.com/s", "usages": ["client auth"],
            "request": super::validation_cases::CSR_PEM_BASE64}})
        }
        "ValidatingAdmissionPolicy" => {
            json!({
                "spec": {
                    "matchConstraints": constraints,
                    "validations": [{ "expression": "true" }],
                },
            })
        }
        "MutatingAdmissionPolicy" => {
            json!({"spec": {"matchConstraints": constraints, "reinvocationPolicy": "Never",
            "mutations": [{"patchType": "JSONPatch", "jsonPatch": {"expression": "[]"}}]}})
        }
        "ValidatingAdmissionPolicyBinding" => {
            json!({"spec": {"policyName": "p", "validationActions": ["Deny"]}})
        }
        "MutatingAdmissionPolicyBinding" => json!({"spec": {"policyName": "p"}}),
        "ControllerRevision" => json!({"data": {"x": 1}, "revision": 1}),
        "EndpointSlice" => json!({"addressType": "IPv4", "endpoints": []}),
        "RoleBinding" => json!({"roleRef": {"kind": "Role", "name": "r"}}),
        "ClusterRoleBinding" => json!({"roleRef": {"kind": "ClusterRole", "name": "r"}}),
        "HorizontalPodAutoscaler" => {
            json!({
                "spec": {
                    "maxReplicas": 2,
                    "scaleTargetRef": {
                        "apiVersion": "apps/v1",
                        "kind": "Deployment",
                        "name": "d",
                    },
                },
            })
        }
        "Event" if resource_type.group.is_empty() => json!({"involvedObject": {"namespace": "ns"}}),
        "Event" => {
            json!({
                "regarding": { "namespace": "ns" },
                "eventTime": "2026-01-01T00:00:00Z",
                "type": "Normal",
                "reason": "r",
                "action": "a",
                "reportingController": "c",
                "reportingInstance": "i",
            })
        }
        "CustomResourceDefinition" => {
            json!({"spec": {"group": "x.io", "names": {"plural": "names", "kind": "Name"}}})
        }
        "IPAddress" => json!({"spec": {"parentRef": {"resource": "services", "name": "s"}}}),
        "ServiceCIDR" => json!({"spec": {"cidrs": ["10.0.0.0/8"]}}),
        _ => json!({}),
    };
    let name = match resource_type.kind.as_str() {
        "CustomResourceDefinition" => "names.x.io",
        "IPAddress" => "10.0.0.1",
        "APIService" => "v1.x.io",
        _ => "name",
    };
    let mut obj = json!({
        "apiVersion": resource_type.api_version(),
        "kind": resource_type.kind,
        "metadata": { "name": name },
    });
    obj.as_object_mut()
        .unwrap()
        .extend(fields.as_object().unwrap().clone());
    if resource_type.kind == "CustomResourceDefinition" {
        obj["spec"]["scope"] = json!("Namespaced");
        obj["spec"]["versions"] = json!([{
            "name": "v1",
            "served": true,
            "storage": true,
            "schema": { "openAPIV3Schema": { "type": "object" } },
        }]);
    }
    obj
}

fn create(resource_type: &ResourceType) -> Value {
    let mut obj = minimal_object(resource_type);
    assert!(
        unknown_fields(resource_type, &obj).is_empty(),
        "{}",
        resource_type.gvk()
    );
    normalize_and_prune(&resource_type.gvk(), &mut obj).unwrap();
    let ns = if resource_type.namespaced { "ns" } else { "" };
    let ctx = CreateContext {
        uid: "u".into(),
        now: NOW,
        user: &User::default(),
        is_by_controller: false,
        name_suffix: "abcde",
        namespace: ns,
    };
    before_write::prepare_create(resource_type, &mut obj, &ctx)
        .unwrap_or_else(|e| panic!("{}: {e}", resource_type.gvk()));
    obj
}

#[test]
fn every_kind_can_be_created_and_stored_again_unchanged() {
    let registry = Registry::builtin();
    for resource_type in registry.resource_types().filter(|r| r.is_stored()) {
        let obj = create(resource_type);
        let generation = obj["metadata"]["generation"].as_i64();
        assert_eq!(
            generation,
            resource_type
                .strategy
                .generation
                .starts_at_one()
                .then_some(1),
            "{}",
            resource_type.gvk()
        );
        assert!(
            unknown_fields(resource_type, &obj).is_empty(),
            "{}: defaulting added unknown fields: {:?}",
            resource_type.gvk(),
            unknown_fields(resource_type, &obj)
        );
        let mut unchanged = obj.clone();
        before_write::prepare_update(resource_type, &mut unchanged, &obj, None, NOW)
            .unwrap_or_else(|e| panic!("{}: {e}", resource_type.gvk()));
        assert_eq!(
            unchanged,
            obj,
            "{}: a PUT of the stored object must change nothing",
            resource_type.gvk()
        );
        if let Some(subresource) = resource_type.subresource("status") {
            let mut unchanged = obj.clone();
            before_write::prepare_update(
                resource_type,
                &mut unchanged,
                &obj,
                Some(subresource),
                NOW,
            )
            .unwrap();
            assert_eq!(
                unchanged,
                obj,
                "{}: a PUT of the stored status must change nothing",
                resource_type.gvk()
            );
        }
        if let Some(convert) = resource_type.strategy.to_stored {
            let stored = convert(obj.clone());
            let target = registry.kind(&resource_type.storage_gvk).unwrap();
            assert_eq!(stored["apiVersion"], target.api_version().as_str());
            assert!(
                unknown_fields(&target, &stored).is_empty(),
                "{}",
                resource_type.gvk()
            );
            assert_eq!(
                (resource_type.strategy.from_stored.unwrap())(stored),
                obj,
                "{}",
                resource_type.gvk()
            );
        }
    }
}

#[test]
fn status_and_spec_are_written_separately() {
    let registry = Registry::builtin();
    for resource_type in registry
        .resource_types()
        .filter(|r| r.is_stored() && r.has_status())
    {
        let old = create(resource_type);
        let subresource = resource_type.subresource("status").unwrap();
        let mut new = old.clone();
        new["metadata"]["finalizers"] = json!(["example.com/x"]);
        new["spec"]["paused"] = json!(true);
        before_write::prepare_update(resource_type, &mut new, &old, Some(subresource), NOW)
            .unwrap_or_else(|e| panic!("{}: {e}", resource_type.gvk()));
        assert_eq!(
            new["spec"],
            old["spec"],
            "{}: a status write keeps the spec",
            resource_type.gvk()
        );
        assert_eq!(
            new["metadata"]["generation"],
            old["metadata"]["generation"],
            "{}",
            resource_type.gvk()
        );
        let mut new = old.clone();
        new["status"] = json!({"phase": "Odd"});
        before_write::prepare_update(resource_type, &mut new, &old, None, NOW).unwrap();
        assert_eq!(
            new["status"],
            old["status"],
            "{}: a write of the object keeps the status",
            resource_type.gvk()
        );
    }
}

#[test]
fn csr_approval_and_status_writes_can_set_annotations() {
    let registry = Registry::builtin();
    let resource_type = registry
        .resource("certificates.k8s.io", "v1", "certificatesigningrequests")
        .unwrap();
    let old = create(&resource_type);
    for name in ["approval", "status"] {
        let mut new = old.clone();
        new["metadata"]["annotations"] = json!({"example.com/why": "known"});
        before_write::prepare_update(
            &resource_type,
            &mut new,
            &old,
            resource_type.subresource(name),
            NOW,
        )
        .unwrap();
        assert_eq!(
            new["metadata"]["annotations"]["example.com/why"], "known",
            "{name}"
        );
    }
}

#[test]
fn every_kind_can_be_deleted() {
    let registry = Registry::builtin();
    for resource_type in registry.resource_types().filter(|r| r.is_stored()) {
        let obj = create(resource_type);
        let background = DeleteOptions {
            propagation: Some(Propagation::Background),
            ..DeleteOptions::default()
        };
        match decide_delete(resource_type, &obj, &background, NOW) {
            DeleteDecision::Remove(_) => assert_ne!(resource_type.kind, "Namespace"),
            DeleteDecision::MarkAndKeep(marked) => {
                assert_eq!(resource_type.kind, "Namespace");
                assert_eq!(marked["status"]["phase"], "Terminating");
            }
            other => panic!("{}: {other:?}", resource_type.gvk()),
        }
        // A finalizer blocks the deletion of any kind, and a second delete request changes nothing.
        let mut with_finalizer = obj.clone();
        with_finalizer["metadata"]["finalizers"] = json!(["example.com/x"]);
        let DeleteDecision::MarkAndKeep(marked) =
            decide_delete(resource_type, &with_finalizer, &background, NOW)
        else {
            panic!("{}", resource_type.gvk())
        };
        assert_eq!(marked["metadata"]["deletionTimestamp"], NOW);
        assert_eq!(
            decide_delete(resource_type, &marked, &background, NOW),
            DeleteDecision::AlreadyDeleting,
            "{}",
            resource_type.gvk()
        );
    }
}
