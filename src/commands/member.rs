//! `kontiki member`: lists and changes the store's Raft members, like `etcdctl member`. This is a
//! thin client: the members do all validation.

use anyhow::{Context as _, Result, bail};
use clap::{Args, Subcommand};
use kontiki_cli::{OutputArgs, format_table};
use kontiki_cluster::client::etcd::RemoteArgs;
use kontiki_cluster::client::members::MemberClient;
use kontiki_proto::etcd::etcdserverpb as pb;
use serde_json::{Value, json};

use super::start_command::StartCommand;

/// Arguments of `kontiki member`.
#[derive(Debug, Args)]
#[command(mut_arg("output", |arg| arg.global(true)))]
pub(crate) struct MemberCommand {
    #[command(flatten)]
    remote: RemoteArgs,

    #[command(flatten)]
    output: OutputArgs,

    /// The subcommand to run.
    #[command(subcommand)]
    action: Action,
}

#[derive(Debug, Subcommand)]
enum Action {
    /// List all members
    List,
    /// Add a member, and print the command that starts it
    ///
    /// Prefer --learner: a learner replicates all data but does not vote, so it does not affect the
    /// quorum while it catches up. Promote it afterwards.
    Add {
        /// Name of the new member
        name: String,
        /// Comma-separated URLs at which the other members reach the new member
        #[arg(long, value_name = "URLS", value_delimiter = ',', required = true)]
        peer_urls: Vec<String>,
        /// Add the member as a learner, which does not vote until it is promoted
        #[arg(long)]
        learner: bool,
    },
    /// Remove a member. The removed member stops automatically
    Remove {
        /// Member ID (hexadecimal) or name
        member: String,
    },
    /// Promote a learner that has caught up to a voter
    Promote {
        /// Member ID (hexadecimal) or name
        member: String,
    },
    /// Change the peer URLs of a member
    Update {
        /// Member ID (hexadecimal) or name
        member: String,
        /// Comma-separated new URLs at which the other members reach this member
        #[arg(long, value_name = "URLS", value_delimiter = ',', required = true)]
        peer_urls: Vec<String>,
    },
}

pub(crate) async fn run(args: &MemberCommand) -> Result<()> {
    let mut cluster = MemberClient::connect(&args.remote.open()?).await?;
    let members = match &args.action {
        Action::List => cluster.list().await?,
        Action::Add {
            name,
            peer_urls,
            learner,
        } => {
            let added = cluster.add(peer_urls, *learner).await?;
            let Some(member) = added.member else {
                bail!("the response does not include the added member")
            };
            let cluster_id = added.header.map_or(0, |header| header.cluster_id);
            let token = kontiki_store::raft::default_token_for(cluster_id);
            return args.output.print(&member_json(&member), || {
                added_message(name, &member, &added.members, token)
            });
        }
        Action::Remove { member } => {
            let target = find_member(&cluster.list().await?, member)?;
            let members = cluster.remove(target.id).await?;
            args.output.progress(format!(
                "removed member {:x} ({}); it will stop automatically",
                target.id,
                display_name(&target),
            ));
            members
        }
        Action::Promote { member } => {
            let target = find_member(&cluster.list().await?, member)?;
            let members = cluster.promote(target.id).await?;
            args.output.progress(format!(
                "promoted member {:x} ({}) to a voter",
                target.id,
                display_name(&target),
            ));
            members
        }
        Action::Update { member, peer_urls } => {
            let target = find_member(&cluster.list().await?, member)?;
            cluster.update(target.id, peer_urls).await?
        }
    };
    let report = Value::from_iter(members.iter().map(member_json));
    args.output.print(&report, || member_table(&members))
}

/// The ID is hexadecimal, as the subcommands take it. JSON parsers would round it as a number.
fn member_json(member: &pb::Member) -> Value {
    json!({
        "id": format!("{:x}", member.id),
        "name": member.name,
        "peerURLs": member.peer_ur_ls,
        "clientURLs": member.client_ur_ls,
        "isLearner": member.is_learner,
    })
}

/// Finds a member by its name or its hexadecimal ID.
fn find_member(members: &[pb::Member], id_or_name: &str) -> Result<pb::Member> {
    let id = u64::from_str_radix(id_or_name.trim_start_matches("0x"), 16).ok();
    let found = members
        .iter()
        .find(|m| m.name == id_or_name)
        .or_else(|| members.iter().find(|m| Some(m.id) == id));
    let available = || {
        members
            .iter()
            .map(|m| format!("{:x} ({})", m.id, display_name(m)))
            .collect::<Vec<_>>()
            .join(", ")
    };
    found.cloned().with_context(|| {
        format!(
            "member {id_or_name:?} not found; the members are {}",
            available()
        )
    })
}

fn display_name(member: &pb::Member) -> &str {
    if member.name.is_empty() {
        "not started"
    } else {
        &member.name
    }
}

fn member_table(members: &[pb::Member]) -> String {
    let header = ["ID", "STATUS", "NAME", "PEERS", "CLIENTS", "VOTE"];
    let row = |m: &pb::Member| {
        let status = if m.name.is_empty() {
            "unstarted"
        } else {
            "started"
        };
        [
            format!("{:x}", m.id),
            status.into(),
            m.name.clone(),
            m.peer_ur_ls.join(","),
            m.client_ur_ls.join(","),
            if m.is_learner { "learner" } else { "yes" }.into(),
        ]
    };
    format_table(header, members.iter().map(row))
}

/// Returns the output of `member add`, which includes the command that starts the new member.
fn added_message(
    name: &str,
    member: &pb::Member,
    members: &[pb::Member],
    token: Option<&str>,
) -> String {
    let row = |m: &pb::Member| {
        let name = if m.id == member.id { name } else { &m.name };
        m.peer_ur_ls
            .iter()
            .map(|url| format!("{name}={url}"))
            .collect::<Vec<_>>()
    };
    let cluster = members.iter().flat_map(row).collect();
    let start_command = StartCommand {
        name,
        data_dir: None,
        peer_urls: &member.peer_ur_ls,
        initial_cluster: cluster,
        joins_existing: true,
        token,
    };
    let vote = if member.is_learner {
        " as a learner"
    } else {
        ""
    };
    format!(
        "added member {:x}{vote}; start it with an empty data directory:\n\n{}",
        member.id,
        start_command.render()
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn test_member(id: u64, name: &str, learner: bool) -> pb::Member {
        pb::Member {
            id,
            name: name.into(),
            peer_ur_ls: vec![format!("http://h:{id}")],
            client_ur_ls: vec![],
            is_learner: learner,
        }
    }

    #[test]
    fn members_are_found_by_id_and_by_name() {
        let members = [test_member(0xab, "a", false), test_member(0xcd, "", true)];
        assert_eq!(find_member(&members, "a").unwrap().id, 0xab);
        assert_eq!(find_member(&members, "0xcd").unwrap().id, 0xcd);
        assert!(
            find_member(&members, "x")
                .unwrap_err()
                .to_string()
                .contains("ab (a), cd (not started)")
        );
        let output = member_table(&members);
        assert_eq!(
            output.lines().nth(2),
            Some("cd   unstarted          http://h:205             learner"),
            "{output}"
        );
    }

    #[test]
    fn added_message_includes_start_command() {
        let new = test_member(2, "", true);
        let message = added_message("b", &new, &[test_member(1, "a", false), new.clone()], None);
        assert!(
            message.contains("added member 2 as a learner")
                && message.contains("--initial-cluster=a=http://h:1,b=http://h:2\n"),
            "{message}"
        );
    }
}
