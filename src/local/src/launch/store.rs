//! A cluster of `kontiki store` or etcd members on loopback. Both take the same flags.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;
use kontiki_cluster::config::network::join_list;
use tempfile::TempDir;

use super::child::Child;
use super::cluster::flag;
use crate::host::ports::free_address;

/// The implementation of a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreKind {
    /// `kontiki store`.
    Kontiki,
    Etcd,
}

#[derive(Debug)]
pub struct Member {
    /// `m0`, `m1`, and so on.
    pub name: String,
    pub client: SocketAddr,
    pub peer: SocketAddr,
    pub data_dir: PathBuf,
    /// `None` until the member is started. Dropping it kills the member.
    pub process: Option<Child>,
}

impl Member {
    pub fn peer_url(&self) -> String {
        format!("http://{}", self.peer)
    }
}

/// Dropping the store kills its members, and then removes their data.
#[derive(Debug)]
pub struct LocalStore {
    pub kind: StoreKind,
    pub members: Vec<Member>,
    dir: TempDir,
}

impl LocalStore {
    /// Picks the ports of `count` members, whose data and logs will be in `dir`.
    pub fn plan(kind: StoreKind, count: usize, dir: TempDir) -> Result<Self> {
        let plan_member = |index| {
            let name = format!("m{index}");
            Ok(Member {
                client: free_address()?,
                peer: free_address()?,
                data_dir: dir.path().join(&name),
                process: None,
                name,
            })
        };
        let members = (0..count).map(plan_member).collect::<Result<_>>()?;
        Ok(Self { kind, members, dir })
    }

    pub fn dir(&self) -> &Path {
        self.dir.path()
    }

    /// Starts a member that is not running, and does not wait until it is ready. `binary` runs
    /// `kontiki` or `etcd`.
    pub fn start(&mut self, index: usize, mut binary: Command, flags: &[String]) -> Result<()> {
        let entry = |member: &Member| format!("{}={}", member.name, member.peer_url());
        let initial_cluster = join_list(self.members.iter().map(entry));
        let member = &mut self.members[index];
        let client_url = format!("http://{}", member.client);
        binary.args((self.kind == StoreKind::Kontiki).then_some("store"));
        binary.args([
            flag("name", &member.name),
            flag("data-dir", member.data_dir.display()),
            flag("listen-client-urls", &client_url),
            flag("advertise-client-urls", &client_url),
            flag("listen-peer-urls", member.peer_url()),
            flag("initial-advertise-peer-urls", member.peer_url()),
            flag("initial-cluster", initial_cluster),
        ]);
        let log = member.data_dir.with_extension("log");
        member.process = Some(Child::spawn(binary.args(flags), log)?);
        Ok(())
    }
}
