//! Tests the host checks of `kontiki doctor` and `install`, on machines that are network
//! namespaces.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::process::Command;
use std::time::Duration;

use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run::have;
use kontiki_tests::{Output, run};

const INSTALL: &str = r#""$0" server install --no-service --prefix . --name c1"#;

/// Runs `script` on a new machine whose interfaces `eth0` and `eth1` are set up by `ip_commands`.
/// In the script, `$0` is the binary.
fn on_machine(ip_commands: &[&str], script: &str) -> Option<Output> {
    if !kontiki_skip::have_root() || !have("nft") {
        return None;
    }
    let dir = tempfile::tempdir().unwrap();
    let links = [
        "link set lo up",
        "link add eth0 up type veth peer name eth1",
        "link set eth1 up",
    ];
    let setup: String = links
        .iter()
        .chain(ip_commands)
        .map(|c| format!("ip {c}\n"))
        .collect();
    let mut command = Command::new("unshare");
    command
        .args(["-n", "sh", "-ec", &(setup + script)])
        .arg(kontiki_binary())
        .current_dir(dir.path());
    Some(run(&mut command, Duration::from_secs(60)))
}

#[test]
fn install_refuses_a_range_that_the_site_uses() {
    let script = format!(
        "{INSTALL} || ls\n{INSTALL} --cluster-cidr 10.42.0.0/16 >/dev/null\ncat var/lib/kontiki/server/network.json"
    );
    let Some(output) = on_machine(&["address add 10.244.1.11/24 dev eth0"], &script) else {
        return;
    };
    let refusal = "--cluster-cidr 10.244.0.0/16 overlaps 10.244.1.11/24 on eth0";
    assert!(output.stderr.contains(refusal), "{output:?}");
    let stdout = output.expect_ok();
    assert!(
        stdout.starts_with('{'),
        "the refusal must leave no file: {stdout}"
    );
    assert!(stdout.contains("10.42.0.0/16"), "{stdout}");
}

#[test]
fn machine_with_only_ipv6_creates_an_ipv6_cluster() {
    let doctor = r#": > empty.yaml; "$0" doctor --config empty.yaml | grep ' address '"#;
    let script = format!("{doctor}\n{INSTALL} >/dev/null\ncat etc/kontiki/config.yaml");
    let Some(output) = on_machine(&["address add 2001:db8::11/64 dev eth0 nodad"], &script) else {
        return;
    };
    let config = output.expect_ok();
    assert!(
        config.starts_with("ok "),
        "`doctor` must agree with `install`: {config}"
    );
    assert!(
        config.contains("fd00:10:96::/112") && config.contains("[2001:db8::11]:2380"),
        "{config}"
    );
}

#[test]
fn machine_with_two_interfaces_is_told_about_advertise_address() {
    let interfaces = [
        "address add 10.0.2.15/24 dev eth0",
        "address add 192.168.56.10/24 dev eth1",
        "route add default via 10.0.2.2",
    ];
    // No server runs, so the printed join command fails as it would on another machine.
    let script = format!(
        r#"{INSTALL} 2>log >/dev/null; grep -A1 'but also has' log
        "$0" $(grep -o 'agent install .*' log) --no-service --prefix node --name w1 --simulate-pods"#
    );
    let Some(output) = on_machine(&interfaces, &script) else {
        return;
    };
    assert!(
        output.stdout.contains("advertises 10.0.2.15") && output.stdout.contains("192.168.56.10"),
        "{output:?}"
    );
    assert!(
        !output.success && output.stderr.contains("--advertise-address IP"),
        "{output:?}"
    );
}

#[test]
fn doctor_names_a_firewall_and_an_overlap_with_their_remedies() {
    let script = r#"nft add table inet host
        nft 'add chain inet host pass { type filter hook forward priority 0; policy drop; }'
        : > config.yaml
        "$0" doctor --config config.yaml --service-cidr 10.43.0.0/16"#;
    let Some(output) = on_machine(&["address add 10.43.7.1/24 dev eth0"], script) else {
        return;
    };
    for expected in [
        "PROBLEM  ranges    --service-cluster-ip-range 10.43.0.0/16 overlaps 10.43.7.1/24",
        "nft insert rule inet host pass ip saddr 10.244.0.0/16 accept",
        "ok       ports",
    ] {
        assert!(
            !output.success && output.stdout.contains(expected),
            "{expected}: {output:?}"
        );
    }
}

#[test]
fn doctor_names_the_ports_that_iptables_closes_until_its_remedy_is_run() {
    let script = r#": > config.yaml
        iptables -w -P INPUT DROP
        iptables -w -A INPUT -p tcp --dport 2379:2381 -j ACCEPT
        iptables -w -A INPUT -p udp --dport 6443 -j ACCEPT
        "$0" doctor --config config.yaml | grep -o 'iptables -I .*' | tee remedy
        sh remedy
        ! "$0" doctor --config config.yaml | grep 'no firewall rule'"#;
    if !have("iptables") {
        return;
    }
    let Some(output) = on_machine(&["address add 192.0.2.1/24 dev eth0"], script) else {
        return;
    };
    let remedy = output.expect_ok();
    assert!(remedy.contains("--dports 6443,10250 "), "{remedy}");
}

#[test]
fn doctor_names_the_ports_of_a_node_that_are_in_use() {
    let script = r#": > config.yaml
        python3 -c 'import socket, subprocess, sys
s = socket.socket(type=socket.SOCK_DGRAM); s.bind(("", 10053))
t = socket.socket(type=socket.SOCK_DGRAM); t.bind(("", 8472))
u = socket.create_server(("127.0.0.1", 10249))
subprocess.run([sys.argv[1], "doctor", "--config", "config.yaml"])' "$0""#;
    if !have("python3") {
        return;
    }
    let Some(output) = on_machine(&["address add 192.0.2.1/24 dev eth0"], script) else {
        return;
    };
    for expected in [
        "pods would have no DNS",
        "port 8472/UDP is in use",
        "port 10249 is in use",
    ] {
        assert!(output.stdout.contains(expected), "{output:?}");
    }
}
