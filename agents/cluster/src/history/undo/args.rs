//! The flags of `kontiki undo`.

use std::time::Duration;

use clap::Args;
use kontiki_machinery::duration_flags::parse_interval;

use crate::client::rest::KubeArgs;

/// Arguments of `kontiki undo`.
#[derive(Debug, Args)]
pub struct UndoArgs {
    /// Object that was changed or deleted, such as deployment/web or namespace/shop
    #[arg(value_name = "KIND/NAME")]
    pub(super) target: String,

    /// Name of the object, if it does not follow the kind after a slash
    pub(super) name: Option<String>,

    /// Revision of the change, as `kontiki history` shows it [default: the object's deletion, or
    /// the last change that a user made]
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    pub(super) revision: Option<i64>,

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

    /// Do not restore this kind or this object. Can be repeated
    #[arg(long, value_name = "KIND[/NAME]")]
    pub(super) except: Vec<String>,

    /// Give a PVC a new, empty volume if its own cannot be restored
    #[arg(long)]
    pub(super) empty_volumes: bool,

    /// Print the values of Secrets
    #[arg(long)]
    pub(super) show_secrets: bool,

    /// Maximum time to wait for the deletion to finish, and for each object to be accepted
    #[arg(long, value_name = "TIME", default_value = "2m", value_parser = parse_interval)]
    pub(super) timeout: Duration,

    #[command(flatten)]
    pub(super) kube: KubeArgs,
}
