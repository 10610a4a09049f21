//! Objects that an earlier release stored are served in today's form, and can be updated.

use kontiki_tree::json;

use crate::common::Server;

#[tokio::test]
async fn converted_object_is_updated_without_a_new_generation() {
    let server = Server::start().await;
    let exactly = json!({
        "deviceClassName": "gpu",
        "allocationMode": "ExactCount",
        "count": 1,
        "tolerations": [{"key": "k"}],
    });
    let claim = json!({
        "apiVersion": "resource.k8s.io/v1",
        "kind": "ResourceClaim",
        "metadata": {"name": "old", "namespace": "default", "uid": "c", "generation": 1},
        "spec": {"devices": {"requests": [{"name": "r", "exactly": exactly}]}},
    });
    let node = json!({
        "apiVersion": "v1",
        "kind": "Node",
        "metadata": {"name": "old", "uid": "n"},
        "spec": {"podCIDR": "10.0.1.0/24", "podCIDRs": ["10.0.2.0/24"]},
    });
    for (key, stored, path, pointer, expected) in [
        (
            "/registry/resourceclaims/default/old",
            claim,
            "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims/old",
            "/spec/devices/requests/0/exactly/tolerations/0/operator",
            "Equal",
        ),
        (
            "/registry/minions/old",
            node,
            "/api/v1/nodes/old",
            "/spec/podCIDR",
            "10.0.2.0/24",
        ),
    ] {
        server.put_in_store(key, &stored);
        let cached = format!("{path}?resourceVersion=0");
        let read = server.wait_for_object(&cached, |code, _| code == 200).await;
        assert_eq!(read.pointer(pointer).unwrap(), expected);
        let patch = json!({"metadata": {"labels": {"a": "b"}}});
        let (code, updated) = server.merge_patch(path, &patch).await;
        assert_eq!(code, 200, "{updated}");
        assert_eq!(updated["spec"], read["spec"]);
        assert_eq!(
            updated["metadata"]["generation"],
            stored["metadata"]["generation"]
        );
    }
}
