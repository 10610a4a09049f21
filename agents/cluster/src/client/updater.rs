//! A machine's part in `kontiki upgrade apply`. It runs in each installed server and agent.
//!
//! The updater tells the servers which binary the machine runs. In the machine's turn, it pulls the
//! release from them, verifies it, and starts a [`Trial`]. The servers only relay a release: the
//! machine checks its signature, its version and its data format itself.

use std::convert::Infallible;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use kontiki_proto::machine::turn::Phase;
use kontiki_proto::machine::upgrades_client::UpgradesClient;
use kontiki_proto::machine::{self as pb, Nothing};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::machines::{FailoverClient, TRANSFER_BURST};
use crate::host::files::{create_private_dir, remove_if_exists};
use crate::host::systemctl::systemctl;
use crate::pki::certificate::random_bytes;
use crate::release::checksums::{Archive, OWN_VERSION, Release, own_platform, sha256_of};
use crate::release::installation::Installation;
use crate::release::keys::ReleaseKeys;
use crate::release::staging::{self, Inspection};
use crate::release::trial::{self, Outcome, Trial};

/// How often an idle updater reads its files. It makes no request unless they have changed.
const IDLE_INTERVAL: Duration = Duration::from_secs(2);
const BUSY_INTERVAL: Duration = Duration::from_millis(500);
/// Servers of an earlier version reject every request.
const MAX_RETRY_DELAY: Duration = Duration::from_secs(60);
/// A package manager can be too slow to respond while the machine boots.
const PACKAGE_QUERY_INTERVAL: Duration = Duration::from_secs(600);
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the value of `Description::upgrade_turn` in the turn of a server or an agent.
pub(crate) fn turn_hash(section: &str, name: &str) -> bytes::Bytes {
    let hash = ring::digest::digest(
        &ring::digest::SHA256,
        format!("{section}/{name}").as_bytes(),
    );
    bytes::Bytes::copy_from_slice(hash.as_ref())
}

/// What a machine learns about upgrades without asking.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Notice {
    pub(crate) is_own_turn: bool,
    /// A cluster in a later epoch may have lost what the machine has reported.
    pub(crate) epoch: u64,
}

/// The server or the agent in which the updater runs.
pub(crate) trait Service {
    /// `server` or `agent`.
    const SECTION: &'static str;

    /// Returns a client that presents this machine's certificate.
    async fn machine_client(&self) -> Result<FailoverClient>;

    /// Succeeds if this process does its job in the cluster.
    async fn check_health(&self) -> Result<()>;
}

/// Marks an error that is no reason to fail the machine's turn.
#[derive(Debug, thiserror::Error)]
#[error("cannot reach the servers")]
struct Interrupted;

struct Updater<'a, S> {
    service: &'a S,
    notice: watch::Receiver<Notice>,
    /// The last report that a server has accepted, and its epoch.
    reported: Option<(pb::Binary, u64)>,
    /// The result of asking the package managers, which is too slow to repeat often.
    package_obstacle: Option<String>,
    /// When to ask them. `None` once they have found no obstacle.
    next_package_query: Option<Instant>,
    /// Whether this process has dealt with what an interrupted one left behind.
    has_resumed: bool,
}

/// Runs the updater of `service`.
pub(crate) async fn run<S: Service>(service: &S, notice: watch::Receiver<Notice>) -> Infallible {
    let mut updater = Updater {
        service,
        notice,
        reported: None,
        package_obstacle: None,
        next_package_query: Some(Instant::now()),
        has_resumed: false,
    };
    let mut retry_delay = BUSY_INTERVAL;
    loop {
        let delay = match Box::pin(updater.reconcile()).await {
            Ok(delay) => {
                retry_delay = BUSY_INTERVAL;
                delay
            }
            Err(error) => {
                // Servers are often still starting when this process is.
                if retry_delay == BUSY_INTERVAL * 16 {
                    tracing::warn!("cannot take part in upgrades; retrying: {error:#}");
                }
                retry_delay = (retry_delay * 2).min(MAX_RETRY_DELAY);
                retry_delay
            }
        };
        tokio::select! {
            () = sleep(delay) => {}
            Ok(()) = updater.notice.changed() => {}
        }
    }
}

async fn clean_up(installation: &Installation) -> Result<()> {
    let installation = installation.clone();
    spawn_blocking(move || trial::clean_up(&installation)).await?
}

/// Verifies the release of `spec`, and returns this machine's archive.
fn accept_release(spec: &pb::UpgradeSpec, keys: &str) -> Result<(String, Archive)> {
    ensure!(
        ReleaseKeys::parse(keys)?.have_signed(&spec.checksums, &spec.signature),
        "the release is not signed with a key that this machine trusts"
    );
    let release = Release::parse(&spec.checksums)?;
    ensure!(
        spec.allow_downgrade || !release.is_older_than(OWN_VERSION),
        "{} is older than {OWN_VERSION}: add --allow-downgrade",
        release.version
    );
    let archive = release.archive_for(&own_platform())?;
    Ok((release.version.to_string(), archive.clone()))
}

/// Appends chunks to `file` for a few seconds. Returns the size of the archive, and the result of
/// the writes.
async fn download_burst(
    channel: Channel,
    archive: &Archive,
    (mut file, dir): (&File, &Path),
) -> Result<Response<Result<u64>>, Status> {
    let mut server = UpgradesClient::new(channel);
    let start = Instant::now();
    loop {
        let request = pb::ArchiveChunk {
            sha256: archive.sha256.clone(),
            offset: file.metadata()?.len(),
            ..Default::default()
        };
        let chunk = server.download_archive(request).await?.into_inner();
        let written = staging::check_free_space(dir, chunk.size.saturating_sub(chunk.offset))
            .and_then(|()| Ok(file.write_all(&chunk.data)?));
        if written.is_err() || chunk.data.is_empty() || start.elapsed() > TRANSFER_BURST {
            return Ok(Response::new(written.map(|()| chunk.size)));
        }
    }
}

impl<S: Service> Updater<'_, S> {
    /// Does what is due, and returns the time until the next check.
    async fn reconcile(&mut self) -> Result<Duration> {
        let installation = Installation::of_this_service(S::SECTION);
        if let Ok(installation) = &installation {
            self.query_packages(installation).await;
            match Trial::read(&installation.state_dir())? {
                Some(trial) if trial.sections.iter().any(|name| name == S::SECTION) => {
                    self.attend(&trial).await?;
                    return Ok(BUSY_INTERVAL);
                }
                Some(_) => return Ok(IDLE_INTERVAL),
                None if !self.has_resumed && !Self::is_shared(installation) => {
                    clean_up(installation).await?
                }
                None => {}
            }
        }
        self.has_resumed = true;
        self.report_binary().await?;
        if self.notice.borrow().is_own_turn {
            self.take_turn(installation).await?;
        }
        Ok(IDLE_INTERVAL)
    }

    async fn query_packages(&mut self, installation: &Installation) {
        if self
            .next_package_query
            .is_some_and(|at| at <= Instant::now())
        {
            let checked = installation.check_not_packaged().await;
            let retry_at = Instant::now() + PACKAGE_QUERY_INTERVAL;
            self.next_package_query = checked.is_err().then_some(retry_at);
            self.package_obstacle = checked.err().map(|error| format!("{error:#}"));
        }
    }

    fn is_shared(installation: &Installation) -> bool {
        S::SECTION == "agent" && installation.runs("server")
    }

    async fn check_health(&self) -> Result<()> {
        let health = timeout(HEALTH_CHECK_TIMEOUT, self.service.check_health()).await;
        health.ok().context("its health check has timed out")?
    }

    /// Reports this service's health to the supervisor, and then the outcome to the cluster. The
    /// binary is reported only then, so that the cluster never counts one that may be rolled back.
    async fn attend(&mut self, trial: &Trial) -> Result<()> {
        let is_owner = trial
            .sections
            .first()
            .is_some_and(|name| name == S::SECTION);
        let (phase, detail) = match &trial.outcome {
            Outcome::Pending | Outcome::RollingBack(_) => {
                let sequence = u64::from_be_bytes(random_bytes()?);
                trial.report_health(S::SECTION, sequence, self.check_health().await)?;
                if is_owner && !self.has_resumed {
                    spawn_blocking(trial::start_supervisor).await??;
                }
                self.has_resumed = true;
                return Ok(());
            }
            Outcome::Succeeded => (Phase::Succeeded, String::new()),
            Outcome::RolledBack(reason) => (
                Phase::Failed,
                format!(
                    "{reason}. The machine was rolled back to {OWN_VERSION}; see `journalctl -u \
                     'kontiki-*'` there"
                ),
            ),
        };
        self.report_binary().await?;
        if is_owner {
            self.report(trial.upgrade_id, phase, detail).await?;
            clean_up(&trial.installation).await?;
        }
        Ok(())
    }

    fn describe_binary(&self) -> pb::Binary {
        let installation = Installation::of_this_service(S::SECTION);
        let is_shared_with_server = installation.as_ref().is_ok_and(Self::is_shared);
        let keys = installation.and_then(|installation| {
            if let Some(obstacle) = &self.package_obstacle {
                return Err(anyhow!("{obstacle}"));
            }
            installation.check_replaceable(S::SECTION)?;
            installation.release_keys(S::SECTION)
        });
        pb::Binary {
            version: OWN_VERSION.into(),
            platform: own_platform(),
            obstacle: keys
                .as_ref()
                .err()
                .map(|e| format!("{e:#}"))
                .unwrap_or_default(),
            release_keys: keys.unwrap_or_default(),
            is_shared_with_server,
        }
    }

    async fn call<T>(
        &self,
        call: impl AsyncFn(Channel) -> Result<Response<T>, Status>,
    ) -> Result<T> {
        let mut client = self.service.machine_client().await.context(Interrupted)?;
        client.call_channel(call).await.context(Interrupted)
    }

    async fn report_binary(&mut self) -> Result<()> {
        let current = (self.describe_binary(), self.notice.borrow().epoch);
        if self.reported.as_ref() != Some(&current) {
            let binary = &current.0;
            self.call(async |channel| {
                UpgradesClient::new(channel)
                    .report_binary(binary.clone())
                    .await
            })
            .await?;
            self.reported = Some(current);
        }
        Ok(())
    }

    async fn report(&self, id: u64, phase: Phase, detail: String) -> Result<pb::UpgradeStatus> {
        let report = &pb::ProgressReport {
            id,
            phase: phase.into(),
            detail,
        };
        self.call(async |channel| {
            UpgradesClient::new(channel)
                .report_progress(report.clone())
                .await
        })
        .await
    }

    /// Like [`Self::report`], but fails if the turn is over. Returns its phase and the data format.
    async fn proceed(&self, id: u64, phase: Phase, detail: String) -> Result<(Phase, u32)> {
        let status = self.report(id, phase, detail).await?;
        let turn = status.upgrade.and_then(|upgrade| upgrade.turn);
        Ok((
            turn.context("the upgrade has stopped")?.phase(),
            status.format,
        ))
    }

    async fn take_turn(&self, installation: Result<Installation>) -> Result<()> {
        let status =
            self.call(async |channel| UpgradesClient::new(channel).get_turn(Nothing {}).await);
        let Some(upgrade) = status.await?.upgrade else {
            return Ok(());
        };
        if upgrade.version == OWN_VERSION {
            // The record of this binary was outdated, as after a restore.
            let binary = &self.describe_binary();
            self.call(async |channel| {
                UpgradesClient::new(channel)
                    .report_binary(binary.clone())
                    .await
            })
            .await?;
            return self
                .report(upgrade.id, Phase::Succeeded, String::new())
                .await
                .map(drop);
        }
        let error = match installation {
            Ok(installation) => {
                let Err(error) = Box::pin(self.install(&installation, &upgrade)).await else {
                    return Ok(());
                };
                clean_up(&installation).await?;
                error
            }
            Err(error) => error,
        };
        if error.is::<Interrupted>() {
            return Err(error);
        }
        tracing::warn!(version = upgrade.version, "cannot upgrade: {error:#}");
        let detail = format!("{error:#}. The machine was not changed");
        self.report(upgrade.id, Phase::Failed, detail)
            .await
            .map(drop)
    }

    async fn install(&self, installation: &Installation, upgrade: &pb::Upgrade) -> Result<()> {
        let spec = upgrade.spec.clone().unwrap_or_default();
        let (version, archive) = accept_release(&spec, &installation.release_keys(S::SECTION)?)?;
        installation.check_not_packaged().await?;
        tracing::info!(version, user = upgrade.user, "upgrading this machine");
        clean_up(installation).await?;
        let dir = installation.state_dir();
        create_private_dir(&dir)?;
        let path = dir.join(&archive.name);
        self.download(upgrade.id, &archive, &path).await?;
        let inspection = staging::stage(installation, &path).await?;
        remove_if_exists(&path)?;
        self.wait_for_permission(upgrade.id, &version, &inspection)
            .await?;
        installation.check_replaceable(S::SECTION)?;
        let mut trial = Trial {
            upgrade_id: upgrade.id,
            installation: installation.clone(),
            version,
            sections: vec![S::SECTION.into()],
            timeout_seconds: spec.timeout_seconds,
            min_ready_seconds: spec.min_ready_seconds,
            attempts: 0,
            outcome: Outcome::Pending,
        };
        let begin = move || {
            // An agent that somebody has stopped stays stopped.
            if S::SECTION == "server"
                && trial.installation.runs("agent")
                && systemctl(&["is-active", "kontiki-agent.service"]).is_ok()
            {
                trial.sections.push("agent".into());
            }
            trial.begin()
        };
        spawn_blocking(begin).await?
    }

    async fn download(&self, id: u64, archive: &Archive, path: &Path) -> Result<()> {
        let context = || format!("cannot download {}", archive.name);
        let file = File::create(path).with_context(context)?;
        let dir = path.with_file_name("");
        let mut detail = String::new();
        loop {
            self.proceed(id, Phase::Downloading, detail).await?;
            let burst =
                self.call(async |channel| download_burst(channel, archive, (&file, &dir)).await);
            let size = burst.await?.with_context(context)?;
            let length = file.metadata()?.len();
            if length >= size {
                break;
            }
            detail = format!("{} of {} MiB", length >> 20, size >> 20);
        }
        ensure!(
            sha256_of(path).await? == archive.sha256,
            "the servers' copy of {} does not have the signed checksum",
            archive.name
        );
        Ok(())
    }

    /// Waits until this service is healthy, so that a failed trial is the new binary's fault, and
    /// until the cluster can do without this machine.
    async fn wait_for_permission(&self, id: u64, version: &str, binary: &Inspection) -> Result<()> {
        let (_, format) = self.proceed(id, Phase::Waiting, String::new()).await?;
        binary.check(version, format)?;
        loop {
            let (phase, detail) = match self.check_health().await {
                Ok(()) => (Phase::Restarting, String::new()),
                Err(error) => (Phase::Waiting, format!("it is not healthy: {error:#}")),
            };
            let (granted, format) = self.proceed(id, phase, detail).await?;
            binary.check(version, format)?;
            if granted == Phase::Restarting {
                return Ok(());
            }
            sleep(IDLE_INTERVAL).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::release::checksums::tests::checksums_of;
    use crate::release::keys::tests::sign;

    #[test]
    fn machine_checks_the_signature_and_the_direction_itself() {
        let accept = |version: &str, change: fn(&mut pb::UpgradeSpec)| {
            let checksums =
                checksums_of(&[&format!("kontiki-{version}-{}.tar.gz", own_platform())]);
            let (key, signature) = sign(&checksums);
            let mut spec = pb::UpgradeSpec {
                checksums,
                signature: signature.into(),
                ..Default::default()
            };
            change(&mut spec);
            accept_release(&spec, &key)
                .map_or_else(|error| error.to_string(), |(version, _)| version)
        };
        assert_eq!(accept("99.0.0", |_| {}), "99.0.0");
        assert!(accept("99.0.0", |spec| spec.signature.clear()).contains("not signed"));
        assert!(accept("99.0.0", |spec| spec.checksums.push('\n')).contains("not signed"));
        assert!(accept("0.0.1", |_| {}).contains("add --allow-downgrade"));
        assert_eq!(accept("0.0.1", |spec| spec.allow_downgrade = true), "0.0.1");
    }
}
