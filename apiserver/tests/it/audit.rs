//! The audit log of both doors, in its file and at a receiver that fails at first.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{Method, Response};
use kontiki_apiserver::{AuditLogSettings, AuditSettings, AuditWebhookSettings, GuardSettings, Guards};
use kontiki_mvcc::LocalKv;
use kontiki_proto::api::{self, resources_client::ResourcesClient};
use serde_json::{Value, json};

use crate::common::Server;
use crate::guarded::{SECRETS, resource, soon};
use crate::outside::Outside;

const RULES: &str = "
- {level: Metadata, resources: [{resources: [secrets]}], omitStages: [RequestReceived]}
- {level: RequestResponse, resources: [{resources: [configmaps]}], omitManagedFields: true}
";
const MAPS: &str = "/api/v1/namespaces/default/configmaps";

fn settings(dir: &Path, rules: &str, webhook: Option<AuditWebhookSettings>) -> GuardSettings {
    let policy = dir.join("policy.yaml");
    std::fs::write(&policy, format!("\u{feff}apiVersion: audit.k8s.io/v1\nkind: Policy\nrules:{rules}").replace('\n', "\r\n")).unwrap();
    let log = Some(AuditLogSettings { path: dir.join("audit.log"), ..AuditLogSettings::default() });
    GuardSettings { audit: Some(AuditSettings { policy, log, webhook }), ..GuardSettings::default() }
}

fn events(dir: &Path) -> Vec<Value> {
    std::fs::read_to_string(dir.join("audit.log")).unwrap().lines().map(|line| serde_json::from_str(line).unwrap()).collect()
}

#[tokio::test]
async fn both_doors_tell_who_did_what_and_no_more_than_the_policy_wants() {
    let dir = tempfile::tempdir().unwrap();
    let s = Server::guarded(&LocalKv::new(), settings(dir.path(), RULES, None)).await;
    let made = s.must(SECRETS, json!({"metadata": {"generateName": "s-"}, "data": {"k": "hush"}})).await;
    s.send(Method::POST, SECRETS, &[("content-type", "application/json")], "{hush").await;
    s.by("bob", Method::DELETE, &format!("{SECRETS}/x"), Value::Null).await;
    s.send(Method::GET, SECRETS, &[("authorization", "Bearer hush")], "").await;
    let (_, head, _) = s.send(Method::POST, MAPS, &[("content-type", "application/yaml")], "metadata: {name: m}\ndata: {k: open}").await;
    let writes = [("secrets", "hush"), ("configmaps", "open")].map(|(plural, text)| {
        let object =
            Some(api::Object { raw: json!({"metadata": {"name": "t"}, "data": {"k": text}}).to_string().into(), ..Default::default() });
        let create = api::CreateRequest { resource: resource(plural), namespace: "default".into(), object, ..Default::default() };
        api::Write { write: Some(api::write::Write::Create(create)) }
    });
    ResourcesClient::new(s.channel(s.admin()).await).transact(api::TransactRequest { writes: writes.into(), options: None }).await.unwrap();
    drop(s.watch(&format!("{SECRETS}?watch=1")).await);
    let expected = [
        json!(["ResponseComplete", "admin", "create", "secrets", made["metadata"]["name"], 201]),
        json!(["ResponseComplete", "admin", "create", "secrets", null, 400]),
        json!(["ResponseComplete", "admin", "delete", "secrets", "x", 403]),
        json!(["ResponseComplete", null, "list", "secrets", null, 401]),
        json!(["RequestReceived", "admin", "create", "configmaps", null, null]),
        json!(["ResponseComplete", "admin", "create", "configmaps", "m", 201]),
        json!(["RequestReceived", "admin", "create", "configmaps", "t", null]),
        json!(["ResponseComplete", "admin", "create", "secrets", "t", 201]),
        json!(["ResponseComplete", "admin", "create", "configmaps", "t", 201]),
        json!(["ResponseStarted", "admin", "watch", "secrets", null, 200]),
        json!(["ResponseComplete", "admin", "watch", "secrets", null, 200]),
    ];
    soon("the watch has ended", async || events(dir.path()).iter().filter(|event| event["verb"] == "watch").count() == 2).await;
    let all = events(dir.path());
    let fields = ["/stage", "/user/username", "/verb", "/objectRef/resource", "/objectRef/name", "/responseStatus/code"];
    assert_eq!(all.iter().map(|event| json!(fields.map(|field| event.pointer(field)))).collect::<Vec<_>>(), expected);
    assert!(!json!(all).to_string().contains("hush"));
    assert_eq!([&all[2]["impersonatedUser"]["username"], &all[2]["annotations"]["authorization.k8s.io/decision"]], ["bob", "forbid"]);
    assert_eq!(all[2]["authenticationMetadata"]["impersonationConstraint"], "impersonate:user-info");
    assert_eq!(all[5]["auditID"], head["audit-id"].to_str().unwrap());
    for event in [&all[5], &all[8]] {
        let meta = &event["responseObject"]["metadata"];
        assert!(event["requestObject"]["data"]["k"] == "open" && meta["uid"].is_string() && meta["managedFields"].is_null(), "{event}");
    }
}

#[tokio::test]
async fn a_receiver_that_fails_gets_everything_later_and_the_rest_at_the_end() {
    let (dir, down) = (tempfile::tempdir().unwrap(), AtomicBool::new(true));
    let status = move || if down.swap(false, Ordering::SeqCst) { 503 } else { 200 };
    let receiver = Outside::start(move |_| Response::builder().status(status()).body("".into()).unwrap(), Duration::ZERO).await;
    let webhook = AuditWebhookSettings { remote: receiver.remote(), max_size: 2, max_wait: Duration::from_secs(3_600) };
    let s = Server::guarded(&LocalKv::new(), settings(dir.path(), RULES, Some(webhook))).await;
    s.get(MAPS).await;
    let mut batches = Vec::new();
    soon("the batch comes again", async || {
        batches.extend(receiver.asked());
        batches.len() == 2
    })
    .await;
    s.get(SECRETS).await;
    s.handle.shutdown().await;
    let (all, sent): (_, Vec<_>) =
        (events(dir.path()), batches.iter().chain(&receiver.asked()).map(|list| list["items"].clone()).collect());
    assert_eq!(json!(sent), json!([all[..2], all[..2], [all[2]]]));
}

#[tokio::test]
async fn a_policy_with_a_mistake_is_refused_by_its_place() {
    let dir = tempfile::tempdir().unwrap();
    for (rules, why) in [(" [{level: None, user: [a]}]", "rules[0].user"), (" [{verbs: [get]}]", "rules[0].level"), (" []", "at least one")]
    {
        let said = Guards::open(settings(dir.path(), rules, None)).await.err().unwrap().to_string();
        assert!(said.contains("policy.yaml") && said.contains(why), "{said}");
    }
}
