//! The command `kontiki chaos explain`.

use std::collections::BTreeSet;
use std::fmt;

use kontiki_cli::OutputArgs;
use kontiki_experiment::fault::{Fault, FaultKind, MODES, name_in_plans};
use serde::{Serialize, Serializer};
use serde_json::{Value, json};

use crate::check::{CHECKS, Evaluator, Violation};
use crate::mutants;
use crate::plan::{Entry, Plan, builtin, matrix};
use crate::sim::schedule::scenario::SCENARIOS;

/// One meaning of a name.
#[derive(Serialize)]
pub(super) struct Topic {
    pub(super) kind: &'static str,
    pub(super) name: String,
    pub(super) description: String,
    /// Labels and their texts.
    #[serde(serialize_with = "as_map")]
    pub(super) details: Vec<(String, String)>,
}

fn as_map<S: Serializer>(pairs: &[(String, String)], serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_map(pairs.iter().cloned())
}

impl Topic {
    fn new(kind: &'static str, name: &str, description: &str) -> Self {
        Self {
            kind,
            name: name.to_owned(),
            description: description.to_owned(),
            details: Vec::new(),
        }
    }

    /// Adds a detail unless it is empty.
    fn with(mut self, label: &str, text: &str) -> Self {
        if !text.is_empty() {
            self.details.push((label.to_owned(), text.to_owned()));
        }
        self
    }
}

impl fmt::Display for Topic {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "{}: {}", self.name, self.description)?;
        self.details
            .iter()
            .try_for_each(|(label, text)| writeln!(f, "  {label:<19} {text}"))
    }
}

pub(super) fn run(name: &str, output: OutputArgs) -> anyhow::Result<()> {
    let topics = explain(name);
    anyhow::ensure!(
        !topics.is_empty(),
        "unknown fault, plan, check or mutant {name:?}; run `kontiki chaos list` to see all names"
    );
    let plan = builtin::plan(name);
    let yaml = plan.as_ref().map(Plan::to_yaml).transpose()?;
    output.print(&json!({ "topics": topics, "plan": plan }), || {
        let yaml =
            yaml.map(|yaml| format!("plan as YAML:\n{}", yaml.trim_end()).replace('\n', "\n    "));
        let parts: Vec<_> = topics.iter().map(ToString::to_string).chain(yaml).collect();
        parts.join("\n")
    })
}

/// Returns every meaning of `name`, and then the faults that it uses if it is a plan or an entry.
fn explain(name: &str) -> Vec<Topic> {
    // Flags that take no parameters have the status code in the name, as in `error-409`.
    let code = name
        .strip_prefix("error-")
        .and_then(|code| code.parse::<u16>().ok());
    let fault = FaultKind::from_name(name).or(code.map(|_| FaultKind::ApiError));
    let mut found = Vec::from_iter(fault.map(fault_topic));
    found.extend(topics().into_iter().filter(|topic| topic.name == name));
    let mut entries = builtin::plan(name).map_or_else(Vec::new, |plan| plan.schedule);
    if found.is_empty()
        && let Some(entry) = find_entry(name)
    {
        found.push(Topic::new(
            "entry",
            name,
            &format!("the fault {}", json!(entry.fault)),
        ));
        entries.push(entry);
    }
    let used: BTreeSet<_> = entries.iter().map(|entry| entry.fault.kind()).collect();
    found.extend(
        used.into_iter()
            .filter(|kind| Some(*kind) != fault)
            .map(fault_topic),
    );
    found
}

/// Finds a cell of the matrix, with or without its role, or an entry of a built-in plan.
fn find_entry(name: &str) -> Option<Entry> {
    let has_name = |cell: &Entry| cell.id == name || cell.id.rsplit('/').next() == Some(name);
    matrix::cells().into_iter().find(has_name).or_else(|| {
        let plans = builtin::names().into_iter().filter_map(builtin::plan);
        plans
            .flat_map(|plan| plan.schedule)
            .find(|entry| entry.label() == name)
    })
}

/// Returns everything that has a name, except faults and entries.
pub(super) fn topics() -> Vec<Topic> {
    let mut topics = Vec::new();
    topics.extend(MODES.map(|(mode, text)| Topic::new("mode", &name_in_plans(mode), text)));
    topics.extend(SCENARIOS.map(|(_, name, text)| {
        Topic::new("scenario", name, &format!("a simulated scenario: {text}"))
    }));
    for (kind, table) in [("plan", builtin::SCENARIOS), ("rule", Violation::RULES)] {
        topics.extend(
            table
                .iter()
                .map(|(name, text)| Topic::new(kind, name, text)),
        );
    }
    topics.extend(CHECKS.iter().map(|check| {
        let note = match check.evaluator {
            Evaluator::NotImplemented(reason) => &format!(" (NOT IMPLEMENTED: {reason})"),
            Evaluator::Harness(_) => " (verified by the harness while the plan runs)",
            Evaluator::History(_) => "",
        };
        Topic::new("check", check.name, &[check.predicate, note].concat())
    }));
    topics.extend(mutants::CATALOGUE.iter().map(|mutant| {
        let needs = mutant.needs.map(|needs| needs.to_string());
        Topic::new("mutant", mutant.id, mutant.description)
            .with("origin", mutant.origin)
            .with("site", mutant.site)
            .with("caught by", &mutant.expected_checks.join(", "))
            .with("needs", &needs.unwrap_or_default())
    }));
    topics
}

pub(super) fn join_names(values: &[impl Serialize]) -> String {
    values
        .iter()
        .map(name_in_plans)
        .collect::<Vec<_>>()
        .join(", ")
}

pub(super) fn fault_topic(kind: FaultKind) -> Topic {
    let info = kind.info();
    let prerequisites: Vec<_> = info.prerequisites.iter().map(|p| p.description()).collect();
    let mut topic = Topic::new("fault", info.name, info.description)
        .with("targets", &join_names(info.targets))
        .with("modes", &join_names(info.modes))
        .with("limitation", info.limitation)
        .with("injection", info.injection)
        .with("healing", info.healing)
        .with("proof", info.proof)
        .with("prerequisites", &prerequisites.join("; "));
    if !info.hits.is_empty() {
        let label = if kind.is_on_machines() {
            "proof (pods)"
        } else {
            "proof"
        };
        topic = topic.with(label, &format!("the number of {}", info.hits));
    }
    topic.details.extend(parameters(info.name));
    topic
}

/// Returns a label and a description for each parameter of a fault.
fn parameters(fault: &str) -> Vec<(String, String)> {
    let schema = schemars::schema_for!(Fault).to_value();
    let variants = items(&schema["oneOf"]);
    let parameters = variants.filter_map(|v| v["properties"][fault]["properties"].as_object());
    let describe = |(name, parameter): (&String, &Value)| {
        let mut text = parameter["description"]
            .as_str()
            .unwrap_or_default()
            .replace('\n', " ");
        let pointer = parameter["$ref"].as_str().and_then(|r| r.strip_prefix('#'));
        let own_type = pointer.and_then(|p| schema.pointer(p)).unwrap_or(parameter);
        let values = items(&own_type["oneOf"]).map(|value| &value["const"]);
        let values: Vec<_> = values.chain(items(&own_type["enum"])).collect();
        if !values.is_empty() {
            text.push_str(&format!(" One of: {}.", join_names(&values)));
        }
        text.extend(parameter.get("default").map(|v| format!(" Default: {v}")));
        (format!("{name}="), text)
    };
    parameters.flatten().map(describe).collect()
}

fn items(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn meanings(name: &str) -> Vec<String> {
        explain(name).into_iter().map(|topic| topic.name).collect()
    }

    #[test]
    fn explain_resolves_faults_plans_and_cells() {
        assert_eq!(meanings("loss"), ["loss"]);
        assert_eq!(meanings("error-409"), ["api-error"]);
        for (name, fault) in [
            ("leader-kill", "crash"),
            ("stale-trap", "partition"),
            ("follower/disk-nearly-full", "disk-fill"),
            ("kms-hang", "dependency"),
        ] {
            assert_eq!(meanings(name), [name, fault]);
        }
        for name in ["K14", "resync", "M01", "api-port", "backup-outage"] {
            assert_eq!(meanings(name), [name]);
        }
        assert!(meanings("no-such-thing").is_empty());
    }
}
