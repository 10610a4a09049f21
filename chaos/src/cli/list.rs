//! The command `kontiki chaos list`.

use kontiki_cli::{OutputArgs, format_table};
use kontiki_experiment::fault::FaultKind;
use serde_json::json;

use super::explain::{Topic, join_names, topics};

pub(super) fn run(output: OutputArgs) -> anyhow::Result<()> {
    let all: Vec<_> = FaultKind::ALL.iter().map(|kind| kind.info()).collect();
    let faults = all.iter().map(|info| {
        let [name, description] = [info.name, info.description].map(str::to_owned);
        [
            name,
            join_names(info.targets),
            join_names(info.modes),
            description,
        ]
    });
    let mut text = format_table(["FAULT", "TARGETS", "MODES", "DESCRIPTION"], faults);
    text.push_str("Each fault that a plan can inject into machines is also a built-in plan.\n");
    let mut json = json!({ "faults": all });
    let topics = topics();
    for kind in ["mode", "plan", "check", "rule", "mutant"] {
        let listed: Vec<&Topic> = topics.iter().filter(|topic| topic.kind == kind).collect();
        let rows = listed.iter().map(|topic| [&topic.name, &topic.description]);
        text.push('\n');
        text.push_str(&format_table(
            [kind.to_uppercase().as_str(), "DESCRIPTION"],
            rows,
        ));
        json[format!("{kind}s")] = json!(listed);
    }
    output.print(&json, || text)
}
