//! `kontiki machine`: lists and removes the machines of an installed cluster.

use anyhow::{Context as _, Result};
use clap::Subcommand;
use kontiki_client::kube::{Method, StatusError};
use kontiki_cluster::cli::{OutputArgs, format_table};
use kontiki_cluster::client::machines::{connect, list_machines};
use kontiki_cluster::client::select::KubeArgs;
use kontiki_cluster::pki::certificate::format_time;
use kontiki_cluster::pki::token::Role;
use kontiki_proto::machine as pb;
use serde_json::{Value, json};

/// Subcommands of `kontiki machine`.
#[derive(Debug, Subcommand)]
pub(crate) enum MachineCommand {
    /// List the cluster's servers, witnesses, nodes and logins
    List {
        #[command(flatten)]
        kube: KubeArgs,
        #[command(flatten)]
        output: OutputArgs,
    },
    /// Remove a server, node or login from the cluster
    ///
    /// A removed server stops. A removed node's Node object is deleted. Its certificates are
    /// refused from now on, and its open connections are closed.
    Remove {
        /// Name of the machine or login, as shown by `kontiki machine list`
        name: String,
        #[command(flatten)]
        kube: KubeArgs,
    },
}

fn machine_row(machine: pb::Machine) -> [String; 6] {
    let state = match &machine.member {
        None => format!("certificate expires {}", format_time(machine.expires)),
        Some(member) if !member.answers => "unreachable".into(),
        Some(member) if member.leads => "leader".into(),
        Some(member) if member.votes => "voter".into(),
        Some(_) => "learner (catching up)".into(),
    };
    [
        machine.name,
        machine.role,
        machine.address,
        machine.member.unwrap_or_default().version,
        state,
        machine.groups.join(","),
    ]
}

fn machine_json(machine: &pb::Machine) -> Value {
    let member = machine.member.as_ref().map(|member| {
        json!({
            "version": member.version,
            "isReachable": member.answers,
            "isLeader": member.leads,
            "isLearner": !member.votes,
        })
    });
    json!({
        "name": machine.name,
        "role": machine.role,
        "address": machine.address,
        "groups": machine.groups,
        "tokenId": (!machine.token_id.is_empty()).then_some(&machine.token_id),
        "certificateExpires": member.is_none().then_some(machine.expires),
        "member": member,
    })
}

impl MachineCommand {
    pub(crate) async fn run(self) -> Result<()> {
        match self {
            Self::List { kube, output } => {
                let machines = list_machines(&kube).await?.machines;
                let report = Value::from_iter(machines.iter().map(machine_json));
                let header = ["NAME", "ROLE", "ADDRESS", "VERSION", "STATE", "GROUPS"];
                output.print(&report, || {
                    format_table(header, machines.into_iter().map(machine_row))
                })?;
            }
            Self::Remove { name, kube } => remove_machine(&name, &kube).await?,
        }
        Ok(())
    }
}

async fn remove_machine(name: &str, kube: &KubeArgs) -> Result<()> {
    let (mut client, _) = connect(kube).await?;
    let response = client
        .call(async |mut server| server.remove(pb::RemoveRequest { name: name.into() }).await)
        .await?;
    for warning in response.warnings {
        eprintln!("warning: {warning}");
    }
    for removed in response.machines {
        match removed.member {
            Some(_) if removed.role == "witness" => println!(
                "removed witness {name}. Wipe its disk, which still holds the cluster's data and, \
                 without --encrypt-ca-keys, its CA keys"
            ),
            Some(_) => println!(
                "removed {} {name}. Wipe its disk, which still holds the cluster's CA keys",
                removed.role
            ),
            None if Role::from_name(&removed.role) == Some(Role::User) => {
                println!("removed user {name}, and revoked its key and its tokens")
            }
            None if Role::from_name(&removed.role) == Some(Role::Admin) => println!(
                "removed admin {name}, and revoked its key, the tokens that it created, and all \
                 admin and server tokens"
            ),
            None => println!(
                "removed {} {name}, and revoked its key. If its join token has not expired, \
                 revoke that with `kontiki token revoke {}`",
                removed.role,
                if removed.token_id.is_empty() {
                    "TOKEN"
                } else {
                    removed.token_id.as_str()
                }
            ),
        }
        if Role::from_name(&removed.role) == Some(Role::Agent)
            && let Err(error) = kube
                .connect()?
                .send(
                    Method::DELETE,
                    &format!("/api/v1/nodes/{name}"),
                    &Value::Null,
                )
                .await
            && error
                .downcast_ref::<StatusError>()
                .is_none_or(|api_error| api_error.code != 404)
        {
            return Err(error).with_context(|| {
                format!("cannot delete the Node object: run `kubectl delete node {name}`")
            });
        }
    }
    Ok(())
}
