//! `kontiki diff`: shows how objects differ from what they were at an earlier time.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::Result;
use clap::Args;
use kontiki_cli::Moment;
use kontiki_cli::OutputArgs;
use serde_json::{Value, json};

use super::args::{self, ReadArgs};
use super::client::{Change, HistoryClient};
use super::object::ObjectId;
use super::render::{self, DiffOptions};

/// Arguments of `kontiki diff`.
#[derive(Debug, Args)]
pub struct DiffArgs {
    /// Compare only this kind or this object [default: everything that you may list]
    #[arg(value_name = "KIND[/NAME]")]
    target: Option<String>,

    /// Name of the object, if it does not follow the kind after a slash
    name: Option<String>,

    /// Time to compare with, or its age, such as 10m
    #[arg(long, value_name = "TIME")]
    since: Moment,

    /// Include statuses, and the objects that controllers own
    #[arg(long)]
    routine: bool,

    #[command(flatten)]
    output: OutputArgs,

    #[command(flatten)]
    read: ReadArgs,
}

/// The sum of an object's changes.
struct NetChange {
    before: Value,
    after: Value,
    users: BTreeSet<String>,
}

/// Adds a change that is older than the object's other ones.
fn add(sums: &mut BTreeMap<ObjectId, NetChange>, change: Change) {
    let user = change.author();
    let sum = sums.entry(change.id).or_insert_with(|| NetChange {
        before: Value::Null,
        after: change.after,
        users: BTreeSet::new(),
    });
    sum.before = change.before;
    sum.users.insert(user);
}

pub async fn run(args: &DiffArgs) -> Result<()> {
    let client = HistoryClient::connect(&args.read.kube).await?;
    let namespace = args.read.namespace(&client);
    let range = args::range(&client, Some(args.since), args.routine).await?;
    let mut sums = BTreeMap::new();
    if let Some(target) = &args.target {
        let argument = args::with_name(target, args.name.as_deref());
        let target = client.resolve(&argument, namespace).await?.id;
        let add_all = |change| {
            add(&mut sums, change);
            true
        };
        client.visit(&target, range, add_all).await?;
    } else {
        let add_all = |change| add(&mut sums, change);
        client.visit_all(namespace, range, add_all).await?;
    }
    let options = DiffOptions {
        with_status: args.routine,
        show_secrets: args.read.show_secrets,
    };
    let mut is_same = true;
    let mut differences = Vec::new();
    for (id, mut sum) in sums {
        let hunks = render::diff(&sum.before, &sum.after, options)?;
        if hunks.is_empty() {
            continue;
        }
        is_same = false;
        let verb = match (&sum.before, &sum.after) {
            (Value::Null, _) => "created",
            (_, Value::Null) => "deleted",
            _ => "changed",
        };
        if args.output.is_json() {
            if !options.show_secrets {
                render::hide_secret(&mut sum.before, &mut sum.after);
            }
            differences.push(json!({
                "object": id,
                "change": verb,
                "users": sum.users,
                "before": sum.before,
                "after": sum.after,
            }));
            continue;
        }
        let users = Vec::from_iter(sum.users).join(", ");
        render::print(&format!("--- {id}\n+++ {id} ({verb} by {users})\n{hunks}"))?;
    }
    if is_same {
        eprintln!("no differences");
    }
    args.output.finish(&differences)
}
