//! Tests namespace deletion and garbage collection when they cannot finish at once.

use kontiki_tests::Cluster;
use kontiki_tests::run::have;
use kontiki_wait::blocking::eventually;

use crate::undo::{apply, create_widget, kubectl};

const PROTECT_CONFIG_MAPS: &str = "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicy
metadata: {name: protect}
spec:
  matchConstraints:
    resourceRules:
    - {apiGroups: [''], apiVersions: [v1], operations: [DELETE], resources: [configmaps]}
  validations: [{expression: 'false', message: it is protected}]
---
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingAdmissionPolicyBinding
metadata: {name: protect}
spec: {policyName: protect, validationActions: [Deny]}
";

#[test]
fn rejected_delete_is_reported_and_keeps_no_other_kind() {
    if !have("kubectl") {
        return;
    }
    let cluster = &Cluster::start(1, 0);
    apply(cluster, "default", PROTECT_CONFIG_MAPS);
    kubectl(cluster, "create namespace shop");
    kubectl(cluster, "create -n shop configmap c");
    kubectl(cluster, "create -n shop secret generic s");
    kubectl(cluster, "create -n shop role r --verb=get --resource=pods");
    kubectl(cluster, "delete namespace/shop --wait=false");
    eventually("the condition has the cause", || {
        kubectl(cluster, "get namespace/shop -o json").contains("it is protected")
    });
    assert_eq!(kubectl(cluster, "get -n shop secrets,roles -o name"), "");
    kubectl(cluster, "delete validatingadmissionpolicybinding/protect");
    eventually("the namespace is gone", || {
        kubectl(cluster, "get namespace/shop --ignore-not-found").is_empty()
    });
}

#[test]
fn dependent_is_collected_once_the_kind_of_its_missing_owner_exists() {
    if !have("kubectl") {
        return;
    }
    let cluster = &Cluster::start(1, 0);
    let dependent = "{apiVersion: v1, kind: ConfigMap, metadata: {name: c, ownerReferences: \
        [{apiVersion: example.com/v1, kind: Widget, name: gone, uid: gone}]}}";
    apply(cluster, "default", dependent);
    create_widget(cluster, "default");
    kubectl(cluster, "wait --for=delete configmap/c --timeout=120s");
}
