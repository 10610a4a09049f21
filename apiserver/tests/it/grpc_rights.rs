//! For each verb and subresource, a user with only that right: over gRPC, alone and in a
//! transaction, the response and the error reveal no more than over REST, and the audit event
//! records no less.

use std::collections::BTreeSet;

use axum::body::Body;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD_NO_PAD;
use http::Request;
use http_body_util::BodyExt as _;
use hyper::client::conn::http2::SendRequest;
use kontiki_mvcc::LocalKv;
use kontiki_registry::resource_table::Registry;
use kontiki_tree::{Value, json};
use kontiki_typed::service::{Method, Service, Services, Verb};
use kontiki_wait::eventually;

use crate::audit::audit_settings;
use crate::common::Server;
use crate::grpc_operation::{Operation, api_verb, collection_path, transaction};
use crate::samples::{Samples, distinct_methods, namespace_of};

const RULES: &str = "
- {level: None, users: [admin]}
- {level: RequestResponse, omitStages: [RequestReceived, ResponseStarted]}
";

/// Only the stored object has this, and no request.
const SECRET: &str = "hush-hush";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Case {
    Valid,
    /// The body has an invalid label.
    Invalid,
    /// The user has no right at all.
    Forbidden,
}

struct Fixture {
    dir: tempfile::TempDir,
    server: Server,
    samples: Samples,
    requests: usize,
}

/// What a request has revealed, and its audit event.
struct Outcome {
    is_revealed: bool,
    event: Value,
}

impl Fixture {
    /// Creates the object that a method works on, unless it exists, and returns it without the secret.
    async fn stored_object(&self, service: &Service) -> Value {
        let pods = Registry::builtin().resource("", "v1", "pods").unwrap();
        let own = &service.resource_type;
        let stored = if own.kind == "Binding" { &pods } else { own };
        let mut object = self.samples.sample_object(stored);
        if !stored.is_stored() {
            return object;
        }
        object["metadata"]["annotations"] = json!({"secret": SECRET});
        self.server.post(&collection_path(stored), &object).await;
        let (code, mut live) = self
            .server
            .get(&format!("{}/sample", collection_path(stored)))
            .await;
        assert_eq!(code, 200, "{live}");
        for field in ["annotations", "managedFields"] {
            live["metadata"].as_object_mut().unwrap().remove(field);
        }
        live
    }

    async fn send(
        &mut self,
        connection: &mut SendRequest<Body>,
        mut request: Request<Body>,
        is_watch: bool,
    ) -> Outcome {
        self.requests += 1;
        let id = format!("request-{}.", self.requests);
        request
            .headers_mut()
            .insert("audit-id", id.parse().unwrap());
        let (head, mut body) = connection.send_request(request).await.unwrap().into_parts();
        let mut seen = format!("{head:?}").into_bytes();
        if let Some(details) = head.headers.get("grpc-status-details-bin") {
            seen.extend(STANDARD_NO_PAD.decode(details).unwrap());
        }
        while let Some(frame) = body.frame().await {
            seen.extend(frame.unwrap().into_data().unwrap_or_default());
            if is_watch {
                break;
            }
        }
        drop(body);
        let mut event = None;
        eventually("the request is logged", async || {
            let log = std::fs::read_to_string(self.dir.path().join("audit.log")).unwrap();
            let line = log.lines().next_back().filter(|line| line.contains(&id));
            event = line.and_then(|line| serde_json::from_str(line).ok());
            event.is_some()
        })
        .await;
        Outcome {
            is_revealed: String::from_utf8_lossy(&seen).contains(SECRET),
            event: event.unwrap(),
        }
    }

    /// Returns how the gRPC forms of a method fall short of its REST form.
    async fn compare(
        &mut self,
        service: &Service,
        method: &Method,
        user: &str,
        case: Case,
    ) -> Vec<String> {
        let resource_type = &service.resource_type;
        let live = self.stored_object(service).await;
        let is_new = method.name == "Create" && resource_type.is_stored();
        let name = if is_new {
            "new"
        } else {
            live["metadata"]["name"].as_str().unwrap_or_default()
        };
        let mut body = self
            .samples
            .request_body(resource_type, method, name, &live);
        if is_new {
            body["metadata"]["name"] = json!(name);
        }
        match case {
            Case::Invalid if body.is_null() => return Vec::new(),
            // The error of a patch that does not decode quotes the whole object.
            Case::Invalid if method.verb == Verb::Patch => body["metadata"]["labels"] = json!(1),
            Case::Invalid => body["metadata"]["labels"] = json!({"!": "!"}),
            Case::Valid | Case::Forbidden => {}
        }
        let namespace = namespace_of(resource_type);
        let operation = Operation {
            service,
            method,
            namespace,
            name,
            body,
            manager: "test",
            revision: 0,
            dry_run: true,
        };
        let mut connection = self
            .server
            .connect(Some(self.server.pki.issue(user, &[])))
            .await;
        let is_watch = method.verb == Verb::Watch;
        let rest = self
            .send(&mut connection, rest_request(&operation), is_watch)
            .await;
        let code = rest.event["responseStatus"]["code"].as_u64().unwrap();
        let mut problems = BTreeSet::new();
        if case == Case::Valid && code >= 300 {
            problems.insert(format!("REST fails: {}", rest.event["responseStatus"]));
        }
        // A transaction cannot consist of a check alone.
        let entry = operation.entry().filter(|_| method.verb != Verb::Get);
        let calls = [operation.typed(), operation.untyped()]
            .into_iter()
            .chain(entry.map(|entry| transaction(vec![entry])));
        for (path, message) in calls {
            let grpc = self
                .send(&mut connection, grpc_request(&path, &message), is_watch)
                .await;
            problems.extend(
                shortcomings(&rest, &grpc)
                    .into_iter()
                    .map(|problem| format!("{path}: {problem}")),
            );
        }
        problems
            .into_iter()
            .map(|problem| format!("{user} {} {case:?}: {problem}", method.name))
            .collect()
    }
}

fn rest_request(operation: &Operation<'_>) -> Request<Body> {
    let (method, path, content_type) = operation.rest();
    let body = Some(&operation.body)
        .filter(|body| !body.is_null())
        .map(Value::to_string);
    let request = Request::builder()
        .method(method)
        .uri(format!("https://localhost{path}"));
    request
        .header("content-type", content_type)
        .body(body.unwrap_or_default().into())
        .unwrap()
}

fn grpc_request(path: &str, message: &[u8]) -> Request<Body> {
    let body = [&[0][..], &(message.len() as u32).to_be_bytes(), message].concat();
    Request::post(format!("https://localhost{path}"))
        .header("content-type", "application/grpc")
        .body(body.into())
        .unwrap()
}

fn shortcomings(rest: &Outcome, grpc: &Outcome) -> Vec<String> {
    let mut problems = Vec::new();
    let is_logged = |outcome: &Outcome| outcome.event.to_string().contains(SECRET);
    if grpc.is_revealed && !rest.is_revealed || is_logged(grpc) && !is_logged(rest) {
        problems.push("reveals the stored object".to_owned());
    }
    let is_dry_run = |outcome: &Outcome| {
        outcome.event["requestURI"]
            .to_string()
            .contains("dryRun=All")
    };
    if is_dry_run(rest) != is_dry_run(grpc) {
        problems.push("does not record the dry run".to_owned());
    }
    for field in [
        "/verb",
        "/user",
        "/objectRef",
        "/annotations",
        "/responseStatus/code",
        "/responseStatus/reason",
    ] {
        let [expected, actual] =
            [rest, grpc].map(|o| o.event.pointer(field).unwrap_or(&Value::Null));
        let has_all = match expected {
            Value::Object(members) => members.iter().all(|(key, value)| actual[key] == *value),
            _ => expected == actual,
        };
        if !has_all {
            problems.push(format!("records {actual} instead of {expected}"));
        }
    }
    // `responseStatus` has what a Status says, and gRPC's DeleteCollection returns no objects.
    let has_response = rest.event["responseObject"]["kind"] != "Status"
        && rest.event["verb"] != "deletecollection";
    for field in ["requestObject"]
        .into_iter()
        .chain(has_response.then_some("responseObject"))
    {
        if !rest.event[field].is_null() && grpc.event[field].is_null() {
            problems.push(format!("records no {field}"));
        }
    }
    problems
}

#[tokio::test]
async fn grpc_reveals_no_more_and_records_no_less_than_rest() {
    let dir = tempfile::tempdir().unwrap();
    let server =
        Server::start_with_security(&LocalKv::new(), audit_settings(dir.path(), RULES, None)).await;
    let account = json!({"metadata": {"name": "default"}});
    server
        .must_create("/api/v1/namespaces/default/serviceaccounts", account)
        .await;
    let mut fixture = Fixture {
        dir,
        server,
        samples: Samples::load(),
        requests: 0,
    };
    let services = Services::new(&Registry::builtin());
    let mut problems = Vec::new();
    for (service, method) in distinct_methods(&services) {
        let resource_type = &service.resource_type;
        let resource = format!("{}/{}", resource_type.plural, method.subresource);
        let resource = resource.trim_end_matches('/');
        let user = format!("{} {resource}", api_verb(method));
        let server = &fixture.server;
        server
            .grant_permission(
                &user,
                &api_verb(method),
                &resource_type.group,
                resource,
                &[],
            )
            .await;
        if method.subresource == "approval" {
            server
                .grant_permission(&user, "approve", &resource_type.group, "signers", &[])
                .await;
        }
        for (user, case) in [
            (&*user, Case::Valid),
            (&*user, Case::Invalid),
            ("nobody", Case::Forbidden),
        ] {
            problems.extend(fixture.compare(service, method, user, case).await);
        }
    }
    println!("requests: {}", fixture.requests);
    assert!(problems.is_empty(), "{}", problems.join("\n"));
}
