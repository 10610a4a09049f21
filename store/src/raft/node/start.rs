//! Member startup: opens the storage, determines the member's identity, and checks that the two are
//! consistent.

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use kontiki_base::env::Env;
use kontiki_base::ids::{LogPos, MemberId};
use nix::errno::Errno;
use nix::fcntl::{FallocateFlags, fallocate};
use openraft::{Config, SnapshotPolicy};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::sync::watch;

use super::peer_reports;
use crate::engine::Engine;
use crate::engine::apply_cache::ApplyCache;
use crate::engine::rocks::{RocksEngine, RocksOptions};
use crate::raft::config::{RaftConfig, StartError, Storage, Timings};
use crate::raft::consensus::RaftStatus;
use crate::raft::election_history::ElectionHistory;
use crate::raft::inner::{Inner, Raft};
use crate::raft::lease::LeaderLease;
use crate::raft::membership::discovery::Discovery;
use crate::raft::membership::identity::{find_local_member, initial_members};
use crate::raft::membership::{bootstrap, identity};
use crate::raft::peers::Peers;
use crate::raft::storage::applier::Applier;
use crate::raft::storage::compaction_sweep::Sweeper;
use crate::raft::storage::log_store::{self, LogStore};
use crate::raft::storage::pending::PendingProposals;
use crate::raft::storage::prefetch::Prefetcher;
use crate::raft::storage::state_machine::StateMachine;
use crate::raft::task::run_blocking;
use crate::raft::transport::network::Network;
use crate::raft::types::{Peer, StoredMembership};
use crate::raft::wire::decode_membership;
use crate::wal::disk::create_dir_durably;
use crate::wal::{FsDisk, FsyncMeter, UnsyncedDisk, Wal, WalDisk, WalError, WalOptions, WalRunner};

struct OpenedStorage {
    engine: Arc<dyn Engine>,
    disk: Arc<dyn WalDisk>,
    wal_options: WalOptions,
    scratch: PathBuf,
    inline: bool,
    /// The data directory, if the storage has one.
    dir: Option<PathBuf>,
    /// The member that owns the storage, if it has been claimed.
    stored_id: Option<MemberId>,
    /// Records the owner when there is no data directory.
    owner: Option<Arc<Mutex<Option<MemberId>>>>,
}

/// A member's opened storage and resolved identity.
struct LoadedMember {
    opened: OpenedStorage,
    wal: Wal,
    meter: Arc<FsyncMeter>,
    membership: StoredMembership,
    id: MemberId,
    /// Whether the member has stored nothing yet.
    is_empty: bool,
    local_peer: Peer,
    /// The members of the initial cluster.
    members: Vec<(MemberId, Peer)>,
    /// The members of the initial cluster other than this one.
    others: Vec<(MemberId, Peer)>,
    election_history: Arc<ElectionHistory>,
}

/// Opens the storage and determines this member's ID. No identity is written before the ID is
/// certain.
async fn load_member(config: &mut RaftConfig, cluster: u64) -> Result<LoadedMember, StartError> {
    let members = initial_members(&config.initial_cluster, &config.cluster_token)?;
    let (initial_id, local_peer) = find_local_member(&config.name, &members)?;
    let storage = config
        .storage
        .take()
        .ok_or_else(|| StartError::Config("no storage is configured".into()))?;
    let inline = matches!(storage, Storage::Parts { inline: true, .. });
    let opened = run_blocking(inline, move || open_storage(storage, cluster))
        .await
        .map_err(|e| StartError::DataDir(e.to_string()))??;
    let opened = match &config.meter {
        Some(meter) => OpenedStorage {
            disk: meter.wrap_disk(opened.disk),
            engine: meter.wrap_engine(opened.engine),
            ..opened
        },
        None => opened,
    };
    // An fsync counts as slow after half the minimum election timeout.
    let slow_threshold = config.timings.election.0 / 2;
    let mean_fsync = config.meter.as_ref().map(|meter| meter.recent_fsync());
    let meter = FsyncMeter::new(
        config.env.clone(),
        slow_threshold,
        mean_fsync.unwrap_or_default(),
    );
    let wal = open_wal(&opened, &config.env, meter.clone()).await?;
    check_wal_not_lost(&wal, &opened)?;
    let applied = opened.engine.applied();
    align_wal_with_engine(&wal, applied.pos).await?;
    let is_empty =
        wal.status() == crate::wal::WalStatus::default() && applied.pos == LogPos::default();
    let others: Vec<_> = members
        .iter()
        .filter(|(other, _)| *other != initial_id)
        .cloned()
        .collect();
    let discovery = Discovery {
        env: &*config.env,
        net: &config.net,
        local_peer: &local_peer,
        others: &others,
        cluster,
    };
    let id = discovery
        .resolve_id(
            config.id,
            opened.stored_id,
            initial_id,
            is_empty,
            config.join,
        )
        .await?;
    if wal.status().last == bootstrap::RESTORED_POS {
        discovery.check_peers_restored().await?;
    }
    let membership = decode_membership(&applied).map_err(|e| StartError::DataDir(e.to_string()))?;
    identity::check_name(&membership, id, &config.name)?;
    if let Some(dir) = &opened.dir {
        identity::claim_dir(dir, cluster, id, is_empty)?;
    }
    if let Some(owner) = &opened.owner {
        *owner.lock() = Some(id);
    }
    let history_path = opened
        .dir
        .as_ref()
        .map(|dir| dir.join(ELECTION_HISTORY_FILE));
    let status = wal.status();
    let election_history = ElectionHistory::open(
        id,
        &config.name,
        config.env.clone(),
        config.timings.leader_timeout(),
        history_path,
    );
    election_history.record_start(
        status.vote.map_or(0, |vote| vote.term.get()),
        status.last.index.get(),
        is_empty,
    );
    Ok(LoadedMember {
        opened,
        wal,
        meter,
        membership,
        id,
        is_empty,
        local_peer,
        members,
        others,
        election_history,
    })
}

/// Creates all components of a member except its background tasks.
pub(crate) async fn open(
    mut config: RaftConfig,
) -> Result<(Arc<Inner>, Network, Peer), StartError> {
    let cluster = identity::cluster_id(&config.cluster_token);
    let LoadedMember {
        opened,
        wal,
        meter,
        membership,
        id,
        is_empty,
        local_peer,
        members,
        others,
        election_history,
    } = load_member(&mut config, cluster).await?;
    let boot_id = config.env.random_u64();
    let stored = peer_reports::stored_mark(&wal, opened.engine.applied().pos.index);
    let marker = opened
        .dir
        .as_ref()
        .map(|dir| dir.join(ROLLBACK_MARKER_FILE));
    let network = Network {
        local_id: id,
        net: config.net.clone(),
        env: config.env.clone(),
        scratch: opened.scratch.clone(),
        inline: opened.inline,
        election_history: election_history.clone(),
        peers: Arc::new(Peers::new(boot_id, config.env.now_mono(), stored, marker)),
        lease: Arc::new(LeaderLease::new(
            config.timings.election.1,
            stored.term.get(),
            config.env.now_mono(),
        )),
        nomination: Arc::default(),
        transfers: Arc::default(),
        space_limits: Arc::new(config.space_limits),
        status: Arc::default(),
    };
    let (applied_tx, applied) = watch::channel(opened.engine.applied().pos);
    let pending = Arc::new(PendingProposals::new(id, boot_id));
    let prefetcher = (!opened.inline)
        .then(|| Arc::new(Prefetcher::new(opened.engine.clone(), Handle::current())));
    // Log readers may briefly outlive Raft and must not keep the engine alive, so they get a weak
    // reference.
    let log_store = LogStore::new(
        wal.clone(),
        opened.inline,
        prefetcher.as_ref().map(Arc::downgrade).unwrap_or_default(),
    );
    let applier = Applier {
        engine: opened.engine.clone(),
        sink: config.sink,
        pending: pending.clone(),
        applied: applied_tx,
        membership,
        alarms: watch::channel(Arc::from([])).0,
        sweeping: watch::channel(true).0,
        sweeper: Sweeper::new(opened.engine.clone(), config.timings.sweep_batch),
        frozen: false,
        deferred_jobs: VecDeque::new(),
        failure: None,
        cache: ApplyCache::default(),
        prefetcher,
    };
    applier
        .publish_alarms()
        .map_err(|e| StartError::DataDir(e.to_string()))?;
    let alarms = applier.alarms.subscribe();
    let sweeping = applier.sweeping.subscribe();
    let started = StateMachine::start(
        applier,
        opened.inline,
        &config.env,
        config.timings.sweep_pause,
        network.transfers.clone(),
    );
    let (state_machine, apply_handle) = started.map_err(|e| StartError::Raft(e.to_string()))?;
    let raft_config = Arc::new(openraft_config(&config.timings, &config.cluster_token)?);
    let raft = Raft::new(
        id.get(),
        raft_config,
        network.clone(),
        log_store,
        state_machine,
    )
    .await
    .map_err(|e| StartError::Raft(e.to_string()))?;
    // A member that was added later does not have an initial member's ID, and must not bootstrap.
    if is_empty && !config.join && members.iter().any(|(initial_id, _)| *initial_id == id) {
        raft.initialize(bootstrap_nodes(members))
            .await
            .map_err(|e| StartError::Raft(e.to_string()))?;
    }
    let inner = Inner {
        id,
        cluster_token: config.cluster_token,
        raft,
        net: config.net,
        env: config.env,
        engine: opened.engine,
        wal,
        fsync_meter: meter,
        pending,
        applied,
        status: watch::channel(RaftStatus {
            id,
            cluster_id: cluster,
            ..RaftStatus::default()
        })
        .0,
        leader_handler: OnceLock::new(),
        timings: config.timings,
        inline: opened.inline,
        closing: watch::channel(false).0,
        lease: network.lease.clone(),
        nomination: network.nomination.clone(),
        rival_pre_vote_at: Mutex::default(),
        lost_leader_term: watch::channel(None).0,
        unreachable_leader_term: 0.into(),
        alarms,
        sweeping,
        apply_handle,
        election_history,
        peers: network.peers.clone(),
        disk: watch::Sender::default(),
        transfers: network.transfers.clone(),
        incoming_snapshot: tokio::sync::Mutex::new(()),
        is_stopping: AtomicBool::new(false),
        add_member_lock: tokio::sync::Mutex::new(()),
        configured_peers: others,
    };
    // This cannot fail, because no other code sets the status.
    let _ = network.status.set(inner.status.subscribe());
    Ok((Arc::new(inner), network, local_peer))
}

/// Returns the nodes of the first membership entry. Each member writes that entry itself and all
/// must write the same one, so it omits the client URLs, of which each member knows only its own.
fn bootstrap_nodes(members: Vec<(MemberId, Peer)>) -> BTreeMap<u64, Peer> {
    members
        .into_iter()
        .map(|(id, peer)| {
            (
                id.get(),
                Peer {
                    client_urls: Vec::new(),
                    ..peer
                },
            )
        })
        .collect()
}

const MAX_FSYNC_WAIT: Duration = Duration::from_secs(60);

fn openraft_config(timings: &Timings, name: &str) -> Result<Config, StartError> {
    let ms = |d: Duration| u64::try_from(d.as_millis()).unwrap_or(u64::MAX);
    let config = Config {
        cluster_name: name.to_owned(),
        heartbeat_interval: ms(timings.heartbeat),
        // The `leadership` module decides when to campaign. These timeouts only limit how long
        // openraft waits for a vote or an acknowledgement, each of which needs an fsync.
        enable_elect: false,
        election_timeout_min: ms(timings.election.0 + MAX_FSYNC_WAIT),
        election_timeout_max: ms(timings.election.1 + MAX_FSYNC_WAIT),
        // The state machine is durable on its own. The `maintenance` module decides when to purge
        // the log.
        snapshot_policy: SnapshotPolicy::Never,
        max_in_snapshot_log_to_keep: u64::MAX,
        max_payload_entries: kontiki_base::limits::MAX_RAFT_APPLY_CHUNK as u64,
        // A member that is being rebuilt applies nothing for minutes, but still counts towards the
        // quorum.
        state_machine_channel_size: Some(kontiki_base::limits::MAX_QUEUED_RAFT_COMMITS as u64),
        install_snapshot_timeout: 600_000,
        // A restarted leader must win an election, because its state may be older than what it had
        // acknowledged.
        enable_leader_restore: Some(false),
        // A follower that was restored from an older copy of its data gets the entries again.
        allow_log_reversion: Some(true),
        broadcast_submitted_on_append: Some(true),
        backoff: "50ms 100ms 200ms ..500ms".into(),
        ..Config::default()
    };
    config
        .validate()
        .map_err(|e| StartError::Config(e.to_string()))
}

/// Size of the disk reserve, which lets a member on a full disk start so that it can be compacted
/// or moved.
const RESERVE_BYTES: u64 = 32 << 20;

/// Calls `open`. If that fails, deletes the reserve file and retries once. Afterwards, recreates
/// the reserve if there is enough space.
fn with_reserve<T>(dir: &Path, open: impl Fn() -> Result<T, StartError>) -> Result<T, StartError> {
    let reserve = dir.join(RESERVE_FILE);
    let opened = match open() {
        Err(error) if reserve.exists() => {
            tracing::warn!(
                %error,
                "cannot open the store; releasing the disk reserve and retrying"
            );
            std::fs::remove_file(&reserve)
                .map_err(|e| StartError::DataDir(format!("{}: {e}", reserve.display())))?;
            open()?
        }
        other => other?,
    };
    // A crash can leave the file short.
    let is_allocated = reserve
        .metadata()
        .is_ok_and(|file| file.len() >= RESERVE_BYTES);
    if !is_allocated && let Err(error) = allocate_reserve(dir) {
        tracing::warn!(%error, "cannot allocate the disk reserve");
    }
    Ok(opened)
}

/// Writing the reserve can take longer than the rest of a first start, so that is left to file
/// systems without `fallocate`.
fn allocate_reserve(dir: &Path) -> std::io::Result<()> {
    let path = dir.join(RESERVE_FILE);
    let file = std::fs::File::create(&path)?;
    let Err(errno) = fallocate(
        file,
        FallocateFlags::empty(),
        0,
        RESERVE_BYTES.cast_signed(),
    ) else {
        return Ok(());
    };
    // A partial allocation may hold the last free blocks of the disk.
    std::fs::remove_file(&path)?;
    match errno {
        Errno::ENOSPC | Errno::EDQUOT => Err(errno.into()),
        _ => FsDisk::open(dir)?.create(RESERVE_FILE, RESERVE_BYTES),
    }
}

const RESERVE_FILE: &str = "reserve";
const VOTED_MARKER_FILE: &str = "has-voted";
const ROLLBACK_MARKER_FILE: &str = "rolled-back";
const ELECTION_HISTORY_FILE: &str = "leadership";

/// Refuses to start a member that has voted but lost its WAL. It could vote twice, and it may have
/// acknowledged entries that it no longer has.
fn check_wal_not_lost(wal: &Wal, opened: &OpenedStorage) -> Result<(), StartError> {
    let voted = wal.status().vote.is_some();
    let lost_error = || {
        StartError::DataDir(
            "the raft log is gone: remove the member and add it again with an empty directory"
                .into(),
        )
    };
    if !voted && opened.engine.applied().pos != LogPos::default() {
        return Err(lost_error());
    }
    let Some(marker) = opened.dir.as_ref().map(|dir| dir.join(VOTED_MARKER_FILE)) else {
        return Ok(());
    };
    match (voted, marker.exists()) {
        (false, true) => Err(lost_error()),
        (true, false) => {
            let io_error =
                |e: std::io::Error| StartError::DataDir(format!("{}: {e}", marker.display()));
            std::fs::write(&marker, b"").map_err(io_error)?;
            crate::wal::disk::sync_dir(marker.parent().unwrap_or(Path::new("."))).map_err(io_error)
        }
        _ => Ok(()),
    }
}

fn open_storage(storage: Storage, cluster: u64) -> Result<OpenedStorage, StartError> {
    match storage {
        Storage::Parts {
            engine,
            disk,
            wal: wal_options,
            scratch,
            owner,
            inline,
        } => {
            recreate_dir(&scratch, false)?;
            let stored_id = *owner.lock();
            Ok(OpenedStorage {
                engine,
                disk,
                wal_options,
                scratch,
                inline,
                dir: None,
                stored_id,
                owner: Some(owner),
            })
        }
        Storage::Dir {
            path,
            engine,
            wal: wal_options,
            unsafe_no_fsync,
        } => {
            let dir_error =
                |e: std::io::Error| StartError::DataDir(format!("{}: {e}", path.display()));
            create_dir(&path, unsafe_no_fsync).map_err(dir_error)?;
            let stored_id = identity::read_owner(&path, cluster)?;
            let scratch = path.join("snapshots");
            recreate_dir(&scratch, unsafe_no_fsync)?;
            let engine = open_engine(&path, &engine, unsafe_no_fsync)?;
            let wal_dir = path.join("log");
            let disk: Arc<dyn WalDisk> = if unsafe_no_fsync {
                Arc::new(UnsyncedDisk::open(&wal_dir).map_err(dir_error)?)
            } else {
                Arc::new(FsDisk::open(&wal_dir).map_err(dir_error)?)
            };
            Ok(OpenedStorage {
                engine: Arc::new(engine),
                disk,
                wal_options,
                scratch,
                inline: false,
                dir: Some(path),
                stored_id,
                owner: None,
            })
        }
    }
}

fn open_engine(
    dir: &Path,
    options: &RocksOptions,
    unsafe_no_fsync: bool,
) -> Result<RocksEngine, StartError> {
    let open = || RocksEngine::open(&dir.join("engine"), options.clone()).map_err(StartError::from);
    // Nobody rescues a test's data, and the reserve would be most of its size.
    if unsafe_no_fsync {
        open()
    } else {
        with_reserve(dir, open)
    }
}

/// Creates an empty directory, deleting anything that a crash left in it.
fn recreate_dir(dir: &Path, unsafe_no_fsync: bool) -> Result<(), StartError> {
    let io_error = |e: std::io::Error| StartError::DataDir(format!("{}: {e}", dir.display()));
    if dir.exists() {
        std::fs::remove_dir_all(dir).map_err(io_error)?;
    }
    create_dir(dir, unsafe_no_fsync).map_err(io_error)
}

fn create_dir(dir: &Path, unsafe_no_fsync: bool) -> std::io::Result<()> {
    if unsafe_no_fsync {
        std::fs::create_dir_all(dir)
    } else {
        create_dir_durably(dir)
    }
}

async fn open_wal(
    opened: &OpenedStorage,
    env: &Arc<dyn Env>,
    meter: Arc<FsyncMeter>,
) -> Result<Wal, StartError> {
    let runner = if opened.inline {
        WalRunner::Task {
            env: env.clone(),
            max_sync_us: 2_000,
        }
    } else {
        WalRunner::Thread
    };
    let disk = opened.disk.clone();
    let options = opened.wal_options.clone();
    let seed = env.random_u64();
    let inline = opened.inline;
    // An inline WAL must spawn its task from the calling task.
    let wal = if inline {
        Ok(Wal::open_metered(disk, options, runner, seed, Some(meter)))
    } else {
        run_blocking(false, move || {
            Wal::open_metered(disk, options, runner, seed, Some(meter))
        })
        .await
    };
    Ok(wal.map_err(|e| StartError::Raft(e.to_string()))??)
}

/// Makes the WAL consistent with the engine's applied position after a crash.
///
/// The engine may have flushed entries that the WAL lost, because a leader applies what a quorum
/// has even before its own disk has it. Those entries are committed and contained in the state, so
/// the WAL is reset to start after them.
///
/// If the WAL starts after the state instead, entries are missing. The WAL purges only what the
/// engine has flushed or received in a snapshot, so the state has been lost, and startup fails.
async fn align_wal_with_engine(wal: &Wal, applied: LogPos) -> Result<(), StartError> {
    let status = wal.status();
    if applied.index < status.purged.index {
        let from = applied.index.next();
        let to = status.purged.index;
        let advice = crate::wal::RECOVERY_ADVICE;
        let message = format!(
            "data is missing: entries {from} to {to} are neither in the state nor in the WAL. \
             What to do: {advice}"
        );
        return Err(StartError::DataDir(message));
    }
    if applied.index == status.purged.index {
        return Ok(());
    }
    if log_store::contains_entry(wal, true, applied)
        .await
        .map_err(|e| StartError::DataDir(e.to_string()))?
    {
        return Ok(());
    }
    tracing::info!(
        ?applied,
        last = ?status.last,
        "the WAL ends before the applied state; resetting it to the applied index"
    );
    for purge in [false, true] {
        let (done, result) = tokio::sync::oneshot::channel::<Result<(), WalError>>();
        let done = Box::new(move |r| drop(done.send(r)));
        if purge {
            wal.purge(applied, done).await;
        } else {
            wal.truncate(status.purged, done).await;
        }
        result
            .await
            .map_err(|_| StartError::Raft("the WAL is closed".into()))??;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn with_reserve_frees_the_reserve_on_a_full_disk() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = dir.path().join("reserve");
        with_reserve(dir.path(), || Ok(())).unwrap();
        assert_eq!(std::fs::metadata(&reserve).unwrap().len(), RESERVE_BYTES);
        // Simulates a full disk: succeeds only after the reserve has been deleted.
        let open_on_full_disk = || {
            if reserve.exists() {
                Err(StartError::DataDir("no space left on device".into()))
            } else {
                Ok(7)
            }
        };
        assert_eq!(with_reserve(dir.path(), open_on_full_disk).unwrap(), 7);
        assert!(reserve.exists(), "the reserve is recreated");
        assert!(
            with_reserve(dir.path(), || Err::<(), _>(StartError::Config(
                "bad".into()
            )))
            .is_err()
        );
    }

    #[test]
    fn only_a_durable_store_has_a_reserve() {
        for unsafe_no_fsync in [false, true] {
            let dir = tempfile::tempdir().unwrap();
            open_engine(dir.path(), &RocksOptions::default(), unsafe_no_fsync).unwrap();
            assert_eq!(dir.path().join(RESERVE_FILE).exists(), !unsafe_no_fsync);
        }
    }

    #[test]
    fn short_reserve_is_allocated_again() {
        let dir = tempfile::tempdir().unwrap();
        let reserve = dir.path().join(RESERVE_FILE);
        std::fs::write(&reserve, b"").unwrap();
        with_reserve(dir.path(), || Ok(())).unwrap();
        assert_eq!(reserve.metadata().unwrap().len(), RESERVE_BYTES);
    }

    #[test]
    fn default_timings_are_valid() {
        openraft_config(&Timings::default(), "x").unwrap();
    }
}
