//! Raft tests with RocksDB, real files, TCP, threads and the real clock.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use kontiki_base::ids::{LeaseId, Revision};
use kontiki_base::net::{NetError, PeerHandler, PeerNet, PeerRpc, PeerStream, Refusal};
use kontiki_base::{BoxFuture, MemberId};
use kontiki_mvcc::NEVER_COMPACTED;
use kontiki_proto::env::SystemEnv;
use kontiki_wait::{eventually, pace, until_ok};
use parking_lot::Mutex;

use super::sim_cluster::{OrderCheckingSink, write};
use crate::engine::bulk_load::{BulkLoad, LeaseLookup, LoadMetadata};
use crate::engine::rocks::RocksOptions;
use crate::engine::space::{FsFreeSpace, SpaceLimits};
use crate::net::{PeerServerHandle, TcpPeerNet, serve};
use crate::raft::membership::bootstrap::{RESTORED_POS, SnapshotBootstrap};
use crate::raft::{
    Consensus, InitialMember, RaftConfig, RaftNode, Role, StartError, Storage, Timings,
};
use crate::wal::WalOptions;

struct UnreachableNet;

impl PeerNet for UnreachableNet {
    fn call(
        &self,
        to: MemberId,
        _addr: &str,
        _rpc: PeerRpc,
        _body: Bytes,
    ) -> BoxFuture<'static, Result<Bytes, NetError>> {
        Box::pin(async move {
            Err(NetError::Unreachable {
                to,
                reason: "alone".into(),
            })
        })
    }

    fn open(
        &self,
        to: MemberId,
        _addr: &str,
        _rpc: PeerRpc,
    ) -> BoxFuture<'static, Result<Box<dyn PeerStream>, NetError>> {
        Box::pin(async move {
            Err(NetError::Unreachable {
                to,
                reason: "alone".into(),
            })
        })
    }
}

fn single_member_config(dir: &Path, token: &str) -> RaftConfig {
    let member = InitialMember {
        name: "m0".into(),
        peer_urls: vec!["http://m0:1".into()],
        client_urls: vec![],
    };
    member_config(dir, "m0", vec![member], token, Arc::new(UnreachableNet))
}

fn member_config(
    dir: &Path,
    name: &str,
    initial_cluster: Vec<InitialMember>,
    token: &str,
    net: Arc<dyn PeerNet>,
) -> RaftConfig {
    RaftConfig {
        name: name.into(),
        initial_cluster,
        cluster_token: token.into(),
        join: false,
        id: None,
        storage: Some(Storage::Dir {
            path: dir.join("data"),
            engine: RocksOptions {
                cache_bytes: 8 << 20,
                write_buffer_bytes: 1 << 20,
                all_write_buffers_bytes: 8 << 20,
                background_jobs: 2,
                ..RocksOptions::default()
            },
            wal: WalOptions {
                first_segment_bytes: 256 << 10,
                segment_bytes: 1 << 20,
                tail_bytes: 64 << 10,
                max_spares: 2,
            },
            unsafe_no_fsync: false,
        }),
        net,
        env: Arc::new(SystemEnv::new()),
        sink: Arc::new(OrderCheckingSink::default()),
        timings: Timings {
            flush_bytes: 1 << 20,
            retain_wal_bytes: 256 << 10,
            ..Timings::default()
        },
        meter: None,
        space_limits: SpaceLimits {
            quota: None,
            reserve: 0,
            disk: Arc::new(FsFreeSpace(dir.to_owned())),
        },
    }
}

fn read_value(node: &RaftNode, key: &str) -> Option<(Bytes, i64)> {
    let view = node.engine().snapshot();
    kontiki_mvcc::get_at(&*view, key.as_bytes(), Revision::ZERO)
        .unwrap()
        .map(|kv| (kv.value, kv.version))
}

/// Waits until the WAL is purged at least up to `index`, and returns how far it is.
async fn wait_for_purge(node: &RaftNode, index: u64) -> u64 {
    until_ok(&format!("the WAL is purged up to {index}"), async || {
        let purged = node.inner.wal.status().purged.index.get();
        (purged >= index).then_some(purged).ok_or(purged)
    })
    .await
}

/// Shuts a member down and waits until all its references to the engine are dropped.
async fn close(node: Arc<RaftNode>) {
    let engine = node.engine();
    node.shutdown().await;
    drop(node);
    eventually("the engine is released", async || {
        Arc::strong_count(&engine) == 1
    })
    .await;
}

fn copy_dir(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let path = entry.unwrap().path();
        let target = to.join(path.file_name().unwrap());
        if path.is_dir() {
            copy_dir(&path, &target);
        } else if let Err(e) = std::fs::copy(&path, &target) {
            assert_eq!(e.kind(), std::io::ErrorKind::NotFound);
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_on_real_files_purges_wal_and_recovers_from_crash() {
    let dir = tempfile::tempdir().unwrap();
    let node = RaftNode::start(single_member_config(dir.path(), "t"))
        .await
        .unwrap();
    let body = "x".repeat(4_000);
    for round in 0..8 {
        let writes = (0..100).map(|i| {
            let node = node.clone();
            let body = body.clone();
            async move { write(&node, &format!("k{round}-{i}"), &body).await.unwrap() }
        });
        futures::future::join_all(writes).await;
        pace(Duration::from_millis(700)).await;
    }
    node.read_barrier().await.unwrap();
    // After 3 MB of WAL, the member flushes and purges automatically.
    let purged = wait_for_purge(&node, 1).await;
    assert!(purged <= node.engine().flushed().pos.index.get());
    // A copy of the live files simulates the state after a power failure.
    let crashed = tempfile::tempdir().unwrap();
    copy_dir(&dir.path().join("data"), &crashed.path().join("data"));
    close(node).await;

    for root in [dir.path(), crashed.path()] {
        let node = RaftNode::start(single_member_config(root, "t"))
            .await
            .unwrap();
        node.read_barrier().await.unwrap();
        for round in 0..8 {
            for i in 0..100 {
                assert_eq!(
                    read_value(&node, &format!("k{round}-{i}")),
                    Some((Bytes::from(body.clone()), 1))
                );
            }
        }
        write(&node, "again", "v").await.unwrap();
        close(node).await;
    }
    // A missing WAL is detected.
    std::fs::remove_dir_all(crashed.path().join("data/log")).unwrap();
    let error = RaftNode::start(single_member_config(crashed.path(), "t"))
        .await
        .err()
        .unwrap();
    assert!(
        matches!(&error, StartError::DataDir(message) if message.contains("log is gone")),
        "{error}"
    );
    let error = RaftNode::start(single_member_config(dir.path(), "another"))
        .await
        .err()
        .unwrap();
    assert!(matches!(error, StartError::DataDir(_)), "{error}");
}

/// Lets the peer server listen before the member has started. Requests fail until the member's
/// handler is set.
#[derive(Default)]
struct DeferredHandler(Mutex<Option<Arc<dyn PeerHandler>>>);

impl PeerHandler for DeferredHandler {
    fn handle(&self, rpc: PeerRpc, body: Bytes) -> BoxFuture<'static, Result<Bytes, Refusal>> {
        match &*self.0.lock() {
            Some(handler) => handler.handle(rpc, body),
            None => Box::pin(async { Err("still starting".into()) }),
        }
    }

    fn serve(
        &self,
        rpc: PeerRpc,
        stream: Box<dyn PeerStream>,
    ) -> BoxFuture<'static, Result<(), Refusal>> {
        match &*self.0.lock() {
            Some(handler) => handler.serve(rpc, stream),
            None => Box::pin(async { Err("still starting".into()) }),
        }
    }
}

struct NoLeases;

impl LeaseLookup for NoLeases {
    fn exists(&self, _: LeaseId) -> bool {
        false
    }
}

/// A member with its own data directory and a peer listener on loopback.
pub(super) struct TcpHost {
    dir: tempfile::TempDir,
    handler: Arc<DeferredHandler>,
    server: Option<PeerServerHandle>,
    addr: SocketAddr,
    pub(super) node: Option<Arc<RaftNode>>,
}

impl TcpHost {
    pub(super) async fn new() -> Self {
        let handler = Arc::new(DeferredHandler::default());
        let server = serve(
            "127.0.0.1:0".parse().unwrap(),
            None,
            handler.clone(),
            None,
            Default::default(),
        )
        .await
        .unwrap();
        let addr = server.addr;
        Self {
            dir: tempfile::tempdir().unwrap(),
            handler,
            server: Some(server),
            addr,
            node: None,
        }
    }

    pub(super) async fn start(&mut self, n: usize, cluster: &[InitialMember]) {
        self.try_start(n, cluster, Arc::new(TcpPeerNet::new(None)))
            .await
            .unwrap();
    }

    async fn try_start(
        &mut self,
        n: usize,
        cluster: &[InitialMember],
        net: Arc<dyn PeerNet>,
    ) -> Result<(), StartError> {
        if self.server.is_none() {
            self.server = Some(
                serve(
                    self.addr,
                    None,
                    self.handler.clone(),
                    None,
                    Default::default(),
                )
                .await
                .unwrap(),
            );
        }
        let config = member_config(
            self.dir.path(),
            &format!("m{n}"),
            cluster.to_vec(),
            "wire",
            net,
        );
        let node = RaftNode::start(config).await?;
        *self.handler.0.lock() = Some(node.handler());
        self.node = Some(node);
        Ok(())
    }

    /// Replaces the data directory with a new one that holds a bulk-loaded state, as a snapshot
    /// restore does.
    async fn restore(&mut self, n: usize, cluster: &[InitialMember]) {
        self.dir = tempfile::tempdir().unwrap();
        let dir = self.dir.path().join("data");
        std::fs::create_dir(&dir).unwrap();
        let bootstrap = SnapshotBootstrap::new(&format!("m{n}"), cluster, "wire").unwrap();
        let metadata = LoadMetadata {
            revision: Revision::new(7),
            compact_revision: NEVER_COMPACTED,
            mark: bootstrap.mark.clone(),
        };
        BulkLoad::create(&dir.join("engine"), RocksOptions::default())
            .unwrap()
            .finish(&metadata, &NoLeases)
            .unwrap();
        bootstrap.write(&dir, 1).await.unwrap();
    }

    pub(super) async fn kill(&mut self) {
        self.server.take().unwrap().stop().await;
        *self.handler.0.lock() = None;
        let node = self.node.take().unwrap();
        let engine = node.engine();
        node.kill().await;
        drop(node);
        eventually("the engine is released", async || {
            Arc::strong_count(&engine) == 1
        })
        .await;
    }
}

pub(super) fn initial_members(hosts: &[TcpHost]) -> Vec<InitialMember> {
    let to_member = |(n, host): (usize, &TcpHost)| InitialMember {
        name: format!("m{n}"),
        peer_urls: vec![format!("http://{}", host.addr)],
        client_urls: vec![],
    };
    hosts.iter().enumerate().map(to_member).collect()
}

pub(super) async fn wait_for_leader(hosts: &[TcpHost]) -> usize {
    let is_leader = |host: &TcpHost| {
        host.node
            .as_ref()
            .is_some_and(|node| node.status().borrow().role == Role::Leader)
    };
    until_ok("a member leads", async || {
        hosts.iter().position(is_leader).ok_or("no leader")
    })
    .await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn tcp_cluster_survives_leader_loss_and_sends_snapshot() {
    let mut hosts = vec![
        TcpHost::new().await,
        TcpHost::new().await,
        TcpHost::new().await,
    ];
    let cluster = initial_members(&hosts);
    for (n, host) in hosts.iter_mut().enumerate() {
        host.start(n, &cluster).await;
    }
    let old_leader = wait_for_leader(&hosts).await;
    for (n, host) in hosts.iter().enumerate() {
        write(host.node.as_ref().unwrap(), &format!("at{n}"), "v")
            .await
            .unwrap();
    }
    hosts[old_leader].kill().await;
    let survivor = hosts[(old_leader + 1) % 3].node.clone().unwrap();
    write(&survivor, "without the leader", "v").await.unwrap();
    let body = "x".repeat(8_000);
    for round in 0..6 {
        let writes = (0..100).map(|i| {
            let node = survivor.clone();
            let body = body.clone();
            async move { write(&node, &format!("k{round}-{i}"), &body).await.unwrap() }
        });
        futures::future::join_all(writes).await;
        pace(Duration::from_millis(900)).await;
    }
    let new_leader = wait_for_leader(&hosts).await;
    let purged = wait_for_purge(hosts[new_leader].node.as_ref().unwrap(), 11).await;
    hosts[old_leader].start(old_leader, &cluster).await;
    let rejoined = hosts[old_leader].node.clone().unwrap();
    until_ok("the member catches up", async || {
        rejoined.read_barrier().await
    })
    .await;
    assert_eq!(
        read_value(&rejoined, "without the leader"),
        Some((Bytes::from_static(b"v"), 1))
    );
    for n in 0..3 {
        assert_eq!(
            read_value(&rejoined, &format!("at{n}")),
            Some((Bytes::from_static(b"v"), 1))
        );
    }
    assert_eq!(read_value(&rejoined, "k5-99"), Some((Bytes::from(body), 1)));
    // The snapshot is installed before the WAL entries that it covers are purged, so wait for the
    // purge.
    wait_for_purge(&rejoined, purged).await;
    write(&rejoined, "all are here", "v").await.unwrap();
    drop((survivor, rejoined));
    for host in &mut hosts {
        host.node.take().unwrap().shutdown().await;
    }
}

fn is_restore_mismatch(error: &StartError) -> bool {
    matches!(
        error,
        StartError::DataDir(message)
            if message.contains("some were restored from a snapshot, and some were not")
    )
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_member_is_not_overwritten_by_unrestored_members() {
    let mut hosts = vec![
        TcpHost::new().await,
        TcpHost::new().await,
        TcpHost::new().await,
    ];
    let cluster = initial_members(&hosts);
    for (n, host) in hosts.iter_mut().enumerate().skip(1) {
        host.start(n, &cluster).await;
    }
    wait_for_leader(&hosts).await;
    hosts[0].restore(0, &cluster).await;
    let error = hosts[0]
        .try_start(0, &cluster, Arc::new(TcpPeerNet::new(None)))
        .await
        .unwrap_err();
    assert!(is_restore_mismatch(&error), "{error}");

    // The restored member cannot reach the others at startup, as if all had started at once. Their
    // leader contacts it afterwards.
    hosts[0].restore(0, &cluster).await;
    hosts[0]
        .try_start(0, &cluster, Arc::new(UnreachableNet))
        .await
        .unwrap();
    let restored = hosts[0].node.clone().unwrap();
    restored
        .status()
        .wait_for(|status| status.fatal.is_some())
        .await
        .unwrap();
    assert_eq!(
        restored.engine().applied().pos,
        RESTORED_POS,
        "the restored state must be unchanged"
    );
    for host in &mut hosts {
        host.node.take().unwrap().kill().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unrestored_member_does_not_bootstrap_with_restored_member() {
    let mut hosts = vec![TcpHost::new().await, TcpHost::new().await];
    let cluster = initial_members(&hosts);
    hosts[0].restore(0, &cluster).await;
    hosts[0].start(0, &cluster).await;
    let restored = hosts[0].node.clone().unwrap();
    restored
        .status()
        .wait_for(|status| !status.members.is_empty())
        .await
        .unwrap();
    let error = hosts[1]
        .try_start(1, &cluster, Arc::new(TcpPeerNet::new(None)))
        .await
        .unwrap_err();
    assert!(is_restore_mismatch(&error), "{error}");
    restored.kill().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_missing_engine_state_fails_to_start() {
    let mut host = TcpHost::new().await;
    let cluster = initial_members(std::slice::from_ref(&host));
    host.restore(0, &cluster).await;
    std::fs::remove_dir_all(host.dir.path().join("data/engine")).unwrap();
    let error = host
        .try_start(0, &cluster, Arc::new(UnreachableNet))
        .await
        .unwrap_err();
    assert!(
        matches!(
            &error,
            StartError::DataDir(message)
                if message.contains("entries 1 to 1 are neither in the state nor")
        ),
        "{error}"
    );
}
