//! Runs the [`Updater`] in an installed server or agent.

use std::convert::Infallible;
use std::fs::File;
use std::io::Write as _;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, ensure};
use kontiki_proto::machine::upgrades_client::UpgradesClient;
use kontiki_proto::machine::{self as pb, Nothing};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::{Instant, sleep, timeout};
use tonic::transport::Channel;
use tonic::{Response, Status};

use super::installation::Installation;
use super::release::checksums::{Archive, OWN_VERSION, own_platform, sha256_of};
use super::staging;
use super::step::updater::{Action, Interrupted, Notice, Observed, Reply, Updater};
use super::trial::{self, Trial};
use crate::client::machines::{FailoverClient, TRANSFER_BURST};
use crate::host::files::{create_private_dir, remove_if_exists};
use crate::host::systemctl::systemctl;
use crate::pki::certificate::random_bytes;

/// A package manager can be too slow to respond while the machine boots.
const PACKAGE_QUERY_INTERVAL: Duration = Duration::from_secs(600);
const HEALTH_CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the value of `Description::upgrade_turn` in the turn of a server or an agent.
pub(super) fn turn_hash(section: &str, name: &str) -> bytes::Bytes {
    let hash = ring::digest::digest(
        &ring::digest::SHA256,
        format!("{section}/{name}").as_bytes(),
    );
    bytes::Bytes::copy_from_slice(hash.as_ref())
}

/// The server or the agent in which the updater runs.
pub(super) trait Service {
    /// `server` or `agent`.
    const SECTION: &'static str;

    /// Returns a client that presents this machine's certificate.
    async fn machine_client(&self) -> Result<FailoverClient>;

    /// Succeeds if this process does its job in the cluster.
    async fn check_health(&self) -> Result<()>;
}

/// Performs the updater's actions.
struct Driver<'a, S> {
    service: &'a S,
    notice: watch::Receiver<Notice>,
    /// The result of asking the package managers, which is too slow to repeat often.
    package_obstacle: Option<String>,
    /// When to ask them. `None` once they have found no obstacle.
    next_package_query: Option<Instant>,
}

/// Runs the updater of `service`.
pub(super) async fn run<S: Service>(service: &S, notice: watch::Receiver<Notice>) -> Infallible {
    let mut driver = Driver {
        service,
        notice,
        package_obstacle: None,
        next_package_query: Some(Instant::now()),
    };
    let mut updater = Updater::new(S::SECTION);
    let mut reply = Ok(Reply::Done);
    loop {
        reply = Box::pin(driver.perform(updater.step(reply))).await;
    }
}

async fn clean_up(installation: Installation) -> Result<()> {
    spawn_blocking(move || trial::clean_up(&installation)).await?
}

async fn prepare(installation: Installation, version: &str, user: &str) -> Result<()> {
    installation.check_not_packaged().await?;
    tracing::info!(version, user, "upgrading this machine");
    let dir = installation.state_dir();
    clean_up(installation).await?;
    create_private_dir(&dir)
}

async fn stage(installation: &Installation, archive: &Archive) -> Result<Reply> {
    let path = installation.state_dir().join(&archive.name);
    ensure!(
        sha256_of(&path).await? == archive.sha256,
        "the servers' copy of {} does not have the signed checksum",
        archive.name
    );
    let inspection = staging::stage(installation, &path).await?;
    remove_if_exists(&path)?;
    Ok(Reply::Staged(inspection))
}

fn is_agent_active(installation: &Installation) -> bool {
    installation.runs("agent") && systemctl(&["is-active", "kontiki-agent.service"]).is_ok()
}

fn begin(trial: &Trial, section: &str) -> Result<()> {
    trial.installation.check_replaceable(section)?;
    trial.begin()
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

impl<S: Service> Driver<'_, S> {
    async fn perform(&mut self, action: Action) -> Result<Reply> {
        let installation = || Installation::of_this_service(S::SECTION);
        match action {
            Action::Observe => return self.observe().await,
            Action::Sleep(delay) => tokio::select! {
                () = sleep(delay) => {}
                Ok(()) = self.notice.changed() => {}
            },
            Action::Warn(message) => tracing::warn!("{message}"),
            Action::CleanUp => clean_up(installation()?).await?,
            Action::ReportHealth(trial) => {
                let sequence = u64::from_be_bytes(random_bytes()?);
                trial.report_health(S::SECTION, sequence, self.check_health().await)?;
            }
            Action::StartSupervisor => spawn_blocking(trial::start_supervisor).await??,
            Action::ReportBinary(binary) => {
                self.call(async |channel| {
                    UpgradesClient::new(channel)
                        .report_binary(binary.clone())
                        .await
                })
                .await?;
            }
            Action::GetTurn => {
                let status = self
                    .call(async |channel| UpgradesClient::new(channel).get_turn(Nothing {}).await);
                return Ok(Reply::Turn(status.await?.upgrade.map(Box::new)));
            }
            Action::Report(report) => {
                let status = self.call(async |channel| {
                    UpgradesClient::new(channel)
                        .report_progress(report.clone())
                        .await
                });
                return Ok(Reply::Progress(Box::new(status.await?)));
            }
            Action::Prepare { version, user } => prepare(installation()?, &version, &user).await?,
            Action::Download(archive) => return self.download(&installation()?, &archive).await,
            Action::Stage(archive) => return stage(&installation()?, &archive).await,
            Action::CheckHealth => return Ok(Reply::Health(self.check_health().await)),
            Action::CheckAgent => {
                let installation = installation()?;
                let is_active = spawn_blocking(move || is_agent_active(&installation)).await?;
                return Ok(Reply::Agent { is_active });
            }
            Action::BeginTrial(trial) => {
                spawn_blocking(move || begin(&trial, S::SECTION)).await??
            }
        }
        Ok(Reply::Done)
    }

    async fn observe(&mut self) -> Result<Reply> {
        let installation = Installation::of_this_service(S::SECTION).ok();
        let notice = *self.notice.borrow();
        let mut trial = None;
        if let Some(installation) = &installation {
            trial = Trial::read(&installation.state_dir())?;
            // An old timeout must not fail the turn. In a trial, a query would delay health reports.
            if notice.is_own_turn && trial.is_none() && self.package_obstacle.is_some() {
                self.next_package_query = Some(Instant::now());
            }
            self.query_packages(installation).await;
        }
        Ok(Reply::Observed(Box::new(Observed {
            installation,
            trial,
            binary: self.describe_binary(),
            notice,
        })))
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

    async fn download(&self, installation: &Installation, archive: &Archive) -> Result<Reply> {
        let context = || format!("cannot download {}", archive.name);
        let dir = installation.state_dir();
        let mut options = File::options();
        let file = options
            .create(true)
            .append(true)
            .open(dir.join(&archive.name));
        let file = file.with_context(context)?;
        let burst =
            self.call(async |channel| download_burst(channel, archive, (&file, &dir)).await);
        let size = burst.await?.with_context(context)?;
        let length = file.metadata()?.len();
        Ok(Reply::Downloaded { length, size })
    }
}
