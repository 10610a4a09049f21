//! Tests of the conversion of kube-apiserver's stored values.

use kontiki_base::object::Gvk;
use kontiki_registry::protobuf::encode_message;
use kontiki_tree::json;

use super::*;

fn gvk(api_version: &str, kind: &str) -> Gvk {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    Gvk {
        group: group.into(),
        version: version.into(),
        kind: kind.into(),
    }
}

/// Encodes a length-delimited protobuf field.
fn field(number: u8, parts: &[&[u8]]) -> Vec<u8> {
    let body = parts.concat();
    let mut out = vec![number << 3 | 2];
    prost::encode_length_delimiter(body.len(), &mut out).unwrap();
    [out, body].concat()
}

fn envelope(api_version: &str, kind: &str, message: &[u8]) -> Vec<u8> {
    let type_meta = [
        field(1, &[api_version.as_bytes()]),
        field(2, &[kind.as_bytes()]),
    ]
    .concat();
    [
        b"k8s\0".to_vec(),
        field(1, &[&type_meta]),
        field(2, &[message]),
    ]
    .concat()
}

/// Encodes `object` with the message of `layout`, in an envelope that names `stored_as`.
fn stored(stored_as: &str, layout: &str, kind: &str, mut object: Value) -> Vec<u8> {
    object["metadata"] = json!({"name": "a", "uid": "u"});
    envelope(
        stored_as,
        kind,
        &encode_message(&gvk(layout, kind), &object).unwrap(),
    )
}

async fn import(key: &'static str, value: Vec<u8>) -> Result<Imported, ImportError> {
    let importer = ObjectImporter::open(None)?;
    importer.decode(&key.into(), value.into()).await
}

async fn import_object(key: &'static str, value: Vec<u8>) -> Value {
    match import(key, value).await {
        Ok(Imported::Object { object, .. }) => object,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn older_versions_are_converted_and_defaulted() {
    let spec = json!({"spec": {"schedule": "@daily"}});
    let value = stored("batch/v1beta1", "batch/v1", "CronJob", spec);
    let cron_job = import_object("/registry/cronjobs/n/a", value).await;
    assert_eq!(cron_job["apiVersion"], "batch/v1");
    assert_eq!(cron_job["spec"]["schedule"], "@daily");
    assert_eq!(cron_job["spec"]["concurrencyPolicy"], "Allow");

    let spec = json!({"spec": {"selector": {}}});
    let value = stored("policy/v1beta1", "policy/v1", "PodDisruptionBudget", spec);
    let pdb = import_object("/registry/poddisruptionbudgets/n/a", value).await;
    assert_eq!(
        pdb["spec"]["selector"]["matchExpressions"][0]["operator"], "Exists",
        "the selector must still match no pod"
    );

    let beta = "resource.k8s.io/v1beta1";
    let spec = json!({"spec": {"devices": {"requests": [{"name": "r", "deviceClassName": "c"}]}}});
    let value = stored(beta, beta, "ResourceClaim", spec);
    let claim = import_object("/registry/resourceclaims/n/a", value).await;
    assert_eq!(
        claim["spec"]["devices"]["requests"][0]["exactly"]["deviceClassName"],
        "c"
    );

    let basic = json!({"attributes": {"model": {"string": "m"}}});
    let spec = json!({"spec": {"devices": [{"name": "d", "basic": basic}]}});
    let value = stored(beta, beta, "ResourceSlice", spec);
    let slice = import_object("/registry/resourceslices/a", value).await;
    assert_eq!(
        slice["spec"]["devices"][0]["attributes"],
        basic["attributes"]
    );

    let spec = json!({"spec": {"maxReplicas": 3, "targetCPUUtilizationPercentage": 40}});
    let value = stored(
        "autoscaling/v1",
        "autoscaling/v1",
        "HorizontalPodAutoscaler",
        spec,
    );
    let hpa = import_object("/registry/horizontalpodautoscalers/n/a", value).await;
    assert_eq!(
        hpa["spec"]["metrics"][0]["resource"]["target"]["averageUtilization"],
        40
    );

    let value = stored(
        "v1",
        "v1",
        "Service",
        json!({"spec": {"clusterIP": "10.0.0.9"}}),
    );
    let service = import_object("/registry/services/specs/n/a", value).await;
    assert_eq!(service["spec"]["clusterIPs"], json!(["10.0.0.9"]));
}

#[tokio::test]
async fn beta_ingress_keeps_its_backends() {
    let by_number = [field(1, &[b"web"]), field(2, &[&[0x10, 80]])].concat();
    let by_name = [
        field(1, &[b"api"]),
        field(2, &[&[0x08, 1], &field(3, &[b"http"])]),
    ]
    .concat();
    let path = field(1, &[&field(1, &[b"/api"]), &field(2, &[&by_name])]);
    let rule = field(
        3,
        &[&field(1, &[b"host"]), &field(2, &[&field(1, &[&path])])],
    );
    let message = field(2, &[&field(1, &[&by_number]), &rule]);
    let value = envelope("networking.k8s.io/v1beta1", "Ingress", &message);
    let expected = json!({
        "defaultBackend": {"service": {"name": "web", "port": {"number": 80}}},
        "rules": [{"host": "host", "http": {"paths": [{
            "path": "/api",
            "pathType": "ImplementationSpecific",
            "backend": {"service": {"name": "api", "port": {"name": "http"}}},
        }]}}],
    });
    assert_eq!(
        import_object("/registry/ingress/n/a", value).await["spec"],
        expected
    );
}

#[tokio::test]
async fn crd_fields_move_into_each_version() {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let mut stored = json!({
        "apiVersion": "apiextensions.k8s.io/v1beta1",
        "kind": "CustomResourceDefinition",
        "metadata": {"name": "a.example.com", "uid": "u"},
        "spec": {
            "version": "v1",
            "versions": [{"name": "v1"}, {"name": "v2"}],
            "validation": schema,
            "subresources": {"status": {}},
            "additionalPrinterColumns": [{"name": "N", "type": "string", "JSONPath": ".spec.n"}],
            "conversion": {
                "strategy": "Webhook",
                "webhookClientConfig": {"url": "https://example.com"},
                "conversionReviewVersions": ["v1"],
            },
            "preserveUnknownFields": false,
        },
    });
    let key = "/registry/apiextensions.k8s.io/customresourcedefinitions/a.example.com";
    let spec = import_object(key, stored.to_string().into()).await["spec"].take();
    for version in [&spec["versions"][0], &spec["versions"][1]] {
        assert_eq!(version["schema"], schema);
        assert_eq!(version["subresources"], json!({"status": {}}));
        assert_eq!(
            version["additionalPrinterColumns"][0]["jsonPath"],
            ".spec.n"
        );
    }
    assert_eq!(
        spec["conversion"]["webhook"],
        json!({"clientConfig": {"url": "https://example.com"}, "conversionReviewVersions": ["v1"]})
    );
    assert!(spec["preserveUnknownFields"].is_null());
    stored["spec"]["preserveUnknownFields"] = json!(true);
    let error = import(key, stored.to_string().into()).await.unwrap_err();
    assert!(
        error.to_string().contains("set the field to false"),
        "{error}"
    );
}

#[tokio::test]
async fn unusable_values_are_errors_and_other_keys_are_classified() {
    let old_deployment = envelope("extensions/v1beta1", "Deployment", b"");
    for (key, value, expected) in [
        (
            "/registry/deployments/n/a",
            old_deployment,
            "kubectl get deployments.apps",
        ),
        (
            "/registry/pods/n/a",
            b"k8s\0\x12\x7f".to_vec(),
            "cannot decode /registry/pods/n/a",
        ),
        ("/registry/pods/n/a", envelope("v1", "Node", b""), "not Pod"),
        (
            "/registry/example.com/as/a",
            b"[]".to_vec(),
            "no metadata.uid",
        ),
        (
            "/registry/secrets/n/a",
            b"k8s:enc:aescbc:v1:k:".to_vec(),
            "aescbc:v1:k",
        ),
    ] {
        let error = import(key, value).await.unwrap_err().to_string();
        assert!(error.contains(expected), "{error}");
    }
    let unknown = |prefix: &str| Imported::Unknown {
        prefix: prefix.into(),
    };
    for (key, expected) in [
        ("/registry/ranges/serviceips", Imported::Internal),
        (
            "/registry/podsecuritypolicy/a",
            unknown("/registry/podsecuritypolicy/"),
        ),
        ("/calico/ipam/a", unknown("/calico/")),
    ] {
        assert_eq!(import(key, Vec::new()).await.unwrap(), expected);
    }
}
