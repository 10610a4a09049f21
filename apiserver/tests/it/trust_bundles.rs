//! ClusterTrustBundles: validation, the `attest` permission, and the bundle of the API servers.

use http::Method;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::common::{Pki, Server};
use crate::helpers::assert_rejected;

const GROUP: &str = "certificates.k8s.io";
const BUNDLES: &str = "/apis/certificates.k8s.io/v1/clustertrustbundles";

fn bundle(name: &str, signer: &str, pem: &str) -> Value {
    json!({"metadata": {"name": name}, "spec": {"signerName": signer, "trustBundle": pem}})
}

#[tokio::test]
async fn bundle_must_hold_distinct_cas_under_the_name_of_its_signer() {
    let server = Server::start().await;
    let ca = server.pki.ca_pem();
    let (leaf, key) = server.pki.issue("leaf", &[]);
    let garbage = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n";
    for (name, signer, pem, expected) in [
        ("a", "", "", "at least one trust anchor must be provided"),
        ("a", "", &leaf, "entry 0 does not have the CA bit set"),
        (
            "a",
            "",
            &(ca.clone() + &key),
            "entry 1 has bad block type: PRIVATE KEY",
        ),
        ("a", "", garbage, "entry 0 does not parse as X.509"),
        (
            "a",
            "",
            &ca.repeat(2),
            "duplicate trust anchor (indices [0 1])",
        ),
        ("a", "", &"x".repeat((1 << 20) + 1), "Too long"),
        ("a:b", "", &ca, "must not have \":\" in its name"),
        (
            "a",
            "example.com/s",
            &ca,
            "must be named with prefix example.com:s:",
        ),
        ("example:s:a", "example/s", &ca, "at least two segments"),
    ] {
        assert_rejected(
            server.post(BUNDLES, &bundle(name, signer, pem)).await,
            422,
            expected,
        );
    }

    let windows_file = format!("# The first CA\n{ca}").replace('\n', "\r\n");
    server
        .must_create(BUNDLES, bundle("a", "", &windows_file))
        .await;
    server
        .must_create(BUNDLES, bundle("example.com:s:a", "example.com/s", &ca))
        .await;
    let (_, list) = server
        .get(&format!(
            "{BUNDLES}?fieldSelector=spec.signerName%3Dexample.com/s"
        ))
        .await;
    assert_eq!(list["items"].as_array().unwrap().len(), 1, "{list}");
    let patch = json!({"spec": {"signerName": null}});
    let response = server
        .merge_patch(&format!("{BUNDLES}/example.com:s:a"), &patch)
        .await;
    assert_rejected(response, 422, "field is immutable");
}

#[tokio::test]
async fn bundle_of_a_signer_needs_the_attest_permission() {
    let server = Server::start().await;
    for verb in ["create", "patch"] {
        server
            .grant_permission("ann", verb, GROUP, "clustertrustbundles", &[])
            .await;
    }
    let ca = server.pki.ca_pem();
    let create = async |object| server.send_as("ann", Method::POST, BUNDLES, object).await;
    assert_eq!(create(bundle("plain", "", &ca)).await.0, 201);
    let signed = bundle("example.com:s:a", "example.com/s", &ca);
    assert_rejected(create(signed.clone()).await, 403, "not permitted to attest");

    server.must_create(BUNDLES, signed).await;
    let path = format!("{BUNDLES}/example.com:s:a");
    let patch = async |body| server.send_as("ann", Method::PATCH, &path, body).await.0;
    let replace = json!({"spec": {"trustBundle": Pki::new().ca_pem()}});
    assert_eq!(patch(replace.clone()).await, 403);
    assert_eq!(
        patch(json!({"metadata": {"labels": {"live": "true"}}})).await,
        403
    );
    assert_eq!(
        patch(json!({"metadata": {"finalizers": ["example.com/f"]}})).await,
        200
    );
    server
        .grant_permission("ann", "attest", GROUP, "signers", &["example.com/*"])
        .await;
    assert_eq!(patch(replace).await, 200);
}

#[tokio::test]
async fn serving_cas_are_published_and_follow_a_rotation() {
    let server = Server::start().await;
    let wait_for = async |pem: &str| {
        eventually("the only bundle has the current CAs", async || {
            let (_, list) = server.get(BUNDLES).await;
            let expected =
                json!({"signerName": "kubernetes.io/kube-apiserver-serving", "trustBundle": pem});
            list["items"][0]["spec"] == expected && list["items"][1].is_null()
        })
        .await;
    };
    let config_maps = "/api/v1/namespaces/kube-system/configmaps";
    let root_ca =
        |pem: &str| json!({"metadata": {"name": "kube-root-ca.crt"}, "data": {"ca.crt": pem}});
    let old = server.pki.ca_pem();
    server.must_create(config_maps, root_ca(&old)).await;
    wait_for(&old).await;

    let both = old + &Pki::new().ca_pem();
    let path = format!("{config_maps}/kube-root-ca.crt");
    assert_eq!(server.put(&path, &root_ca(&both)).await.0, 200);
    wait_for(&both).await;
}
