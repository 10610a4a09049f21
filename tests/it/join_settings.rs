//! Tests that no server enters a cluster without the cluster's settings for access and auditing.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use kontiki_tests::machine::Machine;

use crate::machines::{assert_fails_with, join_commands};

const FLAGS: &str = "--admission-control-config-file admission --anonymous-auth=false";

fn write_admission(machine: &Machine, level: &str) {
    let text = format!(
        "{{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: [{{\
         name: PodSecurity, configuration: {{apiVersion: pod-security.admission.config.k8s.io/v1, \
         kind: PodSecurityConfiguration, defaults: {{enforce: {level}}}}}}}]}}"
    );
    std::fs::write(machine.file("admission"), text).unwrap();
}

#[test]
fn join_and_restore_need_the_policy_of_the_cluster() {
    let [mut c1, mut c2, mut restored] = [("c1", 1), ("c2", 2), ("restored", 3)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.73.{n}")));
    write_admission(&c1, "restricted");
    let installed = c1.install(&format!(
        "kontiki server install --backup-to backups {FLAGS}"
    ));
    let [join, _, _] = join_commands(&installed.expect_ok());

    let refused = c2.install(&join);
    assert!(
        refused.stderr.contains("in --anonymous-auth"),
        "{refused:?}"
    );
    assert_fails_with(refused, "in --admission-control-config-file");
    let join = format!("{join} {FLAGS}");
    write_admission(&c2, "privileged");
    let other_contents = "the contents of --admission-control-config-file";
    assert_fails_with(c2.install(&join), other_contents);
    write_admission(&c2, "restricted");
    c2.install(&join).expect_ok();

    c1.wait_for_output("ls backups", ".db\n");
    c1.kill();
    c2.kill();
    let backup = crate::machines::first_backup(&c1);
    let restore = format!("kontiki server install --no-service --restore {backup}");
    assert_fails_with(restored.install(&restore), other_contents);
    let anyway = format!("{restore} --dry-run --ignore-preflight-errors settings");
    restored.install(&anyway).expect_ok();
    write_admission(&restored, "restricted");
    restored.install(&format!("{restore} {FLAGS}")).expect_ok();
}
