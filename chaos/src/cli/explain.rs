//! The commands `kontiki chaos list` and `kontiki chaos explain`.

use std::collections::BTreeSet;

use kontiki_experiment::fault as application;

use crate::check::{CHECKS, Evaluator, Violation, predicate_of};
use crate::mutants;
use crate::plan::builtin;
use crate::plan::fault::table::{self, FAULTS, Support};

/// Prints all faults, plans, checks and mutants.
pub(super) fn print_list() {
    let label_if_supported =
        |support: Support, label: &'static str| if support.is_supported() { label } else { "" };
    println!("faults (sim: available in simulation, real: available with real processes)");
    for info in FAULTS {
        println!(
            "  {:<16} {:<4} {:<5} {}",
            info.name,
            label_if_supported(info.sim, "sim"),
            label_if_supported(info.real, "real"),
            info.description
        );
    }
    println!(
        "faults on your pods and API clients (in plans, Experiments and `kontiki chaos inject`)"
    );
    for info in application::FAULTS {
        println!("  {:<16} {}", info.name, info.description);
    }
    println!("plans (the name of every fault in the first list is also a plan)");
    for name in builtin::names()
        .into_iter()
        .filter(|name| table::find(name).is_none())
    {
        println!(
            "  {name:<16} {}",
            builtin::description(name).unwrap_or_default()
        );
    }
    print_checks_and_mutants();
}

fn print_checks_and_mutants() {
    println!("checks");
    for check in CHECKS {
        println!("  {:<18} {}", check.name, check.predicate);
        match check.evaluator {
            Evaluator::NotImplemented(reason) => println!("  {:<18} NOT IMPLEMENTED: {reason}", ""),
            Evaluator::Harness => {
                println!("  {:<18} (verified by the harness while the plan runs)", "")
            }
            Evaluator::History(_) => {}
        }
    }
    println!("rules within checks");
    for (name, rule) in Violation::RULES {
        println!("  {name:<18} {rule}");
    }
    println!("mutants (deliberate bugs that `kontiki chaos score` must detect)");
    for mutant in mutants::CATALOGUE {
        println!(
            "  {:<5} {} ({}; {})",
            mutant.id, mutant.description, mutant.origin, mutant.site
        );
    }
}

/// Returns the lines that describe the fault, plan, check or mutant called `name`.
pub(super) fn explain(name: &str) -> anyhow::Result<Vec<String>> {
    if let Some(plan) = builtin::plan(name) {
        let mut lines = vec![format!("{name}: {}", plan.about)];
        let faults: BTreeSet<&str> = plan
            .schedule
            .iter()
            .map(|entry| entry.fault.name())
            .collect();
        for info in faults.into_iter().filter_map(table::find) {
            if info.name != name {
                lines.push(format!("uses fault {}: {}", info.name, info.description));
            }
            lines.extend(explain_fault(info));
        }
        lines.push("plan as YAML:".to_owned());
        lines.extend(plan.to_yaml().lines().map(|line| format!("    {line}")));
        return Ok(lines);
    }
    if let Some(info) = application::find(name) {
        return Ok(explain_application_fault(info));
    }
    if let Some(mutant) = mutants::find(name) {
        let setting = mutant
            .needs
            .map_or_else(String::new, |needs| format!(" in {needs}"));
        return Ok(vec![
            format!("{name}: {}", mutant.description),
            format!("  origin     {}", mutant.origin),
            format!("  site       {}", mutant.site),
            format!(
                "  caught by  {}{setting}",
                mutant.expected_checks.join(", ")
            ),
        ]);
    }
    let predicate = predicate_of(name);
    anyhow::ensure!(
        !predicate.is_empty(),
        "unknown fault, plan, check or mutant {name:?}; run `kontiki chaos list` to see all names"
    );
    Ok(vec![format!("{name}: {predicate}")])
}

fn explain_application_fault(info: &application::FaultInfo) -> Vec<String> {
    let target = if info.injector == application::Injector::Server {
        "a client"
    } else {
        "pods"
    };
    let mut lines = vec![
        format!("{}: {}", info.name, info.description),
        format!("  {:<17} {target}", "target"),
        format!("  {:<17} the number of {}", "proof of effect", info.hits),
    ];
    let schema = schemars::schema_for!(application::Fault).to_value();
    let variants = schema["oneOf"].as_array().into_iter().flatten();
    let parameters = variants.filter_map(|v| v["properties"][info.name]["properties"].as_object());
    for (name, parameter) in parameters.flatten() {
        let description = parameter["description"]
            .as_str()
            .unwrap_or_default()
            .replace('\n', " ");
        let default = parameter
            .get("default")
            .map(|value| format!(" Default: {value}"));
        lines.push(format!(
            "  {:<17} {description}{}",
            format!("{name}="),
            default.unwrap_or_default()
        ));
    }
    lines
}

fn explain_fault(info: &table::FaultInfo) -> Vec<String> {
    let describe = |support: Support| match support {
        Support::Supported => "yes".to_owned(),
        Support::Unsupported(reason) => format!("no: {reason}"),
    };
    let prerequisites: Vec<&str> = info
        .prerequisites
        .iter()
        .map(|prerequisite| prerequisite.description())
        .collect();
    let details = [
        ("simulation", describe(info.sim)),
        ("real processes", describe(info.real)),
        ("injection", info.injection.to_owned()),
        ("healing", info.healing.to_owned()),
        ("proof of effect", info.proof.to_owned()),
        (
            "prerequisites",
            if prerequisites.is_empty() {
                "none".to_owned()
            } else {
                prerequisites.join("; ")
            },
        ),
    ];
    details
        .into_iter()
        .filter(|(_, text)| !text.is_empty())
        .map(|(label, text)| format!("  {label:<17} {text}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn explain_covers_every_listed_name() {
        let checks = CHECKS
            .iter()
            .map(|check| check.name)
            .chain(Violation::RULES.iter().map(|(name, _)| *name));
        let mutants = mutants::CATALOGUE.iter().map(|mutant| mutant.id);
        for name in builtin::names().into_iter().chain(checks).chain(mutants) {
            assert!(
                explain(name).unwrap()[0].starts_with(&format!("{name}: ")),
                "{name}"
            );
        }
        let leader_kill = explain("leader-kill").unwrap().join("\n");
        assert!(
            leader_kill.contains("uses fault crash") && leader_kill.contains("proof of effect"),
            "{leader_kill}"
        );
        assert!(explain("no-such-thing").is_err());
    }
}
