//! `kontiki why pending`: loads the objects that the scheduler reads, and runs the scheduler's own
//! diagnosis on them locally.

use std::fmt::Write as _;
use std::time::Duration;

use anyhow::{Context as _, Result};
use clap::Args;
use indicatif::ProgressBar;
use kontiki_base::env::Env as _;
use kontiki_base::object::ObjectKey;
use kontiki_cli::OutputArgs;
use kontiki_client::kube::KubeClient;
use kontiki_cluster::client::select::KubeArgs;
use kontiki_control::cluster_state::Change;
use kontiki_control::scheduler::diagnosis::{Diagnosis, REQUIRED_KINDS, diagnose};
use kontiki_control::{ClusterState, Kind};
use kontiki_proto::env::SystemEnv;
use serde_json::json;

/// Number of nodes that are shown without `--all`.
const DEFAULT_MAX_NODES: usize = 20;

/// Arguments of `kontiki why pending`.
#[derive(Debug, Args)]
pub(super) struct PendingArgs {
    /// Pod to explain (NAME or pod/NAME)
    #[arg(value_parser = parse_pod_name)]
    pod: String,

    /// Show all nodes, not only the 20 that come closest to fitting
    #[arg(long)]
    all: bool,

    #[command(flatten)]
    output: OutputArgs,

    #[command(flatten)]
    kube: KubeArgs,
}

fn parse_pod_name(text: &str) -> Result<String, &'static str> {
    let name = ["pod/", "pods/", "po/"]
        .iter()
        .find_map(|prefix| text.strip_prefix(prefix))
        .unwrap_or(text);
    let valid = name.starts_with(char::is_alphanumeric)
        && name
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || c == '-' || c == '.');
    if valid {
        Ok(name.to_owned())
    } else {
        Err("invalid pod name; specify the namespace with -n")
    }
}

pub(super) async fn run(args: &PendingArgs) -> Result<()> {
    let kube = args.kube.connect()?;
    let key = ObjectKey::new(&kube.namespace, &args.pod);
    let path = format!("/api/v1/namespaces/{}/pods/{}", key.namespace, key.name);
    kube.get(&path).await.with_context(|| {
        format!(
            "cannot read pod {} in namespace {}",
            key.name, key.namespace
        )
    })?;
    let state = load_cluster_state(&kube).await?;
    let pod = state
        .pods
        .get(&key)
        .with_context(|| format!("pod {key} has just been deleted"))?;
    let diagnosis = diagnose(
        pod,
        &state,
        kontiki_apiserver::device_selector,
        SystemEnv::new().now_wall(),
    );
    let nodes = diagnosis
        .nodes
        .iter()
        .map(|verdict| json!({ "node": verdict.node, "because": verdict.reasons }));
    let change = diagnosis.smallest_change.as_ref().map(|r| {
        json!({
            "node": r.node,
            "changes": r.changes.iter().map(ToString::to_string).collect::<Vec<_>>(),
        })
    });
    let report = json!({
        "pod": key.to_string(),
        "summary": diagnosis.summary,
        "nodes": Vec::from_iter(nodes),
        "smallest_change": change,
    });
    let max_nodes = if args.all {
        usize::MAX
    } else {
        DEFAULT_MAX_NODES
    };
    args.output
        .print(&report, || format_diagnosis(&diagnosis, max_nodes))
}

async fn load_cluster_state(kube: &KubeClient) -> Result<ClusterState> {
    let progress = ProgressBar::new_spinner();
    progress.enable_steady_tick(Duration::from_millis(200));
    let mut state = ClusterState::default();
    for kind in REQUIRED_KINDS {
        progress.set_message(format!("reading {}", kind.plural()));
        let list = kube.get(&list_path(kind)).await;
        let list = list.with_context(|| {
            format!(
                "cannot list {} in the whole cluster, which this command requires",
                kind.plural()
            )
        })?;
        for item in list["items"].as_array().into_iter().flatten() {
            state.apply(kind, Change::Upsert(item.to_string().as_bytes()))?;
        }
    }
    Ok(state)
}

fn list_path(kind: Kind) -> String {
    format!(
        "/{}/{}/{}",
        if kind.group().is_empty() {
            "api"
        } else {
            "apis"
        },
        kind.api_version(),
        kind.plural()
    )
}

fn format_diagnosis(diagnosis: &Diagnosis, max_nodes: usize) -> String {
    let mut text = diagnosis.summary.join("\n") + "\n";
    let shown = &diagnosis.nodes[..diagnosis.nodes.len().min(max_nodes)];
    if let Some(width) = shown.iter().map(|verdict| verdict.node.len().max(4)).max() {
        let _ = writeln!(text, "\n{:width$}  WHY NOT", "NODE");
        for verdict in shown {
            let reasons = if verdict.reasons.is_empty() {
                "(it fits)".into()
            } else {
                verdict.reasons.join("; ")
            };
            let _ = writeln!(text, "{:width$}  {reasons}", verdict.node);
        }
    }
    if diagnosis.nodes.len() > max_nodes {
        let _ = writeln!(
            text,
            "and {} more; use --all to show them",
            diagnosis.nodes.len() - max_nodes
        );
    }
    if let Some(remedy) = &diagnosis.smallest_change {
        let _ = writeln!(text, "\nSmallest change, {remedy}");
    }
    text
}

#[cfg(test)]
mod tests {
    use kontiki_control::scheduler::explain::NodeVerdict;

    use super::*;

    #[test]
    fn parse_pod_name_accepts_kubectl_forms() {
        assert_eq!(parse_pod_name("pod/web-0").as_deref(), Ok("web-0"));
        assert!(
            ["", "..", "shop/web-0", "a?watch=1"]
                .iter()
                .all(|bad| parse_pod_name(bad).is_err())
        );
    }

    #[test]
    fn truncated_table_reports_omitted_nodes() {
        let nodes = ["node-1", "n2"]
            .map(|node| NodeVerdict {
                node: node.into(),
                reasons: vec!["a".into(), "b".into()],
            })
            .into();
        let diagnosis = Diagnosis {
            summary: vec!["No.".into()],
            nodes,
            smallest_change: None,
        };
        assert_eq!(
            format_diagnosis(&diagnosis, 1),
            "No.\n\nNODE    WHY NOT\nnode-1  a; b\nand 1 more; use --all to show them\n"
        );
    }
}
