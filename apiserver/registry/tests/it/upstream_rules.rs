//! Details of Kubernetes' strategies that change what is stored. Cases that are only accepted or
//! refused are in `tests/mistakes`.

use kontiki_base::object::Gvk;
use kontiki_registry::admission::{self, RelatedObjects};
use kontiki_registry::dynamic_admission::client_config::ClientConfig;
use kontiki_registry::resource_table::Registry;
use kontiki_tree::{Value, json};

use crate::validation_cases::{apply_change, create, update, with_request};

fn created(api_version: &str, kind: &str, mut object: Value) -> Value {
    let gvk = Gvk::from_api_version(api_version, kind);
    object["metadata"]["name"] = json!("a");
    create(&Registry::builtin().kind(&gvk).unwrap(), object).unwrap()
}

fn updated(stored: &Value, change: &str) -> Value {
    let [api_version, kind] = ["apiVersion", "kind"].map(|field| stored[field].as_str().unwrap());
    let gvk = Gvk::from_api_version(api_version, kind);
    let mut sent = stored.clone();
    apply_change(&mut sent, change);
    update(&Registry::builtin().kind(&gvk).unwrap(), stored, sent).unwrap()
}

fn load_balancer() -> Value {
    created(
        "v1",
        "Service",
        json!({"spec": {"type": "LoadBalancer", "ports": [{"port": 80}]}}),
    )
}

#[test]
fn node_ports_stay_when_their_allocation_is_turned_off() {
    let stored = load_balancer();
    let service = updated(&stored, "/spec/allocateLoadBalancerNodePorts=false");
    assert_eq!(service["spec"]["ports"], stored["spec"]["ports"]);
}

#[test]
fn former_load_balancer_loses_its_ingress_addresses() {
    let mut stored = load_balancer();
    stored["status"]["loadBalancer"] = json!({"ingress": [{"hostname": "a.example.com"}]});
    let service = updated(&stored, r#"/spec/type="NodePort""#);
    assert_eq!(service["status"]["loadBalancer"], json!({}));
}

#[test]
fn unused_external_name_survives_an_update() {
    let spec = json!({"externalName": "a.example.com", "ports": [{"port": 80}]});
    let stored = created("v1", "Service", json!({"spec": spec}));
    assert_eq!(
        updated(&stored, r#"/metadata/labels/a="b""#)["spec"],
        stored["spec"]
    );
}

#[test]
fn either_pod_cidr_field_sets_both() {
    let both = json!({"podCIDR": "10.0.0.0/24", "podCIDRs": ["10.0.0.0/24"]});
    for field in ["podCIDR", "podCIDRs"] {
        let mut node = created("v1", "Node", json!({"spec": {field: both[field]}}));
        apply_change(&mut node, "/spec/taints=");
        assert_eq!(node["spec"], both);
    }
}

#[test]
fn v1_hpa_with_other_metrics_gets_no_cpu_target() {
    let memory = json!({"name": "memory", "targetAverageValue": "1Gi"});
    let metrics = json!([{"type": "Resource", "resource": memory}]).to_string();
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "a"});
    let hpa = json!({
        "metadata": {"annotations": {"autoscaling.alpha.kubernetes.io/metrics": metrics}},
        "spec": {"scaleTargetRef": target, "maxReplicas": 2},
    });
    let stored = created("autoscaling/v1", "HorizontalPodAutoscaler", hpa);
    assert_eq!(stored["spec"].get("targetCPUUtilizationPercentage"), None);
}

#[test]
fn new_pv_has_a_phase_transition_time() {
    let spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "capacity": {"storage": "1Gi"},
        "hostPath": {"path": "/a"},
    });
    let pv = created("v1", "PersistentVolume", json!({"spec": spec}));
    assert_eq!(
        pv["status"]["lastPhaseTransitionTime"],
        pv["metadata"]["creationTimestamp"]
    );
}

#[test]
fn service_account_keeps_only_the_names_of_its_secrets() {
    let account = created(
        "v1",
        "ServiceAccount",
        json!({"secrets": [{"name": "s", "uid": "u"}]}),
    );
    assert_eq!(account["secrets"], json!([{"name": "s"}]));
}

#[test]
fn deprecated_topology_is_dropped() {
    let endpoint = json!({"addresses": ["10.0.0.1"], "deprecatedTopology": {"a": "b c"}});
    let slice = json!({"addressType": "IPv4", "endpoints": [endpoint]});
    let stored = created("discovery.k8s.io/v1", "EndpointSlice", slice);
    assert_eq!(stored["endpoints"][0].get("deprecatedTopology"), None);
}

#[test]
fn dynamic_kubelet_configuration_is_dropped() {
    let node = created(
        "v1",
        "Node",
        json!({"spec": {"configSource": {}}, "status": {"config": {}}}),
    );
    assert_eq!(node["status"].get("config"), None);
    assert_eq!(
        updated(&node, "/spec/configSource={}")["spec"].get("configSource"),
        None
    );
}

#[test]
fn api_service_port_defaults_to_443() {
    let gvk = Gvk::from_api_version("apiregistration.k8s.io/v1", "APIService");
    let mut object = json!({"spec": {"service": {"name": "a"}}});
    (Registry::builtin().kind(&gvk).unwrap().strategy.defaults)(&mut object);
    assert_eq!(object["spec"]["service"]["port"], 443);
}

#[test]
fn zone_hint_is_a_label_value() {
    let endpoint = json!({"addresses": ["10.0.0.1"], "hints": {"forZones": [{"name": ""}]}});
    created(
        "discovery.k8s.io/v1",
        "EndpointSlice",
        json!({"addressType": "IPv4", "endpoints": [endpoint]}),
    );
}

#[test]
fn schemas_of_list_items_and_map_values_are_normalized() {
    let gvk = Gvk::from_api_version("apiextensions.k8s.io/v1", "CustomResourceDefinition");
    let crd = |inner: Value| {
        let schema = json!({"items": inner, "additionalProperties": inner});
        json!({"spec": {"versions": [{"schema": {"openAPIV3Schema": schema}}]}})
    };
    let mut object = crd(json!({"type": "string", "nullable": false, "x-vendor": 1}));
    let unknown = kontiki_registry::schema::normalize_and_prune(&gvk, &mut object);
    assert_eq!(unknown, Ok(Vec::new()));
    assert_eq!(object, crd(json!({"type": "string"})));
}

#[test]
fn overhead_is_compared_with_the_runtime_class_by_value() {
    let pods = Registry::builtin().resource("", "v1", "pods").unwrap();
    let class = json!({"overhead": {"podFixed": {"memory": "1Ki"}}});
    for (memory, is_admitted) in [("1024", true), ("1k", false)] {
        let spec = json!({"runtimeClassName": "a", "overhead": {"memory": memory}});
        let result = with_request(&pods, |request, related| {
            let related = RelatedObjects {
                namespace: related.namespace,
                service_account: related.service_account,
                runtime_class: Some(&class),
                ..RelatedObjects::default()
            };
            admission::admit_create(request, &mut json!({"spec": spec}), &related)
        });
        assert_eq!(result.is_ok(), is_admitted, "{result:?}");
    }
}

#[test]
fn unused_rolling_update_of_a_daemon_set_gets_zeros() {
    let strategy = json!({"type": "OnDelete", "rollingUpdate": {"maxSurge": 1}});
    let mut set = json!({"spec": {"updateStrategy": strategy}});
    kontiki_registry::defaults::workload::default_daemon_set(&mut set);
    assert_eq!(
        set["spec"]["updateStrategy"]["rollingUpdate"]["maxUnavailable"],
        0
    );
}

#[test]
fn unused_bits_of_base64_are_cleared() {
    let secret = created("v1", "Secret", json!({"data": {"a": "YR=="}}));
    assert_eq!(secret["data"]["a"], "YQ==");
}

#[test]
fn webhook_url_is_read_as_in_go() {
    let parse = |url: &str| ClientConfig::parse(&json!({"url": url}));
    assert_eq!(
        parse("HTTPS://example.com?#"),
        parse("https://example.com/")
    );
}

#[test]
fn pvc_from_before_data_source_ref_can_be_resized() {
    let spec = json!({
        "accessModes": ["ReadWriteOnce"],
        "resources": {"requests": {"storage": "2Gi"}},
        "dataSource": {"kind": "PersistentVolumeClaim", "name": "b"},
    });
    let mut stored = created("v1", "PersistentVolumeClaim", json!({"spec": spec}));
    apply_change(&mut stored, "/spec/dataSourceRef=");
    stored["status"]["phase"] = json!("Bound");
    updated(&stored, r#"/spec/resources/requests/storage="3Gi""#);
    // The status has no capacity yet, so nothing limits a decrease.
    updated(&stored, r#"/spec/resources/requests/storage="1Gi""#);
}

fn pod() -> Value {
    json!({"spec": {"containers": [{"name": "c", "image": "i"}]}})
}

#[test]
fn request_of_zero_below_a_limit_is_burstable() {
    let mut pod = pod();
    pod["spec"]["containers"][0]["resources"] =
        json!({"requests": {"cpu": "0"}, "limits": {"cpu": "1", "memory": "1Gi"}});
    let stored = created("v1", "Pod", pod);
    assert_eq!(stored["status"]["qosClass"], "Burstable");
}

#[test]
fn app_armor_annotation_overrides_the_profile_of_the_pod() {
    for (annotation, profile) in [
        ("unconfined", json!({"type": "Unconfined"})),
        (
            "localhost/a",
            json!({"type": "Localhost", "localhostProfile": "a"}),
        ),
        ("runtime/default", Value::Null),
    ] {
        let mut pod = pod();
        pod["metadata"]["annotations"] =
            json!({"container.apparmor.security.beta.kubernetes.io/c": annotation});
        pod["spec"]["securityContext"]["appArmorProfile"] = json!({"type": "RuntimeDefault"});
        let container = &created("v1", "Pod", pod)["spec"]["containers"][0];
        assert_eq!(container["securityContext"]["appArmorProfile"], profile);
    }
}

#[test]
fn only_a_valid_reference_to_latest_is_always_pulled() {
    let hex = "a".repeat(64);
    let latest = format!("a a:latest Host:5000/a__b/c--d.e [::1]:5000/a a:latest@sha256:{hex}");
    let others = format!("a:1 a: A $IMAGE a//b a..b a- https://a.com/b a:latest@b {hex}");
    for (images, policy) in [(latest, "Always"), (others, "IfNotPresent")] {
        for image in images.split(' ') {
            let mut pod = pod();
            pod["spec"]["containers"][0]["image"] = json!(image);
            let container = &created("v1", "Pod", pod)["spec"]["containers"][0];
            assert_eq!(container["imagePullPolicy"], policy, "{image}");
        }
    }
}

#[test]
fn new_csi_driver_and_service_cidr_have_no_generation() {
    let generation = |object: &Value| object["metadata"]["generation"].as_i64();
    let driver = created("storage.k8s.io/v1", "CSIDriver", json!({}));
    assert_eq!(generation(&driver), None);
    assert_eq!(
        generation(&updated(&driver, "/spec/podInfoOnMount=true")),
        Some(1)
    );
    let range = json!({"spec": {"cidrs": ["10.0.0.0/24"]}});
    let range = created("networking.k8s.io/v1", "ServiceCIDR", range);
    assert_eq!(
        generation(&updated(&range, r#"/spec/cidrs/1="fd00::/112""#)),
        None
    );
}

#[test]
fn pod_of_an_invalid_stored_template_can_be_orphaned() {
    let mut pod = created("v1", "Pod", pod());
    pod["spec"]["securityContext"]["windowsOptions"] = json!({"runAsUserName": ""});
    pod["metadata"]["ownerReferences"] = json!([
        {"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "j", "controller": true},
    ]);
    updated(&pod, "/metadata/ownerReferences=");
}

#[test]
fn stored_invalid_item_can_move_in_its_list_but_not_multiply() {
    let services = Registry::builtin().resource("", "v1", "services").unwrap();
    let mut stored = load_balancer();
    stored["spec"]["externalIPs"] = json!(["192.0.2.1", "192.0.2.02"]);
    for (addresses, is_accepted) in [
        (json!(["192.0.2.02"]), true),
        (json!(["192.0.2.3", "192.0.2.1", "192.0.2.02"]), true),
        (json!(["192.0.2.02", "192.0.2.02"]), false),
        (json!(["192.0.2.1", "192.0.2.03"]), false),
    ] {
        let mut sent = stored.clone();
        sent["spec"]["externalIPs"] = addresses.clone();
        assert_eq!(
            update(&services, &stored, sent).is_ok(),
            is_accepted,
            "{addresses}"
        );
    }
}

#[test]
fn ephemeral_volume_needs_a_valid_pvc_name() {
    let pods = Registry::builtin().resource("", "v1", "pods").unwrap();
    let pvc = json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": 1}}});
    for (length, is_accepted) in [(251, true), (252, false)] {
        let pod = json!({"metadata": {"name": "p".repeat(length)}, "spec": {
            "containers": [{"name": "c", "image": "i"}],
            "volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": {"spec": pvc}}}],
        }});
        assert_eq!(create(&pods, pod).is_ok(), is_accepted);
    }
}

#[test]
fn match_label_keys_are_merged_into_the_spread_selector() {
    let constraint = json!({
        "maxSkew": 1, "topologyKey": "zone", "whenUnsatisfiable": "DoNotSchedule",
        "labelSelector": {}, "matchLabelKeys": ["revision"],
    });
    let pod = json!({
        "metadata": {"labels": {"revision": "2"}},
        "spec": {
            "containers": [{"name": "c", "image": "i"}],
            "topologySpreadConstraints": [constraint],
        },
    });
    assert_eq!(
        created("v1", "Pod", pod)["spec"]["topologySpreadConstraints"][0]["labelSelector"],
        json!({"matchExpressions": [{"key": "revision", "operator": "In", "values": ["2"]}]})
    );
}

#[test]
fn pvc_request_can_be_lowered_after_a_failed_expansion() {
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "9Gi"}}});
    let mut stored = created("v1", "PersistentVolumeClaim", json!({"spec": spec}));
    stored["status"] = json!({"phase": "Bound", "capacity": {"storage": "1Gi"}});
    let lowered = updated(&stored, r#"/spec/resources/requests/storage="2Gi""#);
    assert_eq!(lowered["spec"]["resources"]["requests"]["storage"], "2Gi");
}
