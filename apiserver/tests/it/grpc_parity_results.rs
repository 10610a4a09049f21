//! Runs every method of every kind on a valid object over REST, over its typed service and over
//! `Resources`, and compares the responses and what is stored afterwards.
//!
//! The objects come from `grpc_parity_samples.yaml`. Each run of a method starts from a new object.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures::TryStreamExt as _;
use http::Request;
use http_body_util::BodyExt as _;
use hyper::client::conn::http2::SendRequest;
use kontiki_base::KeyRange;
use kontiki_base::kv::{DeleteReq, Kv as _, RangeReq};
use kontiki_mvcc::Command;
use kontiki_proto::api;
use kontiki_registry::json::{list_at, list_mut, remove_at, semantic_eq, str_at};
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_tree::{Value, json};
use kontiki_typed::codec::Presence;
use kontiki_typed::service::{Method, Service, Services, Verb};
use prost::Message as _;
use tonic::transport::Channel;

use crate::common::{Server, WatchReader, rv};
use crate::grpc_operation::{self, Operation, collection_path};
use crate::samples::{Sample, Samples, label_patch, namespace_of, sample_key};

const SAMPLES_FILE: &str = "apiserver/tests/it/grpc_parity_samples.yaml";
const MERGE_PATCH: &str = "application/merge-patch+json";
/// The server's own controllers can change an object between its creation and an update.
const MAX_ATTEMPTS: usize = 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum FrontEnd {
    Rest,
    Typed,
    Resources,
}

enum Failure {
    Conflict,
    Other(String),
}

impl From<tonic::Status> for Failure {
    fn from(error: tonic::Status) -> Self {
        match error.code() {
            tonic::Code::Aborted => Self::Conflict,
            code => Self::Other(format!("{code:?}: {}", error.message())),
        }
    }
}

/// The items of a list response, or the object of a watch event, of either gRPC service.
#[derive(prost::Message)]
struct Objects {
    /// The revision of a list, or the type of an event.
    #[prost(int64, tag = "1")]
    number: i64,
    #[prost(bytes = "bytes", repeated, tag = "2")]
    objects: Vec<Bytes>,
}

#[derive(prost::Message)]
struct Deleted {
    #[prost(bytes = "bytes", tag = "1")]
    object: Bytes,
}

struct Fixture {
    server: Server,
    rest: SendRequest<Body>,
    grpc: Channel,
    samples: Samples,
    /// What a Binding changes.
    pods: Arc<ResourceType>,
}

impl Fixture {
    async fn start() -> Self {
        let server = Server::start().await;
        let account = json!({"metadata": {"name": "default"}});
        server
            .must_create("/api/v1/namespaces/default/serviceaccounts", account)
            .await;
        let identity = server.admin_identity();
        Self {
            rest: server.connect(identity.clone()).await,
            grpc: server.grpc_channel(identity).await,
            samples: Samples::load(),
            pods: Registry::builtin().resource("", "v1", "pods").unwrap(),
            server,
        }
    }

    async fn open_rest(
        &self,
        method: &str,
        path: &str,
        content_type: &str,
        body: &Value,
    ) -> http::Response<hyper::body::Incoming> {
        let request = Request::builder()
            .method(method)
            .uri(format!("https://localhost{path}"))
            .header("content-type", content_type);
        let body = match body {
            Value::Null => Body::empty(),
            body => body.to_string().into(),
        };
        let request = request.body(body).unwrap();
        self.rest.clone().send_request(request).await.unwrap()
    }

    async fn send_rest(
        &self,
        method: &str,
        path: &str,
        content_type: &str,
        body: &Value,
    ) -> Result<Value, Failure> {
        let response = self.open_rest(method, path, content_type, body).await;
        let code = response.status();
        let body = response.collect().await.unwrap().to_bytes();
        let body: Value = serde_json::from_slice(&body).unwrap();
        match str_at(&body, &["reason"]) {
            _ if code.is_success() => Ok(body),
            "Conflict" => Err(Failure::Conflict),
            _ => Err(Failure::Other(format!("{code}: {}", body["message"]))),
        }
    }

    /// Runs a method on a new object, and returns the normalized response and stored object.
    async fn run(
        &self,
        front_end: FrontEnd,
        service: &Service,
        method: &Method,
    ) -> Result<[Value; 2], Failure> {
        let own_type = &*service.resource_type;
        let stored_type = if own_type.kind == "Binding" {
            &*self.pods
        } else {
            own_type
        };
        let object = self.samples.sample_object(stored_type);
        let name = str_at(&object, &["metadata", "name"]);
        let creates_it = method.name == "Create" && own_type.kind == stored_type.kind;
        let mut live = Value::Null;
        if stored_type.is_stored() && !creates_it {
            let path = format!("{}?fieldManager=creator", collection_path(stored_type));
            live = self
                .send_rest("POST", &path, "application/json", &object)
                .await?;
        }
        let mut attempts = 0;
        let response = loop {
            let operation = Operation {
                service,
                method,
                namespace: namespace_of(own_type),
                name,
                body: self.samples.request_body(own_type, method, name, &live),
                manager: "test",
                revision: rv(&live),
                dry_run: false,
            };
            let response = match front_end {
                FrontEnd::Rest => self.run_rest(&operation).await,
                _ => self.run_grpc(&operation, front_end).await,
            };
            attempts += 1;
            if !matches!(response, Err(Failure::Conflict)) || attempts == MAX_ATTEMPTS {
                break response;
            }
            let path = format!("{}/{name}", collection_path(stored_type));
            live = self.send_rest("GET", &path, "", &Value::Null).await?;
        };
        let stored = self.take_stored(stored_type, name).await;
        let mut results = [response?, stored];
        if self.samples.sample(own_type).server_writes_status {
            // A controller can remove the test's condition, but only after the response.
            let conditions = list_at(&results[0], &["status", "conditions"]).iter();
            let own = Value::from_iter(conditions.filter(|c| c["type"] == "Tested").cloned());
            results.iter_mut().for_each(remove_controller_writes);
            if let Some(response) = results[0].as_object_mut() {
                response.insert("status".into(), json!({"conditions": own}));
            }
        }
        let uid = str_at(&results[1], &["metadata", "uid"]).to_owned();
        let uids = [str_at(&live, &["metadata", "uid"]), &uid];
        results.iter_mut().for_each(|r| normalize(r, &uids));
        Ok(results)
    }

    /// Removes an object from the store, whatever its finalizers are, and returns it.
    async fn take_stored(&self, resource_type: &ResourceType, name: &str) -> Value {
        let range = KeyRange::single(resource_type.storage_key(namespace_of(resource_type), name));
        let kv = &self.server.kv;
        let stored = kv.range(RangeReq::new(range.clone())).await.unwrap().kvs;
        let prev_kv = false;
        let delete = Command::Delete(DeleteReq { range, prev_kv });
        kv.apply(&delete).unwrap().reply.unwrap();
        // The next run must not find the object in the watch cache. This list waits for the cache.
        let path = format!("{}?labelSelector=none", collection_path(resource_type));
        if !stored.is_empty() {
            assert!(self.send_rest("GET", &path, "", &Value::Null).await.is_ok());
        }
        let parse = |value: &Bytes| serde_json::from_slice(value).unwrap();
        stored.first().map_or(Value::Null, |kv| parse(&kv.value))
    }

    /// Causes the event that a watch waits for.
    async fn change_label(&self, operation: &Operation<'_>) -> Result<(), Failure> {
        let collection = collection_path(&operation.service.resource_type);
        let path = format!("{collection}/{}?fieldManager=test", operation.name);
        self.send_rest("PATCH", &path, MERGE_PATCH, &label_patch())
            .await
            .map(drop)
    }

    async fn run_rest(&self, operation: &Operation<'_>) -> Result<Value, Failure> {
        let verb = operation.method.verb;
        let (method, path, content_type) = operation.rest();
        if verb == Verb::Watch {
            return self.watch_rest(operation, &path).await;
        }
        let response = self
            .send_rest(method, &path, content_type, &operation.body)
            .await?;
        Ok(match verb {
            Verb::List => json!({"items": response["items"]}),
            Verb::DeleteCollection => json!(list_at(&response, &["items"]).len()),
            _ if response["kind"] == "Status" => Value::Null,
            _ => response,
        })
    }

    async fn watch_rest(&self, operation: &Operation<'_>, path: &str) -> Result<Value, Failure> {
        let response = self.open_rest("GET", path, "", &Value::Null).await;
        let mut events = WatchReader::new(response);
        self.change_label(operation).await?;
        loop {
            let event = events.next().await.unwrap();
            if is_changed(&event["object"]) {
                return Ok(json!({"event": event["type"], "items": [event["object"]]}));
            }
        }
    }

    async fn run_grpc(
        &self,
        operation: &Operation<'_>,
        front_end: FrontEnd,
    ) -> Result<Value, Failure> {
        let call = match front_end {
            FrontEnd::Typed => operation.typed(),
            _ => operation.untyped(),
        };
        let decode = |message: Bytes| -> Value {
            if front_end == FrontEnd::Typed {
                let codec = operation.service.codec(operation.method).unwrap();
                return codec.decode(message, Presence::Explicit).unwrap();
            }
            serde_json::from_slice(&api::Object::decode(message).unwrap().raw).unwrap()
        };
        let mut stream = grpc_operation::send(&self.grpc, call).await?;
        if operation.method.verb == Verb::Watch {
            self.change_label(operation).await?;
            loop {
                let mut event = Objects::decode(stream.message().await?.unwrap()).unwrap();
                let object = decode(event.objects.remove(0));
                let event_type = api::EventType::try_from(event.number as i32).unwrap();
                if is_changed(&object) {
                    return Ok(json!({"event": event_type.as_str_name(), "items": [object]}));
                }
            }
        }
        let messages: Vec<Bytes> = stream.try_collect().await?;
        let first = messages[0].clone();
        Ok(match operation.method.verb {
            Verb::List => {
                let lists = messages.into_iter().map(|m| Objects::decode(m).unwrap());
                json!({"items": Vec::from_iter(lists.flat_map(|list| list.objects).map(decode))})
            }
            Verb::Delete => decode(Deleted::decode(first).unwrap().object),
            Verb::DeleteCollection => {
                json!(
                    api::DeleteCollectionResponse::decode(first)
                        .unwrap()
                        .deleted
                )
            }
            _ if operation.method.returns_nothing() => Value::Null,
            _ => decode(first),
        })
    }

    async fn compare(&self, service: &Service, method: &Method) -> Result<(), String> {
        let run = async |front_end| match self.run(front_end, service, method).await {
            Ok(results) => Ok(results),
            Err(Failure::Other(error)) => Err(format!("{front_end:?} fails: {error}")),
            Err(Failure::Conflict) => Err(format!("{front_end:?} fails with conflicts")),
        };
        let sample = &self.samples.sample(&service.resource_type).object;
        let [response, stored] = run(FrontEnd::Rest).await?;
        for front_end in [FrontEnd::Typed, FrontEnd::Resources] {
            let [mut own_response, own_stored] = run(front_end).await?;
            // For most kinds, REST answers a delete with a Status, and gRPC with the object.
            if method.verb == Verb::Delete && response.is_null() {
                own_response.take();
            }
            for (what, rest, grpc) in [
                ("returns", &response, &own_response),
                ("stores", &stored, &own_stored),
            ] {
                if !semantic_eq(rest, grpc) || !has_same_members(sample, rest, grpc) {
                    return Err(format!("REST {what} {rest}\n  {front_end:?} {what} {grpc}"));
                }
            }
        }
        Ok(())
    }
}

fn is_changed(object: &Value) -> bool {
    object["metadata"]["labels"]["changed"] == "true"
}

/// Returns whether `a` and `b` have the same of the sample's members. Semantic equality ignores an
/// empty map, but one such as `emptyDir: {}` has a meaning.
fn has_same_members(sample: &Value, a: &Value, b: &Value) -> bool {
    match sample {
        Value::Object(members) => members.iter().all(|(key, member)| {
            a[key].is_null() == b[key].is_null() && has_same_members(member, &a[key], &b[key])
        }),
        Value::Array(items) => (0..items.len()).all(|i| has_same_members(&items[i], &a[i], &b[i])),
        _ => true,
    }
}

/// Removes what the server's controllers write at an unknown time.
fn remove_controller_writes(object: &mut Value) {
    list_mut(object, &["items"])
        .iter_mut()
        .for_each(remove_controller_writes);
    remove_at(object, &["status"]);
    if let Some(Value::Array(finalizers)) = object.pointer_mut("/metadata/finalizers") {
        finalizers.retain(|name| name == "example.com/a");
    }
    if let Some(Value::Array(managers)) = object.pointer_mut("/metadata/managedFields") {
        managers.retain(|entry| {
            ["creator", "test"].contains(&str_at(entry, &["manager"]))
                && entry["subresource"] != "status"
        });
    }
}

/// Removes what differs between any two runs, and the type, which a typed message does not have.
fn normalize(object: &mut Value, uids: &[&str]) {
    for item in list_mut(object, &["items"]) {
        normalize(item, uids);
    }
    for key in ["apiVersion", "kind"] {
        remove_at(object, &[key]);
    }
    list_mut(object, &["metadata", "managedFields"])
        .sort_by_key(|entry| entry["manager"].to_string());
    for pointer in [
        "/metadata/uid",
        "/metadata/resourceVersion",
        "/status/token",
    ] {
        if let Some(Value::String(text)) = object.pointer_mut(pointer) {
            *text = "any".into();
        }
    }
    mask_generated_strings(object, uids);
}

/// Masks UIDs, and all times except those of the samples, which are from 2020.
fn mask_generated_strings(value: &mut Value, uids: &[&str]) {
    match value {
        Value::String(text) => {
            let is_time = text.get(10..11) == Some("T") && text.ends_with('Z');
            let is_uid = !text.is_empty() && uids.contains(&text.as_str());
            if is_uid || (is_time && !text.starts_with("2020-")) {
                *text = "any".into();
            }
        }
        Value::Array(items) => items
            .iter_mut()
            .for_each(|item| mask_generated_strings(item, uids)),
        Value::Object(fields) => fields
            .values_mut()
            .for_each(|field| mask_generated_strings(field, uids)),
        _ => {}
    }
}

/// Returns the kinds and subresources that have no sample.
fn missing_samples(samples: &BTreeMap<String, Sample>, services: &[&Service]) -> BTreeSet<String> {
    let mut missing = BTreeSet::new();
    for service in services {
        let key = sample_key(&service.resource_type);
        let Some(sample) = samples.get(&key) else {
            missing.insert(key);
            continue;
        };
        let subresources = service.methods.iter().map(|m| m.subresource.as_str());
        let lacking = subresources
            .filter(|name| !["", "scale"].contains(name))
            .filter(|name| !sample.subresources.contains_key(*name));
        missing.extend(lacking.map(|name| format!("{key}, subresource {name}")));
    }
    missing
}

#[tokio::test]
async fn every_method_has_the_same_result_as_rest() {
    let fixture = Fixture::start().await;
    let all = Services::new(&Registry::builtin());
    // This server has no nodes, and so no metrics.
    let services = all.iter().map(|service| &**service);
    let services = Vec::from_iter(services.filter(|s| s.resource_type.group != "metrics.k8s.io"));
    let missing = missing_samples(&fixture.samples.0, &services);
    assert!(
        missing.is_empty(),
        "add a sample to {SAMPLES_FILE} for each of {missing:#?}"
    );
    let mut methods = Vec::new();
    let mut differences = Vec::new();
    for service in &services {
        for method in &service.methods {
            methods.push(&method.name);
            if let Err(difference) = fixture.compare(service, method).await {
                let service = service.full_name();
                differences.push(format!("{service}/{}:\n  {difference}", method.name));
            }
        }
    }
    println!(
        "kinds: {}; verbs, with those of subresources: {}; methods: {}; differences: {}",
        services.len(),
        BTreeSet::from_iter(&methods).len(),
        methods.len(),
        differences.len()
    );
    assert!(differences.is_empty(), "{}", differences.join("\n"));
}
