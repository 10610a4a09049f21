//! Tests that a cluster which is too old for a rolling upgrade is refused, and that it opens once it
//! is stopped as a whole.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::Path;

use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::machine::Machine;
use kontiki_tests::run::have;
use kontiki_wait::blocking::{eventually, until_ok};

use super::{earlier_binary, install_binary};
use crate::machines::{assert_fails_with, check_deployment, join_commands};

const REMEDY: &str = "Upgrade all machines to 0.4.0 first, or restore the cluster's backup";

/// Writes this build with another version number, which must have the same length.
fn write_binary_as(version: &str, target: &Path) {
    let own = regex::bytes::Regex::new(&regex::escape(env!("CARGO_PKG_VERSION"))).unwrap();
    let binary = fs::read(kontiki_binary()).unwrap();
    fs::write(target, own.replace_all(&binary, version.as_bytes())).unwrap();
    fs::set_permissions(target, fs::Permissions::from_mode(0o755)).unwrap();
}

#[test]
fn member_before_0_4_0_stops_the_command_and_a_starting_server() {
    if !have("kubectl") {
        return;
    }
    let mut c1 = Machine::new("c1", "127.25.65.1");
    let mut c2 = Machine::new("c2", "127.25.65.2");
    let [server, ..] = join_commands(&c1.install("kontiki server install").expect_ok());
    c2.install(&server).expect_ok();
    c1.wait_for_output("kubectl create configmap kept", "already exists");

    let old = c1.file("old-kontiki");
    write_binary_as("0.3.9", old.as_ref());
    let unit_file = c1.file("etc/systemd/system/kontiki-server.service");
    let unit = fs::read_to_string(&unit_file).unwrap();
    let (before, after) = unit.split_once("ExecStart=").unwrap();
    let (_, args) = after.split_once(' ').unwrap();
    fs::write(&unit_file, format!("{before}ExecStart={old} {args}")).unwrap();
    c1.start();

    let checksums = format!("{:064}  kontiki-9.9.9-linux-x86_64.tar.gz\n", 0);
    fs::write(c2.file("SHA256SUMS"), checksums).unwrap();
    fs::write(c2.file("SHA256SUMS.sig"), "").unwrap();
    c2.wait_for_output("kontiki upgrade plan", "c1 runs 0.3.9");
    c2.wait_for_output("kontiki upgrade apply .", REMEDY);
    let status = c2.run("kontiki upgrade status").expect_ok();
    assert!(!status.contains("The upgrade to"), "{status}");

    c2.start();
    eventually("the server has refused to start", || !c2.is_running());
    let log = fs::read_to_string(c2.file("log")).unwrap();
    assert!(
        log.contains("c1 runs 0.3.9") && log.contains(REMEDY),
        "{log}"
    );

    c1.kill();
    fs::write(&unit_file, unit).unwrap();
    c2.start();
    c1.start();
    c2.wait_for_output("kubectl get configmap kept -o name", "configmap/kept");
}

#[test]
#[ignore = "needs a build of 0.2.0 or later, in KONTIKI_EARLIER"]
fn installed_machines_of_an_earlier_release_open_after_a_full_stop() {
    let dir = tempfile::tempdir().unwrap();
    let target = dir.path().join("kontiki");
    install_binary(&earlier_binary(), &target);
    let [mut c1, mut c2, mut w1] = [("c1", 1), ("c2", 2), ("w1", 3)]
        .map(|(name, host)| Machine::new(name, &format!("127.25.66.{host}")));
    // With --no-service, the earlier binary prints its unit, and leaves this host's systemd alone.
    let install = |machine: &mut Machine, line: &str| {
        let line = format!("{}/{line} --no-service", dir.path().display());
        let output = until_ok(&line, || {
            let output = machine.install(&line);
            if output.success {
                Ok(output)
            } else {
                Err(output)
            }
        });
        fs::create_dir_all(machine.file("etc/systemd/system")).unwrap();
        fs::write(machine.file("etc/systemd/system/unit"), &output.stdout).unwrap();
        machine.start();
        output.stdout + &output.stderr
    };
    let [server, agent, _] = join_commands(&install(&mut c1, "kontiki server install"));
    install(&mut c2, &server);
    install(&mut w1, &agent);
    check_deployment(&c1, "before");
    let list = format!("{} machine list", target.display());
    let machines = c1.run(&list).expect_ok();
    assert!(
        machines.contains("c2") && machines.contains("w1"),
        "{machines}"
    );

    let plan = c1.run("kontiki upgrade plan");
    let version = c1
        .run(&format!("{} --version", target.display()))
        .expect_ok();
    if ["0.2.", "0.3."].iter().any(|old| version.contains(old)) {
        assert_fails_with(plan, REMEDY);
    }

    for machine in [&mut c1, &mut c2, &mut w1] {
        machine.kill();
    }
    install_binary(&kontiki_binary(), &target);
    for machine in [&mut c1, &mut c2, &mut w1] {
        machine.start();
    }
    c1.wait_for_output("kontiki upgrade plan", "is ready for an upgrade");
    c2.wait_for_output("kubectl get deployment before", "2/2");
    check_deployment(&c2, "after");
}
