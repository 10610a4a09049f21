//! What the audit log records of refused gRPC calls, of their options, and of each write in a
//! transaction.

use kontiki_mvcc::LocalKv;
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;

use crate::audit::{audit_settings, read_events};
use crate::common::{BOB_TOKEN, Server};
use crate::helpers::SECRETS;
use crate::typed_client::{TypedClient, bytes};

const RULES: &str = "
- {level: Metadata, resources: [{resources: [secrets, pods]}], omitStages: [RequestReceived]}
- {level: RequestResponse, resources: [{resources: [configmaps]}], omitStages: [RequestReceived]}
";
const TRANSACT: &str = "api.v1.Resources/Transact";

struct Fixture {
    dir: tempfile::TempDir,
    server: Server,
    admin: TypedClient,
}

impl Fixture {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let settings = audit_settings(dir.path(), RULES, None);
        let server = Server::start_with_security(&LocalKv::new(), settings).await;
        let admin = TypedClient::admin(&server).await;
        Self { dir, server, admin }
    }

    async fn anonymous(&self) -> TypedClient {
        TypedClient::connect(self.server.grpc_channel(None).await).await
    }

    async fn events<const N: usize>(&self) -> [Value; N] {
        let read = || read_events(self.dir.path());
        eventually("all events are logged", async || read().len() >= N).await;
        read().try_into().unwrap()
    }
}

fn create(resource: &str, object: impl ToString) -> Value {
    let object = json!({"raw": bytes(object)});
    json!({"create": {"resource": {"resource": resource}, "namespace": "default", "object": object}})
}

fn object_ref(resource: &str, name: &str) -> Value {
    json!({"resource": {"resource": resource}, "namespace": "default", "name": name})
}

#[tokio::test]
async fn refused_transaction_logs_no_objects_and_no_long_names() {
    let fixture = Fixture::start().await;
    let writes = [
        json!({"delete": {"ref": object_ref("configmaps", &"n".repeat(50_000))}}),
        create("configmaps", "a: &a [x, x]\nb: [*a, *a]"),
    ];
    let anonymous = fixture.anonymous().await;
    anonymous
        .call(TRANSACT, json!({"writes": writes}))
        .await
        .unwrap_err();

    for event in fixture.events::<2>().await {
        assert_eq!(event["requestObject"], Value::Null);
        assert!(event.to_string().len() < 4_000);
    }
}

#[tokio::test]
async fn error_of_one_write_is_not_logged_with_the_others() {
    let fixture = Fixture::start().await;
    let secret = json!({"metadata": {"name": "s"}, "data": {"k": "hush"}});
    fixture.server.must_create(SECRETS, secret).await;
    let patch = json!({
        "ref": object_ref("secrets", "s"),
        "type": "MERGE_PATCH",
        "patch": bytes(json!({"immutable": "yes"})),
    });
    let writes = [
        create("configmaps", json!({"metadata": {"name": "m"}})),
        json!({"patch": patch}),
    ];
    let error = fixture
        .admin
        .call(TRANSACT, json!({"writes": writes}))
        .await;
    assert!(error.unwrap_err().message().contains("hush"));

    let events = fixture.events::<3>().await;
    assert_eq!(events[1]["responseStatus"]["status"], "Failure");
    assert!(!json!(events).to_string().contains("hush"));
}

#[tokio::test]
async fn bad_token_and_refused_impersonation_are_logged_with_their_target() {
    let fixture = Fixture::start().await;
    let anonymous = fixture.anonymous().await;
    let bob = anonymous.with("authorization", &format!("Bearer {BOB_TOKEN}"));
    for client in [
        anonymous.with("authorization", "Bearer wrong"),
        bob.with("impersonate-user", "eve"),
    ] {
        let get = json!({"namespace": "default", "name": "s"});
        client.call("core.v1.Secrets/Get", get).await.unwrap_err();
    }

    let summary = |e: Value| json!([e["objectRef"]["name"], e["responseStatus"]["code"]]);
    assert_eq!(
        fixture.events().await.map(summary),
        [json!(["s", 401]), json!(["s", 403])]
    );
}

#[tokio::test]
async fn options_are_logged_as_the_query_of_the_request_uri() {
    let fixture = Fixture::start().await;
    let delete = json!({
        "namespace": "default",
        "labelSelector": "a=b",
        "gracePeriodSeconds": 0,
        "propagationPolicy": "Orphan",
    });
    fixture
        .admin
        .call("core.v1.Pods/DeleteCollection", delete)
        .await
        .unwrap();
    let writes = [create("secrets", json!({"metadata": {"name": "s"}}))];
    let dry_run = json!({"writes": writes, "options": {"dryRun": true}});
    fixture.admin.call(TRANSACT, dry_run).await.unwrap();

    let [delete, dry_run] = fixture.events().await;
    assert_eq!(
        delete["requestURI"],
        "/kontiki.core.v1.Pods/DeleteCollection\
         ?gracePeriodSeconds=0&labelSelector=a%3Db&propagationPolicy=Orphan"
    );
    assert_eq!(
        dry_run["requestURI"],
        "/kontiki.api.v1.Resources/Transact?dryRun=All"
    );
}

#[tokio::test]
async fn each_write_of_a_transaction_has_its_own_decision() {
    let fixture = Fixture::start().await;
    fixture
        .server
        .grant_permission("bob", "create", "", "configmaps", &[])
        .await;
    let writes = ["configmaps", "secrets"].map(|r| create(r, json!({"metadata": {"name": "a"}})));
    let bob = fixture.admin.with("impersonate-user", "bob");
    bob.call(TRANSACT, json!({"writes": writes}))
        .await
        .unwrap_err();

    let decision = |e: Value| e["annotations"]["authorization.k8s.io/decision"].clone();
    assert_eq!(fixture.events().await.map(decision), ["allow", "forbid"]);
}

#[tokio::test]
async fn each_write_of_a_transaction_has_its_own_name_and_violations() {
    let fixture = Fixture::start().await;
    let label = json!({"metadata": {"labels": {"pod-security.kubernetes.io/audit": "restricted"}}});
    fixture
        .server
        .merge_patch("/api/v1/namespaces/default", &label)
        .await;
    let metadata = json!({"generateName": "g-"});
    let spec = json!({"serviceAccountName": "a", "containers": [{"name": "c", "image": "i"}]});
    let request = json!({"writes": [
        {"check": {"ref": object_ref("services", "absent"), "absent": true}},
        create("serviceaccounts", json!({"metadata": {"name": "a"}})),
        create("pods", json!({"metadata": metadata, "spec": spec})),
        create("secrets", json!({"metadata": metadata})),
    ]});
    let client = fixture.admin.with("idempotency-key", "k");
    for _ in 0..2 {
        client.call(TRANSACT, request.clone()).await.unwrap();
    }

    let [pod, secret, _, retried_secret] = fixture.events().await;
    let violates =
        |e: &Value| e["annotations"]["pod-security.kubernetes.io/audit-violations"].is_string();
    assert_eq!([&pod, &secret].map(violates), [true, false]);
    let stored = fixture.server.get(SECRETS).await.1;
    for event in [secret, retried_secret] {
        assert_eq!(
            event["objectRef"]["name"],
            stored["items"][0]["metadata"]["name"]
        );
    }
}

#[tokio::test]
async fn policy_for_a_user_also_selects_the_requests_of_their_experiments() {
    let dir = tempfile::tempdir().unwrap();
    let rules = "\n- {level: Metadata, users: [ann], omitStages: [RequestReceived]}";
    let server =
        Server::start_with_security(&LocalKv::new(), audit_settings(dir.path(), rules, None)).await;
    let admin = TypedClient::admin(&server)
        .await
        .with("impersonate-user", "ann");
    for group in ["other", kontiki_experiment::author::GROUP] {
        let client = admin.with("impersonate-group", group);
        client
            .call("core.v1.Pods/List", json!({}))
            .await
            .unwrap_err();
    }
    let [event] = Fixture { dir, server, admin }.events().await;
    assert_eq!(
        event["impersonatedUser"]["groups"][0],
        kontiki_experiment::author::GROUP
    );
}

#[tokio::test]
async fn request_of_a_node_session_is_audited_as_that_of_its_node() {
    let dir = tempfile::tempdir().unwrap();
    let rules =
        "\n- {level: Metadata, userGroups: ['system:nodes'], omitStages: [RequestReceived]}";
    let server =
        Server::start_with_security(&LocalKv::new(), audit_settings(dir.path(), rules, None)).await;
    let admin = TypedClient::admin(&server).await;
    let identity = server.pki.issue("kontiki:s1", &["system:masters"]);
    let session = TypedClient::connect(server.grpc_channel(Some(identity)).await).await;
    // An administrator who impersonates a node stays accountable, so the rule does not select her.
    for (client, node) in [(&admin, "system:node:a"), (&session, "system:node:b")] {
        let client = client.with("impersonate-user", node);
        let client = client.with("impersonate-group", "system:nodes");
        let list = client.call("core.v1.Secrets/List", json!({})).await;
        list.unwrap_err();
    }
    let [event] = Fixture { dir, server, admin }.events().await;
    assert_eq!(event["user"]["username"], "system:node:b");
    assert!(event["impersonatedUser"].is_null());
}
