//! `kontiki upgrade apply`, `status` and `cancel`.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::time::Duration;

use crate::json::{list_at, str_at};
use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use kontiki_machinery::duration_flags::parse_secs;
use kontiki_proto::machine::turn::Phase;
use kontiki_proto::machine::upgrade::State;
use kontiki_proto::machine::upgrades_client::UpgradesClient;
use kontiki_proto::machine::{self as pb, MachineBinary, Nothing, Upgrade, UpgradeSpec};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};
use tonic::{Code, Status};

use super::record::{describe_conflict, is_active};
use super::{order, plan, preflight, upload};
use crate::cli::{OutputArgs, format_table};
use crate::client::machines::{FailoverClient, connect};
use crate::client::select::KubeArgs;
use crate::release::checksums::{Archive, Release};
use crate::release::location::Location;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The only server of a cluster can be away for a whole failed trial, and its rollback.
const MAX_OUTAGE: Duration = Duration::from_secs(900);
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
        Code::Unimplemented => Status::failed_precondition(
            "a server's version predates this command: follow `kontiki upgrade plan` once",
        ),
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

/// Returns a line about the current machine.
fn describe_turn(upgrade: &Upgrade) -> Option<String> {
    let turn = upgrade.turn.as_ref()?;
    let activity = match turn.phase() {
        Phase::Unspecified | Phase::Downloading => "downloading",
        Phase::Waiting if turn.detail.is_empty() => "verified",
        Phase::Waiting => "waiting:",
        Phase::Restarting => "restarting",
        Phase::Succeeded | Phase::Failed => return None,
    };
    let number = upgrade.upgraded + 1;
    let total = upgrade.upgraded + upgrade.remaining;
    let pb::Turn {
        role, name, detail, ..
    } = turn;
    Some(
        format!("[{number}/{total}] {role} {name}: {activity} {detail}")
            .trim_end()
            .into(),
    )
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

impl ApplyArgs {
    /// Checks the cluster and its machines for a new upgrade.
    async fn check(
        &self,
        client: &mut FailoverClient,
        machines: &mut [MachineBinary],
        (spec, release): (&UpgradeSpec, &Release),
    ) -> Result<()> {
        let cluster = client
            .call(async |mut server| server.list(Nothing {}).await)
            .await?;
        plan::check_members(&cluster, &release.version.to_string(), &plan::INSTALLED)?;
        let members = plan::upgrade_order(&cluster);
        let nodes = ready_nodes(&self.kube).await?;
        // A machine that was rolled back by hand has left the report of its later version.
        for machine in machines.iter_mut() {
            let member = members.iter().find(|(name, _)| *name == machine.name);
            machine.binary.take_if(|binary| {
                if machine.role == "agent" {
                    let version = nodes.get(&machine.name);
                    version.is_some_and(|version| *version != binary.version)
                } else {
                    member.is_none_or(|(_, member)| member.version != binary.version)
                }
            });
        }
        preflight::check(machines, &nodes.into_keys().collect(), spec, release)?;
        let is_skipped = |m: &&MachineBinary| m.role == "server" && self.skip.contains(&m.name);
        if let Some(server) = machines.iter().find(is_skipped) {
            self.output.progress(format_args!(
                "warning: no node may stay newer than a server, so upgrade {} soon",
                server.name
            ));
        }
        if let Some(warning) = plan::outage_warning(members.len()) {
            self.output.progress(warning);
        }
        Ok(())
    }

    /// Returns the archives that the outdated machines need, with their local paths.
    async fn fetch_archives(
        &self,
        location: &Location,
        machines: &[MachineBinary],
        (spec, release): (&UpgradeSpec, &Release),
    ) -> Result<Vec<(Archive, PathBuf)>> {
        let outdated = order::outdated(machines, release, &spec.skip);
        let binaries = outdated
            .iter()
            .filter_map(|machine| machine.binary.as_ref());
        let mut archives = Vec::new();
        for platform in BTreeSet::from_iter(binaries.map(|binary| &binary.platform)) {
            let archive = release.archive_for(platform)?;
            self.output
                .progress(format_args!("reading {}", archive.name));
            archives.push((archive.clone(), location.archive(archive).await?));
        }
        Ok(archives)
    }

    /// Starts the upgrade, or finds that it is running. Returns its ID.
    async fn start(&self, client: &mut FailoverClient, urls: &[String]) -> Result<u64> {
        ensure!(self.timeout > 0, "--timeout must be at least 1s");
        let location = Location::new(&self.location)?;
        let (checksums, signature) = location.signed_checksums().await?;
        let release = Release::parse(&checksums)?;
        let spec = UpgradeSpec {
            checksums,
            signature: signature.into(),
            allow_downgrade: self.allow_downgrade,
            skip: self.skip.clone(),
            timeout_seconds: self.timeout,
            min_ready_seconds: self.min_ready,
        };
        let mut status = get_upgrade(client, true).await?;
        match status.upgrade.filter(is_active) {
            Some(active) if active.spec.as_ref() != Some(&spec) => {
                bail!("{}", describe_conflict(&active))
            }
            Some(active) => {
                let Upgrade { version, user, .. } = &active;
                self.output.progress(format_args!(
                    "continuing the upgrade to {version} that {user} started"
                ));
                if active.state() == State::Running {
                    return Ok(active.id);
                }
            }
            None => {}
        }
        self.check(client, &mut status.machines, (&spec, &release))
            .await?;
        let archives = self
            .fetch_archives(&location, &status.machines, (&spec, &release))
            .await?;
        let create = async |channel| {
            UpgradesClient::new(channel)
                .create_upgrade(spec.clone())
                .await
        };
        let id = client.call_channel(create).await?.id;
        for (archive, path) in &archives {
            self.output
                .progress(format_args!("uploading {} to the servers", archive.name));
            upload::upload(client, urls, archive, path).await.context(
                "no machine was changed: repeat the command, or run `kontiki upgrade cancel`",
            )?;
        }
        let start = async |channel| {
            UpgradesClient::new(channel)
                .start_upgrade(pb::UpgradeId { id })
                .await
        };
        client.call_channel(start).await?;
        Ok(id)
    }

    /// Prints the progress until the upgrade is over.
    async fn follow(&self, mut client: FailoverClient, id: u64) -> Result<Upgrade> {
        let mut connected_at = Instant::now();
        let mut last_line = None;
        let mut last_response = Instant::now();
        loop {
            let poll = async {
                let mut status = get_upgrade(&mut client, false).await;
                if status.is_err() && connected_at.elapsed() > RECONNECT_INTERVAL {
                    connected_at = Instant::now();
                    client = connect(&self.kube).await?.0;
                    status = get_upgrade(&mut client, false).await;
                }
                anyhow::Ok(status?.upgrade.filter(|upgrade| upgrade.id == id))
            };
            let line = match poll.await {
                Ok(upgrade) => {
                    let upgrade = upgrade.context("another upgrade has replaced this one")?;
                    if !is_active(&upgrade) {
                        return Ok(upgrade);
                    }
                    last_response = Instant::now();
                    describe_turn(&upgrade)
                }
                Err(error) if last_response.elapsed() > MAX_OUTAGE => {
                    return Err(error.context(
                        "cannot follow the upgrade, which continues on the servers; see `kontiki \
                         upgrade status`",
                    ));
                }
                Err(_) => Some("waiting for a server to respond".into()),
            };
            if let Some(line) = line.filter(|line| last_line.as_ref() != Some(line)) {
                self.output.progress(&line);
                last_line = Some(line);
            }
            sleep(POLL_INTERVAL).await;
        }
    }
}

pub async fn apply(args: &ApplyArgs) -> Result<()> {
    let (mut client, urls) = connect(&args.kube).await?;
    let id = Box::pin(args.start(&mut client, &urls)).await?;
    let upgrade = Box::pin(args.follow(client, id)).await?;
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
