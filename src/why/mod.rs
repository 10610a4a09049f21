//! `kontiki why`: explanations with evidence, one file for each question.

mod forbidden;
pub(crate) mod leader;
mod pending;
mod scale;

use anyhow::Result;
use clap::{Args, Subcommand};

/// `kontiki why`.
#[derive(Debug, Args)]
pub(crate) struct WhyArgs {
    /// What to explain
    #[command(subcommand)]
    subject: Subject,
}

#[derive(Debug, Subcommand)]
enum Subject {
    /// Why a request gets 403: the bindings that miss it by one thing, and the smallest role that would allow it
    ///
    /// It changes nothing: it prints the kubectl commands that would.
    ///
    ///   kontiki why forbidden list deployments -n shop --as system:serviceaccount:shop:app
    ///   kontiki why forbidden create pods/web-0 --subresource exec --as jane --as-group devs
    #[command(verbatim_doc_comment)]
    Forbidden(forbidden::ForbiddenArgs),

    /// Why the store's leader changed: each election with its cause, its votes, and how long nobody led
    ///
    /// Members remember what they saw of elections, over restarts, too: why they stood, whom they voted for, what the disk and the
    /// connections of a leader were like when it ended. One endpoint is enough, since members ask each other; with several, a member whose peers
    /// do not reach it can be heard, too. It needs no leader, so it answers while there is none. Members that were replaced because they
    /// were gone (--auto-heal) are told of, too.
    ///
    ///   kontiki why leader --endpoints http://10.0.0.1:2379
    ///   kontiki why leader --last 0 -w json | jq '.elections[] | {term, cause, leaderless_ms}'
    #[command(verbatim_doc_comment)]
    Leader(leader::LeaderArgs),
    /// Why a workload has so many replicas: the arithmetic of its autoscaler's last decisions
    ///
    ///   kontiki why scale web
    ///   kontiki why scale web --replay calmer.yaml
    #[command(verbatim_doc_comment)]
    Scale(scale::ScaleArgs),
    /// Why a pod does not run: node by node with numbers, and the smallest change that would place it
    ///
    /// For a pod whose node is dead it says what the cluster waits for, for how long, and how to end the wait. It lists the nodes, pods and
    /// volumes of the whole cluster, and changes nothing.
    Pending(pending::PendingArgs),
}

/// Runs the command.
pub(crate) async fn run(args: &WhyArgs) -> Result<()> {
    match &args.subject {
        Subject::Forbidden(args) => forbidden::run(args).await,
        Subject::Leader(args) => leader::run(args).await,
        Subject::Scale(args) => scale::run(args).await,
        Subject::Pending(args) => pending::run(args).await,
    }
}
