//! `kontiki upgrade apply`, `status` and `cancel`.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use clap::Args;
use kontiki_machinery::duration_flags::parse_secs;
use kontiki_proto::machine::turn::Phase;
use kontiki_proto::machine::upgrade::State;
use kontiki_proto::machine::upgrades_client::UpgradesClient;
use kontiki_proto::machine::{self as pb, Nothing, Upgrade, UpgradeSpec};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::release::location::Location;
use super::step::apply::{Action, Apply, Reply, describe_turn};
use super::step::server::is_active;
use super::{upload, versions};
use crate::client::machines::{FailoverClient, connect};
use crate::client::select::KubeArgs;
use kontiki_cli::{OutputArgs, format_table};
use kontiki_client::json::{list_at, str_at};

/// How often a client whose requests fail gets new credentials and addresses.
const RECONNECT_INTERVAL: Duration = Duration::from_secs(60);

/// Arguments of `kontiki upgrade apply`.
#[derive(Debug, Args)]
pub struct ApplyArgs {
    /// Directory or URL of the release, with SHA256SUMS, its signature and the archives
    #[arg(value_name = "LOCATION")]
    location: String,

    /// Allow a release that is older than the version of a machine
    #[arg(long)]
    allow_downgrade: bool,

    /// Machines to leave as they are
    #[arg(long, value_name = "LIST", value_delimiter = ',')]
    skip: Vec<String>,

    /// Time after which a restarted machine that is not healthy is rolled back
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_secs::<u32>)]
    timeout: u32,

    /// Time for which a restarted machine must stay healthy before the next one starts
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = parse_secs::<u32>)]
    min_ready: u32,

    #[command(flatten)]
    kube: KubeArgs,

    #[command(flatten)]
    output: OutputArgs,
}

async fn get_upgrade(
    client: &mut FailoverClient,
    with_machines: bool,
) -> Result<pb::UpgradeStatus> {
    let explain = |status: Status| match status.code() {
        Code::Unimplemented => {
            Status::failed_precondition(versions::predates_oldest_peer("a server").to_string())
        }
        _ => status,
    };
    let request = pb::GetUpgradeRequest { with_machines };
    client
        .call_channel(async |channel| {
            UpgradesClient::new(channel)
                .get_upgrade(request)
                .await
                .map_err(explain)
        })
        .await
}

/// Returns the version of Kontiki that each ready node runs, which is empty for a kubelet.
async fn ready_nodes(kube: &KubeArgs) -> Result<BTreeMap<String, String>> {
    let nodes = kube
        .connect()?
        .get("/api/v1/nodes")
        .await
        .context("cannot list the nodes")?;
    let is_ready = |node: &&Value| {
        let conditions = list_at(node, &["status", "conditions"]);
        let is_true = |kind| {
            conditions
                .iter()
                .any(|c| c["type"] == kind && c["status"] == "True")
        };
        is_true("Ready") && !is_true(kontiki_control::suspicion::CONDITION)
    };
    let nodes = list_at(&nodes, &["items"]).iter().filter(is_ready);
    let with_version = |node| {
        let kubelet_version = str_at(node, &["status", "nodeInfo", "kubeletVersion"]);
        let (_, version) = kubelet_version.split_once("+kontiki-").unwrap_or_default();
        (str_at(node, &["metadata", "name"]).into(), version.into())
    };
    Ok(nodes.map(with_version).collect())
}

fn state_name(upgrade: &Upgrade) -> String {
    upgrade.state().as_str_name().to_lowercase()
}

fn upgrade_json(upgrade: &Upgrade) -> Value {
    json!({
        "version": upgrade.version,
        "user": upgrade.user,
        "state": state_name(upgrade),
        "error": (!upgrade.error.is_empty()).then_some(&upgrade.error),
        "machine": upgrade.turn.as_ref().map(|turn| &turn.name),
        "upgraded": upgrade.upgraded,
        "remaining": upgrade.remaining,
    })
}

/// Performs the actions of `kontiki upgrade apply`.
struct Driver<'a> {
    args: &'a ApplyArgs,
    location: Location,
    client: FailoverClient,
    connected_at: Instant,
    /// The advertised URLs of the servers.
    urls: Vec<String>,
    /// The local paths of the fetched archives, by name.
    paths: BTreeMap<String, PathBuf>,
}

impl Driver<'_> {
    async fn perform(&mut self, action: Action) -> Result<Reply> {
        let client = &mut self.client;
        match action {
            Action::GetStatus => {
                return Ok(Reply::Status(Box::new(get_upgrade(client, true).await?)));
            }
            Action::ListCluster => {
                let list = client.call(async |mut server| server.list(Nothing {}).await);
                let cluster = list.await?;
                let nodes = ready_nodes(&self.args.kube).await?;
                return Ok(Reply::Cluster { cluster, nodes });
            }
            Action::Print(line) => self.args.output.progress(line),
            Action::Fetch(archive) => {
                let path = self.location.archive(&archive).await?;
                self.paths.insert(archive.name, path);
            }
            Action::Create(spec) => {
                let create = async |channel| {
                    UpgradesClient::new(channel)
                        .create_upgrade(spec.clone())
                        .await
                };
                return Ok(Reply::Created(client.call_channel(create).await?.id));
            }
            Action::Upload(archive) => {
                let path = self
                    .paths
                    .get(&archive.name)
                    .context("the archive was not fetched")?;
                upload::upload(client, &self.urls, &archive, path).await.context(
                    "no machine was changed: repeat the command, or run `kontiki upgrade cancel`",
                )?;
            }
            Action::Start(id) => {
                let start = async |channel| {
                    UpgradesClient::new(channel)
                        .start_upgrade(pb::UpgradeId { id })
                        .await
                };
                client.call_channel(start).await?;
            }
            Action::Poll => {
                let mut status = get_upgrade(client, false).await;
                if status.is_err() && self.connected_at.elapsed() > RECONNECT_INTERVAL {
                    self.connected_at = Instant::now();
                    *client = connect(&self.args.kube).await?.0;
                    status = get_upgrade(client, false).await;
                }
                return Ok(Reply::Polled(status?.upgrade.map(Box::new)));
            }
            Action::Sleep(delay) => sleep(delay).await,
        }
        Ok(Reply::Done)
    }
}

/// Starts the upgrade, or finds that it is running, and returns it once it is over.
async fn run_upgrade(args: &ApplyArgs) -> Result<Upgrade> {
    ensure!(args.timeout > 0, "--timeout must be at least 1s");
    let (client, urls) = connect(&args.kube).await?;
    let location = Location::new(&args.location)?;
    let (checksums, signature) = location.signed_checksums().await?;
    let mut apply = Apply::new(UpgradeSpec {
        checksums,
        signature: signature.into(),
        allow_downgrade: args.allow_downgrade,
        skip: args.skip.clone(),
        timeout_seconds: args.timeout,
        min_ready_seconds: args.min_ready,
    })?;
    let started = Instant::now();
    let mut driver = Driver {
        args,
        location,
        client,
        connected_at: started,
        urls,
        paths: BTreeMap::new(),
    };
    let mut reply = Ok(Reply::Done);
    loop {
        match apply.step(reply, started.elapsed())? {
            ControlFlow::Continue(action) => reply = Box::pin(driver.perform(action)).await,
            ControlFlow::Break(upgrade) => return Ok(upgrade),
        }
    }
}

pub async fn apply(args: &ApplyArgs) -> Result<()> {
    let upgrade = Box::pin(run_upgrade(args)).await?;
    args.output.finish(&upgrade_json(&upgrade))?;
    let Upgrade {
        version,
        error,
        upgraded,
        ..
    } = &upgrade;
    ensure!(
        upgrade.state() == State::Complete,
        "the upgrade to {version} has stopped, because {error}.\n{upgraded} of {} machines were \
         upgraded. To continue, remove the cause and repeat the command",
        upgraded + upgrade.remaining
    );
    args.output.progress(match args.skip.as_slice() {
        [] if *upgraded == 0 => format!("all machines run {version} already; nothing was changed"),
        [] => format!("all machines run {version}"),
        skipped => format!("all machines except {} run {version}", skipped.join(", ")),
    });
    Ok(())
}

/// Prints the latest upgrade, and the binary of each machine.
pub async fn status(kube: &KubeArgs, output: OutputArgs) -> Result<()> {
    let status = get_upgrade(&mut connect(kube).await?.0, true).await?;
    let machines = status.machines.iter().map(|machine| {
        let binary = machine.binary.as_ref();
        json!({
            "name": machine.name,
            "role": machine.role,
            "version": binary.map(|binary| &binary.version),
            "platform": binary.map(|binary| &binary.platform),
            "obstacle": binary.map_or(Some("it has not reported its binary"), |binary| {
                Some(binary.obstacle.as_str()).filter(|obstacle| !obstacle.is_empty())
            }),
        })
    });
    let machines = Vec::from_iter(machines);
    let report =
        json!({ "upgrade": status.upgrade.as_ref().map(upgrade_json), "machines": machines });
    output.print(&report, || {
        let columns = ["name", "role", "version", "platform", "obstacle"];
        let rows = machines
            .iter()
            .map(|machine| columns.map(|key| str_at(machine, &[key]).to_owned()));
        let table = format_table(columns.map(str::to_uppercase), rows);
        let Some(upgrade) = &status.upgrade else {
            return table;
        };
        let Upgrade {
            version,
            user,
            error,
            ..
        } = upgrade;
        let detail = match upgrade.state() {
            State::Stopped => format!(", because {error}"),
            State::Running => describe_turn(upgrade)
                .map(|line| format!(": {line}"))
                .unwrap_or_default(),
            State::Uploading => ": if that command has ended, repeat it or run `kontiki upgrade \
                                 cancel`"
                .into(),
            _ => String::new(),
        };
        let state = state_name(upgrade);
        format!("{table}\n\nThe upgrade to {version} that {user} started is {state}{detail}")
    })
}

/// Stops the active upgrade.
pub async fn cancel(kube: &KubeArgs, output: OutputArgs) -> Result<()> {
    let (mut client, _) = connect(kube).await?;
    let active = get_upgrade(&mut client, false)
        .await?
        .upgrade
        .filter(is_active);
    let id = active.context("no upgrade is in progress")?.id;
    let cancel = async |channel| {
        UpgradesClient::new(channel)
            .cancel_upgrade(pb::UpgradeId { id })
            .await
    };
    let upgrade = client.call_channel(cancel).await?;
    output.print(&upgrade_json(&upgrade), || {
        let restarting = upgrade
            .turn
            .iter()
            .find(|turn| turn.phase() == Phase::Restarting);
        let note = restarting.map(|turn| {
            format!(
                ". {} is restarting, and finishes or rolls back by itself",
                turn.name
            )
        });
        let state = state_name(&upgrade);
        format!(
            "the upgrade to {} is {state}{}",
            upgrade.version,
            note.unwrap_or_default()
        )
    })
}
