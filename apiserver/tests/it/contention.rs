//! Writes that conflict with others. As in Kubernetes, they are retried until the request times out.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use kontiki_base::kv::{
    Kv, KvError, KvStatus, Op, PutReq, RangeReq, RangeRes, Txn, TxnRes, WatchReq, WatchStream,
};
use kontiki_base::{BoxFuture, LeaseId, Revision, Term};
use kontiki_mvcc::LocalKv;
use kontiki_tree::{Value, json};
use kontiki_wait::pace;

use crate::common::{Pki, Server, config};
use crate::quotas::create_quota;

const NAMESPACE: &str = "/api/v1/namespaces/default";
const COMMIT_TIME: Duration = Duration::from_millis(2);

/// A store whose commits take time, and in which another writer can get ahead of them.
struct ContendedKv {
    kv: LocalKv,
    /// A part of the keys that the other writer changes, and how many more times it does so.
    rival: parking_lot::Mutex<(&'static str, usize)>,
}

impl ContendedKv {
    async fn start() -> (Arc<Self>, Server) {
        let pki = Pki::new();
        let kv = LocalKv::new();
        let mut config = config(&pki, &kv);
        let store = Arc::new(Self {
            kv: kv.clone(),
            rival: parking_lot::Mutex::default(),
        });
        config.kv = store.clone();
        (store, Server::start_with(pki, kv, config).await)
    }

    /// Writes the rival's key again with the same value, if `txn` depends on it.
    async fn get_ahead_of(&self, txn: &Txn) -> Result<(), KvError> {
        let (part, times) = *self.rival.lock();
        let mut ranges = txn.compare.iter().map(|compare| &compare.range);
        let range = ranges.find(|range| String::from_utf8_lossy(&range.start).contains(part));
        let Some(range) = range.filter(|_| times > 0) else {
            return Ok(());
        };
        self.rival.lock().1 -= 1;
        let stored = self.kv.range(RangeReq::new(range.clone())).await?;
        let put = PutReq {
            key: stored.kvs[0].key.clone(),
            value: stored.kvs[0].value.clone(),
            ..PutReq::default()
        };
        let rewrite = Txn {
            success: vec![Op::Put(put)],
            ..Txn::default()
        };
        self.kv.txn(rewrite, None).await.map(drop)
    }

    /// Checks that `request` succeeds although it loses 100 times on the key that contains `part`.
    async fn assert_outlasts(
        &self,
        part: &'static str,
        request: impl Future<Output = (u16, Value)>,
    ) {
        *self.rival.lock() = (part, 100);
        let (code, response) = request.await;
        assert!(matches!(code, 200 | 201), "{part}: {response}");
        assert_eq!(self.rival.lock().1, 0, "{part}");
    }
}

impl Kv for ContendedKv {
    fn txn(&self, txn: Txn, fence: Option<Term>) -> BoxFuture<'_, Result<TxnRes, KvError>> {
        Box::pin(async move {
            pace(COMMIT_TIME).await;
            self.get_ahead_of(&txn).await?;
            self.kv.txn(txn, fence).await
        })
    }
    fn range(&self, req: RangeReq) -> BoxFuture<'_, Result<RangeRes, KvError>> {
        self.kv.range(req)
    }
    fn watch(&self, req: WatchReq) -> BoxFuture<'_, Result<Box<dyn WatchStream>, KvError>> {
        self.kv.watch(req)
    }
    fn grant(&self, seconds: i64) -> BoxFuture<'_, Result<LeaseId, KvError>> {
        self.kv.grant(seconds)
    }
    fn compact(&self, revision: Revision) -> BoxFuture<'_, Result<(), KvError>> {
        self.kv.compact(revision)
    }
    fn status(&self) -> KvStatus {
        self.kv.status()
    }
    fn status_changed(&self, seen: KvStatus) -> BoxFuture<'_, ()> {
        self.kv.status_changed(seen)
    }
}

fn named(name: &str) -> Value {
    json!({"metadata": {"name": name}})
}

#[tokio::test]
async fn fifty_concurrent_patches_of_one_object_succeed() {
    const PATCHES: usize = 50;
    let (_, server) = ContendedKv::start().await;
    let config_maps = format!("{NAMESPACE}/configmaps");
    server.post(&config_maps, &named("a")).await;
    let path = format!("{config_maps}/a");
    let patches = Vec::from_iter((0..PATCHES).map(|n| json!({"data": {format!("k{n}"): "x"}})));
    let requests = patches.iter().map(|patch| server.merge_patch(&path, patch));
    for (code, response) in join_all(requests).await {
        assert_eq!(code, 200, "{response}");
    }
    let (_, object) = server.get(&path).await;
    assert_eq!(object["data"].as_object().unwrap().len(), PATCHES);
}

#[tokio::test]
async fn each_verb_outlasts_many_conflicts() {
    let (store, server) = ContendedKv::start().await;
    let config_maps = format!("{NAMESPACE}/configmaps");
    let path = format!("{config_maps}/a");
    let (a, b) = (named("a"), named("b"));
    let create = server.post(&config_maps, &a);
    store.assert_outlasts("/namespaces/default", create).await;
    let data = json!({"data": {"k": "x"}});
    let patch = server.merge_patch(&path, &data);
    store.assert_outlasts("/default/a", patch).await;
    let delete = server.delete(&path, &Value::Null);
    store.assert_outlasts("/default/a", delete).await;

    let accounts = format!("{NAMESPACE}/serviceaccounts");
    server.post(&accounts, &named("default")).await;
    let mut pod = b.clone();
    pod["spec"] = json!({"containers": [{"name": "c", "image": "i"}]});
    server.post(&format!("{NAMESPACE}/pods"), &pod).await;
    let eviction = format!("{NAMESPACE}/pods/b/eviction");
    let evict = server.post(&eviction, &b);
    store.assert_outlasts("/default/b", evict).await;

    create_quota(&server, json!({"configmaps": "5"})).await;
    let charged = server.post(&config_maps, &a);
    store.assert_outlasts("/resourcequotas/", charged).await;
}

#[tokio::test]
async fn attempts_do_not_add_up_their_memory() {
    let (store, server) = ContendedKv::start().await;
    let text = json!({"type": "string", "default": "x".repeat(10_000)});
    let schema = json!({"type": "object", "properties": {"text": text}});
    let crd = json!({
        "metadata": {"name": "foos.ex.com"},
        "spec": {
            "group": "ex.com",
            "scope": "Namespaced",
            "names": {"kind": "Foo", "plural": "foos"},
            "versions": [{
                "name": "v1",
                "served": true,
                "storage": true,
                "schema": {"openAPIV3Schema": schema},
            }],
        },
    });
    let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    let (code, response) = server.post(crds, &crd).await;
    assert_eq!(code, 201, "{response}");
    let foos = "/apis/ex.com/v1/namespaces/default/foos";
    server.wait_for_object(foos, |code, _| code == 200).await;
    let object =
        |name| json!({"apiVersion": "ex.com/v1", "kind": "Foo", "metadata": {"name": name}});

    let memory = server.handle.client_memory();
    memory.take_peak();
    assert_eq!(server.post(foos, &object("a")).await.0, 201);
    let once = memory.take_peak();
    let second = object("b");
    let create = server.post(foos, &second);
    store.assert_outlasts("/namespaces/default", create).await;
    let repeated = memory.take_peak();
    assert!(repeated < 2 * once, "{repeated} bytes, and {once} for one");
}
