//! `kontiki key`: changes the cluster key on the servers. The recovery key never leaves this machine.

use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{Args, Subcommand};
use kontiki_cluster::client::machines::{FailoverClient, connect};
use kontiki_cluster::client::select::KubeArgs;
use kontiki_cluster::pki::recovery_key::RecoveryKey;
use kontiki_machinery::duration_flags::parse_secs;
use kontiki_proto::machine::cluster_key_change::Action;
use kontiki_proto::machine::{ClusterKeyChange, ClusterKeyStatus, Nothing};

const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Subcommands of `kontiki key`.
#[derive(Debug, Subcommand)]
pub(crate) enum KeyCommand {
    /// Confirm that you have saved the recovery key, or check your copy of it
    ///
    /// Until then, servers save no backup to a --backup-to location, and send no snapshot to clients.
    Confirm(KeyArgs),
    /// Give a cluster from before version 0.5.0 a cluster key and a recovery key
    ///
    /// All members must be upgraded and reachable. Afterwards, the cluster cannot be rolled back to
    /// an earlier version.
    Enable {
        #[command(flatten)]
        key: KeyArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Replace the cluster key, and encrypt the stored secrets again, without downtime
    Rotate {
        /// Also replace the recovery key. Keep the old one for the backups from its time
        #[arg(long)]
        new_recovery_key: bool,
        #[command(flatten)]
        key: KeyArgs,
        #[command(flatten)]
        wait: WaitArgs,
    },
    /// Print a new recovery key, for the --recovery-key-file of an unattended installation
    Generate,
}

#[derive(Debug, Args)]
pub(crate) struct KeyArgs {
    /// File with the recovery key that you have saved [default: KONTIKI_RECOVERY_KEY, otherwise the
    /// command asks]
    #[arg(long, value_name = "FILE")]
    recovery_key_file: Option<PathBuf>,
    #[command(flatten)]
    kube: KubeArgs,
}

#[derive(Debug, Args)]
pub(crate) struct WaitArgs {
    /// Maximum time to wait until all secrets are encrypted with the new key
    #[arg(long, value_name = "DURATION", default_value = "5m", value_parser = parse_secs::<u32>)]
    wait: u32,
}

fn ask_for_key() -> Result<RecoveryKey> {
    eprint!("Enter the recovery key from the place where you have saved it: ");
    let mut line = String::new();
    std::io::stdin().read_line(&mut line)?;
    ensure!(
        !line.trim().is_empty(),
        "no recovery key was entered, and nothing was changed: enter it, or add --recovery-key-file"
    );
    line.parse().context("nothing was changed")
}

impl KeyArgs {
    fn given(&self) -> Result<Option<RecoveryKey>> {
        RecoveryKey::given(self.recovery_key_file.as_deref())
    }

    /// Returns the given key, or else a new one that the operator has typed back.
    fn new_saved_key(&self) -> Result<RecoveryKey> {
        if let Some(key) = self.given()? {
            return Ok(key);
        }
        let key = RecoveryKey::generate()?;
        println!(
            "The new recovery key:\n  {key}\nSave it outside the cluster, and apart from the \
             backups. They cannot be restored without it."
        );
        ensure!(
            ask_for_key()?.public_key() == key.public_key(),
            "that is not the new recovery key, and nothing was changed"
        );
        Ok(key)
    }
}

async fn status(client: &mut FailoverClient) -> Result<ClusterKeyStatus> {
    let status = client.call(async |mut server| server.get_cluster_key(Nothing {}).await);
    let status = status.await;
    status
        .context("cannot read the state of the cluster key, which needs servers of 0.5.0 or later")
}

async fn change(
    client: &mut FailoverClient,
    action: Action,
    key: Option<RecoveryKey>,
) -> Result<()> {
    let request = &ClusterKeyChange {
        action: action.into(),
        recovery_public_key: key.map(|key| key.public_key()).unwrap_or_default(),
    };
    let changed = client.call(async |mut server| server.change_cluster_key(request.clone()).await);
    changed.await.map(drop)
}

impl WaitArgs {
    async fn until_settled(&self, client: &mut FailoverClient) -> Result<ClusterKeyStatus> {
        let mut pending = String::new();
        let poll = async {
            loop {
                pending = match status(client).await {
                    Ok(status) if status.settled => return status,
                    Ok(status) if status.servers_behind.is_empty() => {
                        "the leader is still encrypting the stored secrets; see its log".into()
                    }
                    Ok(status) => format!(
                        "waiting for {}; start or remove a server that is down",
                        status.servers_behind.join(", ")
                    ),
                    Err(error) => format!("{error:#}"),
                };
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let seconds = self.wait;
        let Ok(status) = tokio::time::timeout(Duration::from_secs(seconds.into()), poll).await
        else {
            bail!(
                "the change is not complete after {seconds} s, and continues on the servers: {pending}"
            );
        };
        println!("the cluster key {} is in use", status.id);
        Ok(status)
    }
}

impl KeyCommand {
    pub(crate) async fn run(self) -> Result<()> {
        match self {
            Self::Generate => println!("{}", RecoveryKey::generate()?),
            Self::Confirm(args) => {
                let (mut client, _) = connect(&args.kube).await?;
                let key = args.given()?.map_or_else(ask_for_key, Ok)?;
                change(&mut client, Action::Confirm, Some(key)).await?;
                println!("the recovery key is confirmed");
            }
            Self::Enable { key, wait } => {
                let (mut client, _) = connect(&key.kube).await?;
                let saved = if status(&mut client).await?.id.is_empty() {
                    Some(key.new_saved_key()?)
                } else {
                    key.given()?
                };
                if saved.is_some() {
                    change(&mut client, Action::Enable, saved).await?;
                }
                if wait.until_settled(&mut client).await?.ca_keys_exposed {
                    println!(
                        "Earlier backups and the members' disks keep their unencrypted copies. To \
                         make those useless, run `kontiki ca rotate`, revoke the service account \
                         tokens, and change your Secrets"
                    );
                }
            }
            Self::Rotate {
                new_recovery_key,
                key,
                wait,
            } => {
                ensure!(
                    new_recovery_key || key.recovery_key_file.is_none(),
                    "a rotation needs no --recovery-key-file, unless you add --new-recovery-key"
                );
                let (mut client, _) = connect(&key.kube).await?;
                let saved = new_recovery_key.then(|| key.new_saved_key()).transpose()?;
                change(&mut client, Action::Rotate, saved).await?;
                wait.until_settled(&mut client).await?;
            }
        }
        Ok(())
    }
}
