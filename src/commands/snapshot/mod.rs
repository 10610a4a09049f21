//! `kontiki snapshot`: saves, inspects, restores and imports snapshots of the store.
//!
//! - `args`: the subcommands and their flags.
//! - `output`: the output formats of `status`.

pub(crate) mod args;
pub(crate) mod output;

use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_base::Revision;
use kontiki_base::env::Env;
use kontiki_cluster::backup::progress::ProgressDisplay;
use kontiki_cluster::backup::restore::{DataDir, bump_to_clock, fetch_snapshot, last_revision};
use kontiki_cluster::backup::save::save_once;
use kontiki_cluster::host::paths::STORE_DIR;
use kontiki_cluster::lifecycle::records::CLUSTER_KEY_KEY;
use kontiki_control::plural::counted;
use kontiki_proto::env::{SystemEnv, terminated};
use kontiki_store::raft::node::InitialMember;
use kontiki_store::snapshot::SnapshotError;
use kontiki_store::snapshot::fetch::{Quorum, StopSignal};
use kontiki_store::snapshot::file::{self, SnapshotFile};
use kontiki_store::snapshot::location::{LocalSnapshot, SnapshotLocation};
use kontiki_store::snapshot::restore::{self, RestorePlan, RestoreSummary};

use self::args::{
    ImportArgs, NewMemberArgs, RestoreArgs, SaveArgs, SnapshotArgs, SnapshotCommand, StatusArgs,
};
use super::start_command::StartCommand;

pub(crate) async fn run(args: SnapshotArgs) -> Result<()> {
    match args.command {
        // Saving handles termination itself, because it must remove its partial file or upload.
        SnapshotCommand::Save(args) => Box::pin(save(args, pin!(terminated()))).await,
        SnapshotCommand::Status(args) => until_terminated(Box::pin(status(&args))).await,
        SnapshotCommand::Restore(args) => until_terminated(Box::pin(restore(args))).await,
        SnapshotCommand::Import(args) => Box::pin(import(args)).await,
    }
}

/// Runs `work` until it finishes or the process is terminated. Dropping it removes any partial
/// files.
async fn until_terminated<T>(work: impl Future<Output = Result<T>>) -> Result<T> {
    tokio::select! {
        result = work => result,
        () = terminated() => Err(SnapshotError::Stopped.into()),
    }
}

async fn save(args: SaveArgs, stop: StopSignal<'_>) -> Result<()> {
    let remote = args.remote.open()?;
    let destination = args.s3.location(&args.to)?;
    let env = SystemEnv::new();
    match args.every {
        Some(every) => {
            kontiki_cluster::backup::schedule::run(
                &remote,
                &destination,
                every,
                args.keep,
                &env,
                stop,
            )
            .await
        }
        None if destination.is_dir() => {
            bail!("{destination} is a directory: specify a file in it, or use --every")
        }
        None => {
            let quorum = if args.allow_stale {
                eprintln!(
                    "warning: a member without a quorum answers only after it has waited for one, \
                     and its snapshot can lack acknowledged writes"
                );
                Quorum::Optional
            } else {
                Quorum::Required
            };
            let saved = save_once(&remote, quorum, &destination, &env, stop).await;
            let saved = saved.map_err(suggest_stale_snapshot)?;
            println!("{saved}");
            Ok(())
        }
    }
}

fn suggest_stale_snapshot(error: SnapshotError) -> anyhow::Error {
    match error {
        SnapshotError::Unavailable {
            lacks_quorum: true, ..
        } => anyhow::anyhow!(
            "{error}. If the quorum is lost for good, `kontiki snapshot save --allow-stale` saves \
             what a member has"
        ),
        error => error.into(),
    }
}

async fn status(args: &StatusArgs) -> Result<()> {
    let bar = ProgressDisplay::new();
    let temp_dir = tempfile::tempdir().context("cannot create a temporary directory")?;
    let copy = args
        .s3
        .location(&args.file)?
        .fetch_local(temp_dir.path().join("snapshot.db"), &|progress| {
            bar.update(progress)
        })
        .await?;
    let file = SnapshotFile::open(copy.path())?;
    if !args.skip_hash_check {
        file.verify_hash(&|progress| bar.update(progress))?;
    }
    let status = file::status(&file, &|progress| bar.update(progress))?;
    drop(bar);
    println!("{}", output::format_status(&status, args.output));
    Ok(())
}

/// Returns the members of the new cluster: those in `--initial-cluster`, or else only this member.
fn initial_cluster(args: &NewMemberArgs) -> Result<Vec<InitialMember>> {
    let mut members: Vec<InitialMember> = Vec::new();
    for item in &args.initial_cluster {
        let (name, url) = item.split_once('=').with_context(|| {
            format!("invalid --initial-cluster entry {item:?}: expected NAME=URL")
        })?;
        match members.iter_mut().find(|member| member.name == name) {
            Some(member) => member.peer_urls.push(url.to_owned()),
            None => members.push(InitialMember {
                name: name.into(),
                peer_urls: vec![url.into()],
                client_urls: Vec::new(),
            }),
        }
    }
    if members.is_empty() {
        let peer_urls = args.initial_advertise_peer_urls.clone();
        members.push(InitialMember {
            name: args.name.clone(),
            peer_urls,
            client_urls: Vec::new(),
        });
    }
    Ok(members)
}

/// Returns the plan without its bump, which depends on the snapshot.
fn restore_plan(args: &NewMemberArgs, skip_hash_check: bool) -> Result<RestorePlan> {
    let initial_cluster = initial_cluster(args)?;
    // Members are restored one by one, so they cannot each read the clock.
    ensure!(
        initial_cluster.len() == 1 || args.revision.is_some() || args.bump_revision.is_some(),
        "all members must start at the same revision, which no earlier restore has used: add \
         `--revision {}` on each of them",
        SystemEnv::new().now_wall().0.saturating_mul(1_000)
    );
    Ok(RestorePlan {
        dir: args.data_dir.join(STORE_DIR),
        name: args.name.clone(),
        initial_cluster,
        cluster_token: args.initial_cluster_token.clone(),
        bump_revision: 0,
        mark_compacted: args.mark_compacted.unwrap_or(args.bump_revision != Some(0)),
        skip_hash_check,
        stopped: termination_flag(),
    })
}

/// Returns the amount by which to raise the revision of `file`. `highest` is the highest revision of
/// the backups that it was built from.
fn choose_bump(args: &NewMemberArgs, file: &SnapshotFile, highest: Revision) -> Result<u64> {
    if let Some(bump) = args.bump_revision {
        return Ok(bump);
    }
    let last = last_revision(file)?;
    let Some(wanted) = args.revision else {
        return Ok(bump_to_clock(last, highest, SystemEnv::new().now_wall()));
    };
    let used = last.max(highest);
    ensure!(
        wanted > used.get().unsigned_abs(),
        "--revision {wanted} would reuse revisions, because the cluster has reached {used}: give \
         all members the same output of `date +%s%6N`"
    );
    Ok(wanted - last.get().unsigned_abs())
}

/// Returns a flag that is set when the process is terminated. A restore does not yield, so it polls
/// the flag.
fn termination_flag() -> Arc<AtomicBool> {
    let stopped = Arc::new(AtomicBool::new(false));
    let flag = Arc::clone(&stopped);
    tokio::spawn(async move {
        terminated().await;
        flag.store(true, Ordering::Relaxed);
    });
    stopped
}

async fn restore(args: RestoreArgs) -> Result<()> {
    let plan = restore_plan(&args.member, args.skip_hash_check)?;
    let snapshot = args.s3.location(&args.file)?;
    let dir = DataDir::new(&args.member.data_dir, &plan)?;
    let bar = ProgressDisplay::new();
    let fetched = fetch_snapshot(&snapshot, args.at, dir.download_path(), &bar).await?;
    let highest = fetched.highest_revision;
    let restored = restore_file(fetched.file.path(), highest, plan, &args.member, &bar).await?;
    if restored.revision < fetched.highest_revision {
        eprintln!(
            "warning: the backups reach revision {0}, so those of the restored cluster would count \
             as older: give it another --backup-to, or restore again without --bump-revision",
            fetched.highest_revision
        );
    }
    Ok(())
}

async fn restore_file(
    file: &Path,
    highest: Revision,
    mut plan: RestorePlan,
    member: &NewMemberArgs,
    bar: &ProgressDisplay,
) -> Result<RestoreSummary> {
    let members = plan.initial_cluster.clone();
    let random = SystemEnv::new().random_u64();
    let file = SnapshotFile::open(file)?;
    plan.bump_revision = match choose_bump(member, &file, highest) {
        Ok(bump) => bump,
        Err(error) if plan.skip_hash_check => return Err(error),
        // A hash mismatch explains why the file cannot be read.
        Err(error) => return Err(file.verify_hash(&|_| ()).map_or_else(Into::into, |_| error)),
    };
    // The restore itself reports a file that cannot be read.
    if let Ok(Some(_)) = file::latest_value(&file, CLUSTER_KEY_KEY.as_bytes()) {
        bar.println(
            "note: the secrets in this snapshot stay encrypted. To bring its cluster back, use \
             `kontiki server install --restore` with the recovery key",
        );
    }
    let restored = restore::restore(file, plan, random, &|progress| bar.update(progress)).await?;
    bar.clear();
    print_restored(&restored, member, &members);
    Ok(restored)
}

fn print_restored(restored: &RestoreSummary, member: &NewMemberArgs, members: &[InitialMember]) {
    let RestoreSummary {
        snapshot_revision: original,
        revision,
        compact,
        keys,
        changes,
        leases,
        users,
        auth_enabled,
    } = restored;
    println!(
        "restored {} ({}, {}) into {}",
        counted(*keys, "key"),
        counted(*changes, "change"),
        counted(*leases, "lease"),
        member.data_dir.display()
    );
    if revision == original {
        println!("the revision is {revision}, as in the snapshot");
    } else {
        println!(
            "raised the revision from {original} to {revision}; history before {compact} is \
             marked as compacted"
        );
    }
    if *users > 0 {
        println!(
            "restored {} with passwords and roles; authentication is {}, as in the snapshot",
            counted(*users, "user"),
            if *auth_enabled { "enabled" } else { "disabled" }
        );
    }
    let cluster: Vec<String> = members
        .iter()
        .flat_map(|m| {
            m.peer_urls
                .iter()
                .map(move |url| format!("{}={url}", m.name))
        })
        .collect();
    if members.len() > 1 {
        println!(
            "restore the other members from the same file, each with its own --name and \
             --data-dir; then start all of them:"
        );
    } else {
        println!("start the member with:");
    }
    let own_peer_urls = members
        .iter()
        .find(|m| m.name == member.name)
        .map(|m| m.peer_urls.as_slice())
        .unwrap_or_default();
    let data_dir = Some(member.data_dir.as_path());
    let token = Some(member.initial_cluster_token.as_str());
    print!(
        "{}",
        StartCommand {
            name: &member.name,
            data_dir,
            peer_urls: own_peer_urls,
            initial_cluster: cluster,
            joins_existing: false,
            token
        }
        .render()
    );
}

async fn import(args: ImportArgs) -> Result<()> {
    let plan = restore_plan(&args.member, false)?;
    let dir = DataDir::new(&args.member.data_dir, &plan)?;
    let remote = args.credentials.open(&args.from_etcd)?;
    let file = LocalSnapshot::temporary(dir.download_path())?;
    save_once(
        &remote,
        Quorum::Required,
        &SnapshotLocation::Local(file.path().to_owned()),
        &SystemEnv::new(),
        pin!(terminated()),
    )
    .await
    .map_err(suggest_stale_snapshot)?;
    let bar = ProgressDisplay::new();
    until_terminated(restore_file(
        file.path(),
        Revision::ZERO,
        plan,
        &args.member,
        &bar,
    ))
    .await?;
    println!("Stop the old store first, and then point its clients at the new one.");
    Ok(())
}
