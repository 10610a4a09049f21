//! `kontiki why scale`: the arithmetic of an autoscaler's last decisions, and what another behavior would have done.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, bail};
use clap::Args;
use kontiki_control::autoscale::pods::{Entry, Journal};
use serde_json::{Value, json};

use crate::kube::{Kube, KubeArgs, Method};

#[derive(Debug, Args)]
pub(super) struct ScaleArgs {
    /// A HorizontalPodAutoscaler, or what it scales: web, deployment/web
    name: String,

    #[command(flatten)]
    kube: KubeArgs,

    /// So many decisions, the newest; 0 for all that are remembered
    #[arg(long, value_name = "COUNT", default_value_t = 10)]
    last: usize,

    /// Show what another behavior, minReplicas or maxReplicas would have done: YAML with these fields, or a whole manifest
    #[arg(long, value_name = "FILE", conflicts_with = "last")]
    replay: Option<PathBuf>,
}

/// Runs the command.
pub(super) async fn run(args: &ScaleArgs) -> Result<()> {
    let kube = args.kube.connect()?;
    let all = format!("/apis/autoscaling/v2/namespaces/{}/horizontalpodautoscalers", kube.namespace);
    let hpa = find(&kube.get(&all).await?, &args.name, &kube.namespace)?;
    let (name, spec) = (text(&hpa["metadata"]["name"]), &hpa["spec"]);
    let path = format!("{all}/{name}");
    let journal: Journal = serde_json::from_value(kube.get(&format!("{path}/decisions")).await?).context("the decisions cannot be read")?;
    let (kind, target) = (text(&spec["scaleTargetRef"]["kind"]), text(&spec["scaleTargetRef"]["name"]));
    println!("{name} keeps {kind}/{target} between {} and {} replicas. Times are UTC.", spec["minReplicas"], spec["maxReplicas"]);
    let Some(end) = journal.0.back().map(|entry| entry.until_ms) else {
        println!("No decision yet: they are kept in the leader's memory, and the leader or the autoscaler is new.");
        return Ok(());
    };
    if let Some(file) = &args.replay {
        let changed = changed(&kube, &path, spec, file).await.with_context(|| format!("{} cannot be replayed", file.display()))?;
        print!("{}", compare(&journal.course(), &journal.replay(&serde_json::from_value(changed)?), end));
        return Ok(());
    }
    let entries = folded(journal);
    let skip = if args.last == 0 { 0 } else { entries.len().saturating_sub(args.last) };
    entries.iter().skip(skip).for_each(|entry| print!("{}", tell(entry)));
    Ok(())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn find(list: &Value, wanted: &str, namespace: &str) -> Result<Value> {
    let (all, name) = (list["items"].as_array().map_or(&[][..], Vec::as_slice), wanted.rsplit('/').next().unwrap_or(wanted));
    let by = |pointer: &str| all.iter().find(|hpa| hpa.pointer(pointer).is_some_and(|found| found == name));
    by("/metadata/name").or_else(|| by("/spec/scaleTargetRef/name")).cloned().with_context(|| {
        let names: Vec<&str> = all.iter().map(|hpa| text(&hpa["metadata"]["name"])).collect();
        let hint = if names.is_empty() { "`kubectl autoscale` makes one".into() } else { format!("there are: {}", names.join(", ")) };
        format!("no autoscaler in namespace {namespace} is called {name} or scales it; {hint}")
    })
}

/// The spec with the changes of a file. The server checks it and fills in defaults, and stores nothing.
async fn changed(kube: &Kube, path: &str, spec: &Value, file: &Path) -> Result<Value> {
    let given: Value = serde_yaml_ng::from_str(std::fs::read_to_string(file)?.trim_start_matches('\u{feff}'))?;
    let given = given.get("spec").unwrap_or(&given);
    if !given.is_object() {
        bail!("it must have fields of an autoscaler's spec, such as `behavior: {{scaleDown: {{stabilizationWindowSeconds: 60}}}}`");
    }
    let new = kube.send(Method::PATCH, &format!("{path}?dryRun=All&fieldValidation=Strict"), &json!({"spec": given})).await?["spec"].take();
    let recorded = ["/metrics", "/scaleTargetRef", "/behavior/scaleUp/tolerance", "/behavior/scaleDown/tolerance"];
    if let Some(field) = recorded.into_iter().find(|field| new.pointer(field) != spec.pointer(field)) {
        bail!(
            "spec{} differs: what the metrics wanted is recorded, so only windows, policies and bounds can change",
            field.replace('/', ".")
        );
    }
    Ok(new)
}

/// A stay for one reason is told once, with its last numbers, however the wishes of the metrics have wavered.
fn folded(journal: Journal) -> Vec<Entry> {
    let gist = |Entry { decision: d, .. }: &Entry| (d.current, d.desired, d.holds.clone(), d.fault().cloned());
    let mut entries: Vec<Entry> = Vec::new();
    for entry in journal.0 {
        let from_ms = entries.pop_if(|last| gist(last) == gist(&entry)).map_or(entry.from_ms, |last| last.from_ms);
        entries.push(Entry { from_ms, ..entry });
    }
    entries
}

fn clock(ms: i64) -> String {
    jiff::Timestamp::from_millisecond(ms).unwrap_or_default().strftime("%m-%d %H:%M:%S").to_string()
}

fn tell(Entry { from_ms, until_ms, decision }: &Entry) -> String {
    let mut lines = vec![if decision.desired == decision.current {
        format!("{}  stays at {} for {} s", clock(*from_ms), decision.current, (until_ms - from_ms) / 1_000)
    } else {
        format!("{}  {} -> {}", clock(*from_ms), decision.current, decision.desired)
    }];
    lines.extend(decision.readings.iter().map(|reading| match reading {
        Ok(reading) => format!("{} wants {}: {}", reading.metric, reading.replicas, reading.arithmetic),
        Err(fault) => fault.message.clone(),
    }));
    if decision.wanted.is_none() && decision.readings.iter().any(Result::is_ok) {
        lines.push("no replica goes while a metric fails".into());
    }
    lines.extend(decision.holds.iter().map(|hold| hold.words().to_owned()));
    lines.join("\n    ") + "\n"
}

/// When a workload was set to how many replicas.
type Course = [(i64, i32)];

/// Two courses side by side, with what each costs.
fn compare(was: &Course, replayed: &Course, end: i64) -> String {
    let row = |name: &str, of: &dyn Fn(&Course) -> i64| format!("{name:<14}  {:>9}  {:>9}\n", of(was), of(replayed));
    let mut out = format!("{:<14}  {:>9}  {:>9}\n", "", "AS IT WAS", "REPLAYED");
    for second in was.iter().chain(replayed).map(|(at, _)| at / 1_000).collect::<BTreeSet<_>>() {
        out +=
            &row(&clock(second * 1_000), &|course| course.iter().rfind(|(at, _)| at / 1_000 <= second).map_or(0, |(_, n)| i64::from(*n)));
    }
    out += &row("changes", &|course| course.len() as i64 - 1);
    out + &row("pod-seconds", &|course| {
        let ends = course.iter().skip(1).map(|(at, _)| *at).chain([end]);
        course.iter().zip(ends).map(|((from, replicas), until)| (until - from) * i64::from(*replicas)).sum::<i64>() / 1_000
    })
}

#[cfg(test)]
mod tests {
    use kontiki_control::autoscale::pods::Decision;

    use super::*;

    #[test]
    fn a_stay_is_told_once() {
        let mut journal = Journal::default();
        for (at, current, wanted) in [(0, 4, 30), (1, 8, 32), (2, 8, 35), (3, 8, 31)] {
            journal.note(Decision { current, desired: 8, wanted: Some(wanted), ..Decision::default() }, at);
        }
        let told: Vec<_> = folded(journal).iter().map(|entry| (entry.from_ms, entry.until_ms, entry.decision.wanted)).collect();
        assert_eq!(told, [(0, 0, Some(30)), (1, 3, Some(31))]);
    }

    #[test]
    fn courses_are_compared_by_what_they_cost() {
        let table = compare(&[(0, 1), (10_000, 5), (50_000, 1)], &[(0, 1), (10_200, 3)], 60_000);
        let ends: Vec<Vec<&str>> = table.lines().skip(1).map(|line| line[14..].split_whitespace().collect()).collect();
        assert_eq!(ends, [["1", "1"], ["5", "3"], ["1", "3"], ["2", "1"], ["220", "159"]]);
    }
}
