//! Handles a reconcile that never returns.
//!
//! Its thread cannot be stopped, and it would hang each next leader in turn. The server therefore
//! tells its peers, which quarantine the object, and only then transfers leadership. It also saves
//! the overrun in its data directory, and ends the process.

use std::collections::BTreeMap;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use kontiki_agents::containment::{Containment, Overrun};
use kontiki_base::ids::MemberId;
use kontiki_base::problem::{Cause, Problem};
use kontiki_cluster::host::files::write_private;
use kontiki_proto::store::{self as pb, Impact};

use super::assess::Member;
use super::problem::affecting;
use super::watchdog;

const FILE_NAME: &str = "quarantine.json";
/// A reconcile that has run this long may be what stalls the server.
const SUSPICION_LIMIT: Duration = Duration::from_secs(1);
/// A reconcile that has run this long is announced to the peers.
const OVERRUN_LIMIT: Duration = Duration::from_secs(3);
/// Time for the peers to receive and apply the announcement.
const ANNOUNCEMENT_DELAY: Duration = Duration::from_millis(750);
const RESTART_LIMIT: Duration = Duration::from_secs(10);
const SAVE_TIMEOUT: Duration = Duration::from_secs(2);

/// The overruns in each peer's last report, with the ID of its process.
#[derive(Debug, Default)]
pub(super) struct Announced(BTreeMap<MemberId, (u64, Vec<Overrun>)>);

/// Watches the reconciles of this server.
#[derive(Clone, Debug)]
pub(crate) struct OverrunWatch {
    containment: Arc<Containment>,
    file: PathBuf,
}

impl OverrunWatch {
    /// Quarantines the objects that made an earlier process hang.
    pub(crate) fn open(containment: Arc<Containment>, data_dir: &Path) -> Self {
        let file = data_dir.join(FILE_NAME);
        match load(&file) {
            Ok(saved) => saved.into_iter().for_each(|o| containment.quarantine(o)),
            Err(error) => tracing::warn!("ignoring {}: {error:#}", file.display()),
        }
        Self { containment, file }
    }

    /// Adds this server's overruns to its report, and ends the process if one has lasted too long.
    pub(super) fn report(&self, report: &mut pb::Fitness) {
        let overruns = self.containment.poll_overruns(OVERRUN_LIMIT);
        let Some(first) = overruns.first() else {
            return;
        };
        if !self.containment.poll_overruns(RESTART_LIMIT).is_empty() {
            let reason = format!("the reconcile of {first} does not return");
            self.save(overruns);
            watchdog::abort(&reason);
        }
        let problem = Problem::new(
            Cause::Controllers,
            format!("is stuck in a reconcile of {first}"),
            "it restarts itself and then skips that object; report the bug with its log",
        );
        let problem = affecting(problem, Impact::Failed, ANNOUNCEMENT_DELAY);
        report.problems.push(problem);
        let as_json = |overrun| serde_json::json!(overrun).to_string();
        report.overruns = overruns.iter().map(as_json).collect();
    }

    /// Returns whether a reconcile is stuck that the peers may not have heard of yet.
    pub(super) fn has_unannounced(&self) -> bool {
        let count = |limit| self.containment.poll_overruns(limit).len();
        count(SUSPICION_LIMIT) > 0 && count(OVERRUN_LIMIT + ANNOUNCEMENT_DELAY) == 0
    }

    /// Quarantines the objects on which other servers are stuck, and releases those whose reconciles
    /// were only slow: the same process no longer reports them.
    pub(super) fn learn_from<'a>(
        &self,
        peers: impl Iterator<Item = &'a Member>,
        announced: &mut Announced,
    ) {
        for Member { id, report, .. } in peers {
            let earlier = announced.0.remove(id);
            if report.overruns.is_empty() {
                let returned = earlier.filter(|(boot_id, _)| *boot_id == report.boot_id);
                let returned = returned.iter().flat_map(|(_, overruns)| overruns);
                returned.for_each(|overrun| self.containment.release(overrun));
                continue;
            }
            let overruns: Vec<Overrun> = report.overruns.iter().filter_map(|t| decode(t)).collect();
            for overrun in &overruns {
                self.containment.quarantine(overrun.clone());
            }
            announced.0.insert(*id, (report.boot_id, overruns));
        }
    }

    /// Writes on another thread, because the process must end even if its disk hangs.
    fn save(&self, mut overruns: Vec<Overrun>) {
        overruns.extend(self.containment.overruns());
        let file = self.file.clone();
        let (done, finished) = std::sync::mpsc::sync_channel(1);
        let write = move || {
            done.send(write_private(
                &file,
                &serde_json::json!(overruns).to_string(),
            ))
        };
        let saved = std::thread::Builder::new()
            .spawn(write)
            .context("cannot start a thread")
            .and_then(|_| finished.recv_timeout(SAVE_TIMEOUT)?);
        if let Err(error) = saved {
            tracing::error!("cannot save {}: {error:#}", self.file.display());
        }
    }
}

fn decode(text: &str) -> Option<Overrun> {
    serde_json::from_str(text)
        .inspect_err(|error| tracing::warn!(%error, "cannot decode a peer's overrun"))
        .ok()
}

fn load(file: &Path) -> Result<Vec<Overrun>> {
    match std::fs::read(file) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
        contents => Ok(serde_json::from_slice(&contents?)?),
    }
}
