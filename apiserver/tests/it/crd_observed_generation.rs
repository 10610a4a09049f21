//! The status of a CRD says which generation the CRD controller has processed.

use kontiki_tree::json;
use kontiki_wait::eventually;

use crate::common::Server;

const CRDS: &str = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";

#[tokio::test]
async fn observed_generation_follows_the_spec() {
    let schema = json!({"openAPIV3Schema": {"type": "object"}});
    let crd = json!({"metadata": {"name": "things.example.com"}, "spec": {
        "group": "example.com",
        "scope": "Cluster",
        "names": {"plural": "things", "kind": "Thing"},
        "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
    }});
    let server = Server::start().await;
    server.must_create(CRDS, crd.clone()).await;
    let path = format!("{CRDS}/things.example.com");
    let observed = async || server.get(&path).await.1["status"]["observedGeneration"].clone();
    eventually("the CRD is observed", async || observed().await == 1).await;

    // A second write would make the client's next update fail with a conflict.
    let mut patch = crd;
    patch["spec"]["versions"][0]["deprecated"] = json!(true);
    let (_, patched) = server.merge_patch(&path, &patch).await;
    assert_eq!(patched["status"]["observedGeneration"], 2);

    patch["spec"]["names"]["shortNames"] = json!(["th"]);
    let (_, patched) = server.merge_patch(&path, &patch).await;
    assert_eq!(patched["status"]["observedGeneration"], 2);
    eventually("the names are observed", async || observed().await == 3).await;
}
