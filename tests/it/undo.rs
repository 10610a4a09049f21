//! Tests `kontiki history`, `diff`, `get` and `undo`, and the sandbox of `kontiki up --from`.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::net::TcpListener;

use kontiki_tests::run::have;
use kontiki_tests::{Cluster, Output};
use kontiki_wait::blocking::eventually;

use crate::containers::CriCluster;
use crate::machines::assert_fails_with;

pub(crate) const CRD: &str = "
apiVersion: apiextensions.k8s.io/v1
kind: CustomResourceDefinition
metadata: {name: widgets.example.com}
spec:
  group: example.com
  scope: Namespaced
  names: {plural: widgets, kind: Widget}
  versions:
  - name: v1
    served: true
    storage: true
    schema: {openAPIV3Schema: {type: object, x-kubernetes-preserve-unknown-fields: true}}
";

const WIDGET: &str = "{apiVersion: example.com/v1, kind: Widget, metadata: {name: w}, size: 7}";

pub(crate) const SHOP: &str = "
{apiVersion: v1, kind: Secret, metadata: {name: password}, stringData: {k: hush}}
---
apiVersion: v1
kind: Service
metadata: {name: db}
spec: {selector: {app: db}, ports: [{port: 80, targetPort: 8080}]}
---
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: db}
spec:
  serviceName: db
  selector: {matchLabels: {app: db}}
  persistentVolumeClaimRetentionPolicy: {whenDeleted: Delete}
  template:
    metadata: {labels: {app: db}}
    spec:
      terminationGracePeriodSeconds: 1
      containers:
      - {name: c, image: 'kontiki.dev/demo:1', volumeMounts: [{name: data, mountPath: /data}]}
  volumeClaimTemplates:
  - metadata: {name: data}
    spec: {accessModes: [ReadWriteOnce], resources: {requests: {storage: 1Gi}}}
";

pub(crate) fn kubectl(cluster: &Cluster, line: &str) -> String {
    let args: Vec<&str> = line.split(' ').collect();
    cluster.kubectl(&args).expect_ok().trim().to_owned()
}

pub(crate) fn kontiki(cluster: &Cluster, line: &str) -> Output {
    cluster.kontiki_as_admin(&line.split(' ').collect::<Vec<_>>())
}

/// Applies on the server, so that a later apply shows whether the field managers were restored.
pub(crate) fn apply(cluster: &Cluster, namespace: &str, yaml: &str) {
    let file = cluster.file("applied.yaml");
    // Without the separator, kubectl takes a leading brace for JSON.
    std::fs::write(&file, format!("---\n{yaml}")).unwrap();
    let line = format!("apply --server-side -n {namespace} -f {}", file.display());
    kubectl(cluster, &line);
}

pub(crate) fn create_widget(cluster: &Cluster, namespace: &str) {
    apply(cluster, namespace, CRD);
    kubectl(
        cluster,
        "wait --for=condition=Established crd/widgets.example.com --timeout=120s",
    );
    apply(cluster, namespace, WIDGET);
}

#[track_caller]
pub(crate) fn assert_contains(text: &str, parts: &[&str]) {
    for part in parts {
        assert!(text.contains(part), "{part:?} is not in:\n{text}");
    }
}

#[test]
fn deleted_namespace_comes_back_with_its_data() {
    let Some(CriCluster(cluster)) = &CriCluster::start(1) else {
        return;
    };
    kubectl(cluster, "create namespace shop");
    create_widget(cluster, "shop");
    apply(cluster, "shop", SHOP);
    let wait_for_pod = "rollout status -n shop statefulset/db --timeout=120s";
    kubectl(cluster, wait_for_pod);
    kubectl(cluster, "exec -n shop db-0 -- /demo write /data/rows 1,2,3");
    let get_address = "get -n shop service/db -o jsonpath={.spec.clusterIP}";
    let address = kubectl(cluster, get_address);

    for target in ["namespace/shop", "statefulset/db"] {
        kubectl(cluster, &format!("delete -n shop {target} --wait=false"));
        let printed = kontiki(cluster, &format!("undo -n shop {target} --yes")).expect_ok();
        assert_contains(
            &printed,
            &[
                "persistentvolumeclaims/data-db-0 -n shop restored",
                "Needs its data from the node's trash",
            ],
        );
        assert!(
            !printed.contains("pods/") && !printed.contains("endpoints/"),
            "{printed}"
        );
        kubectl(cluster, wait_for_pod);
        let rows = kubectl(cluster, "exec -n shop db-0 -- /demo cat /data/rows");
        assert_eq!(rows, "1,2,3");
    }
    assert_eq!(kubectl(cluster, get_address), address);
    let request = [
        "exec",
        "-n",
        "shop",
        "db-0",
        "--",
        "/demo",
        "get",
        "http://db",
    ];
    eventually("the Service responds", || cluster.kubectl(&request).success);
    assert_eq!(
        kubectl(cluster, "get -n shop widget/w -o jsonpath={.size}"),
        "7"
    );
    apply(cluster, "shop", &SHOP.replace("8080", "8081"));
    let repeated = kontiki(cluster, "undo namespace/shop --dry-run").expect_ok();
    assert_contains(&repeated, &["There is nothing to restore"]);
}

#[test]
fn change_is_shown_and_undone_without_losing_later_ones() {
    if !have("kubectl") {
        return;
    }
    let cluster = &Cluster::start(1, 1);
    kubectl(cluster, "create deployment web --image=web:1");
    kubectl(cluster, "create secret generic s --from-literal=k=hushhu");
    kubectl(cluster, "rollout status deployment/web");
    let before = jiff::Timestamp::now();
    kubectl(cluster, "set image deployment/web web=web:2");
    kubectl(cluster, "scale deployment/web --replicas=2");
    kubectl(cluster, "delete secret s");

    let history = kontiki(cluster, "history deploy/web").expect_ok();
    assert_contains(
        &history,
        &["kontiki-admin changed", "-      - image: web:1"],
    );
    let diff = kontiki(cluster, &format!("diff --since {before}")).expect_ok();
    assert_contains(
        &diff,
        &[
            "+  replicas: 2",
            "secrets/s -n default (deleted by kontiki-admin)",
        ],
    );
    let summary = kontiki(cluster, &format!("history --since {before}")).expect_ok();
    assert_eq!(summary.matches("deleted").count(), 1, "{summary}");
    let pods = kontiki(cluster, &format!("get pods --at {before}")).expect_ok();
    assert_eq!(pods.matches("Running").count(), 1, "{pods}");
    for line in [
        "history secret/s".to_owned(),
        "history secret/s -o json".to_owned(),
        format!("diff --since {before}"),
        format!("diff --since {before} -o json"),
        format!("get secrets --at {before} -o yaml"),
        format!("get secret s --at {before} -o json"),
    ] {
        let prints_value = |line: &str| kontiki(cluster, line).expect_ok().contains("aHVzaGh1");
        assert!(!prints_value(&line), "{line}");
        assert!(prints_value(&format!("{line} --show-secrets")), "{line}");
    }

    let changes = kontiki(cluster, "history deploy web -o json").expect_ok();
    let changes: Vec<serde_json::Value> = serde_json::from_str(&changes).unwrap();
    let mut by_admin = changes.iter().filter(|c| c["user"] == "kontiki-admin");
    let undo = format!(
        "undo deploy web --revision {}",
        by_admin.nth(1).unwrap()["revision"]
    );
    let state = || {
        let fields = "{.spec.replicas},{.spec.template.spec.containers[0].image}";
        kubectl(cluster, &format!("get deploy/web -o jsonpath={fields}"))
    };
    assert_fails_with(kontiki(cluster, &undo), "add --yes");
    assert_eq!(state(), "2,web:2");
    kontiki(cluster, &format!("{undo} --yes")).expect_ok();
    assert_eq!(state(), "2,web:1");
    kubectl(cluster, "set image deployment/web web=web:3");
    assert_fails_with(
        kontiki(cluster, &format!("{undo} --yes")),
        "changed again later",
    );
    assert_eq!(state(), "2,web:3");
    kontiki(cluster, &format!("{undo} --yes --force")).expect_ok();
    assert_eq!(state(), "2,web:1");
}

#[test]
fn crd_comes_back_with_its_objects_and_their_dependents() {
    if !have("kubectl") {
        return;
    }
    let cluster = &Cluster::start(1, 0);
    create_widget(cluster, "default");
    let widget_uid = || kubectl(cluster, "get widget/w -o jsonpath={.metadata.uid}");
    let owner = format!(
        "{{apiVersion: example.com/v1, kind: Widget, name: w, uid: {}}}",
        widget_uid()
    );
    for name in ["first", "second"] {
        let metadata = format!("{{name: {name}, ownerReferences: [{owner}]}}");
        let yaml = format!("{{apiVersion: v1, kind: ConfigMap, metadata: {metadata}}}");
        apply(cluster, "default", &yaml);
    }
    let owner_uid = |name: &str| {
        kubectl(
            cluster,
            &format!("get cm/{name} -o jsonpath={{..ownerReferences[*].uid}}"),
        )
    };
    kubectl(cluster, "delete crd/widgets.example.com");
    eventually("the dependents are deleted", || {
        kubectl(cluster, "get cm/first cm/second --ignore-not-found").is_empty()
    });
    let history = kontiki(cluster, "history widgets.example.com/w").expect_ok();
    assert_contains(&history, &["-size: 7"]);

    let undo = "undo crd/widgets.example.com --yes";
    kubectl(cluster, "create configmap second");
    assert_fails_with(
        kontiki(cluster, undo),
        "configmaps/second -n default has been created again",
    );
    kubectl(cluster, "delete configmap second");
    // The quota stops the undo partway, as any admission plugin can.
    kubectl(cluster, "create quota q --hard=count/configmaps=2");
    eventually("the quota is in force", || {
        kubectl(cluster, "get quota/q -o jsonpath={.status.used}").contains("\"1\"")
    });
    assert_fails_with(kontiki(cluster, undo), "exceeded quota");
    kubectl(cluster, "delete quota q");
    kontiki(cluster, undo).expect_ok();
    assert_eq!(
        ["first", "second"].map(owner_uid),
        [widget_uid(), widget_uid()]
    );

    kubectl(cluster, "delete widget/w --cascade=orphan");
    assert_eq!(owner_uid("first"), "");
    let orphaning = kontiki(cluster, "history cm/first --last 1 -o json").expect_ok();
    let orphaning: serde_json::Value = serde_json::from_str(&orphaning).unwrap();
    let adopt = format!(
        "undo cm/first --yes --revision {}",
        orphaning[0]["revision"]
    );
    assert_fails_with(kontiki(cluster, &adopt), "has been deleted, and would take");
    kontiki(cluster, "undo widget/w --yes").expect_ok();
    assert_eq!(owner_uid("first"), widget_uid());

    kubectl(cluster, "delete cm/first");
    kubectl(cluster, "create configmap first");
    kontiki(cluster, "undo cm/first --yes --force").expect_ok();
    assert_eq!(
        owner_uid("first"),
        widget_uid(),
        "it is overwritten, not deleted"
    );
}

#[test]
fn objects_that_controllers_tie_together_are_restored_together() {
    if !have("kubectl") {
        return;
    }
    let cluster = &Cluster::start(1, 1);
    kubectl(cluster, "create serviceaccount bob");
    let objects = "
{apiVersion: v1, kind: Service, metadata: {name: ext}, spec: {ports: [{port: 80}]}}
---
apiVersion: v1
kind: Endpoints
metadata: {name: ext}
subsets: [{addresses: [{ip: 192.0.2.1}], ports: [{port: 80}]}]
---
apiVersion: v1
kind: Secret
metadata: {name: token, annotations: {kubernetes.io/service-account.name: bob}}
type: kubernetes.io/service-account-token
";
    apply(cluster, "default", objects);
    let get = |line: &str| kubectl(cluster, &format!("get --ignore-not-found {line}"));
    let token = || get("secret/token -o jsonpath={.data.token}");
    eventually("the token is issued", || !token().is_empty());
    for (target, dependent) in [("service/ext", "endpoints/ext"), ("sa/bob", "secret/token")] {
        kubectl(cluster, &format!("delete {target}"));
        eventually(dependent, || get(dependent).is_empty());
        kontiki(cluster, &format!("undo {target} --yes")).expect_ok();
        assert_ne!(get(dependent), "");
    }
    eventually("a new token is issued", || !token().is_empty());

    kubectl(cluster, "create job j --image=job");
    eventually("the Job runs", || get("pods").contains("Running"));
    let pod = get("pods -o name");
    kubectl(cluster, "delete job/j --cascade=orphan");
    kontiki(cluster, "undo job/j --yes").expect_ok();
    eventually("the Job counts its pod", || {
        get("job/j -o jsonpath={.status.active}") == "1"
    });
    assert_eq!(get("pods -o name"), pod);

    kubectl(cluster, &format!("delete {pod}"));
    let printed = kontiki(cluster, &format!("undo {pod} --timeout 120s")).expect_ok();
    assert_contains(&printed, &["its controller replaces it"]);
}

#[test]
fn sandbox_has_the_objects_of_a_backup_and_calls_no_webhook() {
    if !have("kubectl") {
        return;
    }
    let original = Cluster::start(1, 1);
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    kubectl(&original, "create deployment web --image=web:1");
    kubectl(&original, "rollout status deployment/web");
    apply(&original, "default", SHOP);
    kubectl(&original, "rollout status statefulset/db");
    // A real node adds this finalizer.
    let finalizer = r#"{"metadata":{"finalizers":["kontiki.dev/local-data"]}}"#;
    let pv = kubectl(&original, "get pv -o name");
    kubectl(&original, &format!("patch {pv} -p {finalizer}"));
    let token = kubectl(&original, "create token default");
    let webhook = format!(
        "
apiVersion: admissionregistration.k8s.io/v1
kind: ValidatingWebhookConfiguration
metadata: {{name: hook}}
webhooks:
- name: hook.example.com
  clientConfig: {{url: '{url}'}}
  rules: [{{apiGroups: [''], apiVersions: [v1], operations: [CREATE], resources: [pods]}}]
  sideEffects: None
  admissionReviewVersions: [v1]
"
    );
    apply(&original, "default", &webhook);
    let backup_dir = tempfile::tempdir().unwrap();
    let backup = backup_dir.path().join("backup.db").display().to_string();
    let endpoint = original.store_url(0);
    let tls = original.store_flags().join(" ");
    kontiki(
        &original,
        &format!("snapshot save {backup} --endpoints {endpoint} {tls}"),
    )
    .expect_ok();
    assert_fails_with(
        original.kontiki(&["up", "--from", &backup]),
        "another `kontiki up`",
    );
    drop(original);
    // The original cluster may have probed the webhook.
    listener.set_nonblocking(true).unwrap();
    while listener.accept().is_ok() {}

    let sandbox = &Cluster::start_with(1, 0, &["--from", &backup]);
    let check = |replicas: &str| {
        kubectl(
            sandbox,
            &format!("scale deployment/web --replicas={replicas}"),
        );
        kubectl(sandbox, "rollout status deployment/web --timeout=120s");
        assert_eq!(kubectl(sandbox, "get nodes -o name"), "node/node-1");
    };
    check("2");
    kubectl(sandbox, "delete statefulset/db");
    kontiki(sandbox, "undo statefulset/db --yes --timeout 120s").expect_ok();
    let review = format!(
        "---\n{{kind: TokenReview, apiVersion: authentication.k8s.io/v1, spec: {{token: {token}}}}}"
    );
    std::fs::write(sandbox.file("review.yaml"), review).unwrap();
    let file = sandbox.file("review.yaml").display().to_string();
    let status = kubectl(
        sandbox,
        &format!("create --validate=false -f {file} -o jsonpath={{.status}}"),
    );
    assert!(
        !status.contains("\"authenticated\":true"),
        "the signing keys were copied"
    );

    sandbox.kontiki(&["down"]).expect_ok();
    assert_fails_with(
        sandbox.kontiki(&["up", "--runtime", "cri"]),
        "a sandbox simulates",
    );
    sandbox.up(1, 0);
    check("3");
    assert!(listener.accept().is_err(), "the webhook was called");
}

#[test]
fn history_names_the_controller_that_made_a_change() {
    if !have("kubectl") {
        return;
    }
    let cluster = &Cluster::start(1, 1);
    kubectl(cluster, "create deployment web --image=web:1");
    kubectl(cluster, "rollout status deployment/web");
    assert_contains(
        &kontiki(cluster, "history --routine --last 0").expect_ok(),
        &[
            "(deployment-controller)",
            "(replicaset-controller)",
            "(default-scheduler)",
        ],
    );
    assert_contains(
        &kontiki(cluster, "history pods --routine -o json").expect_ok(),
        &[
            r#""user": "kontiki:server-1","#,
            r#""controller": "replicaset-controller""#,
        ],
    );
}
