//! `kontiki why pending`: reads what the scheduler reads, and asks the scheduler's own functions.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use indicatif::ProgressBar;
use kontiki_base::env::Env as _;
use kontiki_base::object::ObjectKey;
use kontiki_control::schedule::diagnosis::{Diagnosis, READS, diagnose};
use kontiki_control::world::Change;
use kontiki_control::{Kind, World};
use kontiki_proto::env::SystemEnv;
use serde_json::json;

use crate::kube::{Kube, KubeArgs};

/// So many nodes are shown unless all are asked for.
const SHOWN: usize = 20;

/// `kontiki why pending`.
#[derive(Debug, Args)]
pub(super) struct PendingArgs {
    /// The pod: NAME or pod/NAME
    #[arg(value_parser = pod_name)]
    pod: String,

    /// Show every node, not only the 20 that are nearest to fitting
    #[arg(long)]
    all: bool,

    /// How to print it
    #[arg(short = 'w', long, value_name = "FORMAT", default_value = "simple", value_parser = ["simple", "json"])]
    write_out: String,

    #[command(flatten)]
    kube: KubeArgs,
}

fn pod_name(text: &str) -> Result<String, &'static str> {
    let name = ["pod/", "pods/", "po/"].iter().find_map(|prefix| text.strip_prefix(prefix)).unwrap_or(text);
    let valid = name.starts_with(char::is_alphanumeric) && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '.');
    if valid { Ok(name.to_owned()) } else { Err("not the name of a pod; its namespace goes after -n") }
}

pub(super) async fn run(args: &PendingArgs) -> Result<()> {
    let kube = args.kube.connect()?;
    let key = ObjectKey::new(&kube.namespace, &args.pod);
    let path = format!("/api/v1/namespaces/{}/pods/{}", key.namespace, key.name);
    kube.get(&path).await.with_context(|| format!("cannot read pod {} in namespace {}", key.name, key.namespace))?;
    let world = read(&kube).await?;
    let pod = world.pods.get(&key).with_context(|| format!("pod {key} has just been deleted"))?;
    let found = diagnose(pod, &world, kontiki_apiserver::device_selector, SystemEnv::new().now_wall());
    if args.write_out == "json" {
        let nodes: Vec<_> = found.nodes.iter().map(|says| json!({ "node": says.node, "because": says.because })).collect();
        let change = found
            .smallest_change
            .map(|r| json!({ "node": r.node, "changes": r.changes.iter().map(ToString::to_string).collect::<Vec<_>>() }));
        println!("{:#}", json!({ "pod": key.to_string(), "summary": found.summary, "nodes": nodes, "smallest_change": change }));
    } else {
        print!("{}", text(&found, if args.all { usize::MAX } else { SHOWN }));
    }
    Ok(())
}

async fn read(kube: &Kube) -> Result<World> {
    let progress = ProgressBar::new_spinner();
    progress.enable_steady_tick(Duration::from_millis(200));
    let mut world = World::default();
    for kind in READS {
        progress.set_message(format!("reading {}", kind.plural()));
        let list =
            kube.get(&path(kind)).await.with_context(|| format!("cannot list all {}, on which the answer depends", kind.plural()))?;
        for item in list["items"].as_array().into_iter().flatten() {
            world.apply(kind, Change::Upsert(item.to_string().as_bytes()))?;
        }
    }
    Ok(world)
}

fn path(kind: Kind) -> String {
    format!("/{}/{}/{}", if kind.group().is_empty() { "api" } else { "apis" }, kind.api_version(), kind.plural())
}

fn text(found: &Diagnosis, most: usize) -> String {
    let mut text = found.summary.join("\n") + "\n";
    let shown = &found.nodes[..found.nodes.len().min(most)];
    if let Some(width) = shown.iter().map(|says| says.node.len().max(4)).max() {
        let _ = writeln!(text, "\n{:width$}  WHY NOT", "NODE");
        for says in shown {
            let because = if says.because.is_empty() { "(it fits)".into() } else { says.because.join("; ") };
            let _ = writeln!(text, "{:width$}  {because}", says.node);
        }
    }
    if found.nodes.len() > most {
        let _ = writeln!(text, "and {} more: --all shows them", found.nodes.len() - most);
    }
    if let Some(remedy) = &found.smallest_change {
        let _ = writeln!(text, "\nSmallest change, {remedy}");
    }
    text
}

#[cfg(test)]
mod tests {
    use kontiki_control::schedule::explain::NodeSays;

    use super::*;

    #[test]
    fn pods_are_named_as_for_kubectl() {
        assert_eq!(pod_name("pod/web-0").as_deref(), Ok("web-0"));
        assert!(["", "..", "shop/web-0", "a?watch=1"].iter().all(|bad| pod_name(bad).is_err()));
    }

    #[test]
    fn a_long_table_says_that_it_is_cut() {
        let nodes = ["node-1", "n2"].map(|node| NodeSays { node: node.into(), because: vec!["a".into(), "b".into()] }).into();
        let found = Diagnosis { summary: vec!["No.".into()], nodes, smallest_change: None };
        assert_eq!(text(&found, 1), "No.\n\nNODE    WHY NOT\nnode-1  a; b\nand 1 more: --all shows them\n");
    }
}
