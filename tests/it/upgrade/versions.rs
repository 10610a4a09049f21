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

const UNIT_FILE: &str = "etc/systemd/system/kontiki-server.service";

/// Makes the server's unit run `binary`, and returns the unit as it was.
fn switch_unit(machine: &Machine, binary: &str) -> String {
    let path = machine.file(UNIT_FILE);
    let unit = fs::read_to_string(&path).unwrap();
    let (before, after) = unit.split_once("ExecStart=").unwrap();
    let (_, args) = after.split_once(' ').unwrap();
    fs::write(&path, format!("{before}ExecStart={binary} {args}")).unwrap();
    unit
}

/// Stops the server gracefully, so that its replica has its latest record, and starts it again.
fn restart(machine: &mut Machine) {
    machine.terminate();
    eventually("the server has stopped", || !machine.is_running());
    machine.start();
}

#[test]
fn member_before_0_4_0_stops_the_command_and_the_first_start_of_a_server() {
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
    let c1_unit = switch_unit(&c1, &old);
    c1.start();

    let checksums = format!("{:064}  kontiki-9.9.9-linux-x86_64.tar.gz\n", 0);
    fs::write(c2.file("SHA256SUMS"), checksums).unwrap();
    fs::write(c2.file("SHA256SUMS.sig"), "").unwrap();
    c2.wait_for_output("kontiki upgrade plan", "c1 runs 0.3.9");
    c2.wait_for_output("kontiki upgrade apply .", REMEDY);
    let status = c2.run("kontiki upgrade status").expect_ok();
    assert!(!status.contains("The upgrade to"), "{status}");

    // c2 has served with this version before, so it starts.
    restart(&mut c2);
    eventually("the server has logged the old member", || {
        let log = fs::read_to_string(c2.file("log")).unwrap();
        log.contains("with this one: stop c1 and replace its binary")
    });
    c2.wait_for_output("kubectl get configmap kept -o name", "configmap/kept");
    assert!(c2.is_running());

    let c2_unit = switch_unit(&c2, &old);
    restart(&mut c2);
    eventually("both servers have registered the old version", || {
        let machines = c2.run("kontiki machine list").stdout;
        machines.lines().filter(|row| row.contains("0.3.9")).count() >= 2
    });
    fs::write(c2.file(UNIT_FILE), c2_unit).unwrap();
    restart(&mut c2);
    eventually("the server has refused to start", || !c2.is_running());
    let log = fs::read_to_string(c2.file("log")).unwrap();
    assert!(
        log.contains("c1 runs 0.3.9")
            && log.contains("or stop c1 and replace its binary")
            && log.contains(REMEDY),
        "{log}"
    );

    c1.kill();
    fs::write(c1.file(UNIT_FILE), c1_unit).unwrap();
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
