//! Runs store members as processes: either `kontiki store` or a real etcd, with the same flags.
//! They are killed when the test ends, however it ends.

use std::path::{Path, PathBuf};
use std::process::Command;

pub use kontiki_local::launch::store::StoreKind;
use kontiki_local::launch::store::{LocalStore, Member};
use kontiki_wait::blocking::until_ok;
use serde_json::Value;

use crate::cluster::kontiki_binary;
use crate::run::{Output, etcdctl};

/// The path at which Debian installs etcd.
pub const ETCD: &str = "/usr/bin/etcd";

/// A store cluster in its own temporary directory.
#[derive(Debug)]
pub struct StoreCluster {
    store: LocalStore,
}

impl StoreCluster {
    /// Starts `count` members, and waits until all of them know the leader and have caught up.
    ///
    /// # Panics
    /// Panics if the members do not start.
    pub fn start(kind: StoreKind, count: usize) -> Self {
        let dir = tempfile::tempdir().expect("a temporary directory should be creatable");
        let store = LocalStore::plan(kind, count, dir).expect("there should be free ports");
        let mut stores = Self { store };
        for member in 0..count {
            stores.start_member(member);
        }
        stores.wait_for_leader();
        stores
    }

    /// Starts a member that is not running.
    ///
    /// # Panics
    /// Panics if the binary does not exist.
    pub fn start_member(&mut self, member: usize) {
        let binary = match self.store.kind {
            StoreKind::Kontiki => Command::new(kontiki_binary()),
            StoreKind::Etcd => Command::new(ETCD),
        };
        let started = self.store.start(member, binary, &[]);
        started.expect("the member's binary should start");
    }

    /// Kills a member with SIGKILL.
    ///
    /// # Panics
    /// Panics if the member is not running.
    pub fn kill(&mut self, member: usize) {
        let process = self.store.members[member].process.take();
        drop(process.expect("the member should be running"));
    }

    /// Waits until all running members agree on a leader, and returns its index.
    ///
    /// # Panics
    /// Panics on timeout.
    pub fn wait_for_leader(&self) -> usize {
        until_ok("a leader", || self.leader().ok_or_else(|| self.logs()))
    }

    fn leader(&self) -> Option<usize> {
        let running = self.running();
        let status = self.etcdctl(&running, &["endpoint", "status", "-w", "json"]);
        let statuses: Vec<Value> = serde_json::from_str(status.stdout.trim()).ok()?;
        let id = |status: &Value| status["Status"]["header"]["member_id"].as_u64();
        let leaders: Vec<_> = statuses
            .iter()
            .map(|status| status["Status"]["leader"].as_u64())
            .collect();
        let leader = (*leaders.first()?)?;
        if statuses.len() != running.len() || leaders.iter().any(|other| *other != Some(leader)) {
            return None;
        }
        let endpoint = statuses.iter().find(|status| id(status) == Some(leader))?["Endpoint"]
            .as_str()?
            .to_owned();
        // The health check shows that the leader applies entries, including the first entry of its
        // term.
        let health = self.etcdctl(&running, &["endpoint", "health"]);
        if !health.success {
            return None;
        }
        (0..self.store.members.len()).find(|member| self.endpoint(*member) == endpoint)
    }

    /// Returns the indexes of the running members.
    pub fn running(&self) -> Vec<usize> {
        (0..self.store.members.len())
            .filter(|member| self.store.members[*member].process.is_some())
            .collect()
    }

    /// Returns a member's client address as `host:port`.
    pub fn endpoint(&self, member: usize) -> String {
        self.store.members[member].client.to_string()
    }

    /// Returns a member's peer address as `host:port`.
    pub fn peer_addr(&self, member: usize) -> String {
        self.store.members[member].peer.to_string()
    }

    /// Returns the client addresses of `members` in the format of etcdctl's `--endpoints`.
    pub fn endpoints(&self, members: &[usize]) -> String {
        members
            .iter()
            .map(|member| self.endpoint(*member))
            .collect::<Vec<_>>()
            .join(",")
    }

    /// Runs etcdctl against `members`.
    pub fn etcdctl(&self, members: &[usize], args: &[&str]) -> Output {
        etcdctl(&self.endpoints(members), args)
    }

    pub fn data_dir(&self, member: usize) -> PathBuf {
        self.store.members[member].data_dir.clone()
    }

    /// Returns a directory for the test's own files. It is deleted with the cluster.
    pub fn dir(&self) -> &Path {
        self.store.dir()
    }

    fn logs(&self) -> String {
        let tail = |member: &Member| {
            let tail = member.process.as_ref()?.log_tail();
            Some(format!("\n--- {}\n{tail}", member.name))
        };
        self.store.members.iter().filter_map(tail).collect()
    }
}
