//! `kontiki why`: explains the cluster's decisions, with evidence. Each subcommand has its own
//! module.

mod forbidden;
mod leader;
mod pending;
mod scale;

use anyhow::Result;
use clap::{Args, Subcommand};

/// Arguments of `kontiki why`.
#[derive(Debug, Args)]
pub struct WhyArgs {
    /// The subcommand to run.
    #[command(subcommand)]
    subject: Subject,
}

#[derive(Debug, Subcommand)]
enum Subject {
    /// Explain why a request is forbidden (403)
    ///
    /// Shows the bindings that almost match, and the smallest role that would allow the request.
    /// Changes nothing, but prints the kubectl commands that would grant access.
    ///
    /// Examples:
    ///
    ///   kontiki why forbidden list deployments -n shop --as system:serviceaccount:shop:app
    ///   kontiki why forbidden create pods/web-0 --subresource exec --as jane --as-group devs
    #[command(verbatim_doc_comment)]
    Forbidden(forbidden::ForbiddenArgs),

    /// Explain why the store's leader changed
    ///
    /// Shows each election with its cause, its votes, and the time without a leader. Also lists the
    /// members that --auto-heal has replaced.
    ///
    /// Members keep an election history that survives restarts: why they campaigned, how they
    /// voted, and the state of a leader's disk and connections when its leadership ended. The
    /// command works without a leader. One endpoint is enough, because members query each other.
    /// Give several to include a member that its peers cannot reach.
    ///
    /// Examples:
    ///
    ///   kontiki why leader --endpoints 10.0.0.1:2379
    ///   kontiki why leader --last 0 -o json | jq '.elections[] | {term, cause, leaderless_ms}'
    #[command(verbatim_doc_comment)]
    Leader(leader::LeaderArgs),
    /// Explain a workload's replica count
    ///
    /// Shows the recent decisions of its HorizontalPodAutoscaler, with their calculations.
    ///
    /// Examples:
    ///
    ///   kontiki why scale web
    ///   kontiki why scale web --replay calmer.yaml
    #[command(verbatim_doc_comment)]
    Scale(scale::ScaleArgs),
    /// Explain why a pod is not running
    ///
    /// Shows why each node is rejected, and the smallest change that would make the pod fit. For a
    /// pod on a failed node, shows what the cluster is waiting for, for how long, and how to end
    /// the wait. Changes nothing, but needs permission to list the nodes, pods and volumes of the
    /// whole cluster.
    Pending(pending::PendingArgs),
}

pub async fn run(args: &WhyArgs) -> Result<()> {
    match &args.subject {
        Subject::Forbidden(args) => forbidden::run(args).await,
        Subject::Leader(args) => leader::run(args).await,
        Subject::Scale(args) => scale::run(args).await,
        Subject::Pending(args) => pending::run(args).await,
    }
}
