//! `kontiki why scale`: shows the calculations behind an HPA's recent decisions, and replays them
//! with a different `behavior`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kontiki_cli::OutputArgs;
use kontiki_client::kube::{KubeClient, Method};
use kontiki_cluster::client::select::KubeArgs;
use kontiki_control::autoscale::hpa::{Entry, Journal};
use serde_json::{Value, json};

#[derive(Debug, Args)]
pub(super) struct ScaleArgs {
    /// Name of a HorizontalPodAutoscaler or of its target, such as web or deployment/web
    name: String,

    #[command(flatten)]
    kube: KubeArgs,

    /// Number of most recent decisions to show. 0 shows all that are recorded
    #[arg(long, value_name = "COUNT", default_value_t = 10)]
    last: usize,

    /// Show what a different behavior, minReplicas or maxReplicas would have done. The file is YAML
    /// with these fields, or a complete manifest
    #[arg(long, value_name = "FILE", conflicts_with = "last")]
    replay: Option<PathBuf>,

    #[command(flatten)]
    output: OutputArgs,
}

pub(super) async fn run(args: &ScaleArgs) -> Result<()> {
    let kube = args.kube.connect()?;
    let collection = format!(
        "/apis/autoscaling/v2/namespaces/{}/horizontalpodautoscalers",
        kube.namespace
    );
    let hpa = find_hpa(&kube.get(&collection).await?, &args.name, &kube.namespace)?;
    let name = str_or_empty(&hpa["metadata"]["name"]);
    let spec = &hpa["spec"];
    let path = format!("{collection}/{name}");
    let journal: Journal = serde_json::from_value(kube.get(&format!("{path}/decisions")).await?)
        .context("cannot parse the autoscaler's decisions")?;
    let kind = str_or_empty(&spec["scaleTargetRef"]["kind"]);
    let target = str_or_empty(&spec["scaleTargetRef"]["name"]);
    args.output.progress(format!(
        "{name} keeps {kind}/{target} between {} and {} replicas. Times are UTC.",
        spec["minReplicas"], spec["maxReplicas"]
    ));
    let Some(end) = journal.0.back().map(|entry| entry.until_ms) else {
        args.output.progress(
            "No decisions yet. They are kept in the leader's memory, and either the leader or the \
             autoscaler is new.",
        );
        return args
            .output
            .finish(&json!({ "name": name, "decisions": [] }));
    };
    if let Some(file) = &args.replay {
        let patched_spec = dry_run_patch(&kube, &path, spec, file)
            .await
            .with_context(|| format!("cannot replay {}", file.display()))?;
        let actual = journal.replica_timeline();
        let replayed = journal.replay(&serde_json::from_value(patched_spec)?);
        let report = json!({ "name": name, "actual": actual, "replayed": replayed });
        return args
            .output
            .print(&report, || format_comparison(&actual, &replayed, end));
    }
    let entries = merge_repeated(journal);
    let skip = if args.last == 0 {
        0
    } else {
        entries.len().saturating_sub(args.last)
    };
    let entries = &entries[skip..];
    let report = json!({ "name": name, "decisions": entries });
    args.output
        .print(&report, || entries.iter().map(format_entry).collect())
}

fn str_or_empty(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn find_hpa(list: &Value, query: &str, namespace: &str) -> Result<Value> {
    let hpas = list["items"].as_array().map_or(&[][..], Vec::as_slice);
    let name = query.rsplit('/').next().unwrap_or(query);
    let find_by = |pointer: &str| {
        hpas.iter()
            .find(|hpa| hpa.pointer(pointer).is_some_and(|found| found == name))
    };
    find_by("/metadata/name")
        .or_else(|| find_by("/spec/scaleTargetRef/name"))
        .cloned()
        .with_context(|| {
            let names: Vec<&str> = hpas
                .iter()
                .map(|hpa| str_or_empty(&hpa["metadata"]["name"]))
                .collect();
            let hint = if names.is_empty() {
                "create one with `kubectl autoscale`".into()
            } else {
                format!("available: {}", names.join(", "))
            };
            format!(
                "no HorizontalPodAutoscaler in namespace {namespace} is named {name} or scales \
                 it; {hint}"
            )
        })
}

/// Returns the HPA's spec with the changes in `file` applied. A dry run makes the server validate
/// and default it without storing it.
async fn dry_run_patch(kube: &KubeClient, path: &str, spec: &Value, file: &Path) -> Result<Value> {
    let patch: Value =
        kontiki_proto::settings_file::parse_yaml(&kontiki_proto::settings_file::read(file)?)?
            .unwrap_or_default();
    let patch = patch.get("spec").unwrap_or(&patch);
    if !patch.is_object() {
        bail!(
            "the file must contain fields of a HorizontalPodAutoscaler's spec, such as `behavior: \
             {{scaleDown: {{stabilizationWindowSeconds: 60}}}}`"
        );
    }
    let patched = kube
        .send(
            Method::PATCH,
            &format!("{path}?dryRun=All&fieldValidation=Strict"),
            &json!({"spec": patch}),
        )
        .await
        .map_err(without_quoted_object)?["spec"]
        .take();
    let recorded = [
        "/metrics",
        "/scaleTargetRef",
        "/behavior/scaleUp/tolerance",
        "/behavior/scaleDown/tolerance",
    ];
    if let Some(field) = recorded
        .into_iter()
        .find(|field| patched.pointer(field) != spec.pointer(field))
    {
        bail!(
            "spec{} cannot be changed in a replay: the metrics' recommendations are recorded, so \
             only windows, policies and bounds can differ",
            field.replace('/', ".")
        );
    }
    Ok(patched)
}

/// Merges consecutive entries with the same outcome and reasons, even if the metrics'
/// recommendations varied. A merged entry has the latest numbers.
fn merge_repeated(journal: Journal) -> Vec<Entry> {
    let merge_key = |Entry { decision: d, .. }: &Entry| {
        (
            d.current,
            d.desired,
            d.holds.clone(),
            d.first_failure().cloned(),
        )
    };
    let mut entries: Vec<Entry> = Vec::new();
    for entry in journal.0 {
        let from_ms = entries
            .pop_if(|last| merge_key(last) == merge_key(&entry))
            .map_or(entry.from_ms, |last| last.from_ms);
        entries.push(Entry { from_ms, ..entry });
    }
    entries
}

fn format_time(ms: i64) -> String {
    jiff::Timestamp::from_millisecond(ms)
        .unwrap_or_default()
        .strftime("%m-%d %H:%M:%S")
        .to_string()
}

fn format_entry(
    Entry {
        from_ms,
        until_ms,
        decision,
    }: &Entry,
) -> String {
    let mut lines = vec![if decision.desired == decision.current {
        let duration = match (until_ms - from_ms) / 1_000 {
            0 => String::new(),
            seconds => format!(" for {seconds} s"),
        };
        format!(
            "{}  stays at {}{duration}",
            format_time(*from_ms),
            decision.current
        )
    } else {
        format!(
            "{}  {} -> {}",
            format_time(*from_ms),
            decision.current,
            decision.desired
        )
    }];
    lines.extend(decision.readings.iter().map(|reading| match reading {
        Ok(reading) => format!(
            "{} recommends {}: {}",
            reading.metric, reading.replicas, reading.arithmetic
        ),
        Err(fault) => fault.message.clone(),
    }));
    if decision.wanted.is_none() && decision.readings.iter().any(Result::is_ok) {
        lines.push("no scale-down while a metric is failing".into());
    }
    lines.extend(decision.holds.iter().map(|hold| hold.message().to_owned()));
    lines.join("\n    ") + "\n"
}

/// The replica count after each change, as `(time in ms, replicas)`.
type ReplicaHistory = [(i64, i32)];

/// Formats two histories side by side, with the number of changes and the pod-seconds of each.
fn format_comparison(actual: &ReplicaHistory, replayed: &ReplicaHistory, end: i64) -> String {
    let row = |name: &str, value_of: &dyn Fn(&ReplicaHistory) -> i64| {
        format!(
            "{name:<14}  {:>9}  {:>9}\n",
            value_of(actual),
            value_of(replayed)
        )
    };
    let mut out = format!("{:<14}  {:>9}  {:>9}\n", "", "ACTUAL", "REPLAYED");
    for second in actual
        .iter()
        .chain(replayed)
        .map(|(time_ms, _)| time_ms / 1_000)
        .collect::<BTreeSet<_>>()
    {
        out += &row(&format_time(second * 1_000), &|history| {
            history
                .iter()
                .rfind(|(time_ms, _)| time_ms / 1_000 <= second)
                .map_or(0, |(_, n)| i64::from(*n))
        });
    }
    out += &row("changes", &|history| history.len() as i64 - 1);
    out + &row("pod-seconds", &|history| {
        let ends = history
            .iter()
            .skip(1)
            .map(|(time_ms, _)| *time_ms)
            .chain([end]);
        history
            .iter()
            .zip(ends)
            .map(|((from, replicas), until)| (until - from) * i64::from(*replicas))
            .sum::<i64>()
            / 1_000
    })
}

/// Shortens an error about unknown fields, in which the server quotes the whole patched object.
fn without_quoted_object(error: anyhow::Error) -> anyhow::Error {
    match error.to_string().rsplit_once("strict decoding error: ") {
        Some((_, unknown_fields)) => anyhow::anyhow!("{unknown_fields}"),
        None => error,
    }
}

#[cfg(test)]
mod tests {
    use kontiki_control::autoscale::hpa::Decision;

    use super::*;

    #[test]
    fn single_decision_has_no_duration() {
        for (until_ms, ending) in [(0, "stays at 0"), (15_000, "stays at 0 for 15 s")] {
            let text = format_entry(&Entry {
                from_ms: 0,
                until_ms,
                decision: Decision::default(),
            });
            assert!(text.lines().next().unwrap().ends_with(ending), "{text}");
        }
    }

    #[test]
    fn repeated_decisions_are_merged() {
        let mut journal = Journal::default();
        for (time_ms, current, wanted) in [(0, 4, 30), (1, 8, 32), (2, 8, 35), (3, 8, 31)] {
            journal.record(
                Decision {
                    current,
                    desired: 8,
                    wanted: Some(wanted),
                    ..Decision::default()
                },
                time_ms,
            );
        }
        let merged: Vec<_> = merge_repeated(journal)
            .iter()
            .map(|entry| (entry.from_ms, entry.until_ms, entry.decision.wanted))
            .collect();
        assert_eq!(merged, [(0, 0, Some(30)), (1, 3, Some(31))]);
    }

    #[test]
    fn comparison_shows_changes_and_pod_seconds() {
        let table = format_comparison(
            &[(0, 1), (10_000, 5), (50_000, 1)],
            &[(0, 1), (10_200, 3)],
            60_000,
        );
        let ends: Vec<Vec<&str>> = table
            .lines()
            .skip(1)
            .map(|line| line[14..].split_whitespace().collect())
            .collect();
        assert_eq!(
            ends,
            [
                ["1", "1"],
                ["5", "3"],
                ["1", "3"],
                ["2", "1"],
                ["220", "159"]
            ]
        );
    }
}
