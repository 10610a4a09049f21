//! The gRPC verbs of an aggregated API, against a mock extension API server.

use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt as _, TryStreamExt as _};
use http::{Request, Response};
use kontiki_proto::api::resources_client::ResourcesClient;
use kontiki_proto::api::{self, EventType};
use kontiki_tree::{Value, json};
use kontiki_wait::eventually;
use tonic::Code;
use tonic::transport::Channel;

use crate::aggregation::{API_SERVICES, api_service};
use crate::common::Server;
use crate::connections::start_with_clock;
use crate::mock_server::{Hang, MockServer, json_response};

const VERSION: &str = "/apis/metrics.test.io/v1beta1";

fn widget(name: &str, revision: u32) -> Value {
    json!({"metadata": {"name": name, "resourceVersion": revision.to_string()}})
}

fn handle_request(request: &Request<Bytes>) -> Response<Bytes> {
    let path = request
        .uri()
        .path()
        .strip_prefix(VERSION)
        .unwrap_or("other");
    let query = request.uri().query().unwrap_or_default();
    let path = path.trim_start_matches("/namespaces/default");
    let answer = match (request.method().as_str(), path) {
        ("GET", "") => json!({"kind": "APIResourceList", "resources": []}),
        ("GET", "/widgets") if query == "labelSelector=a&watch=true&resourceVersion=7" => {
            let expired = json!({"kind": "Status", "code": 410, "reason": "Expired"});
            let events = [("DELETED", widget("a", 8)), ("ERROR", expired)];
            let lines = events.map(|(kind, object)| json!({"type": kind, "object": object}));
            return Response::new(format!("{}\n{}\n", lines[0], lines[1]).into());
        }
        ("GET" | "DELETE", "/widgets") if query.starts_with("labelSelector=a") => json!({
            "apiVersion": "metrics.test.io/v1beta1",
            "kind": "WidgetList",
            "metadata": {"resourceVersion": "7"},
            "items": [widget("a", 5), widget("b", 6)],
        }),
        ("DELETE", "/widgets/a") => json!({"kind": "Status", "status": "Success"}),
        ("DELETE", "/widgets/b") => {
            json!({"metadata": {"name": "b", "deletionTimestamp": "2020-01-01T00:00:00Z"}})
        }
        // A refusal would look like one of the API server's own.
        _ => json!({"unexpected": request.uri().to_string()}),
    };
    json_response(&answer)
}

async fn register(server: &Server, backend: &MockServer) -> ResourcesClient<Channel> {
    backend.expose_as_service(server).await;
    server
        .must_create(API_SERVICES, api_service(backend, "outside"))
        .await;
    server.wait_for_api_service_reason("Passed").await;
    ResourcesClient::new(server.grpc_channel(server.admin_identity()).await)
}

fn resource(plural: &str) -> Option<api::Resource> {
    Some(api::Resource {
        group: "metrics.test.io".into(),
        version: "v1beta1".into(),
        resource: plural.into(),
    })
}

fn object_ref(plural: &str, namespace: &str, name: &str) -> Option<api::ObjectRef> {
    Some(api::ObjectRef {
        resource: resource(plural),
        namespace: namespace.into(),
        name: name.into(),
        subresource: String::new(),
    })
}

#[tokio::test]
async fn watch_lists_first_and_ends_with_the_backends_error() {
    let server = Server::start().await;
    let backend = MockServer::start(handle_request, Duration::ZERO).await;
    let mut client = register(&server, &backend).await;
    let request = api::WatchRequest {
        resource: resource("widgets"),
        label_selector: "a".into(),
        ..Default::default()
    };
    let events = client.watch(request).await.unwrap().into_inner();
    let summarize = |event: api::WatchResponse| {
        let kind = event.object.as_ref().map(|object| object.kind.clone());
        (event.r#type(), event.revision, kind.unwrap_or_default())
    };
    let events = events.map_ok(summarize).map_err(|error| error.code());
    assert_eq!(
        events.collect::<Vec<_>>().await,
        [
            Ok((EventType::Added, 0, "Widget".into())),
            Ok((EventType::Added, 0, "Widget".into())),
            Ok((EventType::Bookmark, 7, String::new())),
            Ok((EventType::Deleted, 8, String::new())),
            Err(Code::OutOfRange),
        ]
    );
}

#[tokio::test]
async fn deletes_pass_on_their_options_and_report_the_outcome() {
    let server = Server::start().await;
    let backend = MockServer::start(handle_request, Duration::ZERO).await;
    let mut client = register(&server, &backend).await;
    let options = Some(api::WriteOptions {
        dry_run: true,
        ..Default::default()
    });
    for (name, is_gone) in [("a", true), ("b", false)] {
        let request = api::DeleteRequest {
            r#ref: object_ref("widgets", "default", name),
            preconditions: Some(api::Preconditions {
                uid: "u".into(),
                revision: 5,
            }),
            grace_period_seconds: Some(0),
            propagation_policy: "Orphan".into(),
            options: options.clone(),
        };
        let response = client.delete(request).await.unwrap().into_inner();
        assert_eq!(
            (response.gone, response.object.is_none()),
            (is_gone, is_gone)
        );
    }
    let request = api::DeleteCollectionRequest {
        list: Some(api::ListRequest {
            resource: resource("widgets"),
            namespace: "default".into(),
            label_selector: "a".into(),
            ..Default::default()
        }),
        options,
        ..Default::default()
    };
    let response = client.delete_collection(request).await.unwrap();
    assert_eq!(response.get_ref().deleted, 2);
    let of_object = json!({
        "dryRun": ["All"],
        "gracePeriodSeconds": 0,
        "propagationPolicy": "Orphan",
        "preconditions": {"uid": "u", "resourceVersion": "5"},
    });
    let mut bodies = backend.take_requests();
    bodies.retain(|body| !body.is_null());
    assert_eq!(bodies[..2], [of_object.clone(), of_object]);
    assert_eq!(bodies[2]["dryRun"], json!(["All"]));
}

/// The audit log would record the reference, while the backend serves a list or a watch of widgets.
#[tokio::test]
async fn reference_whose_path_means_something_else_is_rejected() {
    let server = Server::start().await;
    let backend = MockServer::start(handle_request, Duration::ZERO).await;
    let mut client = register(&server, &backend).await;
    let namespace = object_ref("namespaces", "", "default").map(|object| api::ObjectRef {
        subresource: "widgets".into(),
        ..object
    });
    for r#ref in [
        object_ref("", "", "widgets"),
        object_ref("watch", "", "widgets"),
        namespace,
    ] {
        let outcome = client.get(api::GetRequest { r#ref, revision: 0 }).await;
        assert_eq!(outcome.unwrap_err().code(), Code::NotFound);
    }
}

#[tokio::test]
async fn call_to_a_backend_that_hangs_times_out() {
    let (server, clock) = start_with_clock().await;
    let hang_on_objects = |request: &Request<Bytes>| {
        let mut response = handle_request(request);
        if request.uri().path().contains("widgets") {
            response.extensions_mut().insert(Hang);
        }
        response
    };
    let backend = MockServer::start(hang_on_objects, Duration::ZERO).await;
    let mut client = register(&server, &backend).await;
    let r#ref = object_ref("widgets", "default", "a");
    let call =
        tokio::spawn(async move { client.get(api::GetRequest { r#ref, revision: 0 }).await });
    eventually("the call ends", async || {
        clock.long_timers.notify_waiters();
        call.is_finished()
    })
    .await;
    let error = call.await.unwrap().unwrap_err();
    assert!(error.message().contains("did not complete"), "{error}");
}
