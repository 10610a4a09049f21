//! `kontiki demo`: scenarios that run on a temporary cluster.
//!
//! - `scale`: a Deployment under load scales up and down.
//! - `traffic`: the load generator.

mod scale;
mod traffic;

use anyhow::Result;
use clap::{Args, Subcommand};
use futures::future::LocalBoxFuture;

/// Arguments of `kontiki demo`.
#[derive(Debug, Args)]
pub struct DemoArgs {
    /// The demonstration to run.
    #[command(subcommand)]
    story: Scenario,
}

#[derive(Debug, Subcommand)]
enum Scenario {
    /// Autoscale a web service under load from 1 to 10 pods and from 2 to 4 nodes, kill the leader,
    /// and scale down again
    ///
    /// Starts a temporary cluster with real containers, which requires root and containerd, and
    /// removes it afterwards. Takes a few minutes, and exits with an error if any request to the
    /// service failed.
    Scale(scale::ScaleArgs),
}

/// Runs the selected scenario.
pub fn run(args: &DemoArgs) -> LocalBoxFuture<'_, Result<()>> {
    match &args.story {
        Scenario::Scale(args) => Box::pin(scale::run(args)),
    }
}
