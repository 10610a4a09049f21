//! `kontiki ca`: starts a CA rotation on the servers, and shows its progress.

use std::time::Duration;

use anyhow::Result;
use clap::Subcommand;
use kontiki_cluster::client::machines::connect;
use kontiki_cluster::client::select::KubeArgs;
use kontiki_cluster::pki::rotation_step::{RotationPhase, RotationStep};
use kontiki_proto::machine as pb;

/// How often the progress of a CA rotation is polled.
const ROTATION_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The command gives up after this many consecutive retries of a failed poll.
const MAX_POLL_RETRIES: u32 = 5;

/// Subcommands of `kontiki ca`.
#[derive(Debug, Subcommand)]
pub(crate) enum CaCommand {
    /// Replace all of the cluster's CAs, without downtime
    ///
    /// Certificates signed by the old CAs and all existing join tokens become invalid. If a
    /// rotation is already in progress, the command continues it.
    Rotate {
        /// Pause once the new CAs sign and the old ones are still trusted. Run the command again
        /// without this flag to finish
        #[arg(long)]
        keep_old: bool,
        #[command(flatten)]
        kube: KubeArgs,
    },
}

impl CaCommand {
    pub(crate) async fn run(self) -> Result<()> {
        let Self::Rotate { keep_old, kube } = self;
        // Reconnect for each call, because the rotation also replaces this client's certificate.
        let rotate = async |goal| {
            connect(&kube)
                .await?
                .0
                .call(async |mut server| server.rotate(pb::RotateRequest { goal }).await)
                .await
        };
        let rotation = rotate(0).await?;
        // A rotation is not finished until every member has completed its last step.
        let end = if rotation.members_behind.is_empty() || rotation.step == 0 {
            RotationStep(rotation.step).final_step()
        } else {
            RotationStep(rotation.step - 1).final_step()
        };
        let goal = end.0 - u64::from(keep_old);
        let mut last_message = String::new();
        let mut failures = 0;
        let reached = loop {
            match rotate(goal).await {
                Ok(rotation) if rotation.step >= goal && rotation.members_behind.is_empty() => {
                    break rotation;
                }
                Ok(rotation) => {
                    failures = 0;
                    if std::mem::replace(&mut last_message, describe_progress(&rotation))
                        != last_message
                    {
                        eprintln!("{last_message}");
                    }
                }
                Err(error) if failures >= MAX_POLL_RETRIES => {
                    return Err(error.context(
                        "cannot check the progress of the CA rotation, which continues on \
                         the servers; run this command again to follow it",
                    ));
                }
                Err(_) => failures += 1,
            }
            tokio::time::sleep(ROTATION_POLL_INTERVAL).await;
        };
        match RotationStep(reached.step).phase() {
            RotationPhase::Signing => {
                println!(
                    "CA rotation paused: the new CAs are signing and the old ones are still \
                     trusted. Run `kontiki ca rotate` to finish"
                )
            }
            _ => println!(
                "CA rotation complete: certificates signed by the old CAs and earlier join tokens \
                 are no longer valid"
            ),
        }
        Ok(())
    }
}

fn describe_progress(rotation: &pb::Rotation) -> String {
    let phase = RotationStep(rotation.step).phase();
    let nodes = rotation.nodes_behind.len();
    let step = match phase {
        RotationPhase::Introduced => "step 1/3: trusting the new CAs",
        RotationPhase::Signing => "step 2/3: signing with the new CAs",
        RotationPhase::Settled if rotation.step < rotation.goal => {
            "step 0/3: starting the rotation"
        }
        RotationPhase::Settled => "step 3/3: removing the old CAs",
    };
    match rotation.members_behind.as_slice() {
        [] if phase == RotationPhase::Signing && nodes > 0 => {
            format!("{step}; nodes without a new certificate: {nodes}")
        }
        [] => step.into(),
        lagging => format!(
            "{step}; waiting for {} (remove a permanently lost member with `kontiki machine \
             remove`)",
            lagging.join(", ")
        ),
    }
}
