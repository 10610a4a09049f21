//! Saves a snapshot when one is due, and deletes those that have expired.
//!
//! The snapshots at the location determine when the next one is due, so restarts do not push out
//! older ones, and several servers can share a location. Their age is measured with the monotonic
//! clock. Only the first listing after a start has to trust the time in a name.

use std::time::Duration;

use kontiki_base::env::{MonoTime, WallMs};
use kontiki_base::kv::KvError;
use kontiki_base::mutant;

use super::BackupOptions;
use super::owner::Owner;
use super::save::save;
use super::space::Disk;
use super::status::{Failure, FailureKind};
use crate::service::Service;
use crate::snapshot::catalog::{Catalog, Listing, Snapshot, expired};
use crate::snapshot::changes::{Shipper, find_covering_log, remove_orphaned_logs};
use crate::snapshot::header::Label;
use crate::snapshot::location::SnapshotLocation;
use crate::snapshot::name::{snapshot_name, snapshot_time};
use crate::snapshot::{REQUEST_TIMEOUT, SnapshotError, within};

/// How often free space is checked while a snapshot is written to the server's own directory.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(100);
/// Deleting a change log takes one request for each of its segments.
const PRUNE_TIMEOUT: Duration = Duration::from_secs(600);
/// A name that is further in the future was chosen with a wrong clock.
const MAX_CLOCK_SKEW_SECONDS: i64 = 60;

impl From<SnapshotError> for Failure {
    fn from(error: SnapshotError) -> Self {
        Self::new(FailureKind::Saving, error)
    }
}

impl From<KvError> for Failure {
    fn from(error: KvError) -> Self {
        Self::new(
            FailureKind::Store,
            format!("the store is unavailable: {error}"),
        )
    }
}

/// The newest snapshot of this Raft cluster.
#[derive(Clone)]
pub(super) struct Newest {
    pub(super) name: String,
    seen: MonoTime,
    age_when_seen: Duration,
}

impl Newest {
    fn age(&self, now: MonoTime) -> Duration {
        self.age_when_seen.saturating_add(now.since(self.seen))
    }

    /// Returns when the snapshot was taken: the time in its name, unless that is implausible.
    pub(super) fn time(&self, now: MonoTime, wall: WallMs) -> i64 {
        let estimate = (wall.0 / 1_000).saturating_sub_unsigned(self.age(now).as_secs());
        let named = snapshot_time(&self.name);
        let plausible = named.filter(|time| (time - estimate).abs() <= MAX_CLOCK_SKEW_SECONDS);
        plausible.unwrap_or(estimate)
    }
}

/// The space that a snapshot is assumed to need after one ran out of space.
struct SizeHint {
    bytes: i64,
    until: MonoTime,
}

pub(super) struct Snapshots<'a> {
    store: &'a Service,
    catalog: &'a Catalog,
    shipper: Option<&'a Shipper>,
    options: &'a BackupOptions,
    pub(super) newest: Option<Newest>,
    /// Set to get a snapshot before one is due.
    pub(super) is_requested: bool,
    has_listed: bool,
    needs_pruning: bool,
    size_hint: Option<SizeHint>,
}

impl<'a> Snapshots<'a> {
    pub(super) const fn new(
        store: &'a Service,
        catalog: &'a Catalog,
        shipper: Option<&'a Shipper>,
        options: &'a BackupOptions,
    ) -> Self {
        Self {
            store,
            catalog,
            shipper,
            options,
            newest: None,
            is_requested: false,
            has_listed: false,
            // An earlier process may have kept more snapshots.
            needs_pruning: true,
            size_hint: None,
        }
    }

    pub(super) async fn reconcile(&mut self) -> Result<(), Failure> {
        let (mut listing, mut owner) = self.observe().await?;
        let now = self.store.env.now_mono();
        let is_first = owner.anchor(&listing).is_none() && !self.is_newest_inaccessible(&listing);
        let is_due = is_first
            || self
                .newest
                .as_ref()
                .is_none_or(|newest| newest.age(now) >= self.options.interval);
        let needs_log = self
            .shipper
            .is_some_and(|shipper| shipper.status().needs_snapshot);
        if is_due || needs_log || self.is_requested {
            // A location that is full may have no space for the snapshot before this. If deleting
            // fails, the snapshot is still saved, and the next attempt below reports the error.
            if let Err(error) = self.prune_if_needed(&listing, &owner).await {
                tracing::warn!(%error, "cannot delete expired backups");
            }
            let own = listing
                .snapshots
                .iter()
                .filter(|other| owner.may_own(&other.header));
            let generation = own.filter_map(Snapshot::generation).max().unwrap_or(0);
            let label = owner.label(generation + u64::from(is_due));
            Box::pin(self.save_snapshot(&listing, &owner, label)).await?;
            (listing, owner) = self.observe().await?;
        }
        self.prune_if_needed(&listing, &owner).await?;
        check_for_rivals(&listing, &owner)?;
        check_access(&listing)
    }

    /// A server that cannot read its snapshots back must still save only one per interval.
    fn is_newest_inaccessible(&self, listing: &Listing) -> bool {
        let newest = self.newest.as_ref();
        newest.is_some_and(|newest| listing.inaccessible.contains(&newest.name))
    }

    /// Lists the location. Fails unless this member has a quorum, and may write there.
    async fn observe(&mut self) -> Result<(Listing, Owner), Failure> {
        let list = async {
            self.catalog.dir.create_dir().await?;
            self.catalog.list().await
        };
        let listing = within(&*self.store.env, REQUEST_TIMEOUT, list).await?;
        let owner = Owner::read(self.store).await?;
        let has_own = listing
            .snapshots
            .iter()
            .any(|other| owner.may_own(&other.header));
        // Mutant M104: a cluster adds its backups to those of another cluster.
        if let Some(other) = listing
            .snapshots
            .last()
            .filter(|_| mutant!("M104", !has_own, false))
        {
            let cause = format!(
                "it has the backups of another cluster, such as {}",
                other.name
            );
            return Err(Failure::new(FailureKind::OtherCluster, cause));
        }
        let owner = owner.register(self.store, &listing).await?;
        let mut own = owner.snapshots(&listing, false);
        own.retain(|snapshot| owner.has_saved(&snapshot.header));
        if !self.is_newest_inaccessible(&listing) {
            self.note_newest(own.pop().map(|snapshot| snapshot.name));
        }
        Ok((listing, owner))
    }

    fn note_newest(&mut self, name: Option<String>) {
        let is_first_listing = !std::mem::replace(&mut self.has_listed, true);
        if name.as_ref() == self.newest.as_ref().map(|newest| &newest.name) {
            return;
        }
        let env = &self.store.env;
        self.newest = name.map(|name| {
            let named_age = env.now_wall().0 / 1_000 - snapshot_time(&name).unwrap_or(0);
            let age_when_seen = match named_age {
                _ if !is_first_listing => Duration::ZERO,
                age if age < -MAX_CLOCK_SKEW_SECONDS => self.options.interval,
                age => Duration::from_secs(age.max(0).unsigned_abs()),
            };
            Newest {
                name,
                seen: env.now_mono(),
                age_when_seen,
            }
        });
    }

    async fn save_snapshot(
        &mut self,
        listing: &Listing,
        owner: &Owner,
        label: Option<Label>,
    ) -> Result<(), SnapshotError> {
        let store = self.store;
        let started = store.env.now_mono();
        let revision = store.revision();
        let name = unused_name(listing, store.env.now_wall())?;
        let destination = self.catalog.dir.join(&name);
        let bytes = match &self.catalog.dir {
            SnapshotLocation::Local(dir) if self.options.is_default_dir => {
                let disk = Disk {
                    dir,
                    usable_bytes: self.options.usable_bytes,
                };
                let own = owner.snapshots(listing, true);
                self.save_within_free_space(&disk, &own, label, &destination)
                    .await?
            }
            _ => save(store, label, &destination, std::future::pending()).await?,
        };
        tracing::info!(bytes, "saved {destination}");
        if let Some(shipper) = self.shipper {
            shipper.begin_log(&name, revision);
        }
        self.newest = Some(Newest {
            name,
            seen: started,
            age_when_seen: Duration::ZERO,
        });
        self.is_requested = false;
        self.needs_pruning = true;
        Ok(())
    }

    /// Saves a snapshot without using the disk's reserve.
    async fn save_within_free_space(
        &mut self,
        disk: &Disk<'_>,
        own: &[Snapshot],
        label: Option<Label>,
        destination: &SnapshotLocation,
    ) -> Result<u64, SnapshotError> {
        let env = &*self.store.env;
        let hint = self
            .size_hint
            .as_ref()
            .filter(|hint| env.now_mono() < hint.until);
        let freed = disk.free_space(own, hint.map_or(0, |hint| hint.bytes));
        let usable = within(env, PRUNE_TIMEOUT, freed).await?;
        let out_of_space = async {
            while disk.usable_bytes().await.is_ok_and(|bytes| bytes > 0) {
                env.sleep(SPACE_CHECK_INTERVAL).await;
            }
        };
        match save(self.store, label, destination, out_of_space).await {
            Err(SnapshotError::Stopped) => {
                self.size_hint = Some(SizeHint {
                    bytes: usable.saturating_mul(2),
                    until: env.now_mono().plus(self.options.interval),
                });
                let reason = "the disk ran short of free space while the snapshot was written";
                Err(SnapshotError::Refused(reason.into()))
            }
            saved => saved,
        }
    }

    async fn prune_if_needed(
        &mut self,
        listing: &Listing,
        owner: &Owner,
    ) -> Result<(), SnapshotError> {
        if self.needs_pruning {
            let own = owner.snapshots(listing, self.options.is_default_dir);
            let is_done = within(&*self.store.env, PRUNE_TIMEOUT, self.prune(&own)).await?;
            self.needs_pruning = !is_done;
        }
        Ok(())
    }

    /// Returns `false` if an expired snapshot remains, because it is still needed or the listing was
    /// out of date.
    async fn prune(&self, own: &[Snapshot]) -> Result<bool, SnapshotError> {
        let expired = expired(own, self.options.keep);
        let needed = self.count_still_needed(own, expired.len()).await?;
        let mut is_done = needed == 0;
        for snapshot in &expired[..expired.len() - needed] {
            if !self.catalog.remove(snapshot).await? {
                is_done = false;
                break;
            }
            tracing::info!("removed {}", self.catalog.dir.join(&snapshot.name));
        }
        remove_orphaned_logs(&self.catalog.dir).await?;
        Ok(is_done)
    }

    /// Returns how many of the newest expired snapshots must stay. If a server stops right after it
    /// has saved a snapshot, that one gets no log, and the others continue the previous log.
    async fn count_still_needed(
        &self,
        own: &[Snapshot],
        expired: usize,
    ) -> Result<usize, SnapshotError> {
        let limit = self.options.keep.saturating_mul(2);
        let first = own.len().saturating_sub(limit);
        let Some(candidates) = own.get(first..=expired).filter(|_| first < expired) else {
            return Ok(0);
        };
        let covering = find_covering_log(&self.catalog.dir, candidates).await?;
        Ok(covering.map_or(0, |position| expired - first - position))
    }
}

/// Returns the name for `now` or, if a clock that was ahead has taken it, the next free one.
fn unused_name(listing: &Listing, mut now: WallMs) -> Result<String, SnapshotError> {
    loop {
        let name = snapshot_name(now)?;
        if !listing.contains(&name) {
            return Ok(name);
        }
        now.0 += 1_000;
    }
}

/// Fails if a snapshot cannot be accessed. It is neither verified nor deleted.
fn check_access(listing: &Listing) -> Result<(), Failure> {
    let name = listing.inaccessible.last();
    match name.and_then(|name| listing.unreadable.get_key_value(name)) {
        Some((name, error)) => {
            let cause = format!("{name} cannot be read, so it is never deleted: {error}");
            Err(Failure::new(FailureKind::Saving, cause))
        }
        None => Ok(()),
    }
}

/// Fails if a restore from the location would not simply yield this cluster.
fn check_for_rivals(listing: &Listing, owner: &Owner) -> Result<(), Failure> {
    let foreign = owner
        .anchor(listing)
        .and_then(|anchor| listing.foreign_to(anchor));
    let ahead = listing
        .snapshots
        .last()
        .filter(|other| other.header.revision > owner.revision);
    let cause = match (foreign, ahead) {
        (Some(other), _) => {
            format!(
                "it also has the backups of another cluster, such as {}",
                other.name
            )
        }
        (None, Some(other)) => format!(
            "{} has a higher revision than this cluster, so --at latest would restore another \
             copy of the cluster",
            other.name
        ),
        (None, None) => return Ok(()),
    };
    Err(Failure::new(FailureKind::OtherCluster, cause))
}
