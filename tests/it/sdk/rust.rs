//! Tests the Rust client against a cluster.

use std::sync::Arc;
use std::time::Duration;

use kontiki_sdk::proto::{self, PatchType};
use kontiki_sdk::{Api, Client, Code, Config, Controller, Error, Event, Informer, Key, Selection};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::fixture::Fixture;

#[test]
fn rust_client_works_against_a_cluster() {
    let Some(fixture) = Fixture::start() else {
        return;
    };
    let checks = async {
        verbs_errors_and_warnings(&fixture).await;
        write_whose_response_is_lost_is_not_repeated(&fixture).await;
        informer_resumes_and_lists_again(&fixture).await;
        rejected_token_is_reported_and_reloaded(&fixture).await;
        plugin_supplies_a_client_certificate(&fixture).await;
        deadline_names_the_connection_error(&fixture).await;
        masked_object_cannot_be_written_back(&fixture).await;
        update_keeps_the_fields_that_a_struct_lacks(&fixture).await;
        Box::pin(super::rust_election::check(
            &connect(&fixture, "kontiki").await,
        ))
        .await;
    };
    let limited = async { tokio::time::timeout(Duration::from_secs(600), Box::pin(checks)).await };
    let runtime = tokio::runtime::Runtime::new().unwrap();
    runtime.block_on(Box::pin(limited)).unwrap();
}

#[test]
fn manifests_are_read_as_in_the_other_clients() {
    let cases = include_str!("../../../proto/clients/manifest-cases.json");
    for case in serde_json::from_str::<Vec<Value>>(cases).unwrap() {
        let objects = kontiki_sdk::parse_manifests(case["text"].as_str().unwrap());
        assert_eq!(json!(objects.as_ref().ok()), case["objects"], "{objects:?}");
    }
}

async fn connect(fixture: &Fixture, context: &str) -> Client {
    let config = Config::load(Some(&fixture.kubeconfig), Some(context)).unwrap();
    Client::new(config).await.unwrap()
}

async fn config_maps(fixture: &Fixture, context: &str) -> Api<Value> {
    connect(fixture, context).await.api("v1", "configmaps")
}

fn config_map(mut metadata: Value) -> Value {
    metadata["namespace"] = json!("default");
    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata})
}

fn labelled(selector: &str) -> Selection {
    Selection {
        label_selector: selector.into(),
        ..Selection::default()
    }
}

fn status<T: std::fmt::Debug>(result: Result<T, Error>) -> kontiki_sdk::Status {
    result.unwrap_err().status().unwrap().clone()
}

async fn verbs_errors_and_warnings(fixture: &Fixture) {
    let warnings = Arc::new(Mutex::new(String::new()));
    let seen = warnings.clone();
    let client = connect(fixture, "kontiki").await;
    let client = client.on_warning(move |text| seen.lock().push_str(text));
    let api = client.api::<Value>("v1", "configmaps");
    let key = Key::new("default", "a");
    let dry_run = api.with_options(proto::WriteOptions {
        dry_run: true,
        ..Default::default()
    });
    let misspelled = config_map(json!({"name": "a", "lables": {}}));
    dry_run.create(&misspelled).await.unwrap();
    assert!(warnings.lock().contains("lables"));
    let error = status(api.get(&key).await);
    assert_eq!((&*error.reason, error.http_status), ("NotFound", Some(404)));

    let object = config_map(json!({"name": "a", "labels": {"a": "b"}}));
    let mut created = api.create(&object).await.unwrap();
    created["data"] = json!({"a": "1"});
    api.update(&created).await.unwrap();
    assert_eq!(status(api.update(&created).await).reason, "Conflict");
    let patch = json!({"data": {"b": "2"}});
    let patched = api.patch(&key, PatchType::MergePatch, &patch).await;
    assert_eq!(patched.unwrap()["data"], json!({"a": "1", "b": "2"}));
    let mut selection = labelled("a=b");
    selection.fields.push("data.b".into());
    let list = api.list(&selection).await.unwrap();
    assert_eq!(list.items[0]["data"], patch["data"]);
    let invalid = config_map(json!({"name": "Not Valid", "anotations": {}}));
    let error = status(api.create(&invalid).await);
    assert_eq!(error.causes[0].0, "metadata.name");
    assert!(warnings.lock().contains("anotations"));

    let mistyped = client.api::<Vec<u8>>("v1", "configmaps");
    let informer = Informer::start(mistyped.watch(&selection).unwrap(), |_, _, _| {});
    let error = informer.list().await.unwrap_err().to_string();
    assert!(error.contains("ConfigMap default/a"), "{error}");

    assert!(api.delete(&key).await.unwrap());
    let mut watch = api.watch(&selection).unwrap().after(list.revision);
    assert!(matches!(watch.next().await, Ok(Event::Deleted(_))));
}

async fn masked_object_cannot_be_written_back(fixture: &Fixture) {
    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    struct WithoutMarker {
        metadata: Option<Key>,
        data: Value,
    }
    let client = connect(fixture, "kontiki").await;
    let values = client.api::<Value>("v1", "configmaps");
    let structs = client.api::<WithoutMarker>("v1", "configmaps");
    let manifest = "metadata: {name: masked, labels: {masked: a}}\ndata: {a: a, b: b}";
    let created = structs.create(&manifest).await.unwrap();
    let mut selection = labelled("masked");
    selection.fields.push("data.a".into());
    let assert_refused = |result| assert!(status(result).message.contains("incomplete"));
    assert_refused(
        structs
            .update(&values.list(&selection).await.unwrap().items[0])
            .await,
    );
    assert_refused(
        structs
            .update(&structs.list(&selection).await.unwrap().items[0])
            .await,
    );

    let watched = connect(fixture, "kontiki")
        .await
        .api::<WithoutMarker>("v1", "configmaps");
    let informer = Informer::start(watched.watch(&selection).unwrap(), |_, _, _| {});
    assert_refused(watched.update(&&*informer.list().await.unwrap()[0]).await);

    let complete = values.get(&Key::new("default", "masked")).await.unwrap();
    assert_eq!(structs.update(&complete).await.unwrap(), created);
}

async fn update_keeps_the_fields_that_a_struct_lacks(fixture: &Fixture) {
    #[derive(Serialize, Deserialize)]
    struct Partial {
        metadata: Key,
        data: Value,
    }
    let client = connect(fixture, "kontiki").await;
    let structs = client.api::<Partial>("v1", "configmaps");
    let manifest = "metadata: {name: partial, labels: {partial: a}}\ndata: {a: a}";
    let mut created = structs.create(&manifest).await.unwrap();
    created.data = json!({"b": "b"});
    structs.update(&created).await.unwrap();
    let values = client.api::<Value>("v1", "configmaps");
    let stored = values.get(&created.metadata).await.unwrap();
    assert_eq!(stored["data"], created.data);
    assert_eq!(stored["metadata"]["labels"], json!({"partial": "a"}));
}

async fn write_whose_response_is_lost_is_not_repeated(fixture: &Fixture) {
    let api = config_maps(fixture, "lossy").await;
    let object = config_map(json!({"generateName": "a-", "labels": {"once": "a"}}));
    for _ in 0..2 {
        // Spawning also checks that the future is `Send`.
        let api = api.clone();
        let object = object.clone();
        let created = tokio::spawn(async move { api.create(&object).await });
        created.await.unwrap().unwrap();
    }
    assert_eq!(api.list(&labelled("once")).await.unwrap().items.len(), 2);
}

async fn informer_resumes_and_lists_again(fixture: &Fixture) {
    let direct = config_maps(fixture, "kontiki").await;
    let lossy = config_maps(fixture, "lossy").await;
    let create = async |name: &str| {
        let object = config_map(json!({"name": name, "labels": {"watched": "a"}}));
        Event::Added(direct.create(&object).await.unwrap())
    };
    let unseen = create("unseen").await;
    let mut watch = lossy.watch(&labelled("watched")).unwrap();
    for expected in [Event::Reset, unseen, Event::Synced] {
        assert_eq!(watch.next().await.unwrap(), expected);
    }
    for name in ["break", "last"] {
        let expected = create(name).await;
        assert_eq!(watch.next().await.unwrap(), expected);
    }

    let (sender, mut changes) = tokio::sync::mpsc::channel(8);
    let watch = lossy.watch(&labelled("watched")).unwrap();
    let informer = Informer::start(watch, move |key, _, new| {
        sender.try_send((key.name.clone(), new.is_some())).unwrap();
    });
    for name in ["break", "last", "unseen"] {
        assert_eq!(changes.recv().await.unwrap(), (name.into(), true));
    }
    let key = Key::new("default", "unseen");
    direct.delete(&key).await.unwrap();
    assert_eq!(changes.recv().await.unwrap(), ("unseen".into(), false));
    assert_eq!(informer.get(&key).await.unwrap(), None);
    assert_eq!(informer.list().await.unwrap().len(), 2);
}

async fn rejected_token_is_reported_and_reloaded(fixture: &Fixture) {
    let token = fixture.cluster.file("token");
    std::fs::write(&token, "wrong").unwrap();
    let api = config_maps(fixture, "token").await;
    let all = Selection::default();
    assert_eq!(status(api.list(&all).await).code, Code::Unauthenticated);

    std::fs::copy(fixture.cluster.file("valid-token"), token).unwrap();
    let mut controller = Controller::default();
    controller.watch(api.watch(&all).unwrap());
    let running = tokio::spawn(controller.run(|_| async { Ok::<_, Error>(None) }));
    let error = status(running.await.unwrap());
    assert_eq!(error.reason, "Forbidden");
    assert!(error.message.contains("default:nobody"), "{error}");
}

async fn plugin_supplies_a_client_certificate(fixture: &Fixture) {
    let api = config_maps(fixture, "plugin").await;
    api.list(&Selection::default()).await.unwrap();
}

async fn deadline_names_the_connection_error(fixture: &Fixture) {
    let api = config_maps(fixture, "misnamed").await;
    let api = api.with_timeout(Duration::from_secs(3));
    // If the server stalls, the deadline passes before the first handshake has failed.
    kontiki_wait::until_ok("the error names the server", async || {
        let error = status(api.list(&Selection::default()).await);
        assert_eq!(error.code, Code::DeadlineExceeded);
        let has_name = error.message.contains("wrong.example");
        has_name.then_some(()).ok_or(error.message)
    })
    .await;
}
