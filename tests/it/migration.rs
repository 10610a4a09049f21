//! Takes over clusters from snapshots and PKI directories in the formats of kubeadm and k3s.

use std::time::Duration;

use kontiki_proto::etcd::etcdserverpb::PutRequest;
use kontiki_proto::etcd::etcdserverpb::kv_client::KvClient;
use kontiki_tests::machine::Machine;
use kontiki_tests::run::have;
use kontiki_tests::{Output, StoreCluster, StoreKind};
use kontiki_wait::blocking::eventually;
use serde_json::{Value, json};

/// Creates the files of a control plane with OpenSSL. Its arguments are the PKI directory, the stems
/// of the three CAs, the file of the serving certificate, and the command that makes a CA's key.
const OLD_CONTROL_PLANE: &str = r#"set -e
home=$PWD; mkdir -p $1; cd $1
server=$2 client=$3 proxy=$4 serving=$5; shift 5
for ca in $server $client $proxy; do
  openssl "$@" > $ca.key
  openssl req -x509 -key $ca.key -subj /CN=$ca -days 2 -out $ca.crt
done
leaf() {
  ca=$1; shift
  openssl req -x509 -CA $ca.crt -CAkey $ca.key -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes \
    -days 1 -addext basicConstraints=CA:FALSE "$@"
}
leaf $server -subj /CN=api -addext subjectAltName=DNS:api.old -keyout serving.key -out $serving
leaf $client -subj /O=system:masters/CN=old-admin -keyout $home/admin.key -out $home/admin.crt
cp $server.crt $home/ca.crt
openssl genrsa -traditional -out service.key 2048
openssl rsa -in service.key -pubout -out sa.pub
b64() { openssl base64 -A | tr +/ -_ | tr -d =; }
kid=$(openssl rsa -in service.key -pubout -outform DER | openssl dgst -sha256 -binary | b64)
signed=$(printf '{"alg":"RS256","kid":"%s"}' $kid | b64).$(b64 < $home/claims)
printf $signed.$(printf $signed | openssl dgst -sha256 -sign service.key -binary | b64) > $home/token
cd $home
{ printf k8s:enc:aescbc:v1:old:0000000000000000
  openssl enc -aes-128-cbc -K $(printf '31%.0s' $(seq 16)) -iv $(printf '30%.0s' $(seq 16)) < secret
} > secret.enc
"#;

const ENCRYPTION_CONFIG: &str = "apiVersion: apiserver.config.k8s.io/v1
kind: EncryptionConfiguration
resources:
- resources: [secrets]
  providers:
  - aesgcm: {keys: [{name: new, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}
  - aescbc: {keys: [{name: old, secret: MTExMTExMTExMTExMTExMQ==}]}
";
const ISSUER: &str = "https://kubernetes.default.svc.corp";
const RESTORE: &str = "kontiki server install --restore old.db";
const WITH_KEYS: &str = "--encryption-provider-config encryption.yaml";

/// Encodes a length-delimited protobuf field of less than 128 bytes.
fn field(number: u8, body: impl AsRef<[u8]>) -> Vec<u8> {
    let length = i8::try_from(body.as_ref().len()).expect("the length should fit into one byte");
    [&[number << 3 | 2, length.unsigned_abs()], body.as_ref()].concat()
}

/// Encodes an object of the core group as kube-apiserver stores it. Its UID is its name.
fn protobuf(kind: &str, namespace: &str, name: &str, fields: &[u8]) -> Vec<u8> {
    let metadata = [field(1, name), field(3, namespace), field(5, name)].concat();
    let type_meta = [field(1, "v1"), field(2, kind)].concat();
    let message = [&field(1, metadata), fields].concat();
    [b"k8s\0".to_vec(), field(1, type_meta), field(2, message)].concat()
}

/// Returns the key and value of an object that is stored as JSON.
fn stored_json(prefix: &str, kind: &str, name: &str, mut object: Value) -> (String, Vec<u8>) {
    object["apiVersion"] = json!("v1");
    object["kind"] = json!(kind);
    object["metadata"]["name"] = json!(name);
    object["metadata"]["uid"] = json!(name);
    (
        format!("/registry/{prefix}/{name}"),
        object.to_string().into(),
    )
}

fn config_map(name: &str, data: Value) -> (String, Vec<u8>) {
    let object = json!({"metadata": {"namespace": "kube-system"}, "data": data});
    stored_json("configmaps/kube-system", "ConfigMap", name, object)
}

fn write(machine: &Machine, path: &str, contents: impl AsRef<[u8]>) {
    std::fs::write(machine.file(path), contents).expect("the file should be writable");
}

fn read(machine: &Machine, path: &str) -> String {
    std::fs::read_to_string(machine.file(path)).expect("the file should exist")
}

/// Creates the old PKI directory, and the snapshot `old.db` with some objects and `extra`.
fn create_old_cluster(machine: &Machine, pki_args: &str, extra: Vec<(String, Vec<u8>)>) {
    let claims = json!({
        "iss": ISSUER,
        "aud": [ISSUER],
        "sub": "system:serviceaccount:kube-system:app",
        "jti": "1",
        "iat": 1_700_000_000,
        "nbf": 1_700_000_000,
        "exp": 4_000_000_000_i64,
        "kubernetes.io": {"namespace": "kube-system", "serviceaccount": {"name": "app", "uid": "app"}},
    });
    write(machine, "claims", claims.to_string());
    let data = field(2, [field(1, "password"), field(2, "hunter2")].concat());
    write(
        machine,
        "secret",
        protobuf("Secret", "kube-system", "db", &data),
    );
    write(machine, "encryption.yaml", ENCRYPTION_CONFIG);
    write(machine, "old.sh", OLD_CONTROL_PLANE);
    machine.run(&format!("sh old.sh {pki_args}")).expect_ok();

    let secret = std::fs::read(machine.file("secret.enc")).expect("the Secret should be encrypted");
    let entries = [
        (
            "namespaces/kube-system",
            protobuf("Namespace", "", "kube-system", &[]),
        ),
        (
            "serviceaccounts/kube-system/app",
            protobuf("ServiceAccount", "kube-system", "app", &[]),
        ),
        (
            "secrets/kube-system/db",
            b"an earlier version, which is not read".to_vec(),
        ),
        ("secrets/kube-system/db", secret),
        ("podsecuritypolicy/old", b"k8s\0".to_vec()),
    ]
    .map(|(key, value)| (format!("/registry/{key}"), value));
    let root_ca = config_map(
        "kube-root-ca.crt",
        json!({"ca.crt": read(machine, "ca.crt")}),
    );
    let etcd = StoreCluster::start(StoreKind::Kontiki, 1);
    let url = format!("http://{}", etcd.endpoint(0));
    let runtime = tokio::runtime::Runtime::new().expect("a runtime should start");
    runtime.block_on(async {
        let mut client = KvClient::connect(url.clone())
            .await
            .expect("the store should listen");
        for (key, value) in entries.into_iter().chain([root_ca]).chain(extra) {
            let put = PutRequest {
                key: key.into(),
                value: value.into(),
                ..PutRequest::default()
            };
            client.put(put).await.expect("the put should succeed");
        }
    });
    machine
        .run(&format!("kontiki snapshot save old.db --endpoints {url}"))
        .expect_ok();
}

#[track_caller]
fn assert_refused(machine: &Machine, output: &Output, expected: &str) {
    assert!(
        !output.success && output.stderr.contains(expected),
        "{output:?}"
    );
    assert_nothing_written(machine);
}

#[track_caller]
fn assert_nothing_written(machine: &Machine) {
    for path in ["var/lib/kontiki/server", "etc/kontiki", "etc/systemd"] {
        assert!(
            !std::path::Path::new(&machine.file(path)).exists(),
            "{path} exists"
        );
    }
}

/// Checks that the old cluster's certificates, tokens and objects work on `server`.
fn check_old_clients(old: &Machine, server: &Machine) {
    let kubectl = format!(
        "kubectl --kubeconfig /dev/null --server https://{} --tls-server-name api.old \
         --certificate-authority ca.crt",
        server.api_addr()
    );
    let whoami = old.run(&format!(
        "{kubectl} --token {} auth whoami",
        read(old, "token")
    ));
    assert!(
        whoami
            .expect_ok()
            .contains("system:serviceaccount:kube-system:app")
    );
    let admin = format!("{kubectl} --client-certificate admin.crt --client-key admin.key");
    let fields = "jsonpath={.items[*].data.password},{.items[*].metadata.resourceVersion}";
    let secrets = old
        .run(&format!("{admin} get secrets -A -o {fields}"))
        .expect_ok();
    assert_eq!(
        secrets, "aHVudGVyMg==,5",
        "the Secret keeps its data and its resourceVersion"
    );
}

fn printed_command(printed: &str, start: &str) -> String {
    let mut lines = printed.lines().map(str::trim);
    lines
        .find(|line| line.starts_with(start))
        .expect("the command should be printed")
        .into()
}

#[test]
fn kubeadm_cluster_keeps_its_objects_credentials_and_ranges() {
    if !["kubectl", "openssl", "etcdctl"].into_iter().all(have) {
        return;
    }
    let [mut c1, mut c2] =
        [("c1", 1), ("c2", 2)].map(|(name, n)| Machine::new(name, &format!("127.25.18.{n}")));
    let kubeadm = "networking: {serviceSubnet: 10.71.0.0/20, dnsDomain: corp}\n\
        apiServer: {extraArgs: {service-node-port-range: 8000-8100}}";
    create_old_cluster(
        &c1,
        "etc/kubernetes/pki ca ca front-proxy-ca apiserver.crt genrsa -traditional 2048",
        vec![config_map(
            "kubeadm-config",
            json!({"ClusterConfiguration": kubeadm}),
        )],
    );
    let output = c1.install(RESTORE);
    assert_refused(
        &c1,
        &output,
        "cannot decrypt /registry/secrets/kube-system/db",
    );
    let output = c1.install(&format!("{RESTORE} {WITH_KEYS}"));
    assert_refused(&c1, &output, "pass it with --cluster-cidr");
    let restore = format!("{RESTORE} {WITH_KEYS} --cluster-cidr 10.70.0.0/16");
    c2.run(&format!("cp {} .", c1.file("claims"))).expect_ok();
    c2.run(&format!("cp {} .", c1.file("secret"))).expect_ok();
    let other_pki = "pki ca ca front-proxy-ca apiserver.crt genrsa 2048";
    c2.run(&format!("sh {} {other_pki}", c1.file("old.sh")))
        .expect_ok();
    let output = c1.install(&format!("{restore} --restore-pki {}", c2.file("pki")));
    assert_refused(&c1, &output, "belongs to another cluster");

    let output = c1.install(&format!(
        "{restore} --dry-run --token-auth-file missing.csv"
    ));
    assert_refused(&c1, &output, "missing.csv");
    // The database of a stopped etcd is a snapshot without the hash.
    let snapshot = std::fs::read(c1.file("old.db")).unwrap();
    write(&c1, "raw.db", &snapshot[..snapshot.len() - 32]);
    let raw = format!("{} --dry-run", restore.replace("old.db", "raw.db"));
    let output = c1.install(&raw);
    assert_refused(&c1, &output, "--skip-hash-check");
    let report = c1.install(&format!("{raw} --skip-hash-check")).expect_ok();
    assert_nothing_written(&c1);
    for line in [
        "1 secrets",
        "--service-cluster-ip-range 10.71.0.0/20",
        "1 keys under /registry/podsecuritypolicy/",
    ] {
        assert!(report.contains(line), "{report}");
    }

    let printed = c1.install(&restore).expect_ok();
    check_old_clients(&c1, &c1);
    c1.wait_for_output("kubectl get service kubernetes", "10.71.0.1");
    c1.wait_for_output(
        "kubectl -n kube-system get configmap extension-apiserver-authentication -o \
         jsonpath={.data.requestheader-client-ca-file}",
        &read(&c1, "etc/kubernetes/pki/front-proxy-ca.crt"),
    );
    let classes = c1.run("kubectl get storageclasses").expect_ok();
    assert!(
        classes.contains("local") && !classes.contains("default"),
        "{classes}"
    );

    write(&c2, "encryption.yaml", ENCRYPTION_CONFIG);
    let join = printed_command(&printed, "kontiki server install");
    c2.install(&format!("{join} {WITH_KEYS}")).expect_ok();
    check_old_clients(&c1, &c2);
    c2.run("kubectl create service nodeport low --tcp 80 --node-port 8080")
        .expect_ok();
}

#[test]
fn k3s_cluster_is_taken_over_and_its_node_is_replaced_under_the_same_name() {
    if !["kubectl", "openssl", "etcdctl"].into_iter().all(have) {
        return;
    }
    let [mut c1, mut w1] =
        [("c1", 1), ("w1", 2)].map(|(name, n)| Machine::new(name, &format!("127.25.19.{n}")));
    let args = "server --cluster-domain corp --flannel-backend wireguard-native \
        --kube-apiserver-arg enable-admission-plugins=AlwaysPullImages";
    let args = json!(Vec::from_iter(args.split(' '))).to_string();
    let node = json!({
        "metadata": {"annotations": {"k3s.io/node-args": args}},
        "spec": {"podCIDR": "10.42.7.0/24", "podCIDRs": ["10.42.7.0/24"]},
        "status": {
            "nodeInfo": {"kubeletVersion": "v1.34.1+k3s1"},
            "conditions": [{"type": "Ready", "status": "True"}],
        },
    });
    create_old_cluster(
        &c1,
        "var/lib/rancher/k3s/server/tls server-ca client-ca request-header-ca \
         serving-kube-apiserver.crt ecparam -name prime256v1 -genkey",
        vec![stored_json("minions", "Node", "w1", node)],
    );
    let output = c1.install(&format!("{RESTORE} {WITH_KEYS}"));
    assert_refused(&c1, &output, "pass --enable-admission-plugins");
    assert_refused(&c1, &output, "pass --pod-network-backend");
    let flags = "--enable-admission-plugins AlwaysPullImages --pod-network-backend vxlan";
    let printed = c1.install(&format!("{RESTORE} {WITH_KEYS} {flags}"));
    let printed = printed.expect_ok();
    check_old_clients(&c1, &c1);
    c1.wait_for_output("kubectl get service kubernetes", "10.43.0.1");

    let join = printed_command(&printed, "kontiki agent install");
    w1.install(&format!("{join} --simulate-pods")).expect_ok();
    c1.wait_for_output("kubectl get node w1", "+kontiki");
    let node = c1.run("kubectl get node w1 -o jsonpath={.metadata.uid},{.spec.podCIDR}");
    assert_eq!(node.expect_ok(), "w1,10.42.7.0/24");
    c1.wait_for_output("kubectl get --raw /api/v1/nodes/w1/proxy/pods", "PodList");
}

#[test]
fn renewed_lease_revives_a_kubelet() {
    if !have("kubectl") {
        return;
    }
    let mut c1 = Machine::new("c1", "127.25.20.1");
    c1.install("kontiki server install").expect_ok();
    let node = |name: &str, ready: &str| {
        let status = json!({
            "nodeInfo": {"kubeletVersion": "v1.34.3"},
            "conditions": [{"type": "Ready", "status": ready}],
        });
        json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": name}, "status": status})
    };
    // The NoExecute taint of an unreachable node is removed when a heartbeat arrives.
    let mut lost = node("lost", "Unknown");
    lost["spec"] =
        json!({"taints": [{"key": "node.kubernetes.io/unreachable", "effect": "NoExecute"}]});
    write(
        &c1,
        "nodes.json",
        format!("{}\n{lost}", node("healthy", "True")),
    );
    c1.run("kubectl create -f nodes.json").expect_ok();
    let taints = "kubectl get node lost -o jsonpath={.spec.taints[*].effect}";
    c1.wait_for_output(taints, "NoSchedule");
    assert!(c1.run(taints).expect_ok().contains("NoExecute"));
    let mut renewed_at: jiff::Timestamp = "2001-01-01T00:00:00Z".parse().unwrap();
    eventually("the taint is removed", || {
        renewed_at += Duration::from_secs(1);
        let leases = ["healthy", "lost"].map(|name| {
            let lease = json!({
                "apiVersion": "coordination.k8s.io/v1", "kind": "Lease",
                "metadata": {"name": name, "namespace": "kube-node-lease"},
                "spec": {"renewTime": format!("{renewed_at:.6}")},
            });
            lease.to_string()
        });
        write(&c1, "leases.json", leases.join("\n"));
        c1.run("kubectl apply --validate=false -f leases.json")
            .expect_ok();
        !c1.run(taints).expect_ok().contains("NoExecute")
    });
    // The taint would also be removed if no node were ready.
    let healthy = c1.run("kubectl get node healthy").expect_ok();
    assert!(healthy.contains(" Ready "), "{healthy}");
}

#[test]
fn status_names_undecodable_objects_and_nodes_that_joined_after_the_snapshot() {
    if !have("kubectl") || !have("etcdctl") {
        return;
    }
    let [mut c1, mut late, mut restored] = [("c1", 1), ("late", 2), ("restored", 3)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.21.{n}")));
    let printed = c1.install("kontiki server install").expect_ok();
    let etcdctl = |machine: &Machine, args: &str| {
        write(
            machine,
            "run.sh",
            format!(". etc/kontiki/etcdctl.sh; etcdctl {args}"),
        );
        machine.run("sh run.sh").expect_ok();
    };
    etcdctl(&c1, "snapshot save backup.db");
    let join = printed_command(&printed, "kontiki agent install");
    late.install(&format!("{join} --simulate-pods")).expect_ok();
    assert!(!c1.run("kontiki status").stdout.contains("cannot renew"));
    c1.kill();

    // The node reconnects by itself to a server with the old address.
    std::fs::rename(c1.file("backup.db"), restored.file("backup.db")).unwrap();
    restored.take_address_of(&c1);
    let printed = restored
        .install("kontiki server install --restore backup.db")
        .expect_ok();
    restored.wait_for_output("kontiki status", "late cannot renew its certificate");
    late.install(&printed_command(&printed, "kontiki agent install"))
        .expect_ok();
    assert!(
        !restored
            .run("kontiki status")
            .stdout
            .contains("cannot renew")
    );

    let key = "/registry/deployments/default/web";
    etcdctl(&restored, &format!("put {key} junk"));
    restored.wait_for_output("kontiki status", &format!("etcdctl del {key}"));
    restored.wait_for_output("kubectl get deployments", "StorageReadError");
    etcdctl(&restored, &format!("del {key}"));
    restored.wait_for_output("kubectl get deployments", "No resources found");
    eventually("the status no longer names the object", || {
        let status = restored.run("kontiki status").stdout;
        !status.is_empty() && !status.contains("decoded")
    });
}
