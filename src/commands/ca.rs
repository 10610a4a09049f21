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
/// A healthy member can be behind for a few polls.
const POLLS_BEFORE_HINT: usize = 30;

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
        let mut progress = Progress::default();
        let mut failures = 0;
        let reached = loop {
            match rotate(goal).await {
                Ok(rotation) if rotation.step >= goal && rotation.members_behind.is_empty() => {
                    break rotation;
                }
                Ok(rotation) => {
                    failures = 0;
                    if let Some(line) = progress.update(&rotation) {
                        eprintln!("{line}");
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

#[derive(Default)]
struct Progress {
    message: String,
    unchanged_polls: usize,
}

impl Progress {
    /// Returns a line to print if the rotation has advanced, or if a member seems to block it.
    fn update(&mut self, rotation: &pb::Rotation) -> Option<&str> {
        let message = describe_progress(rotation);
        if message != self.message {
            *self = Self {
                message,
                unchanged_polls: 0,
            };
            return Some(&self.message);
        }
        self.unchanged_polls += 1;
        (self.unchanged_polls == POLLS_BEFORE_HINT && !rotation.members_behind.is_empty())
            .then_some("if a member is permanently lost, remove it with `kontiki machine remove`")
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
        lagging => format!("{step}; waiting for {}", lagging.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn removing_a_member_is_suggested_once_and_only_after_a_while() {
        let rotation = pb::Rotation {
            members_behind: vec!["c1".into()],
            ..Default::default()
        };
        let mut progress = Progress::default();
        let hints: Vec<_> = (0..100)
            .filter(|_| {
                progress
                    .update(&rotation)
                    .is_some_and(|line| line.contains("machine remove"))
            })
            .collect();
        assert_eq!(hints, [POLLS_BEFORE_HINT]);
    }
}
