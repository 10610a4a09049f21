//! `kontiki history`: lists changes, with their times, users and diffs.

use anyhow::{Result, ensure};
use clap::Args;
use kontiki_cli::Moment;
use kontiki_cli::{OutputArgs, format_table};
use serde_json::json;

use super::args::{self, ReadArgs};
use super::client::{Change, HistoryClient};
use super::object::ObjectId;
use super::render::{self, DiffOptions};

/// Arguments of `kontiki history`.
#[derive(Debug, Args)]
pub struct HistoryArgs {
    /// An object such as deployment/web, whose changes are shown with their diffs. A kind, or
    /// nothing, lists the changes of many objects
    #[arg(value_name = "KIND[/NAME]")]
    target: Option<String>,

    /// Name of the object, if it does not follow the kind after a slash
    name: Option<String>,

    /// Show only changes after this time, or of at most this age, such as 10m
    #[arg(long, value_name = "TIME")]
    since: Option<Moment>,

    /// Number of most recent changes to show. 0 shows all
    #[arg(long, value_name = "COUNT", default_value_t = 20)]
    last: usize,

    /// Include status updates, and what controllers do to the objects that they own
    #[arg(long)]
    routine: bool,

    /// Delete the recorded changes of this one object for good. The object itself stays
    #[arg(long, requires = "target", conflicts_with_all = ["since", "last", "routine", "all_namespaces", "show_secrets"])]
    forget: bool,

    #[command(flatten)]
    output: OutputArgs,

    #[command(flatten)]
    read: ReadArgs,
}

pub async fn run(args: &HistoryArgs) -> Result<()> {
    let client = HistoryClient::connect(&args.read.kube).await?;
    let namespace = args.read.namespace(&client);
    let target = match &args.target {
        Some(target) => {
            let argument = args::with_name(target, args.name.as_deref());
            client.resolve(&argument, namespace).await?.id
        }
        None => ObjectId::new("", "", namespace, ""),
    };
    if args.forget {
        return forget(&client, &target, args).await;
    }
    let range = args::range(&client, args.since, args.routine).await?;
    let mut changes = Vec::new();
    let mut has_more = false;
    let collect = |change| {
        has_more = args.last > 0 && changes.len() == args.last;
        changes.extend((!has_more).then_some(change));
        !has_more
    };
    client.visit(&target, range, collect).await?;
    changes.reverse();
    if has_more {
        eprintln!("there are earlier changes: raise --last to see them");
    }
    if args.output.is_json() {
        print_json(changes, args.read.show_secrets)
    } else if changes.is_empty() {
        let scope = match target.namespace.as_str() {
            "" => String::new(),
            namespace => format!(" in namespace {namespace}"),
        };
        let hint = if args.routine {
            ""
        } else {
            "; --routine shows more"
        };
        let since = range.since.unwrap_or(client.complete_since);
        let objects = match (target.resource.as_str(), target.name.as_str()) {
            ("", _) => "the kinds that you may list".to_owned(),
            (resource, "") => resource.to_owned(),
            (resource, name) => format!("{resource}/{name}"),
        };
        eprintln!("no changes to {objects}{scope} since {since:.0}{hint}");
        Ok(())
    } else if target.name.is_empty() {
        render::print(&format_changes(&changes))
    } else {
        changes
            .iter()
            .try_for_each(|change| print_diff(change, args))
    }
}

async fn forget(client: &HistoryClient, id: &ObjectId, args: &HistoryArgs) -> Result<()> {
    ensure!(
        !id.name.is_empty(),
        "--forget needs one object, as in secret/password"
    );
    let changes = client.forget(id).await?;
    ensure!(
        changes > 0,
        "the history has no changes of {id}: check the name and the namespace"
    );
    if !args.output.is_json() {
        println!("changes of {id} deleted from the history: {changes}");
    }
    eprintln!(
        "Existing backups keep its earlier contents, and so do the store's revisions for an hour."
    );
    args.output
        .finish(&json!({"object": id, "changes": changes}))
}

fn print_json(mut changes: Vec<Change>, show_secrets: bool) -> Result<()> {
    for change in changes.iter_mut().filter(|_| !show_secrets) {
        render::hide_secret(&mut change.before, &mut change.after);
    }
    render::print(&format!("{}\n", serde_json::to_string_pretty(&changes)?))
}

fn format_changes(changes: &[Change]) -> String {
    let header = ["REVISION", "TIME", "USER", "CHANGE", "OBJECT"];
    let rows = changes.iter().map(|change| {
        vec![
            change.revision.to_string(),
            change.time.clone(),
            change.author(),
            change.verb().into(),
            change.id.to_string(),
        ]
    });
    format_table(header, rows)
}

fn print_diff(change: &Change, args: &HistoryArgs) -> Result<()> {
    let options = DiffOptions {
        with_status: args.routine,
        show_secrets: args.read.show_secrets,
    };
    let Change {
        revision, time, id, ..
    } = change;
    render::print(&format!(
        "revision {revision}, {time}: {} {} {id}\n{}\n",
        change.author(),
        change.verb(),
        render::diff(&change.before, &change.after, options)?
    ))
}
