//! The order in which machines are upgraded. It is derived anew for each turn, so it follows
//! elections, and machines that join or leave.

use kontiki_proto::machine::MachineBinary;

use crate::lifecycle::records::is_on_trial;
use crate::upgrade::release::checksums::Release;

/// Returns the machines that are not skipped, and do not run the release or may not keep it.
pub(super) fn outdated<'a>(
    machines: &'a [MachineBinary],
    release: &Release,
    skip: &[String],
) -> Vec<&'a MachineBinary> {
    let version = release.version.to_string();
    let machines = machines.iter().filter(|m| !skip.contains(&m.name));
    machines
        .filter(|m| {
            m.binary
                .as_ref()
                .is_none_or(|binary| binary.version != version || is_on_trial(binary))
        })
        .collect()
}

/// Returns the machines that still need a turn, the next one first.
///
/// No node may be newer than a server, so nodes come last, or first in a downgrade. The leader is
/// the last member, so that leadership changes only once.
///
/// A machine that is still on trial for a cancelled upgrade takes its turn only after that trial, so
/// such a member comes before the others.
pub(super) fn remaining<'a>(
    machines: &'a [MachineBinary],
    release: &Release,
    skip: &[String],
    leader: &str,
) -> Vec<&'a MachineBinary> {
    let version = release.version.to_string();
    let mut remaining = outdated(machines, release, skip);
    remaining.retain(|m| m.binary.as_ref().is_none_or(|b| !b.is_shared_with_server));
    remaining.sort_by_cached_key(|machine| {
        let binary = machine.binary.as_ref();
        let rank = match machine.role.as_str() {
            "agent"
                if binary.is_some_and(|it| {
                    release.is_older_than(&it.version) || it.version == version
                }) =>
            {
                0
            }
            "agent" => 4,
            _ if binary.is_some_and(is_on_trial) => 1,
            _ if machine.name == leader => 3,
            _ => 2,
        };
        (rank, machine.name.clone())
    });
    remaining
}

#[cfg(test)]
pub(super) mod tests {
    use kontiki_proto::machine::Binary;

    use super::*;
    use crate::upgrade::release::checksums::tests::checksums_of;

    pub(in super::super) fn machine(role: &str, name: &str, version: &str) -> MachineBinary {
        MachineBinary {
            name: name.into(),
            role: role.into(),
            binary: Some(Binary {
                version: version.into(),
                platform: "linux-x86_64".into(),
                is_shared_with_server: role == "agent" && name.starts_with('c'),
                ..Binary::default()
            }),
        }
    }

    #[test]
    fn leader_is_the_last_member_and_nodes_are_never_newer_than_servers() {
        let machines = [
            machine("server", "c1", "2.0.0"),
            machine("server", "c2", "2.0.0"),
            machine("witness", "far", "2.0.0"),
            machine("agent", "c2", "2.0.0"),
            machine("agent", "a1", "2.0.0"),
            machine("agent", "a2", "1.0.0"),
            machine("agent", "skipped", "2.0.0"),
        ];
        let order = |version| {
            let name = format!("kontiki-{version}-linux-x86_64.tar.gz");
            let release = Release::parse(&checksums_of(&[&name])).unwrap();
            let remaining = remaining(&machines, &release, &["skipped".into()], "c1");
            Vec::from_iter(remaining.iter().map(|machine| machine.name.as_str()))
        };
        assert_eq!(order("3.0.0"), ["c2", "far", "c1", "a1", "a2"]);
        assert_eq!(order("2.0.0"), ["a2"]);
        assert_eq!(order("1.0.0"), ["a1", "c2", "far", "c1"]);
    }
}
