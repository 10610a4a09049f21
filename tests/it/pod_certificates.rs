//! Pod certificates and trust bundles in real containers, with OpenSSL as the signer.

#![allow(clippy::unwrap_used, reason = "a failed unwrap fails the test")]

use std::process::Command;
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_tests::run::{have, run};
use kontiki_wait::blocking::eventually;
use serde_json::{Value, json};

use crate::containers::CriCluster;

/// The key types, each with what OpenSSL prints for such a key.
const KEY_TYPES: [(&str, &str); 5] = [
    ("ED25519", "ED25519 Private-Key"),
    ("ECDSAP256", "P-256"),
    ("ECDSAP384", "P-384"),
    ("ECDSAP521", "P-521"),
    ("RSA3072", "3072 bit"),
];

/// Runs OpenSSL in the cluster's data directory.
fn openssl(cluster: &CriCluster, args: &str) -> String {
    let mut command = Command::new("openssl");
    command
        .args(args.split(' '))
        .current_dir(cluster.0.file(""));
    run(&mut command, Duration::from_secs(60)).expect_ok()
}

fn pod() -> Value {
    let certificates = KEY_TYPES.map(|(key_type, _)| {
        json!({"podCertificate": {
            "signerName": "example.com/mesh",
            "keyType": key_type,
            "credentialBundlePath": key_type,
            "userAnnotations": {"example.com/name": key_type},
        }})
    });
    let trust = [("example.com/mesh", "mesh"), ("kubernetes.io/kube-apiserver-serving", "servers")]
        .map(|(signer, path)| json!({"clusterTrustBundle": {"signerName": signer, "labelSelector": {}, "path": path}}));
    json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {"name": "p"},
        "spec": {
            "containers": [{
                "name": "c",
                "image": "kontiki.dev/demo:1",
                "volumeMounts": [{"name": "v", "mountPath": "/tls"}],
            }],
            "volumes": [{"name": "v", "projected": {"sources": ([&certificates[..], &trust].concat())}}],
        },
    })
}

/// Issues a certificate for one day, whose common name comes from the pod's annotation.
fn sign(cluster: &CriCluster, request: &Value) {
    let spec = &request["spec"];
    assert_eq!(spec["maxExpirationSeconds"], 86_400);
    let stub = STANDARD
        .decode(spec["stubPKCS10Request"].as_str().unwrap())
        .unwrap();
    std::fs::write(cluster.0.file("stub.der"), stub).unwrap();
    let name = spec["unverifiedUserAnnotations"]["example.com/name"]
        .as_str()
        .unwrap();
    let issue = "x509 -req -inform DER -in stub.der -CA mesh.crt -CAkey mesh.key -days 1";
    // OpenSSL reads the clock twice, so the lifetime can be a second too long.
    eventually("the API server accepts the certificate", || {
        openssl(cluster, &format!("{issue} -subj /CN={name} -out leaf.crt"));
        let time = |option: &str| {
            let line = openssl(
                cluster,
                &format!("x509 -in leaf.crt -noout -dateopt iso_8601 {option}"),
            );
            line.trim().split_once('=').unwrap().1.replace(' ', "T")
        };
        let start = time("-startdate");
        let refresh_at = start.parse::<jiff::Timestamp>().unwrap() + Duration::from_secs(3_600);
        let patch = json!({"status": {
            "conditions": [{"type": "Issued", "status": "True", "reason": "Test", "lastTransitionTime": start}],
            "certificateChain": std::fs::read_to_string(cluster.0.file("leaf.crt")).unwrap(),
            "notBefore": start,
            "beginRefreshAt": refresh_at.to_string(),
            "notAfter": time("-enddate"),
        }});
        let object = format!(
            "podcertificaterequest/{}",
            request["metadata"]["name"].as_str().unwrap()
        );
        let args = [
            "patch",
            &object,
            "--subresource=status",
            "--type=merge",
            "-p",
            &patch.to_string(),
        ];
        cluster.0.kubectl(&args).success
    });
}

#[test]
fn pod_gets_certificates_of_every_key_type_and_their_cas() {
    let Some(cluster) = have("openssl").then(|| CriCluster::start(1)).flatten() else {
        return;
    };
    openssl(
        &cluster,
        "req -x509 -newkey ed25519 -nodes -subj /CN=mesh -keyout mesh.key -out mesh.crt",
    );
    let ca = std::fs::read_to_string(cluster.0.file("mesh.crt")).unwrap();
    let bundle = json!({
        "apiVersion": "certificates.k8s.io/v1",
        "kind": "ClusterTrustBundle",
        "metadata": {"name": "example.com:mesh:current"},
        "spec": {"signerName": "example.com/mesh", "trustBundle": ca},
    });
    cluster.apply(&bundle.to_string());
    cluster.apply(&pod().to_string());
    cluster.wait_for_output(
        "get events",
        "check that the signer example.com/mesh is running",
    );

    let list: Value =
        serde_json::from_str(&cluster.kubectl("get podcertificaterequests -o json")).unwrap();
    let requests = list["items"].as_array().unwrap();
    assert_eq!(requests.len(), KEY_TYPES.len());
    requests.iter().for_each(|request| sign(&cluster, request));
    cluster.wait_for_output("get pod p", "Running");

    let read = |path: &str| cluster.kubectl(&format!("exec p -- /demo cat {path}"));
    assert_eq!(read("/tls/mesh"), ca.trim());
    let root_ca = read("/var/run/secrets/kubernetes.io/serviceaccount/ca.crt");
    assert_eq!(read("/tls/servers"), root_ca);
    for (key_type, description) in KEY_TYPES {
        std::fs::write(
            cluster.0.file("bundle.pem"),
            read(&format!("/tls/{key_type}")),
        )
        .unwrap();
        let check = |args: &str| openssl(&cluster, args);
        assert!(
            check("pkey -in bundle.pem -noout -text").contains(description),
            "{key_type}"
        );
        assert!(check("x509 -in bundle.pem -noout -subject").contains(key_type));
        assert_eq!(
            check("pkey -in bundle.pem -pubout"),
            check("x509 -in bundle.pem -noout -pubkey")
        );
        check("verify -CAfile mesh.crt bundle.pem");
    }
    cluster.kubectl("delete pod p --now");
    eventually("the requests are deleted with their pod", || {
        cluster
            .kubectl("get podcertificaterequests -o name")
            .is_empty()
    });
}
