//! Sends the same random objects of every kind to Kontiki and to kube-apiserver. Kontiki must
//! accept what kube-apiserver accepts and store the same object, and writing back what Go has
//! encoded, as JSON or as protobuf, must change nothing.
//!
//! `KONTIKI_KUBE_APISERVER` is the absolute path of the binary, with `etcd` next to it.
//! `KONTIKI_PARITY_SEEDS` is a range such as `0..3`, and `KONTIKI_PARITY_KINDS` a comma-separated
//! list that restricts the kinds.

mod generator;
mod report;
mod servers;

use kontiki_machinery::hash::Fnv64;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::{protobuf, schema};
use kontiki_tree::{Value, json};

use self::generator::Generator;
use self::report::{Report, with_uid_of};
use self::servers::{Client, JSON, KubeApiserver};
use crate::common::Server;
use crate::samples::Samples;

/// Changes that are tried on a new object, for each seed. Kinds with a pod spec get four times as
/// many.
const CREATE_STEPS: usize = 30;
/// Changes that are tried on a stored object, and again on its status.
const UPDATE_STEPS: usize = 15;

#[tokio::test]
#[ignore = "release check: needs kube-apiserver"]
async fn random_objects_are_stored_as_kube_apiserver_stores_them() {
    let Some(binary) = std::env::var_os("KONTIKI_KUBE_APISERVER") else {
        return kontiki_skip::skip("KONTIKI_KUBE_APISERVER is not set");
    };
    let server = Server::start().await;
    let upstream = KubeApiserver::start(binary.as_ref(), &server).await;
    let mut check = Check {
        ours: &Client::new(&server, server.addr().port()),
        theirs: &upstream.client,
        samples: Samples::load(),
        report: Report::default(),
    };
    check.create_admission_inputs().await;
    let kinds = std::env::var("KONTIKI_PARITY_KINDS").unwrap_or_default();
    for resource_type in Registry::builtin().resource_types() {
        let is_selected = kinds.is_empty() || kinds.split(',').any(|k| k == resource_type.kind);
        if is_selected && resource_type.is_stored() {
            check.kind(resource_type).await;
        }
    }
    let Report {
        requests,
        accepted,
        round_trips,
        failures,
        tolerated,
        ..
    } = check.report;
    for example in tolerated.values() {
        eprintln!("TOLERATED {example}");
    }
    for example in failures.values() {
        eprintln!("DIFFERENT {example}");
    }
    eprintln!("{requests} requests, {accepted} valid objects, {round_trips} round trips");
    assert!(failures.is_empty() && round_trips > 0);
}

fn seeds() -> std::ops::Range<u64> {
    let seeds = std::env::var("KONTIKI_PARITY_SEEDS").unwrap_or_else(|_| "0..3".into());
    let (start, end) = seeds.split_once("..").unwrap();
    start.parse().unwrap()..end.parse().unwrap()
}

struct Check<'a> {
    ours: &'a Client,
    theirs: &'a Client,
    samples: Samples,
    report: Report,
}

/// One kind with one seed.
struct Case<'a> {
    name: String,
    collection: &'a str,
    schema: &'a Value,
    generator: Generator<'a>,
}

impl Check<'_> {
    /// Gives both servers the same default ServiceAccount and StorageClass.
    async fn create_admission_inputs(&self) {
        for client in [self.ours, self.theirs] {
            let accounts = "/api/v1/namespaces/default/serviceaccounts";
            if client.get(&format!("{accounts}/default")).await.is_err() {
                let account =
                    json!({"metadata": {"name": "default"}, "automountServiceAccountToken": false});
                client.json("POST", accounts, &account).await.unwrap();
            }
        }
        let classes = "/apis/storage.k8s.io/v1/storageclasses";
        let mut class = self.ours.get(&format!("{classes}/local")).await.unwrap();
        class["metadata"]["resourceVersion"].take();
        self.theirs.json("POST", classes, &class).await.unwrap();
    }

    async fn kind(&mut self, resource_type: &ResourceType) {
        let root = if resource_type.group.is_empty() {
            "api"
        } else {
            "apis"
        };
        let prefix = format!("/{root}/{}", resource_type.api_version());
        let namespace = if resource_type.namespaced {
            "/namespaces/default"
        } else {
            ""
        };
        let collection = format!("{prefix}{namespace}/{}", resource_type.plural);
        if let Err(error) = self.theirs.get(&collection).await {
            return eprintln!("kube-apiserver does not serve {collection}: {error}");
        }
        let openapi = self
            .theirs
            .get(&format!("/openapi/v3{prefix}"))
            .await
            .unwrap();
        let schemas = &openapi["components"]["schemas"];
        let structs = schemas.as_object().unwrap().values();
        let fields = structs
            .filter_map(|schema| schema["properties"].as_object())
            .flatten();
        self.report.known_fields = fields.map(|(name, _)| name.to_string()).collect();
        // Stored objects of these kinds would make the servers call webhooks, or write a status.
        let is_dry_run_only = self.samples.sample(resource_type).server_writes_status
            || resource_type.group == "admissionregistration.k8s.io";
        for seed in seeds() {
            let name = format!("{}, seed {seed}", resource_type.gvk());
            let state = Fnv64::new().chain(&name);
            let mut case = Case {
                name,
                collection: &collection,
                schema: &schemas[schema::schema_name(&resource_type.gvk()).unwrap()],
                generator: Generator { schemas, state },
            };
            let mut sample = self.samples.sample_object(resource_type);
            if sample["metadata"]["name"] == "sample" {
                sample["metadata"]["name"] = json!(format!("sample-{seed}"));
            }
            let object = self.random_object(&mut case, sample).await;
            if is_dry_run_only {
                self.dry_run_round_trip(&case, resource_type, &object).await;
            } else {
                self.store(&mut case, resource_type, object).await;
            }
        }
    }

    /// Changes `object` repeatedly, and keeps the changes that both servers accept in a dry run.
    async fn random_object(&mut self, case: &mut Case<'_>, mut object: Value) -> Value {
        let path = format!("{}?dryRun=All", case.collection);
        let has_pod_spec = object.to_string().contains("containers");
        for _ in 0..CREATE_STEPS * if has_pod_spec { 4 } else { 1 } {
            let mut changed = object.clone();
            let change = case.generator.mutate(case.schema, &mut changed, false);
            let ours = self.ours.json("POST", &path, &changed).await;
            let theirs = self.theirs.json("POST", &path, &changed).await;
            if self
                .report
                .compare(&format!("{}: create {change}", case.name), &ours, &theirs)
            {
                object = changed;
            }
        }
        object
    }

    /// Creates the object from the protobuf that Go writes for it.
    async fn dry_run_round_trip(
        &mut self,
        case: &Case<'_>,
        resource_type: &ResourceType,
        object: &Value,
    ) {
        let path = format!("{}?dryRun=All", case.collection);
        let expected = self.ours.json("POST", &path, object).await;
        let mut body = protobuf::encode(&resource_type.gvk(), object).map_err(|e| e.to_string());
        for client in [self.theirs, self.ours] {
            if let Ok(bytes) = body {
                body = client
                    .send("POST", &path, protobuf::MEDIA_TYPE, bytes)
                    .await;
            }
        }
        let encode = |object: Value| protobuf::encode(&resource_type.gvk(), &object).unwrap();
        let [actual, expected] = [body, expected.map(encode)]
            .map(|body| body.map(|bytes| protobuf::decode(&bytes).unwrap().1));
        self.report.compare(
            &format!("{}: create from protobuf", case.name),
            &actual,
            &expected,
        );
        self.report.round_trips += 1;
    }

    async fn store(
        &mut self,
        case: &mut Case<'_>,
        resource_type: &ResourceType,
        mut object: Value,
    ) {
        let path = format!(
            "{}/{}",
            case.collection,
            object["metadata"]["name"].as_str().unwrap()
        );
        let theirs = self.theirs.json("POST", case.collection, &object).await;
        if let ("Service", Ok(allocated)) = (resource_type.kind.as_str(), &theirs) {
            object["spec"] = allocated["spec"].clone();
        }
        let ours = self.ours.json("POST", case.collection, &object).await;
        if self
            .report
            .compare(&format!("{}: store", case.name), &ours, &theirs)
        {
            self.write_back(case, &path, "").await;
            self.random_updates(case, &path).await;
            if resource_type.has_status() && case.schema["properties"]["status"].is_object() {
                self.random_updates(case, &format!("{path}/status")).await;
                self.write_back(case, &path, "/status").await;
            }
        }
        for (client, created) in [(self.ours, ours), (self.theirs, theirs)] {
            if created.is_ok() {
                client
                    .send("DELETE", &path, JSON, Vec::new())
                    .await
                    .unwrap();
            }
        }
    }

    /// Tries changes in a dry run, and then stores those that both servers accept.
    async fn random_updates(&mut self, case: &mut Case<'_>, path: &str) {
        let stored = self.ours.get(path).await.unwrap();
        let mut object = self.theirs.get(path).await.unwrap();
        for step in 0..=UPDATE_STEPS {
            let mut changed = object.clone();
            let mut request = format!("{}: update ", case.name);
            let mut target = path.to_owned();
            if step < UPDATE_STEPS {
                request +=
                    &case
                        .generator
                        .mutate(case.schema, &mut changed, path.ends_with("/status"));
                target += "?dryRun=All";
            }
            let mut for_ours = with_uid_of(&stored, &changed);
            for_ours["metadata"] = stored["metadata"].clone();
            let ours = self.ours.json("PUT", &target, &for_ours).await;
            let theirs = self.theirs.json("PUT", &target, &changed).await;
            if self.report.compare(&request, &ours, &theirs) {
                object = changed;
            }
        }
    }

    /// Replaces each server's object with the other's encoding of it, which must be a no-op.
    async fn write_back(&mut self, case: &Case<'_>, path: &str, subresource: &str) {
        let directions = [
            ("Kontiki", self.ours, self.theirs),
            ("Go", self.theirs, self.ours),
        ];
        for (name, target, source) in directions {
            for media_type in [JSON, protobuf::MEDIA_TYPE] {
                let before = target.get(path).await.unwrap();
                let own = target
                    .send("GET", path, media_type, Vec::new())
                    .await
                    .unwrap();
                let other = source
                    .send("GET", path, media_type, Vec::new())
                    .await
                    .unwrap();
                let body = with_metadata_of(&own, other);
                let written = target
                    .send("PUT", &format!("{path}{subresource}"), media_type, body)
                    .await;
                let after = written.and(target.get(path).await);
                let request = format!("{}: write {media_type} back to {name}", case.name);
                // Each server sets the `timeAdded` of a device taint from its own clock.
                if let Ok(after) = &after
                    && name == "Kontiki"
                    && !before.to_string().contains("timeAdded")
                {
                    let [a, b] = [after, &before].map(|o| &o["metadata"]["resourceVersion"]);
                    self.report
                        .diff(&request, &format!("{} version", before["kind"]), a, b);
                }
                self.report.compare(&request, &after, &Ok(before));
                self.report.round_trips += 1;
            }
        }
    }
}

/// `runtime.Unknown`, the envelope of a protobuf body.
#[derive(prost::Message)]
struct Envelope {
    #[prost(bytes = "vec", tag = "1")]
    type_meta: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    raw: Vec<u8>,
}

/// Returns `body` with the metadata and the UID of `own`, which has the same encoding. Protobuf is
/// edited as bytes, so that Kontiki's encoder has no part in the result.
fn with_metadata_of(own: &[u8], mut body: Vec<u8>) -> Vec<u8> {
    use prost::Message as _;
    if let Ok(own) = serde_json::from_slice::<Value>(own) {
        let mut object = with_uid_of(&own, &serde_json::from_slice(&body).unwrap());
        object["metadata"] = own["metadata"].clone();
        return object.to_string().into();
    }
    let [own_uid, uid] = [own, &body].map(|bytes| {
        let (_, object) = protobuf::decode(bytes).unwrap();
        object["metadata"]["uid"].as_str().unwrap().to_owned()
    });
    while let Some(start) = memchr::memmem::find(&body, uid.as_bytes()) {
        body[start..][..uid.len()].copy_from_slice(own_uid.as_bytes());
    }
    // The metadata is the first field: a tag of one byte, a length, and the message.
    let metadata_end = |raw: &[u8]| {
        let length = prost::decode_length_delimiter(&raw[1..]).unwrap();
        1 + prost::length_delimiter_len(length) + length
    };
    let [own, mut envelope] = [own, &body].map(|bytes| Envelope::decode(&bytes[4..]).unwrap());
    let rest = &envelope.raw[metadata_end(&envelope.raw)..];
    envelope.raw = [&own.raw[..metadata_end(&own.raw)], rest].concat();
    [&protobuf::MAGIC[..], &envelope.encode_to_vec()].concat()
}
