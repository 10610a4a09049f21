//! The optional admission plugins, and the `AdmissionConfiguration` file.

use std::path::Path;

use http::Method;
use kontiki_apiserver::{AdmissionSettings, SecurityConfig, SecuritySettings};
use kontiki_mvcc::LocalKv;
use kontiki_registry::admission::DefaultPlugin;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::Server;
use crate::helpers::assert_rejected;

const DEFAULT: &str = "/api/v1/namespaces/default";

/// Gives the first of `plugins` its configuration, in a file of its own.
fn settings(dir: &Path, plugins: &str, configuration: &str) -> SecuritySettings {
    let plugins = Vec::from_iter(plugins.split(',').map(String::from));
    let file = json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "AdmissionConfiguration",
        "plugins": [{"name": plugins[0], "path": "plugin.yaml"}],
    });
    std::fs::write(dir.join("all.yaml"), file.to_string()).unwrap();
    std::fs::write(dir.join("plugin.yaml"), configuration).unwrap();
    let config_file = (!configuration.is_empty()).then(|| dir.join("all.yaml"));
    SecuritySettings {
        admission: AdmissionSettings {
            plugins,
            config_file,
            ..AdmissionSettings::default()
        },
        ..SecuritySettings::default()
    }
}

async fn start(plugins: &str, configuration: &str) -> Server {
    let dir = tempfile::tempdir().unwrap();
    let settings = settings(dir.path(), plugins, configuration);
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    for namespace in ["default", "kube-system"] {
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
        server
            .must_create(&path, json!({"metadata": {"name": "a"}}))
            .await;
    }
    server
}

fn pod(mut spec: Value) -> Value {
    let resources = json!({"limits": {"example.com/gpu": 1}});
    spec["containers"] = json!([{"name": "a", "image": "a:1", "resources": resources}]);
    spec["serviceAccountName"] = json!("a");
    json!({"metadata": {"generateName": "a"}, "spec": spec})
}

fn pod_security(fields: &str) -> String {
    format!(
        "apiVersion: pod-security.admission.config.k8s.io/v1\nkind: PodSecurityConfiguration\n{fields}"
    )
}

#[tokio::test]
async fn default_pod_security_level_yields_to_labels_and_exemptions() {
    let fields = "defaults: {enforce: baseline, enforce-version: v1.30}\n\
        exemptions: {namespaces: [kube-system], usernames: [ops], runtimeClasses: [kata]}";
    let server = start("PodSecurity", &pod_security(fields)).await;
    let pods = format!("{DEFAULT}/pods");
    let privileged = pod(json!({"hostPID": true}));
    assert_rejected(server.post(&pods, &privileged).await, 403, "baseline:v1.30");

    server
        .must_create("/api/v1/namespaces/kube-system/pods", privileged.clone())
        .await;
    server
        .grant_permission("ops", "create", "", "pods", &[])
        .await;
    assert_eq!(
        server
            .send_as("ops", Method::POST, &pods, privileged.clone())
            .await
            .0,
        201
    );
    let class = json!({"metadata": {"name": "kata"}, "handler": "kata"});
    server
        .must_create("/apis/node.k8s.io/v1/runtimeclasses", class)
        .await;
    server
        .must_create(
            &pods,
            pod(json!({"hostPID": true, "runtimeClassName": "kata"})),
        )
        .await;

    let labels = json!({"pod-security.kubernetes.io/enforce": "privileged"});
    server
        .merge_patch(DEFAULT, &json!({"metadata": {"labels": labels}}))
        .await;
    let is_admitted = async || server.post(&pods, &privileged).await.0 == 201;
    eventually("the label applies", is_admitted).await;
}

#[tokio::test]
async fn enabled_plugins_change_and_check_pods_and_services() {
    let plugins = "PodNodeSelector,NodeRestriction,AlwaysPullImages,ExtendedResourceToleration,\
        LimitPodHardAntiAffinityTopology,DenyServiceExternalIPs";
    let selectors =
        "podNodeSelectorPluginConfig: {clusterDefaultNodeSelector: a=1, default: 'a=1,b=2'}";
    let server = start(plugins, selectors).await;
    let pods = format!("{DEFAULT}/pods");
    let spec = &server
        .must_create(&pods, pod(json!({"nodeSelector": {"b": "2"}})))
        .await["spec"];
    assert_eq!(spec["nodeSelector"], json!({"a": "1", "b": "2"}));
    assert_eq!(spec["containers"][0]["imagePullPolicy"], "Always");
    assert_eq!(spec["tolerations"][0]["key"], "example.com/gpu");

    let by_zone =
        json!({"requiredDuringSchedulingIgnoredDuringExecution": [{"topologyKey": "zone"}]});
    for (spec, message) in [
        (
            json!({"nodeSelector": {"a": "2"}}),
            "namespace node label selector",
        ),
        (json!({"nodeSelector": {"c": "3"}}), "whitelist"),
        (
            json!({"affinity": {"podAntiAffinity": by_zone}}),
            "TopologyKey zone",
        ),
    ] {
        assert_rejected(server.post(&pods, &pod(spec)).await, 403, message);
    }
    let spec = json!({"ports": [{"port": 80}], "externalIPs": ["192.0.2.1"]});
    let service = json!({"metadata": {"name": "a"}, "spec": spec});
    assert_rejected(
        server.post(&format!("{DEFAULT}/services"), &service).await,
        403,
        "external IPs",
    );
}

#[tokio::test]
async fn events_are_limited_for_each_namespace() {
    let limits = "apiVersion: eventratelimit.admission.k8s.io/v1alpha1\nkind: Configuration\n\
        limits: [{type: Namespace, qps: 1, burst: 1}]";
    let server = start("EventRateLimit", limits).await;
    let create = async |namespace: &str| {
        let event =
            json!({"metadata": {"generateName": "a"}, "involvedObject": {"namespace": namespace}});
        server
            .post(&format!("/api/v1/namespaces/{namespace}/events"), &event)
            .await
            .0
    };
    eventually("the limit is reached", async || {
        create("default").await == 429
    })
    .await;
    assert_eq!(create("kube-system").await, 201);
}

#[tokio::test]
async fn owner_references_need_permissions() {
    let server = start("OwnerReferencesPermissionEnforcement", "").await;
    let owner = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "d", "uid": "1", "blockOwnerDeletion": true});
    let patch = json!({"metadata": {"ownerReferences": [owner]}});
    let path = format!("{DEFAULT}/serviceaccounts/a");
    let send = || server.send_as("bob", Method::PATCH, &path, patch.clone());
    for (verb, message) in [
        ("patch", "can't delete"),
        ("delete", "can't set finalizers"),
    ] {
        server
            .grant_permission("bob", verb, "", "serviceaccounts", &[])
            .await;
        assert_rejected(send().await, 403, message);
    }
    server
        .grant_permission("bob", "update", "apps", "deployments/finalizers", &[])
        .await;
    assert_eq!(send().await.0, 200);
}

#[tokio::test]
async fn settings_that_would_have_no_effect_are_refused() {
    let dir = tempfile::tempdir().unwrap();
    for (plugins, configuration, message) in [
        ("ImagePolicyWebhook", "{}", "is not supported"),
        ("ResourceQuota", "{}", "takes no configuration"),
        ("EventRateLimit", "", "needs its limits"),
        (
            "PodSecurity",
            &pod_security("defaults: {enforce: strict}"),
            "enforce: strict",
        ),
        ("PodSecurity", &pod_security("default: {}"), "unknown field"),
    ] {
        let opened = SecurityConfig::open(settings(dir.path(), plugins, configuration)).await;
        let error = opened.map(drop).unwrap_err().to_string();
        assert!(error.contains(message), "{error}");
    }
}

#[tokio::test]
async fn configurations_that_kubernetes_tolerates_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    for file in [
        json!({"podNodeSelectorPluginConfig": {"default": "a=1"}}),
        json!({
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "AdmissionConfiguration",
            "plugins": [{"name": "EventRateLimit", "path": "missing.yaml"}],
        }),
    ] {
        let settings = settings(dir.path(), "PodNodeSelector,JobValidation", "{}");
        std::fs::write(dir.path().join("all.yaml"), file.to_string()).unwrap();
        SecurityConfig::open(settings).await.unwrap();
    }
}

#[tokio::test]
async fn disabled_default_plugins_neither_change_nor_reject_objects() {
    let names = "DefaultStorageClass DefaultTolerationSeconds LimitRanger NamespaceLifecycle \
        PodSecurity Priority ResourceQuota RuntimeClass ServiceAccount \
        StorageObjectInUseProtection TaintNodesByCondition ValidatingAdmissionWebhook";
    let disabled = names
        .split(' ')
        .map(|name| DefaultPlugin::from_name(name).unwrap());
    let mut settings = SecuritySettings::default();
    settings.admission.disabled.extend(disabled);
    let server = Server::start_with_security(&LocalKv::new(), settings).await;
    let named = |spec: Value| json!({"metadata": {"name": "a"}, "spec": spec});
    let create = async |plural: &str, object: Value| {
        server
            .must_create(&format!("{DEFAULT}/{plural}"), object)
            .await
    };

    let labels =
        json!({"metadata": {"labels": {"pod-security.kubernetes.io/enforce": "baseline"}}});
    assert_eq!(server.merge_patch(DEFAULT, &labels).await.0, 200);
    let limits = json!({"limits": [{"type": "Pod", "min": {"cpu": "1"}}]});
    create("limitranges", named(limits)).await;
    create("resourcequotas", named(json!({"hard": {"pods": "0"}}))).await;
    let usage = json!({"status": {"hard": {"pods": "0"}, "used": {"pods": "0"}}});
    let status = format!("{DEFAULT}/resourcequotas/a/status");
    assert_eq!(server.merge_patch(&status, &usage).await.0, 200);
    let webhooks = json!({"metadata": {"name": "a"}, "webhooks": [{
        "name": "a.test.io",
        "clientConfig": {"service": {"namespace": "default", "name": "missing"}},
        "rules": [{"operations": ["*"], "apiGroups": [""], "apiVersions": ["*"], "resources": ["pods"]}],
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
    }]});
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    server.must_create(path, webhooks).await;
    server.activity.wait_until_idle().await;

    let spec = json!({"hostPID": true, "priorityClassName": "a", "runtimeClassName": "a"});
    let created = create("pods", pod(spec)).await;
    assert!(created["spec"]["tolerations"].is_null(), "{created}");
    let tolerations = json!([{"key": "a", "operator": "Exists"}]);
    let created = create("pods", pod(json!({"tolerations": tolerations}))).await;
    let name = created["metadata"]["name"].as_str().unwrap();
    let (_, updated) = server
        .put(&format!("{DEFAULT}/pods/{name}"), &created)
        .await;
    assert_eq!(updated["spec"]["tolerations"], tolerations, "{updated}");
    server
        .must_create("/api/v1/namespaces/missing/pods", pod(json!({})))
        .await;
    let node = server.must_create("/api/v1/nodes", named(json!({}))).await;
    assert!(node["spec"]["taints"].is_null(), "{node}");
    let spec =
        json!({"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1"}}});
    let pvc = create("persistentvolumeclaims", named(spec)).await;
    assert!(pvc["spec"]["storageClassName"].is_null(), "{pvc}");
    assert!(pvc["metadata"]["finalizers"].is_null(), "{pvc}");
}
