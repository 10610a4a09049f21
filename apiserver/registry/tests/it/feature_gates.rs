//! Checks `docs/reference/feature-gates.md` against the code. The evidence for each gate is in
//! `tests/feature_gates.txt`, whose header describes the format.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use kontiki_base::object::Gvk;
use kontiki_registry::disabled_fields::Precedent;
use kontiki_registry::resource_table::Registry;
use kontiki_registry::resource_type::ResourceType;
use kontiki_registry::status::Status;
use kontiki_registry::{disabled_fields, gaps, warnings};
use kontiki_tree::Value;

use super::validation_cases::{apply_change, create, update};

const FEATURE_GATES_PAGE: &str = include_str!("../../../../docs/reference/feature-gates.md");
const EVIDENCE: &str = include_str!("../feature_gates.txt");

/// The number of gates that are on by default in Kubernetes 1.36 or 1.37, according to their
/// `kube_features.go`.
const DEFAULT_ON_GATES: usize = 192;

/// The gates that only relax validation, so that an accepted sample proves them.
const VALIDATION_ONLY_GATES: &[&str] = &[
    "AnyVolumeDataSource",
    "RelaxedDNSSearchValidation",
    "RelaxedEnvironmentVariableValidation",
    "RelaxedServiceNameValidation",
];

/// One gate of the evidence file.
struct Gate {
    name: &'static str,
    /// `on` or `off`.
    default: &'static str,
    status: &'static str,
    evidence: Vec<&'static str>,
}

fn parse_gates() -> Vec<Gate> {
    let mut gates: Vec<Gate> = Vec::new();
    for line in EVIDENCE
        .lines()
        .filter(|line| !line.is_empty() && !line.starts_with(['#', '=']))
    {
        if let Some(evidence) = line.strip_prefix("  ") {
            gates.last_mut().unwrap().evidence.push(evidence);
        } else {
            let [name, default, status] = line.split(' ').collect::<Vec<_>>()[..] else {
                panic!("not a gate: {line}")
            };
            gates.push(Gate {
                name,
                default,
                status,
                evidence: Vec::new(),
            });
        }
    }
    gates
}

/// Returns the evidence lines that start with `keyword`, each with the name of its gate.
fn evidence_of_type(keyword: &str) -> Vec<(&'static str, &'static str)> {
    let mut found = Vec::new();
    for gate in parse_gates() {
        found.extend(
            gate.evidence.iter().filter_map(|line| {
                Some((gate.name, line.strip_prefix(keyword)?.strip_prefix(' ')?))
            }),
        );
    }
    assert!(!found.is_empty(), "no evidence of type {keyword}");
    found
}

/// Returns the gate name and status of each table row in one section of the page.
fn documented_gates(heading: &str) -> Vec<(&'static str, &'static str)> {
    let section = FEATURE_GATES_PAGE
        .split("\n## ")
        .find(|section| section.starts_with(heading))
        .unwrap();
    let rows = section
        .lines()
        .filter_map(|line| line.strip_prefix("| `")?.split_once("` | "));
    rows.map(|(name, rest)| (name, rest.split(' ').next().unwrap()))
        .collect()
}

/// A valid object with the changes of one evidence line, and the result of writing it.
struct Sample {
    sent: Value,
    result: Result<Value, Status>,
    warnings: Vec<String>,
    expected: &'static str,
}

impl Sample {
    fn write(registry: &Registry, line: &'static str) -> Self {
        let (kind, rest) = line.split_once(' ').unwrap();
        let (changes, expected) = rest.split_once(" => ").unwrap_or((rest, ""));
        let header = EVIDENCE
            .lines()
            .find_map(|line| line.strip_prefix(&format!("= {kind} ")))
            .unwrap_or_else(|| panic!("no {kind}"));
        let (api_version, valid) = header.split_once(' ').unwrap();
        let resource_type: &ResourceType = &registry
            .kind(&Gvk::from_api_version(api_version, kind))
            .unwrap();
        let valid: Value = serde_json::from_str(valid).unwrap();
        let old = changes
            .starts_with("~ ")
            .then(|| create(resource_type, valid.clone()).unwrap());
        let mut sent = old.clone().unwrap_or(valid);
        changes
            .trim_start_matches("~ ")
            .split(" ; ")
            .for_each(|step| apply_change(&mut sent, step));
        let result = match &old {
            Some(old) => update(resource_type, old, sent.clone()),
            None => create(resource_type, sent.clone()),
        };
        let precedent = old.as_ref().map_or(Precedent::None, Precedent::Object);
        let mut all_warnings = disabled_fields::warnings(resource_type, &sent, precedent);
        if let Ok(stored) = &result {
            all_warnings.extend(warnings::for_object(resource_type, stored));
            all_warnings.extend(
                gaps::warnings(resource_type, stored)
                    .into_iter()
                    .map(str::to_owned),
            );
        }
        Self {
            sent,
            result,
            warnings: all_warnings,
            expected,
        }
    }
}

/// Writes every sample of one evidence type, and fails with a list of those for which `is_expected`
/// returns false.
fn check_samples(keyword: &str, is_expected: impl Fn(&str, &Sample) -> bool) {
    let registry = Registry::builtin();
    let mut failures = Vec::new();
    for (gate, line) in evidence_of_type(keyword) {
        let sample = Sample::write(&registry, line);
        if !is_expected(gate, &sample) {
            let result = sample
                .result
                .as_ref()
                .map(Value::to_string)
                .map_err(Status::to_string);
            failures.push(format!(
                "{gate}: {keyword} {line}\n  result: {result:?}\n  warnings: {:?}",
                sample.warnings
            ));
        }
    }
    assert!(failures.is_empty(), "{}", failures.join("\n"));
}

#[test]
fn page_lists_every_gate_once_with_its_status() {
    let gates = parse_gates();
    let names: BTreeSet<&str> = gates.iter().map(|gate| gate.name).collect();
    assert_eq!(names.len(), gates.len(), "a gate is listed twice");
    let with_default = |default: &str| {
        gates
            .iter()
            .filter(|gate| gate.default == default)
            .map(|gate| (gate.name, gate.status))
            .collect::<Vec<_>>()
    };
    assert_eq!(with_default("on").len(), DEFAULT_ON_GATES);
    let (built, mut not_built): (Vec<_>, Vec<_>) = with_default("on")
        .into_iter()
        .partition(|(_, status)| matches!(*status, "built" | "n/a"));
    // The page ranks these gates by their impact.
    let mut ranked = documented_gates("Not built");
    ranked.sort_unstable();
    not_built.sort_unstable();
    assert_eq!(ranked, not_built);
    assert_eq!(documented_gates("On by default"), built);
    assert_eq!(documented_gates("Off by default"), with_default("off"));
}

#[test]
fn status_of_every_gate_has_matching_evidence() {
    let required = BTreeMap::from([
        ("built", "test"),
        ("warned", "warns"),
        ("refused", "refuses"),
        ("dropped", "drops"),
    ]);
    for gate in parse_gates() {
        let keywords: Vec<&str> = gate
            .evidence
            .iter()
            .map(|line| line.split(' ').next().unwrap())
            .collect();
        assert!(
            keywords.iter().all(|first_token| *first_token == "accepts"
                || required.values().any(|known| known == first_token)),
            "{}",
            gate.name
        );
        match required.get(gate.status) {
            _ if VALIDATION_ONLY_GATES.contains(&gate.name) => {
                assert_eq!(keywords, ["accepts"], "{}", gate.name)
            }
            Some(keyword) => assert!(
                keywords.contains(keyword),
                "{} is {} and needs a `{keyword}` line",
                gate.name,
                gate.status
            ),
            None => assert!(
                ["missing", "n/a"].contains(&gate.status),
                "{} has the unknown status {}",
                gate.name,
                gate.status
            ),
        }
    }
}

/// Returns whether `source` has a test of this name that is not ignored.
fn has_enabled_test(source: &str, name: &str) -> bool {
    let Some((before, _)) = source.split_once(&format!("fn {name}(")) else {
        return false;
    };
    let attributes = before.rsplit("\n\n").next().unwrap_or_default();
    let is_test = attributes.contains("#[test]") || attributes.contains("#[tokio::test");
    is_test && !attributes.contains("#[ignore")
}

#[test]
fn built_gates_have_a_test_that_runs() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
    let mut failures = Vec::new();
    for (gate, line) in evidence_of_type("test") {
        let (file, name) = line.split_once(' ').unwrap();
        match std::fs::read_to_string(root.join(file)) {
            Ok(source) if has_enabled_test(&source, name) => {}
            Ok(_) => failures.push(format!("{gate}: {file} has no enabled test {name}")),
            Err(error) => failures.push(format!("{gate}: cannot read {file}: {error}")),
        }
    }
    assert!(
        failures.is_empty(),
        "update tests/feature_gates.txt:\n{}",
        failures.join("\n")
    );
}

#[test]
fn accepted_samples_get_no_warning() {
    check_samples("accepts", |_, sample| {
        sample.result.is_ok() && sample.warnings.is_empty()
    });
}

#[test]
fn warned_samples_get_their_warning() {
    check_samples("warns", |_, sample| {
        sample.result.is_ok()
            && !sample.expected.is_empty()
            && sample
                .warnings
                .iter()
                .any(|text| text.contains(sample.expected))
    });
}

#[test]
fn refused_samples_get_their_error() {
    check_samples("refuses", |_, sample| {
        !sample.expected.is_empty()
            && sample
                .result
                .as_ref()
                .is_err_and(|status| status.to_string().contains(sample.expected))
    });
}

#[test]
fn dropped_samples_lose_their_field_with_a_warning() {
    check_samples("drops", |gate, sample| {
        let was_sent = sample.sent.pointer(sample.expected).is_some();
        let is_dropped = sample
            .result
            .as_ref()
            .is_ok_and(|stored| stored.pointer(sample.expected).is_none());
        was_sent && is_dropped && sample.warnings.iter().any(|text| text.contains(gate))
    });
}
