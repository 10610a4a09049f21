//! Finds what would stop an upgrade halfway, before any machine is changed. The machines check the
//! same again, because they do not trust the command.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use kontiki_proto::machine::{MachineBinary, UpgradeSpec};

use super::order;
use crate::lifecycle::records::is_on_trial;
use crate::upgrade::release::checksums::Release;
use crate::upgrade::release::keys::ReleaseKeys;

/// Machines with the same problem are listed together, up to this many.
const MAX_NAMES: usize = 10;
const NOT_REPORTED: &str = "it has not reported its binary, so it is down, runs a version before \
    0.4.0, or is still on trial: start it, upgrade it to 0.4.0 by hand, or wait";

fn check_machine(machine: &MachineBinary, spec: &UpgradeSpec, release: &Release) -> Result<()> {
    let binary = machine.binary.as_ref().context(NOT_REPORTED)?;
    ensure!(
        binary.obstacle.is_empty() || is_on_trial(binary),
        "{}",
        binary.obstacle
    );
    ensure!(
        ReleaseKeys::parse(&binary.release_keys)?.have_signed(&spec.checksums, &spec.signature),
        "the release is not signed with a key that it trusts"
    );
    ensure!(
        spec.allow_downgrade || !release.is_older_than(&binary.version),
        "it runs the later version {}: to go back, add --allow-downgrade",
        binary.version
    );
    release.archive_for(&binary.platform).map(drop)
}

fn list_names(names: &BTreeSet<&str>) -> String {
    let listed = Vec::from_iter(names.iter().copied().take(MAX_NAMES)).join(", ");
    match names.len().saturating_sub(MAX_NAMES) {
        0 => listed,
        more => format!("{listed} and {more} more"),
    }
}

/// Fails with a list of the machines that cannot be upgraded.
pub(super) fn check(
    machines: &[MachineBinary],
    ready_nodes: &BTreeSet<String>,
    spec: &UpgradeSpec,
    release: &Release,
) -> Result<()> {
    let mut problems: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for name in &spec.skip {
        let named = || machines.iter().filter(|machine| machine.name == *name);
        ensure!(
            named().next().is_some(),
            "cannot skip {name}: see `kontiki machine list` for the names"
        );
        let is_shared = |m: &MachineBinary| m.binary.iter().any(|b| b.is_shared_with_server);
        ensure!(
            !named().all(is_shared),
            "cannot skip {name}: it shares its binary with a server, so skip that one too"
        );
        let may_restart = |m: &MachineBinary| m.role != "agent" && m.binary.iter().any(is_on_trial);
        ensure!(
            !named().any(may_restart),
            "cannot skip the member {name} while it replaces its binary: wait until that is over"
        );
        // It could become the leader, and would hand out no turns.
        if named().any(|machine| machine.role != "agent" && machine.binary.is_none()) {
            bail!("cannot skip the member {name}: {NOT_REPORTED}");
        }
    }
    for machine in order::outdated(machines, release, &spec.skip) {
        let problem = match check_machine(machine, spec, release) {
            Err(error) => format!("{error:#}").replace(char::is_control, " "),
            Ok(()) if machine.role == "agent" && !ready_nodes.contains(&machine.name) => {
                "the node is not Ready".into()
            }
            Ok(()) => continue,
        };
        problems.entry(problem).or_default().insert(&machine.name);
    }
    let lines = problems.iter();
    let lines = lines.map(|(problem, names)| format!("  {}: {problem}\n", list_names(names)));
    ensure!(
        problems.is_empty(),
        "cannot upgrade to {}:\n{}Nothing was changed. To leave a machine out, add --skip NAME",
        release.version,
        String::from_iter(lines)
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use kontiki_proto::machine::Binary;

    use super::super::order::tests::machine;
    use super::*;
    use crate::upgrade::release::checksums::tests::checksums_of;
    use crate::upgrade::release::keys::tests::sign;

    #[test]
    fn every_machine_that_would_fail_is_named_unless_it_is_skipped() {
        let checksums = checksums_of(&["kontiki-2.0.0-linux-x86_64.tar.gz"]);
        let release = Release::parse(&checksums).unwrap();
        let (key, signature) = sign(&checksums);
        let node = |name, change: fn(&mut Binary)| {
            let mut node = machine("agent", name, "1.0.0");
            let binary = node.binary.as_mut().unwrap();
            binary.release_keys.clone_from(&key);
            change(binary);
            node
        };
        let machines = [
            node("good", |_| {}),
            node("down", |_| {}),
            node("arm", |binary| binary.platform = "linux-aarch64".into()),
            node("deb", |binary| binary.obstacle = "it is packaged".into()),
            node("later", |binary| binary.version = "3.0.0".into()),
            node("wary", |binary| binary.release_keys = sign("").0),
            MachineBinary {
                binary: None,
                ..machine("agent", "old", "")
            },
            machine("server", "done", "2.0.0"),
        ];
        let ready = machines
            .iter()
            .map(|m| m.name.clone())
            .filter(|name| name != "down")
            .collect();
        let run = |skip: &str| {
            let spec = UpgradeSpec {
                checksums: checksums.clone(),
                signature: signature.clone().into(),
                skip: skip.split_whitespace().map(str::to_owned).collect(),
                ..Default::default()
            };
            check(&machines, &ready, &spec, &release).map_err(|error| error.to_string())
        };
        let error = run("").unwrap_err();
        for expected in [
            "down: the node is not Ready",
            "arm: the release has no archive for linux-aarch64",
            "deb: it is packaged",
            "later: it runs the later version 3.0.0",
            "wary: the release is not signed",
            "old: it has not reported",
        ] {
            assert!(error.contains(expected), "{error}");
        }
        assert_eq!(run("down arm deb later wary old"), Ok(()));
        assert!(run("typo").unwrap_err().starts_with("cannot skip typo"));
    }
}
