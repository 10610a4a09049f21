//! Generates `docs/reference/faults.md` from the catalogue, and tests that the committed page is
//! current. `UPDATE_REFERENCE=1` rewrites it.

use kontiki_experiment::fault::{FaultKind, MODES};

use super::explain::{fault_topic, join_names};

const INTRO: &str = "# Fault reference

This page is generated from the fault catalogue, and has the same content as `kontiki chaos explain \
FAULT`. A fault has the same name in plans, Experiments, schedule files, histories and reports.

A plan or an Experiment gives a fault by its name (`pause`), or with parameters (`{loss: {percent: \
20}}`). `kontiki chaos inject` takes them as `percent=20`. The rows *injection*, *healing* and \
*prerequisites* are about machines in the mode `real`. A fault without a mode cannot be requested: \
the simulator injects it by itself.

| Mode | Faults come from |
|---|---|
";

fn page() -> String {
    let mut page = INTRO.to_owned();
    page.extend(MODES.map(|(mode, text)| format!("| `{}` | {text} |\n", join_names(&[mode]))));
    page.push_str("\n| Fault | Targets | Modes | Description |\n|---|---|---|---|\n");
    for info in FaultKind::ALL.iter().map(|kind| kind.info()) {
        let cells = [
            &join_names(info.targets),
            &join_names(info.modes),
            info.description,
        ];
        page.push_str(&format!(
            "| [`{0}`](#{0}) | {1} |\n",
            info.name,
            cells.join(" | ")
        ));
    }
    for topic in FaultKind::ALL.iter().copied().map(fault_topic) {
        page.push_str(&format!(
            "\n## {0}\n\n| `{0}` | {1} |\n|---|---|\n",
            topic.name, topic.description
        ));
        for (label, text) in topic.details {
            page.push_str(&format!("| {label} | {text} |\n"));
        }
    }
    page
}

#[test]
fn faults_page_is_current() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/faults.md");
    let generated = page();
    if std::env::var_os("UPDATE_REFERENCE").is_some() {
        std::fs::write(path, &generated).unwrap();
    }
    assert!(
        generated == std::fs::read_to_string(path).unwrap(),
        "faults.md is out of date; run this test with UPDATE_REFERENCE=1"
    );
}
