//! The flags of `kontiki undo`.

use std::time::Duration;

use clap::Args;
use kontiki_cli::Moment;
use kontiki_cluster::client::select::KubeArgs;
use kontiki_machinery::duration_flags::parse_interval;

/// Arguments of `kontiki undo`.
#[derive(Debug, Args)]
pub struct UndoArgs {
    /// Object that was changed or deleted, such as deployment/web or namespace/shop. With --since,
    /// it can be a kind, or be left out
    #[arg(value_name = "KIND/NAME", required_unless_present = "since")]
    pub(super) target: Option<String>,

    /// Name of the object, if it does not follow the kind after a slash
    pub(super) name: Option<String>,

    /// Revision of the change, as `kontiki history` shows it [default: the object's deletion, or
    /// the last change that a user made]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    pub(super) revision: Option<i64>,

    /// Undo all changes that users made after this time, or of at most this age, such as 10m
    #[arg(long, value_name = "TIME", conflicts_with = "revision")]
    pub(super) since: Option<Moment>,

    /// With --since: keep the changes after this time
    #[arg(
        long,
        value_name = "TIME",
        requires = "since",
        conflicts_with = "revision"
    )]
    pub(super) until: Option<Moment>,

    /// With --since: undo only the changes of this user. Can be repeated
    #[arg(
        long,
        value_name = "USER",
        requires = "since",
        conflicts_with = "revision"
    )]
    pub(super) by: Vec<String>,

    /// With --since: include all namespaces, and the objects that have none
    #[arg(short = 'A', long, requires = "since", conflicts_with_all = ["namespace", "revision"])]
    pub(super) all_namespaces: bool,

    /// Only show the plan
    #[arg(long, conflicts_with = "yes")]
    pub(super) dry_run: bool,

    /// Carry out the plan without asking
    #[arg(short, long)]
    pub(super) yes: bool,

    /// Overwrite later changes, and objects that have been created again
    #[arg(long)]
    pub(super) force: bool,

    /// Keep objects that have been created again, and restore the others
    #[arg(long, conflicts_with = "force")]
    pub(super) keep_existing: bool,

    /// Leave this kind or this object as it is. Can be repeated
    #[arg(long, value_name = "KIND[/NAME]")]
    pub(super) except: Vec<String>,

    /// Give a PVC a new, empty volume if its own cannot be restored
    #[arg(long)]
    pub(super) empty_volumes: bool,

    /// Print the values of Secrets
    #[arg(long)]
    pub(super) show_secrets: bool,

    /// Maximum time to wait for the deletion to finish, and for each object to be accepted
    #[arg(long, value_name = "DURATION", default_value = "2m", value_parser = parse_interval)]
    pub(super) timeout: Duration,

    #[command(flatten)]
    pub(super) kube: KubeArgs,
}
