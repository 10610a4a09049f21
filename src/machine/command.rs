//! `kontiki machine`, `token`, `authority` and `upgrade`: thin clients, by a kubeconfig.

use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Subcommand;
use kontiki_proto::machine::{self as pb, Nothing};

use super::address::authority;
use super::args::lifetime;
use super::directory::{Directory, urls};
use super::upgrade;
use crate::kube::{KubeArgs, Method, Refused};
use crate::kubeconfig::{Kubeconfig, usual_files};
use crate::member::columns;
use crate::remote::Credentials;
use crate::trust::certificate::date;
use crate::trust::step::{Phase, Step};
use crate::trust::token::{Role, Token};

/// A rotation is looked at this often, and given up after so many looks in a row that fail.
const POLL: Duration = Duration::from_secs(1);
const RETRIES: u32 = 5;

/// `kontiki machine`.
#[derive(Debug, Subcommand)]
pub(crate) enum MachineCommand {
    /// Show servers, witnesses, nodes and logins
    List(KubeArgs),
    /// Take one out: a server stops, a node's object is deleted, and no certificate of it is renewed
    Remove {
        /// Its name
        name: String,
        #[command(flatten)]
        kube: KubeArgs,
    },
}

/// `kontiki token`.
#[derive(Debug, Subcommand)]
pub(crate) enum TokenCommand {
    /// Make a token, and print the command that uses it
    Create {
        /// Whom it lets in, any number of times
        role: Role,
        /// When it ends
        #[arg(long, value_name = "INTERVAL", default_value = "1d", value_parser = lifetime)]
        ttl: i64,
        #[command(flatten)]
        kube: KubeArgs,
    },
    /// End a token now; who came in with it stays
    Revoke {
        /// The token
        token: String,
        #[command(flatten)]
        kube: KubeArgs,
    },
}

/// `kontiki authority`.
#[derive(Debug, Subcommand)]
pub(crate) enum AuthorityCommand {
    /// Replace all authorities while the cluster serves: what the old ones have signed, and every token, ends. Goes on with a rotation that is under way
    Rotate {
        /// Stop when the new ones sign and the old ones are still believed; run it again without this to end it
        #[arg(long)]
        keep_old: bool,
        #[command(flatten)]
        kube: KubeArgs,
    },
}

/// `kontiki upgrade`.
#[derive(Debug, Subcommand)]
pub(crate) enum UpgradeCommand {
    /// Say whether an upgrade to this program's version may begin, and in which order; exits with 1 if not
    Plan {
        #[command(flatten)]
        kube: KubeArgs,
        /// For a cluster that was started by flags: members of its store, instead of a kubeconfig
        #[arg(long, value_name = "LIST", value_delimiter = ',', conflicts_with_all = ["kubeconfig", "context"])]
        endpoints: Vec<String>,
        #[command(flatten)]
        credentials: Credentials,
    },
}

/// All servers of the kubeconfig's cluster, and their URLs as machines reach them.
async fn connect(kube: &KubeArgs) -> Result<(Directory, Vec<String>)> {
    let files = kube.kubeconfig.clone().map_or_else(usual_files, |file| vec![file]);
    let context = Kubeconfig::read(&files)?.context(kube.context.as_deref())?;
    let mut directory = Directory::trusting(context.servers, &context.tls)?;
    let (first, cluster) = directory.describe().await?;
    Ok((directory.at([first].into_iter().chain(urls(&cluster)))?, urls(&cluster)))
}

async fn list(kube: &KubeArgs) -> Result<pb::ListResponse> {
    connect(kube).await?.0.ask(async |mut server| server.list(Nothing {}).await).await
}

fn row(machine: pb::Machine) -> [String; 5] {
    let state = match &machine.member {
        None => format!("certified until {}", date(machine.expires)),
        Some(member) if !member.answers => "does not answer".into(),
        Some(member) if member.leads => "leads".into(),
        Some(member) if member.votes => "votes".into(),
        Some(_) => "catches up".into(),
    };
    [machine.name, machine.role, machine.address, machine.member.unwrap_or_default().version, state]
}

impl MachineCommand {
    pub(crate) async fn run(self) -> Result<()> {
        match self {
            Self::List(kube) => {
                print!("{}", columns(["NAME", "ROLE", "ADDRESS", "VERSION", "STATE"], list(&kube).await?.machines.into_iter().map(row)))
            }
            Self::Remove { name, kube } => remove(&name, &kube).await?,
        }
        Ok(())
    }
}

async fn remove(name: &str, kube: &KubeArgs) -> Result<()> {
    let (mut directory, _) = connect(kube).await?;
    for gone in directory.ask(async |mut server| server.remove(pb::RemoveRequest { name: name.into() }).await).await?.machines {
        match gone.member {
            Some(_) => println!("removed the {} {name}; its disk still has the cluster's keys: wipe it", gone.role),
            None => println!("removed the {} {name}; its certificate counts until {}", gone.role, date(gone.expires)),
        }
        if Role::named(&gone.role) == Some(Role::Agent)
            && let Err(error) = kube.connect()?.send(Method::DELETE, &format!("/api/v1/nodes/{name}"), &serde_json::Value::Null).await
            && error.downcast_ref::<Refused>().is_none_or(|refused| refused.code != 404)
        {
            return Err(error).with_context(|| format!("its Node is left: run `kubectl delete node {name}`"));
        }
    }
    Ok(())
}

impl TokenCommand {
    pub(crate) async fn run(self) -> Result<()> {
        match self {
            Self::Create { role, ttl, kube } => {
                let (mut directory, servers) = connect(&kube).await?;
                let request = &pb::CreateTokenRequest { role: role.to_string(), seconds: ttl };
                let token: Token = directory.ask(async |mut server| server.create_token(request.clone()).await).await?.text.parse()?;
                // From here they may all be out of reach, behind a load balancer.
                let living = directory.at(servers.clone())?.describe().await.ok().map(|(url, _)| url);
                println!("{}", token.command(living.as_ref().or(servers.first()).map_or("SERVER", |url| authority(url))));
            }
            Self::Revoke { token, kube } => {
                connect(&kube).await?.0.ask(async |mut server| server.revoke_token(pb::Token { text: token.clone() }).await).await?;
                println!("the token lets nobody in any more");
            }
        }
        Ok(())
    }
}

impl AuthorityCommand {
    pub(crate) async fn run(self) -> Result<()> {
        let Self::Rotate { keep_old, kube } = self;
        // Connected anew each time: the certificate that asks is among those that are replaced.
        let ask = async |goal| connect(&kube).await?.0.ask(async |mut server| server.rotate(pb::RotateRequest { goal }).await).await;
        let now = ask(0).await?;
        // One whose last step has not reached every member is not over.
        let end = if now.members_behind.is_empty() || now.step == 0 { Step(now.step).end() } else { Step(now.step - 1).end() };
        let goal = end.0 - u64::from(keep_old);
        let (mut said, mut failures) = (String::new(), 0);
        let reached = loop {
            match ask(goal).await {
                Ok(now) if now.step >= goal && now.members_behind.is_empty() => break now,
                Ok(now) => {
                    failures = 0;
                    if std::mem::replace(&mut said, progress(&now)) != said {
                        eprintln!("{said}");
                    }
                }
                Err(error) if failures >= RETRIES => return Err(error.context("the servers go on by themselves: run this again to see")),
                Err(_) => failures += 1,
            }
            tokio::time::sleep(POLL).await;
        };
        match Step(reached.step).phase() {
            Phase::Signing => {
                println!("the new authorities sign, and the old ones are still believed: `kontiki authority rotate` ends that")
            }
            _ => println!("the authorities are new; certificates of the old ones, and earlier tokens, do not count any more"),
        }
        Ok(())
    }
}

fn progress(now: &pb::Rotation) -> String {
    let (phase, nodes) = (Step(now.step).phase(), now.nodes_behind.len());
    let step = match phase {
        Phase::Introduced => "1/3 the new authorities are believed",
        Phase::Signing => "2/3 they sign",
        Phase::Settled if now.step < now.goal => "0/3 the rotation begins",
        Phase::Settled => "3/3 the old ones are dropped",
    };
    match now.members_behind.as_slice() {
        [] if phase == Phase::Signing && nodes > 0 => format!("{step}; nodes without a new certificate: {nodes}"),
        [] => step.into(),
        behind => format!("{step}; waiting for {} (`kontiki machine remove` takes out one that is gone)", behind.join(", ")),
    }
}

impl UpgradeCommand {
    pub(crate) async fn run(self) -> Result<()> {
        let Self::Plan { kube, endpoints, credentials } = self;
        let (cluster, way) = if endpoints.is_empty() {
            (
                list(&kube).await.context("the machines are not known (a cluster that was started by flags needs --endpoints)")?,
                upgrade::INSTALLED,
            )
        } else {
            (upgrade::survey(&credentials.open(&endpoints)?).await?, upgrade::BY_FLAGS)
        };
        println!("{}", upgrade::plan(&cluster, env!("CARGO_PKG_VERSION"), &way)?);
        Ok(())
    }
}
