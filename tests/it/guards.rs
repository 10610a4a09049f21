//! Cluster-wide tests of admission and access control: a ResourceQuota during leader failover,
//! concurrent ClusterIP allocation, and onboarding a user with a CSR and RBAC.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::Command;
use std::time::Duration;

use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self};
use kontiki_tests::run::have;
use kontiki_tests::{Cluster, run};
use kontiki_wait::blocking::eventually;
use kontiki_wait::pace;
use serde_json::json;
use tonic::Code;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use crate::services::leader_pid;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

pub(crate) fn admin_client(cluster: &Cluster, server: usize) -> ResourcesClient<Channel> {
    let [ca, cert, key] = ["ca.crt", "admin.crt", "admin.key"]
        .map(|name| std::fs::read(cluster.file("pki").join(name)).unwrap());
    let tls = ClientTlsConfig::new()
        .ca_certificate(Certificate::from_pem(ca))
        .identity(Identity::from_pem(cert, key));
    let endpoint = Endpoint::from_shared(format!(
        "https://127.0.0.1:{}",
        cluster.server(server)["api"]
    ))
    .unwrap();
    ResourcesClient::new(
        endpoint
            .tls_config(tls)
            .unwrap()
            .timeout(REQUEST_TIMEOUT)
            .connect_lazy(),
    )
}

/// Tries the servers in turn until the Secret exists or the quota rejects it. Returns the number of
/// attempts that failed for any other reason.
async fn create_secret(servers: [ResourcesClient<Channel>; 3], number: usize) -> usize {
    let request = api::CreateRequest {
        resource: Some(api::Resource {
            group: String::new(),
            version: "v1".into(),
            resource: "secrets".into(),
        }),
        namespace: "default".into(),
        object: Some(api::Object {
            raw: json!({"metadata": {"name": format!("s{number}")}})
                .to_string()
                .into(),
            ..Default::default()
        }),
        ..Default::default()
    };
    for failures in 0..300 {
        match servers[(number + failures) % 3]
            .clone()
            .create(request.clone())
            .await
        {
            Err(status)
                if status.code() != Code::AlreadyExists
                    && !status.message().contains("exceeded quota") =>
            {
                pace(Duration::from_millis(200)).await;
            }
            _ => return failures,
        }
    }
    panic!("no server created or rejected secret {number}");
}

#[tokio::test]
async fn quota_admits_exactly_100_of_200_during_leader_failover() {
    if !have("kubectl") || !have("etcdctl") {
        return;
    }
    let cluster = Cluster::start(3, 1);
    cluster
        .kubectl(&["create", "quota", "q", "--hard=secrets=100"])
        .expect_ok();
    let used = || {
        cluster
            .kubectl(&["get", "quota", "q", "-o", "jsonpath={.status.used.secrets}"])
            .stdout
    };
    eventually("the quota's usage is calculated", || used() == "0");
    let servers = [0, 1, 2].map(|server| admin_client(&cluster, server));
    let leader = leader_pid(&cluster);
    let mut creations: tokio::task::JoinSet<usize> = (0..200)
        .map(|number| create_secret(servers.clone(), number))
        .collect();
    for _ in 0..10 {
        creations.join_next().await.unwrap().unwrap();
    }
    run(Command::new("kill").args(["-9", &leader]), REQUEST_TIMEOUT).expect_ok();
    println!(
        "{} attempts were interrupted",
        creations.join_all().await.iter().sum::<usize>()
    );
    eventually("the quota is full", || used() == "100");
    assert_eq!(
        cluster
            .kubectl(&["get", "secrets", "-o", "name"])
            .expect_ok()
            .lines()
            .count(),
        100
    );
}

#[tokio::test]
async fn concurrently_created_services_all_get_a_cluster_ip() {
    let cluster = Cluster::start(1, 0);
    let server = admin_client(&cluster, 0);
    let create = |number| {
        let service =
            json!({"metadata": {"name": format!("s{number}")}, "spec": {"ports": [{"port": 80}]}});
        let request = api::CreateRequest {
            resource: Some(api::Resource {
                group: String::new(),
                version: "v1".into(),
                resource: "services".into(),
            }),
            namespace: "default".into(),
            object: Some(api::Object {
                raw: service.to_string().into(),
                ..Default::default()
            }),
            ..Default::default()
        };
        let mut server = server.clone();
        async move { drop(server.create(request).await.unwrap()) }
    };
    (0..60)
        .map(create)
        .collect::<tokio::task::JoinSet<()>>()
        .join_all()
        .await;
}

/// Follows docs/how-to/certificates.md, and then runs the commands suggested by `kontiki why forbidden`
/// verbatim.
const ONBOARDING_SCRIPT: &str = r#"
openssl req -new -newkey rsa:2048 -nodes -keyout jane.key -subj /CN=jane/O=devs/O=ops/O=qa -out jane.csr
kubectl apply -f - <<END
apiVersion: certificates.k8s.io/v1
kind: CertificateSigningRequest
metadata: {name: jane}
spec: {request: $(base64 -w0 jane.csr), signerName: kubernetes.io/kube-apiserver-client, usages: [client auth]}
END
kubectl certificate approve jane
until [ -s jane.crt ]; do kubectl get csr jane -o jsonpath='{.status.certificate}' | base64 -d > jane.crt; done
openssl verify -purpose sslclient -CAfile pki/signer/ca.crt jane.crt
openssl verify -CAfile pki/ca.crt jane.crt || echo "the store would not trust it"
kubectl config set-credentials jane --client-certificate=jane.crt --client-key=jane.key
kubectl --user jane auth whoami
kubectl --user jane get deployments || echo "refused at first"
"$KONTIKI" why forbidden list deploy --as jane | tee advice
tail -n 2 advice | sh -e
until kubectl --user jane get deployments; do sleep 0.1; done
"$KONTIKI" why forbidden delete deploy/web --as jane
"$KONTIKI" why forbidden lst pods --as jane 2>&1
"#;

#[test]
fn new_user_gets_certificate_and_suggested_role() {
    if !have("kubectl") || !have("openssl") {
        return;
    }
    let cluster = Cluster::start(1, 1);
    let mut shell = Command::new("sh");
    shell
        .current_dir(cluster.file(""))
        .env("HOME", cluster.file(""))
        .env("KUBECONFIG", cluster.file("kubeconfig"));
    let stdout = run(
        shell
            .env("KONTIKI", kontiki_tests::cluster::kontiki_binary())
            .args(["-ec", ONBOARDING_SCRIPT]),
        2 * REQUEST_TIMEOUT,
    )
    .expect_ok();
    for expected in [
        "the store would not trust it",
        "[devs ops qa system:authenticated]",
        "refused at first",
        "\"lst\" is not a known verb",
        "The smallest role that allows it is ClusterRole view",
        "grants Role default/list-deployments, which allows only list",
    ] {
        assert!(stdout.contains(expected), "{expected}:\n{stdout}");
    }
}
