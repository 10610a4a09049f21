//! Real servers under a hard cap hold whatever they have accepted, whichever of them is lost and
//! whatever their clients read.

use std::path::Path;

use http_body_util::BodyExt as _;
use kontiki_machinery::hash::fnv64;
use kontiki_tree::{Value, json};
use kontiki_wait::{eventually, in_time, until_ok};

use crate::capped::{CappedServer, create_cluster};
use crate::client::{Client, LARGE_WINDOW, Request, Response};

const MEMORY_MIB: u64 = 200;
const SEEDS: u64 = 10;

/// Objects of one kind and size in one namespace.
#[derive(Clone, Debug)]
struct Collection {
    /// ConfigMaps, Secrets, Events, or else a custom resource.
    plural: &'static str,
    namespace: String,
    object_bytes: usize,
    /// How many are written, and then how many of them the server has accepted.
    count: usize,
}

impl Collection {
    fn new(plural: &'static str, index: usize, object_bytes: usize, mib: usize) -> Self {
        Self {
            plural,
            namespace: format!("n{index}"),
            object_bytes,
            count: (mib << 20) / object_bytes,
        }
    }

    fn is_custom(&self) -> bool {
        !["configmaps", "secrets", "events"].contains(&self.plural)
    }

    fn path(&self) -> String {
        let group = if self.is_custom() {
            "apis/example.com"
        } else {
            "api"
        };
        format!("/{group}/v1/namespaces/{}/{}", self.namespace, self.plural)
    }

    fn object(&self, index: usize) -> Value {
        let metadata = json!({"name": format!("o{index}"), "labels": {"test": ""}});
        let padding = "A".repeat(self.object_bytes / 4 * 4);
        match self.plural {
            "configmaps" | "secrets" => json!({"metadata": metadata, "data": {"k": padding}}),
            "events" => {
                let pod = json!({"kind": "Pod", "namespace": self.namespace, "name": "p"});
                json!({"metadata": metadata, "involvedObject": pod, "message": padding})
            }
            plural => json!({
                "apiVersion": "example.com/v1",
                "kind": plural.to_uppercase(),
                "metadata": metadata,
                "spec": padding,
            }),
        }
    }

    /// Creates the objects until the server refuses one for lack of memory.
    async fn store(&mut self, client: &Client) {
        let namespace = json!({"metadata": {"name": self.namespace}});
        if !create(client, "/api/v1/namespaces", &namespace).await {
            self.count = 0;
        }
        for index in 0..self.count {
            if !create(client, &self.path(), &self.object(index)).await {
                self.count = index;
                break;
            }
        }
    }

    async fn define(&self, client: &Client) {
        let schema = json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
        let schema = json!({"openAPIV3Schema": schema});
        let crd = json!({
            "metadata": {"name": format!("{}.example.com", self.plural)},
            "spec": {
                "group": "example.com",
                "scope": "Namespaced",
                "names": {"plural": self.plural, "kind": self.plural.to_uppercase()},
                "versions": [{"name": "v1", "served": true, "storage": true, "schema": schema}],
            },
        });
        let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        assert!(!self.is_custom() || create(client, crds, &crd).await);
    }

    /// Starts like an operator. Returns the watch once it has delivered all objects.
    async fn watch(&self, client: &Client) -> Response {
        let path = format!("{}?labelSelector=test", self.path());
        client.wait_until_readable(&format!("{path}&limit=1")).await;
        let request = Request::get(&format!("{path}&watch=true"));
        let mut watch = until_ok("the watch starts", async || {
            let watch = client.send(&request).await.unwrap();
            let status = watch.status();
            status.is_success().then_some(watch).ok_or(status)
        })
        .await;
        let mut events = 0;
        let mut bytes = 0;
        while events < self.count {
            let frame = in_time("an object arrives", watch.frame()).await;
            let data = frame
                .expect("the watch should go on")
                .unwrap()
                .into_data()
                .unwrap();
            events += memchr::memchr_iter(b'\n', &data).count();
            bytes += data.len();
        }
        assert!(bytes >= self.count * (self.object_bytes - 4), "{self:?}");
        watch
    }
}

/// Returns false if the server has no memory for the object. Another failure is retried.
async fn create(client: &Client, path: &str, object: &Value) -> bool {
    until_ok(path, async || match client.create(path, object).await {
        Err(status) if status["code"] == 507 => {
            assert!(status["message"].to_string().contains("memory"), "{status}");
            Ok(false)
        }
        Err(status) if status["code"] != 409 => Err(status),
        _ => Ok(true),
    })
    .await
}

async fn connect(dir: &Path, server: &CappedServer) -> Client {
    let endpoint = server.endpoint(dir);
    let client = until_ok("the server listens", async || {
        server.memory_mib();
        endpoint.connect("root", LARGE_WINDOW).await
    })
    .await;
    client.wait_until_readable("/readyz").await;
    client
}

async fn store_all(client: &Client, collections: &mut [Collection]) {
    for collection in &*collections {
        collection.define(client).await;
    }
    for collection in &mut *collections {
        collection.store(client).await;
    }
    println!("accepted: {collections:?}");
}

/// Each collection has a watcher, who moves to the next server when `lost` is gone. Then all move
/// once more, as after a rolling restart.
async fn lose_server(mut collections: Vec<Collection>, lost: usize) {
    let dir = tempfile::tempdir().unwrap();
    let cluster = create_cluster(dir.path(), 3);
    let mut servers = Vec::from_iter(cluster.iter().map(|s| s.start(dir.path(), MEMORY_MIB)));
    let mut clients = Vec::new();
    for server in &servers {
        clients.push(connect(dir.path(), server).await);
    }
    store_all(&clients[0], &mut collections).await;
    let mut watches = Vec::new();
    for round in 0..3 {
        if round == 1 {
            servers.remove(lost);
            clients.remove(lost);
        }
        for (index, collection) in collections.iter().enumerate() {
            let client = &clients[(index + round) % clients.len()];
            watches.push(collection.watch(client).await);
        }
    }
    let label = r#"{"metadata":{"labels":{"a":"b"}}}"#;
    let path = "/api/v1/namespaces/default";
    let write = Request::rest("PATCH", path, "application/merge-patch+json", label);
    eventually("the remaining servers take writes", async || {
        clients[0].call(&write).await.is_ok()
    })
    .await;
    let memory = Vec::from_iter(servers.iter().map(CappedServer::memory_mib));
    println!("the remaining servers use {memory:?} MiB");
}

#[tokio::test]
#[ignore = "release check: as root, with an optimized build"]
async fn servers_survive_when_two_operators_move_to_one() {
    if kontiki_skip::have_root() {
        let collection = |(index, plural)| Collection::new(plural, index, 500_000, 116);
        let collections = ["widgets", "gadgets"].into_iter().enumerate();
        lose_server(collections.map(collection).collect(), 0).await;
    }
}

#[tokio::test]
#[ignore = "release check: as root, with an optimized build"]
async fn servers_survive_drawn_objects_and_the_loss_of_one() {
    if !kontiki_skip::have_root() {
        return;
    }
    let only = std::env::var("MEMORY_SEED").map(|seed| seed.parse().unwrap());
    for seed in only.map_or(0..SEEDS, |seed| seed..seed + 1) {
        let mut draws = 0;
        let mut draw = |choices: usize| {
            draws += 1;
            (fnv64(format!("{draws} of seed {seed}.").as_bytes()) >> 32) as usize % choices
        };
        let plurals = ["widgets", "gadgets", "configmaps", "secrets", "events"];
        let collections = Vec::from_iter((0..2 + draw(3)).map(|index| {
            let object_bytes = [20_000, 100_000, 500_000, 900_000][draw(4)];
            Collection::new(plurals[draw(5)], index, object_bytes, 10 + draw(140))
        }));
        println!("MEMORY_SEED={seed}: {collections:?}");
        lose_server(collections, draw(3)).await;
    }
}

#[tokio::test]
#[ignore = "release check: as root, with an optimized build"]
async fn smaller_server_serves_the_objects_of_a_larger_one() {
    if !kontiki_skip::have_root() {
        return;
    }
    let dir = tempfile::tempdir().unwrap();
    let cluster = create_cluster(dir.path(), 1);
    let collection = |(index, plural)| Collection::new(plural, index, 500_000, 180);
    let collections = ["configmaps", "widgets", "events"].into_iter().enumerate();
    let mut collections = Vec::from_iter(collections.map(collection));
    let server = cluster[0].start(dir.path(), 2_048);
    store_all(&connect(dir.path(), &server).await, &mut collections).await;
    drop(server);

    let server = cluster[0].start(dir.path(), MEMORY_MIB);
    let client = connect(dir.path(), &server).await;
    for collection in &collections {
        collection.watch(&client).await;
        let path = format!("{}?labelSelector=test", collection.path());
        let delete = Request::rest("DELETE", &path, "application/json", "");
        for request in [Request::get(&path), delete] {
            let list = client.call(&request).await.unwrap();
            assert_eq!(list["items"].as_array().unwrap().len(), collection.count);
        }
    }
    println!("the server uses {} MiB", server.memory_mib());
}
