//! The catalogue of mutants. IDs below M46 are bugs that other systems have had. The others are
//! bugs that Kontiki's design is prone to.

/// A deliberate bug that the harness must catch.
#[derive(Clone, Copy, Debug)]
pub struct Mutant {
    /// The ID used in `mutant!` calls and in `KONTIKI_MUTANT`.
    pub id: &'static str,
    pub description: &'static str,
    /// The system or issue that had the bug, or the kind of mistake that it represents.
    pub origin: &'static str,
    /// The file that contains the mutant's first site.
    pub site: &'static str,
    /// The checks or rules that are expected to catch the mutant. There are several if the bug can
    /// show in several ways.
    pub expected_checks: &'static [&'static str],
    /// What exposes the mutant, if random faults rarely or never do.
    pub needs: Option<Needs>,
}

/// The situation that a mutant needs to show.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Needs {
    /// The seeds of the simulation that begin with this scenario.
    Scenario(&'static str),
    /// This cell of `kontiki chaos matrix`, because the simulation does not model the fault.
    Cell(&'static str),
}

impl std::fmt::Display for Needs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self {
            Self::Scenario(name) => write!(f, "the simulated scenario {name}"),
            Self::Cell(name) => write!(f, "the cell {name}"),
        }
    }
}

impl Mutant {
    /// Returns whether running the store alone exposes the mutant. A mutant that only control-plane
    /// checks (K… and `resync`) catch needs the whole cluster.
    pub fn is_store_only(&self) -> bool {
        !self
            .expected_checks
            .iter()
            .all(|check| check.starts_with('K') || *check == "resync")
    }

    /// Returns whether the mutant is in the code for upgrades, which has a simulation of its own.
    pub fn needs_upgrades(&self) -> bool {
        self.expected_checks
            .iter()
            .all(|check| check.starts_with("upgrade-"))
    }

    /// Returns whether the mutant only costs availability, which has a simulation of its own.
    pub fn needs_liveness(&self) -> bool {
        self.expected_checks
            .iter()
            .all(|check| check.starts_with("liveness-"))
    }

    /// Returns whether the mutant shows only after minutes, so that it needs the `long-running`
    /// plan instead of seeded schedules.
    pub fn needs_long_run(&self) -> bool {
        self.expected_checks == ["K26"]
    }
}

macro_rules! needs {
    () => {
        None
    };
    ($kind:ident $name:literal) => {
        Some(Needs::$kind($name))
    };
}

macro_rules! catalogue {
    ($($id:literal $site:literal $description:literal, $origin:literal => $($check:literal)|+ $(, $kind:ident $name:literal)?;)*) => {
        pub const CATALOGUE: &[Mutant] = &[
            $(Mutant { id: $id, description: $description, origin: $origin, site: $site, expected_checks: &[$($check),+], needs: needs!($($kind $name)?) },)*
        ];
    };
}

catalogue! {
    "M01" "store/src/wal/writer.rs" "WAL entries are acknowledged before they are fsynced", "etcd #14370" => "log-kept" | "durable" | "lost-write" | "replicas-equal" | "committed-stays" | "leader-completeness" | "converge";
    "M02" "store/src/raft/storage/log_store.rs" "a vote is not persisted", "Raft, figure 2" => "raft" | "election-safety" | "double-vote" | "term-forward" | "converge";
    "M03" "store/src/raft/storage/log_store.rs" "a vote is granted before it is fsynced", "Raft, figure 2" => "raft" | "election-safety" | "double-vote" | "term-forward" | "converge";
    "M07" "store/src/raft/storage/applier.rs" "installing a snapshot does not apply its membership", "openraft, joint configuration lost" => "members" | "raft" | "converge" | "replicas-equal";
    "M08" "store/src/raft/requests/read_index.rs" "a leader serves reads without confirming its leadership", "RedisRaft, Consul" => "real-time" | "lease";
    "M10" "store/src/raft/requests/read_index.rs" "a leader serves reads based on a stale quorum acknowledgement", "etcd #20418" => "real-time" | "lease";
    "M11" "store/src/raft/storage/applier.rs" "the persisted applied index is that of the previous batch", "etcd #13766" => "equal-hashes" | "replicas-equal" | "durable";
    "M14" "store/mvcc/src/compact.rs" "compaction at the revision of a deletion removes the tombstone", "etcd #18089, #19179" => "reliable" | "resumable" | "bookmarkable" | "delivered";
    "M15" "store/src/watch/session.rs" "a progress notification is sent before the events that it covers", "etcd #15220" => "bookmarkable";
    "M16" "store/src/watch/session.rs" "a watch that fell behind restarts from its start revision", "etcd #15271" => "ordered" | "unique";
    "M17" "store/src/watch/hub.rs" "the batch that overflowed a slow watch's buffer is dropped", "etcd #17529" => "reliable" | "bookmarkable" | "delivered";
    "M18" "store/src/watch/hub.rs" "a watch with a future start revision receives earlier events", "etcd #20221" => "resumable";
    "M19" "store/src/watch/session.rs" "the events of one transaction are split across two responses", "etcd, atomic events" => "atomic";
    "M20" "store/src/raft/requests/propose.rs" "a proposal with an unknown outcome is proposed again", "retry without deduplication" => "twice" | "lost-write" | "phantom" | "wrong-compare";
    "M21" "store/mvcc/src/apply/txn.rs" "a transaction that fails midway keeps its partial writes", "etcd #18667" => "phantom";
    "M23" "store/mvcc/src/apply/mod.rs" "a deposed leader expires a lease based on its own clock", "etcd #15247" => "lease";
    "M24" "store/src/lease/mod.rs" "a deposed leader renews leases", "etcd lessor" => "lease";
    "M28" "store/src/wal/writer.rs" "a failed fsync is ignored", "fsyncgate" => "log-kept" | "durable" | "lost-write" | "replicas-equal" | "converge" | "panic" | "committed-stays" | "leader-completeness";
    "M29" "store/src/wal/record.rs" "WAL checksums are not verified, so a torn record is accepted", "write-ahead logs, torn writes" => "log-kept" | "panic" | "converge" | "durable" | "lost-write" | "replicas-equal" | "committed-stays" | "log-matching" | "leader-completeness" | "double-vote";
    "M30" "store/src/wal/record.rs" "corruption in the middle of the WAL is treated as a torn tail", "corruption mistaken for a crash" => "log-kept" | "panic" | "converge" | "durable" | "lost-write" | "replicas-equal" | "committed-stays" | "log-matching" | "leader-completeness" | "double-vote";
    "M35" "apiserver/src/storage/list.rs" "a list is served from a cache that may be older than \
        what the client has seen", "Kubernetes #59848, #97294" => "K11";
    "M38" "agents/src/scheduler/mod.rs" "the scheduler does not account for a pod it has bound until \
        it observes the binding", "kube-scheduler's assumed pods" => "K2";
    "M39" "apiserver/src/subresources/binding.rs" "a pod that is already bound can be bound to another node", "two schedulers" => "K1";
    "M40" "agents/control/src/controllers/node/failover.rs" "a pod with a stable identity is \
        replaced before its lease has expired", "failover without fencing" => "K3" | "K17" | "K27";
    "M41" "agents/control/src/controllers/cluster/gc.rs" "the garbage collector matches owners by \
        name, so a recreated owner keeps the old one's dependents", "Kubernetes, garbage collector" => "K5" | "K4";
    "M42" "apiserver/src/subresources/eviction.rs" "an eviction checks the PDB but does not decrement its \
        allowed disruptions", "check-then-act race" => "K7";
    "M44" "store/mvcc/src/apply/mod.rs" "the store does not check the fencing term of a controller's write", "leader election without fencing" => "K12";
    "M46" "store/mvcc/src/apply/txn.rs" "a value comparison on a missing key can succeed", "etcd semantics" => "wrong-compare" | "lost-write";
    "M47" "store/mvcc/src/read/history.rs" "an event's previous key-value pair is read at the event's \
        own revision", "prevKV at the wrong revision" => "prev";
    "M48" "store/src/watch/session.rs" "a watch without a start revision misses the next revision", "off by one" => "resumable" | "bookmarkable" | "delivered";
    "M49" "store/src/watch/ring.rs" "a watch that catches up from memory skips the first batch", "off by one" => "resumable" | "reliable" | "bookmarkable" | "delivered";
    "M50" "store/src/watch/hub.rs" "a watch from a compacted revision silently starts at a later \
        revision", "etcd semantics" => "resumable" | "bookmarkable";
    "M51" "store/src/watch/session.rs" "watch filters are ignored", "etcd semantics" => "filter";
    "M52" "store/src/raft/requests/read_barrier.rs" "a follower serves a read before it has applied up to the read index", "Raft, section 6.4" => "real-time";
    "M53" "store/src/read/mod.rs" "linearizable reads are served from local state", "etcd v2, Consul's default" => "real-time";
    "M54" "store/src/raft/node/maintenance.rs" "the WAL is purged beyond what the storage engine has flushed", "premature WAL purge" => "invariant" | "panic" | "converge" | "durable";
    "M56" "store/src/wal/writer.rs" "a log truncation is not persisted", "Raft, conflicting entries" => "panic" | "converge" | "replicas-equal";
    "M57" "store/src/raft/storage/applier.rs" "watches do not detect the gap in history after a \
        snapshot is installed", "similar to etcd #15271" => "resumable" | "reliable" | "bookmarkable" | "delivered";
    "M58" "store/src/write/propose.rs" "the responses of a batch go to the wrong callers", "batching" => "lost-write" | "phantom" | "stale-read";
    "M59" "store/src/lease/expiry.rs" "a new leader gives leases only a quarter of their TTL", "etcd: leases must be extended" => "lease";
    "M60" "store/src/lease/expiry.rs" "a lease renewal is acknowledged but does not extend the lease", "etcd lessor" => "lease";
    "M61" "store/mvcc/src/lease.rs" "ending a lease leaves one attached key behind", "etcd lessor" => "lease" | "phantom";
    "M62" "store/src/lease/expiry.rs" "a revoked lease can be renewed", "etcd 3.6.5" => "lease";
    "M63" "store/mvcc/src/storage/write.rs" "a key that moves to another lease is still deleted with the \
        first lease", "etcd lessor" => "phantom" | "lease" | "panic";
    "M64" "store/mvcc/src/read/range.rs" "a range with a limit counts only the keys that it returns", "etcd semantics" => "stale-read" | "serializable";
    "M65" "store/mvcc/src/read/range.rs" "a read at an old revision returns the latest state", "etcd semantics" => "stale-read" | "serializable" | "panic";
    "M66" "store/mvcc/src/apply/txn.rs" "a transaction responds with the revision before its own", "off by one" => "lost-write" | "phantom" | "stale-read" | "real-time";
    "M67" "store/src/lease/mod.rs" "a lease is granted the minimum TTL although a longer one was \
        requested", "etcd semantics" => "lease";
    "M68" "apiserver/src/verbs/commit.rs" "an update does not check for concurrent writes", "lost update" => "K9" | "K10" | "K1" | "K4";
    "M69" "agents/node/src/pod/sync/report.rs" "a node reports a deleted pod as cleaned up while its \
        containers are still running", "Kubernetes, pods removed too early" => "K17";
    "M70" "apiserver/src/storage/cache/resource.rs" "a cache misses changes that happen while it is loading", "informer caches" => "K11" | "K4";
    "M71" "store/src/engine/apply_cache.rs" "the storage engine's in-memory cache misses deletions", "caches" => "replicas-equal" | "serializable" | "durable" | "prev";
    "M72" "agents/control/src/controllers/node/lifecycle.rs" "a new leader gives nodes no grace period", "liveness state kept in memory" => "K14";
    "M73" "agents/control/src/controllers/node/taint_eviction.rs" "a pod is evicted before its toleration expires", "Kubernetes semantics" => "K14";
    "M74" "agents/node/src/pod/fencing.rs" "a partitioned node keeps running a leased pod", "failover without fencing" => "K3" | "K17" | "K5" | "K27";
    "M75" "agents/control/src/controllers/workload/spares.rs" "a pod on a suspected node is deleted when it gets a spare", "acting on a wrong signal" => "K35";
    "M76" "agents/control/src/controllers/policy/disruption.rs" "a PDB counts pods that are being evicted as healthy", "disruption budgets" => "K7";
    "M77" "apiserver/src/verbs/quota.rs" "a quota is checked but not charged", "check-then-act race" => "K16";
    "M78" "agents/control/src/controllers/policy/quota.rs" "unscheduled pods do not count against quota", "Kubernetes semantics" => "K16";
    "M79" "apiserver/registry/src/admission/pod_security/mod.rs" "Pod Security admission enforces the audit level instead of the enforce level", "pod security" => "K19";
    "M80" "agents/model/src/proxy/state.rs" "the proxy ignores an EndpointSlice that shrinks", "incremental rule updates" => "K20";
    "M81" "agents/model/src/proxy/state.rs" "endpoint changes do not update the proxy rules", "incremental rule updates" => "K21" | "K20";
    "M82" "agents/model/src/dns/index.rs" "cluster DNS ignores updates to an EndpointSlice", "caches" => "K22";
    "M83" "agents/control/src/controllers/workload/daemonset/nodes.rs" "the DaemonSet controller does not count pods that are not bound yet", "Kubernetes, expectations" => "K23";
    "M84" "agents/control/src/controllers/workload/job/tracking.rs" "finished pods are never added to their Job's counters", "Kubernetes, job tracking" => "K23";
    "M85" "agents/control/src/controllers/workload/cronjob/mod.rs" "a CronJob with concurrencyPolicy Forbid starts a concurrent Job", "Kubernetes semantics" => "K23";
    "M86" "agents/control/src/controllers/workload/statefulset/pods.rs" "the first pod of a StatefulSet is never updated", "off by one" => "K23";
    "M87" "agents/control/src/scheduler/devices/inventory.rs" "devices count as allocated only after the informer reports the allocation", "check-then-act race" => "K24";
    "M88" "agents/control/src/controllers/device/release.rs" "a ResourceClaim drops the reservation of a pod that is still terminating", "Kubernetes semantics" => "K24";
    "M89" "apiserver/src/verbs/watch.rs" "a REST watch that resumes inside a transaction skips the rest of it", "lost watch events" => "K25" | "K11";
    "M90" "agents/node/src/pod/sync/mod.rs" "mounted files are refreshed once, and afterwards only \
        when something else triggers a pod sync", "a timer that is not rearmed" => "K26";
    "M91" "agents/node/src/volumes/prepare.rs" "a volume that fails to refresh blocks the refresh of later volumes", "an early return" => "K26";
    "M92" "agents/node/src/pod/lifecycle/outcome.rs" "a deleted pod gets no terminal phase", "the kubelet before 1.27" => "K27";
    "M93" "agents/node/src/pod/lifecycle/status.rs" "a pod is reported as Failed while its container is still stopping", "kubelet semantics" => "K27";
    "M94" "agents/src/session/mod.rs" "a node session writes with the server's identity", "confused deputy" => "K28";
    "M95" "agents/src/scheduler/mod.rs" "the scheduler waits for the status write of each unschedulable pod", "head-of-line blocking" => "K29", Scenario "failover";
    "M96" "apiserver/src/verbs/commit.rs" "an idempotency key is not recorded, so a retry is executed again", "at-least-once delivery" => "K31";
    "M97" "agents/model/src/dra/taints.rs" "a DeviceTaintRule taints devices that it does not select", "an ignored selector" => "K32";
    "M98" "agents/node/src/volumes/pod_certificate/mod.rs" "a pod's certificate is never renewed", "a timer that is not rearmed" => "K26";
    "M99" "store/src/snapshot/changes/merge.rs" "a restore to a point in time applies changes after that time", "an ignored upper bound" => "restore", Scenario "backups";
    "M100" "store/src/snapshot/changes/shipper.rs" "a partitioned member records its own revision as that of the second", "a stale read" => "restore", Scenario "backups";
    "M101" "store/src/snapshot/catalog.rs" "snapshots expire in the order of the times in their names", "a wall clock that orders events" => "restore", Scenario "backups";
    "M102" "store/src/snapshot/changes/clock.rs" "a member labels revisions with its own clock, even if that is wrong", "a trusted wall clock" => "restore", Scenario "backups";
    "M103" "store/src/snapshot/changes/source.rs" "a restore of the latest state takes the log with the latest time in its name", "a wall clock that orders events" => "restore", Scenario "backups";
    "M104" "store/src/snapshot/scheduled/snapshots.rs" "a cluster adds its backups to those of another cluster", "k3s#9866" => "restore", Scenario "backups";
    "M105" "src/server/src/fitness/assess.rs" "a leader whose API port is blocked keeps leading", "a gray failure" => "step-aside", Scenario "api-port";
    "M106" "store/src/raft/leadership/reachability.rs" "a leader whose peer port is blocked keeps leading", "a gray failure" => "step-aside", Scenario "peer-port";
    "M107" "src/server/src/fitness/self_check.rs" "a leader keeps leading while everything but its store hangs", "a gray failure" => "step-aside", Scenario "hang";
    "M108" "agents/src/containment/mod.rs" "a panic in one reconcile ends the task that runs the controllers", "an uncontained bug" => "service" | "honest-status", Cell "all/reconcile-bug-panic";
    "M109" "apiserver/src/audit/backend.rs" "a worker blocks until the audit log has accepted an event", "blocking I/O on an async runtime" => "service", Cell "all/audit-log-hang";
    "M110" "agents/client/src/api.rs" "a write that waits for a webhook is given up after 5 s", "nested timeouts" => "service", Cell "all/admission-webhook-slow";
    "M111" "store/src/raft/node/disk_space.rs" "one member that is short of disk space stops all writes", "a minority that vetoes" => "service", Cell "follower/disk-nearly-full";
    "M112" "src/server/src/fitness/assess.rs" "servers do not compare their settings", "configuration drift" => "honest-status", Cell "follower/other-settings-service-account-issuer";
    "M113" "store/src/raft/peers.rs" "a member does not notice that it runs from an older copy of its data", "etcd #13509" => "honest-status", Cell "follower/stale-data";
    "M114" "agents/src/session/duplicate.rs" "a copy of a node is accepted while the original runs", "a cloned virtual machine" => "node-copy", Scenario "node-copy";
    "M115" "agents/model/src/node_silence.rs" "after a full disruption, missing nodes get no new grace period", "Kubernetes semantics" => "K14", Scenario "full-disruption";
    "M116" "store/src/snapshot/scheduled/owner.rs" "a member without a quorum saves its stale state as the newest snapshot", "a stale read" => "restore", Scenario "backups";
    "M117" "store/src/snapshot/changes/clock.rs" "the seconds before a member has compared its clock cannot be restored", "a discarded sample" => "restore", Scenario "backups";
    "M118" "agents/src/informer/handlers.rs" "changes do not queue the keys of the Deployment controller", "a missing event handler" => "resync";
    "M119" "agents/control/src/controllers/node/lifecycle.rs" "a node is marked unreachable as soon as it is suspected", "acting on a wrong signal" => "K35";
    "M120" "agents/control/src/controllers/network/backends.rs" "a Service loses its last endpoints on suspicion", "acting on a wrong signal" => "K35", Scenario "false-alarm";
    "M121" "agents/control/src/controllers/pod_replacement.rs" "a pod that writes to a shared volume gets a spare", "acting on a wrong signal" => "K36", Scenario "false-alarm";
    "M122" "agents/control/src/controllers/storage/fencing.rs" "a pod fails over although its CSI driver does not fence the old node", "failover without fencing" => "K36", Scenario "false-alarm";
    "M123" "agents/control/src/controllers/node/pod_gc.rs" "the pods of a deleted Node are removed before their failover leases have expired", "failover without fencing" => "K36", Scenario "node-deleted";
    "M124" "agents/cluster/src/upgrade/step/server.rs" "an upgrade restarts a member while another is down", "a missing precondition" => "upgrade-quorum" | "upgrade-one-at-a-time";
    "M125" "agents/cluster/src/lifecycle/data_format.rs" "the data format is raised while a member can still be rolled back", "a missing precondition" => "upgrade-final";
    "M126" "agents/cluster/src/upgrade/step/updater.rs" "an upgrade does not wait for a trial that a cancelled one has begun", "Kontiki 0.4.0" => "upgrade-one-at-a-time" | "upgrade-complete" | "upgrade-skew";
    "M127" "store/src/raft/leadership/campaign.rs" "the election timeout does not follow the disks", "Kontiki 0.4.0" => "liveness-progress" | "liveness-needless-election";
    "M128" "store/src/raft/leadership/check_quorum.rs" "a leader without a quorum keeps its followers from electing another", "Kontiki 0.4.0" => "liveness-progress";
    "M129" "store/src/raft/leadership/campaign.rs" "the only member with a quorum cannot lead, because its log is behind", "Raft's election restriction" => "liveness-progress";
    "M130" "store/src/raft/leadership/slow_leader.rs" "a slow leader gives way to any member", "Kontiki 0.4.0" => "liveness-needless-election" | "liveness-progress";
    "M131" "store/src/raft/leadership/slow_leader.rs" "a leader whose quorum cannot commit keeps leading", "Kontiki 0.4.0" => "liveness-progress";
    "M132" "store/src/raft/leadership/check_quorum.rs" "a leader loses its quorum when the followers' disks are slow", "Kontiki 0.4.0" => "liveness-needless-election" | "liveness-progress";
    "M133" "store/src/raft/storage/log_store.rs" "a leader sends no heartbeats while it purges its WAL", "Kontiki 0.4.0" => "liveness-needless-election" | "liveness-progress";
    "M134" "store/src/raft/leadership/slow_leader.rs" "a leader keeps a quorum that needs a lossy link", "Kontiki 0.4.0" => "liveness-progress";
    "M135" "src/server/src/fitness/witness_transfer.rs" "a witness keeps leading", "controllers run only on the leader" => "liveness-clients";
    "M136" "src/server/src/fitness/endpoints.rs" "a silent server stays in the Service while it accepts connections", "Kontiki 0.4.0" => "liveness-clients";
    "M137" "src/server/src/fitness/assess.rs" "a server is blamed for a single broken link", "Kontiki 0.4.0" => "liveness-needless-move" | "liveness-needless-election";
    "M138" "src/server/src/fitness/monitor.rs" "a holder that cannot call a majority keeps losing the floating address", "Kontiki 0.4.0" => "liveness-clients" | "liveness-needless-move";
    "M139" "src/server/src/fitness/assess.rs" "a server that cannot send writes to the leader keeps its clients", "Kontiki 0.4.0" => "liveness-clients";
    "M140" "store/src/raft/leadership/campaign.rs" "the disk of a voter that refuses the candidate sets the election timeout", "Raft's election restriction" => "liveness-progress";
    "M141" "src/server/src/fitness/local.rs" "a server steps aside for a webhook that no request needs", "Kontiki 0.4.0" => "liveness-needless-move" | "liveness-needless-election";
    "M142" "src/server/src/fitness/self_check.rs" "a server whose disk hangs keeps its clients", "Kontiki 0.4.0" => "liveness-clients";
    "M143" "src/server/src/fitness/judge.rs" "a server without a leader keeps its clients if the others miss a peer", "two servers and a witness" => "liveness-clients";
    "M144" "store/src/raft/node/handler.rs" "the snapshot of a frozen leader keeps that of the next one waiting", "Kontiki 0.4.0" => "liveness-progress";
    "M145" "store/src/raft/leadership/campaign.rs" "a nominee keeps leading until its lease has expired", "Raft's election restriction" => "liveness-progress";
    "M146" "store/src/raft/leadership/campaign.rs" "a member that cannot replicate keeps interrupting one that can", "links with a wrong MTU" => "liveness-progress";
    "M147" "store/src/raft/leadership/nomination.rs" "two nominees split the votes of one term", "Raft's election restriction" => "liveness-progress";
    "M148" "store/src/raft/leadership/transfer.rs" "leadership is transferred to a member whose log is behind", "Kontiki 0.4.0" => "liveness-progress" | "liveness-needless-election";
    "M149" "src/server/src/fitness/judge.rs" "a leader with a slow disk gives way to a server that hands back", "Kontiki 0.4.0" => "liveness-needless-election" | "liveness-needless-move";
    "M150" "store/src/raft/leadership/nomination.rs" "a nominee keeps leading a quorum that cannot commit", "a disk that hangs" => "liveness-progress";
    "M151" "store/src/raft/leadership/campaign.rs" "a member interrupts the election of a candidate that it has refused", "a successor with a slow disk" => "liveness-needless-election";
    "M152" "src/server/src/fitness/judge.rs" "a leader blames itself for its broken link to the only other server", "two servers and a witness" => "liveness-needless-move";
    "M153" "store/src/raft/leadership/reachability.rs" "a leader that few members can call takes turns with the witness", "controllers run only on the leader" => "liveness-clients" | "liveness-needless-election" | "liveness-progress";
    "M154" "store/src/raft/leadership/reachability.rs" "a leader that few members can call hands over to one whose disk hangs", "a disk that hangs" => "liveness-clients" | "liveness-needless-election" | "liveness-progress";
    "M155" "store/src/raft/leadership/transfer.rs" "a witness takes turns with a server whose quorum needs a lossy link", "controllers run only on the leader" => "liveness-needless-election";
    "M156" "src/server/src/fitness/judge.rs" "a server that cannot write keeps the floating address if the others miss a webhook", "a healthy server without links to a majority" => "liveness-clients";
    "M157" "store/src/raft/leadership/campaign.rs" "a member with a fast disk outruns the successor that the leader has named", "a successor with a slow disk" => "liveness-needless-election" | "liveness-clients";
    "M158" "store/src/raft/leadership/nomination.rs" "the hub asks a member whose disk hangs again and again", "a disk that hangs" => "liveness-progress";
    "M159" "store/src/raft/leadership/campaign.rs" "two members campaign on pre-votes from before their surveys", "slow disks and a silent member" => "liveness-needless-election" | "liveness-progress";
    "M160" "store/src/raft/leadership/campaign.rs" "the members wait for a successor whose disk hangs", "a disk that hangs" => "liveness-progress";
    "M161" "store/src/raft/leadership/leader_timeout.rs" "a member keeps reporting a leader from which it does not hear", "a broken link to the new leader" => "liveness-clients";
    "M162" "store/src/raft/leadership/slow_leader.rs" "a leader whose disk hangs needs a second survey for members that it cannot call", "a disk that hangs" => "liveness-progress";
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};
    use std::path::{Path, PathBuf};

    use super::*;

    /// How many lines before a site its comment may start.
    const MAX_COMMENT_DISTANCE: usize = 12;

    fn collect_rust_files(dir: &Path, files: &mut Vec<PathBuf>) {
        for entry in std::fs::read_dir(dir).unwrap().map(|e| e.unwrap().path()) {
            if entry.is_dir()
                && entry
                    .file_name()
                    .is_some_and(|n| n != "target" && !n.to_string_lossy().starts_with('.'))
            {
                collect_rust_files(&entry, files);
            } else if entry.extension().is_some_and(|e| e == "rs") {
                files.push(entry);
            }
        }
    }

    /// A `mutant!` call in the product code.
    struct Site {
        id: String,
        /// The path from the root of the repository.
        file: String,
        line: usize,
        has_comment: bool,
    }

    fn sites_in(file: &str, text: &str) -> Vec<Site> {
        let to_site = |(offset, call): (usize, &str)| {
            // rustfmt may break the line after the opening parenthesis.
            let arguments = text[offset + call.len()..].trim_start();
            let id = arguments.strip_prefix('"')?.split('"').next()?;
            let comment = format!("// Mutant {id}:");
            let earlier_lines = text[..offset].rsplit('\n').skip(1);
            Some(Site {
                id: id.to_owned(),
                file: file.to_owned(),
                line: text[..offset].split('\n').count(),
                has_comment: earlier_lines
                    .take(MAX_COMMENT_DISTANCE)
                    .any(|line| line.contains(&comment)),
            })
        };
        text.match_indices("mutant!(").filter_map(to_site).collect()
    }

    fn mutant_sites() -> Vec<Site> {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap();
        let mut files = Vec::new();
        for dir in ["store", "apiserver", "agents", "src"] {
            collect_rust_files(&root.join(dir), &mut files);
        }
        let sites_of_file = |path: &PathBuf| {
            let file = path.strip_prefix(root).unwrap().to_string_lossy();
            sites_in(&file, &std::fs::read_to_string(path).unwrap())
        };
        files.iter().flat_map(sites_of_file).collect()
    }

    #[test]
    fn every_mutant_site_has_a_comment() {
        let uncommented: Vec<String> = mutant_sites()
            .into_iter()
            .filter(|site| !site.has_comment)
            .map(|site| format!("{}:{}: {}", site.file, site.line, site.id))
            .collect();
        assert!(
            uncommented.is_empty(),
            "these sites need a comment `// Mutant Mnn: …` within the {MAX_COMMENT_DISTANCE} \
             lines before them: {uncommented:#?}"
        );
    }

    #[test]
    fn catalogue_matches_mutant_sites() {
        let mut sites_by_id: BTreeMap<String, BTreeSet<String>> = BTreeMap::new();
        for site in mutant_sites() {
            sites_by_id.entry(site.id).or_default().insert(site.file);
        }
        for mutant in CATALOGUE {
            assert_ne!(
                kontiki_base::mutant::parse_id(mutant.id),
                0,
                "{}",
                mutant.id
            );
            let sites = sites_by_id.remove(mutant.id).unwrap_or_default();
            assert!(
                sites.contains(mutant.site),
                "the catalogue lists {} in {}, but its sites are in {sites:?}",
                mutant.id,
                mutant.site
            );
        }
        assert!(
            sites_by_id.is_empty(),
            "mutants missing from the catalogue: {sites_by_id:?}"
        );
        let ids: BTreeSet<&str> = CATALOGUE.iter().map(|m| m.id).collect();
        assert_eq!(ids.len(), CATALOGUE.len(), "duplicate mutant ID");
        assert!(CATALOGUE.len() >= 30);
    }

    #[test]
    fn expected_checks_exist() {
        for mutant in CATALOGUE {
            for check in mutant.expected_checks {
                let predicate = crate::check::predicate_of(check);
                assert!(!predicate.is_empty(), "{}: no check {check}", mutant.id);
            }
        }
    }
}
