//! Only the pods that a built-in controller creates from a template are exempt from the rules that an
//! earlier version did not apply to it.

use kontiki_tree::{Value, json};

use crate::common::Server;
use crate::helpers::assert_rejected;

const PODS: &str = "/api/v1/namespaces/default/pods";

async fn start() -> Server {
    let server = Server::start().await;
    let account = json!({"metadata": {"name": "default"}});
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    server.must_create(accounts, account).await;
    server
}

fn owned_pod(field: &str, value: Value) -> Value {
    let owner = json!({"apiVersion": "batch/v1", "kind": "Job", "name": "j", "uid": "j", "controller": true});
    let mut pod = json!({
        "metadata": {"generateName": "p", "ownerReferences": [owner]},
        "spec": {"containers": [{"name": "c", "image": "c"}]},
    });
    pod["spec"][field] = value;
    pod
}

#[tokio::test]
async fn owner_reference_exempts_only_a_controller() {
    let server = start().await;
    let invalid = owned_pod(
        "securityContext",
        json!({"windowsOptions": {"runAsUserName": ""}}),
    );
    assert_rejected(server.post(PODS, &invalid).await, 422, "runAsUserName");
    assert_eq!(server.create_as_controller(PODS, &invalid).await.0, 201);

    let disabled = owned_pod("schedulingGroup", json!({"podGroupName": "g"}));
    let (_, kept) = server.create_as_controller(PODS, &disabled).await;
    assert!(kept["spec"]["schedulingGroup"].is_object());
    let dropped = server.must_create(PODS, disabled).await;
    assert!(dropped["spec"]["schedulingGroup"].is_null());
}

#[tokio::test]
async fn rules_that_protect_the_node_apply_to_controllers_too() {
    let server = start().await;
    let mut pod = owned_pod("hostUsers", json!(false));
    pod["metadata"]["annotations"] =
        json!({"seccomp.security.alpha.kubernetes.io/pod": "localhost/../x"});
    pod["spec"]["volumes"] = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "v"}}]);
    pod["spec"]["containers"][0]["volumeDevices"] = json!([{"name": "v", "devicePath": "/dev/v"}]);
    for field in ["seccomp", "volumeDevices"] {
        assert_rejected(server.create_as_controller(PODS, &pod).await, 422, field);
    }
}
