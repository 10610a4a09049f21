//! `kontiki machine`: lists and removes the machines of an installed cluster.

use anyhow::{Context as _, Result, ensure};
use clap::Subcommand;
use kontiki_cli::{OutputArgs, format_table};
use kontiki_client::json::{list_at, str_at};
use kontiki_client::kube::{KubeClient, Method, StatusError};
use kontiki_cluster::client::machines::{connect, list_machines};
use kontiki_cluster::client::select::KubeArgs;
use kontiki_cluster::pki::certificate::format_time;
use kontiki_cluster::pki::token::Role;
use kontiki_control::plural::counted;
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
    /// A removed server stops. A node that is running must be drained first. Its Node object is
    /// deleted, and its agent stops the remaining pods. The certificates are refused from now on,
    /// and open connections are closed.
    Remove {
        /// Name of the machine or login, as shown by `kontiki machine list`
        name: String,
        /// Remove a running node although it has pods, for example because it is compromised
        #[arg(long)]
        force: bool,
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
            Self::Remove { name, force, kube } => remove_machine(&name, force, &kube).await?,
        }
        Ok(())
    }
}

fn is_not_found(error: &anyhow::Error) -> bool {
    let status = error.downcast_ref::<StatusError>();
    status.is_some_and(|status| status.code == 404)
}

/// Returns whether `kubectl drain --ignore-daemonsets` would have to evict a pod that may be running.
fn needs_eviction(pod: &Value) -> bool {
    let mut owners = list_at(pod, &["metadata", "ownerReferences"]).iter();
    let is_tied_to_node =
        owners.any(|owner| ["DaemonSet", "Node"].contains(&str_at(owner, &["kind"])));
    !is_tied_to_node && !["Succeeded", "Failed"].contains(&str_at(pod, &["status", "phase"]))
}

/// Fails if the node is running pods that the cluster would start again elsewhere.
async fn ensure_drained(name: &str, api: &KubeClient) -> Result<()> {
    let hint =
        || format!("cannot check whether {name} is drained; to remove it anyway, add --force");
    let node = match api.get(&format!("/api/v1/nodes/{name}")).await {
        Err(error) if is_not_found(&error) => return Ok(()),
        node => node.with_context(hint)?,
    };
    let path = format!("/api/v1/pods?fieldSelector=spec.nodeName%3D{name}");
    let pods = api.get(&path).await.with_context(hint)?;
    let pods = list_at(&pods, &["items"]).iter();
    let pods = Vec::from_iter(pods.filter(|pod| needs_eviction(pod)));
    let Some(first) = pods.first() else {
        return Ok(());
    };
    let [namespace, pod] = ["namespace", "name"].map(|field| str_at(first, &["metadata", field]));
    let pods = format!("{}, such as {namespace}/{pod}", counted(pods.len(), "pod"));
    // A lost node cannot be drained, and removing it is the administrator's word that it is down.
    let mut conditions = list_at(&node, &["status", "conditions"]).iter();
    ensure!(
        conditions
            .any(|condition| condition["type"] == "Ready" && condition["status"] == "Unknown"),
        "cannot remove {name}: it is running {pods}, which could then run twice. First run \
         `kubectl drain {name} --ignore-daemonsets`. If the machine is off or compromised, add --force"
    );
    eprintln!(
        "warning: {name} does not respond, and had {pods}. If the machine is still running, power it off"
    );
    Ok(())
}

async fn remove_machine(name: &str, force: bool, kube: &KubeArgs) -> Result<()> {
    let (mut client, _) = connect(kube).await?;
    let list = client.call(async |mut server| server.list(pb::Nothing {}).await);
    let is_node = |machine: &pb::Machine| {
        machine.name == name && Role::from_name(&machine.role) == Some(Role::Agent)
    };
    if list.await?.machines.iter().any(is_node) && !force {
        ensure_drained(name, &kube.connect()?).await?;
    }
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
                 in a cluster without a cluster key, its secrets"
            ),
            Some(_) => println!(
                "removed {} {name}. Wipe its disk, which still holds the CA keys and the cluster key",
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
            && !is_not_found(&error)
        {
            return Err(error).with_context(|| {
                format!("cannot delete the Node object: run `kubectl delete node {name}`")
            });
        }
    }
    Ok(())
}
