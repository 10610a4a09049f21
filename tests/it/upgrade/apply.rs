//! Tests `kontiki upgrade apply`. The later version is this build with another version number.
//!
//! `cargo nextest run --run-ignored all upgrade::apply --no-capture` prints the figures.

use kontiki_wait::blocking::until_ok;

use super::site::{ADMIN, Site, errors, longest_gap};

const OLD: &str = env!("CARGO_PKG_VERSION");
const NEW: &str = "9.9.9";
const TRUST: &str = "--release-key /mnt/release.pub";
const CRASH: &str = "make-release /mnt/crash 9.9.9 'kill -SEGV $$'";
const CUT_OFF: &str = "nft 'add table t; add chain t c { type filter hook output priority 0; }; \
    add rule t c tcp dport 6443 drop'";
/// Exists while a machine's new binary is on trial.
const TRIAL: &str = "/var/lib/kontiki/upgrade/trial.json";

/// Installs each service: its machine, `server` or `agent`, and its flags.
fn install(services: &[(&str, &str, &str)]) -> Option<Site> {
    let mut site = Site::new()?;
    site.run(ADMIN, "make-release");
    for (machine, section, flags) in services {
        site.run(machine, "mountpoint -q /usr/local/bin || own-binary");
        if *section == "agent" && !flags.contains("--simulate-pods") {
            site.run(machine, "start-containerd");
        }
        site.install(machine, section, &format!("{TRUST} {flags}"));
    }
    assert_all_run(&mut site, OLD, services);
    Some(site)
}

/// Waits until all services run `version` and can be upgraded again, and no file is left over.
fn assert_all_run(site: &mut Site, version: &str, services: &[(&str, &str, &str)]) {
    until_ok(&format!("all services run {version}"), || {
        let status = site.try_run(ADMIN, "kontiki upgrade status")?;
        let is_done = |row: &&str| {
            row.contains(version) && row.rsplit(' ').next().unwrap().starts_with("linux-")
        };
        let done = status.lines().filter(is_done).count();
        if done == services.len() {
            Ok(())
        } else {
            Err(status)
        }
    });
    for (machine, ..) in services {
        let files = "/var/lib/kontiki/{upgrade,server/releases/*} /usr/local/bin/.k* \
                     /etc/systemd/system/{,*/}kontiki-upgrade.service";
        site.wait(machine, &format!("! ls -d {files} 2>/dev/null | grep ."));
        site.run(machine, &format!("kontiki --version | grep -F {version}"));
    }
}

fn apply(site: &mut Site, args: &str) {
    let command = format!("kontiki upgrade apply {args}");
    println!(
        "$ {command}\n{}",
        site.run(ADMIN, &format!("time {command}"))
    );
}

#[test]
fn crashing_binary_is_rolled_back_and_a_good_one_reaches_every_service() {
    let services = [
        ("c1", "server", ""),
        ("c1", "agent", "--simulate-pods"),
        ("w1", "agent", "--simulate-pods"),
    ];
    let Some(mut site) = install(&services) else {
        return;
    };
    site.run(ADMIN, CRASH);
    site.fails_with(
        "kontiki upgrade apply /mnt/crash",
        "keeps exiting. The machine was rolled back",
    );
    assert_all_run(&mut site, OLD, &services);
    site.wait(ADMIN, "! kubectl get nodes | grep NotReady");

    site.run(ADMIN, &format!("make-release /mnt/new {NEW}"));
    apply(&mut site, "/mnt/new --min-ready 0s");
    assert_all_run(&mut site, NEW, &services);
}

#[test]
#[ignore = "takes minutes"]
fn every_obstacle_has_a_clear_outcome() {
    let services = [("c1", "server", ""), ("w1", "agent", "--simulate-pods")];
    let Some(mut site) = install(&services) else {
        return;
    };
    site.run(ADMIN, CRASH);
    let login = site.run(ADMIN, "kontiki token create user --name bob 2>/dev/null");
    site.run("bob", &login);
    let denied = site
        .try_run("bob", "kontiki upgrade apply /mnt/crash")
        .unwrap_err();
    assert!(denied.contains("permission denied"), "{denied}");

    // The node comes first in a downgrade.
    site.run(ADMIN, "make-release /mnt/ancient 0.4.0 false 0");
    site.fails_with(
        "kontiki upgrade apply /mnt/ancient",
        "add --allow-downgrade",
    );
    let downgrade = "kontiki upgrade apply /mnt/ancient --allow-downgrade";
    site.fails_with(
        downgrade,
        "w1 failed: the cluster's data has format 4, but version 0.4.0",
    );
    site.run("w1", "mount -o remount,size=200m /var/lib");
    site.fails_with(downgrade, "the disk is too full");
    site.run("w1", "mount -o remount,size=50% /var/lib");

    // The servers get a good release, which is changed before the node has fetched it.
    site.run("w1", CUT_OFF);
    site.run(ADMIN, &format!("{downgrade} &>first.log & first=$!"));
    site.wait(ADMIN, "kontiki upgrade status | grep 'is running'");
    site.fails_with(
        "kontiki upgrade apply /mnt/crash",
        "has already started an upgrade to 0.4.0",
    );
    site.run("c1", "truncate -s -1 /var/lib/kontiki/server/releases/*");
    site.run("w1", "nft delete table t");
    site.fails_with(
        "wait $first || ! cat first.log",
        "does not have the signed checksum",
    );

    site.run(ADMIN, "make-release /mnt/hang 9.9.9 'exec sleep infinity'");
    site.run(
        ADMIN,
        "kontiki upgrade apply /mnt/hang --skip c1 --timeout 20s &>first.log & first=$!",
    );
    site.wait("w1", &format!("ls {TRIAL}"));
    site.run(ADMIN, "kontiki upgrade cancel | grep 'w1 is restarting'");
    site.fails_with("wait $first || ! cat first.log", "cancelled it");
    site.wait("w1", &format!("! ls {TRIAL}"));
    assert_all_run(&mut site, OLD, &services);

    // A node that is removed in its turn holds nothing up.
    site.run("w2", "own-binary");
    site.install("w2", "agent", &format!("{TRUST} --simulate-pods"));
    site.wait(ADMIN, "kontiki upgrade status | grep '^w2 .*linux-'");
    site.run("w2", CUT_OFF);
    site.run(
        ADMIN,
        "kontiki upgrade apply /mnt/crash --skip c1,w1 &>first.log & first=$!",
    );
    site.wait(ADMIN, "grep 'agent w2' first.log");
    site.run(ADMIN, "kontiki machine remove w2 && wait $first");

    let package = "mkdir -p /var/lib/dpkg/info; cd /var/lib/dpkg; \
        printf 'Package: kontiki\\nStatus: install ok installed\\nVersion: 1\\nArchitecture: all\\n' >status; \
        echo /usr/local/bin/kontiki >info/kontiki.list; systemctl restart kontiki-agent";
    site.run("w1", package);
    site.wait(ADMIN, "kontiki upgrade status | grep package");
    site.fails_with(
        "kontiki upgrade apply /mnt/crash",
        "w1: /usr/local/bin/kontiki belongs to a package",
    );

    site.run(
        ADMIN,
        &format!("make-release /mnt/new {NEW}; make-release /mnt/old {OLD}"),
    );
    // Neither binary could start with this setting.
    site.run(
        "c1",
        "sed -i '/^server:/a\\  unknown: 1' /etc/kontiki/config.yaml",
    );
    site.fails_with(
        "kontiki upgrade apply /mnt/new --skip w1",
        "The machine was not changed",
    );
    site.run("c1", "sed -i '/^  unknown: 1/d' /etc/kontiki/config.yaml");
    site.run(
        ADMIN,
        "python3 -m http.server -b 127.0.0.1 -d /mnt 8000 &>/dev/null &",
    );
    site.wait(ADMIN, "curl -fs 127.0.0.1:8000");
    apply(
        &mut site,
        "http://127.0.0.1:8000/new --skip w1 --min-ready 0s",
    );
    site.run("c1", &format!("kontiki --version | grep -F {NEW}"));
    apply(&mut site, "/mnt/old --allow-downgrade --min-ready 0s");
    site.run("c1", &format!("kontiki --version | grep -F {OLD}"));
}

/// Two servers, of which one also runs pods, a witness, and two nodes.
const FIVE_MACHINES: [(&str, &str, &str); 6] = [
    ("c1", "server", ""),
    ("c2", "server", ""),
    ("c3", "server", "--witness"),
    ("c2", "agent", ""),
    ("w1", "agent", ""),
    ("w2", "agent", ""),
];

/// Runs two pods behind a NodePort Service on each of `nodes`.
fn start_pods(site: &mut Site, nodes: &[&str]) {
    for (node, replica) in nodes.iter().flat_map(|node| [(node, 1), (node, 2)]) {
        let overrides = format!(r#"--overrides '{{"spec": {{"nodeName": "{node}"}}}}'"#);
        site.wait(
            ADMIN,
            &format!(
                "kubectl run {node}-{replica} --image kontiki.dev/demo:1 -l app=web {overrides}"
            ),
        );
    }
    site.run(
        ADMIN,
        "kubectl create service nodeport web --tcp 8080 --node-port 30080",
    );
    site.run(
        ADMIN,
        "kubectl wait pods --all --for condition=Ready --timeout 5m",
    );
    site.run(ADMIN, "kubectl create configmap counter");
    site.run(ADMIN, "kubectl proxy &>proxy.log &");
}

/// Runs `scenario` while a client writes through its login, and another calls the pods. Fails if a
/// container has restarted or a call has failed. Returns the errors of the writes.
fn under_load(site: &mut Site, title: &str, scenario: impl FnOnce(&mut Site)) -> Vec<String> {
    let containers = "kubectl get pods -o jsonpath='{..containerID} {..running.startedAt}'";
    let before = site.run(ADMIN, containers);
    assert!(before.contains("containerd://"), "{before}");
    site.start_requests(
        "writes",
        "PATCH http://127.0.0.1:8001/api/v1/namespaces/default/configmaps/counter",
    );
    site.start_requests("calls", "GET http://w1:30080/");
    scenario(site);
    let [writes, calls] = ["writes", "calls"].map(|name| site.stop_requests(name));
    for (name, requests) in [("API writes", &writes), ("calls to pods", &calls)] {
        println!(
            "== {title}: {} of {} {name} failed; longest gap {:.2} s",
            errors(requests).len(),
            requests.len(),
            longest_gap(requests)
        );
    }
    assert_eq!(site.wait(ADMIN, containers), before);
    println!(
        "== {title}: 0 of {} containers restarted",
        before.matches("containerd://").count()
    );
    assert_eq!(errors(&calls), [""; 0]);
    errors(&writes).into_iter().map(str::to_owned).collect()
}

#[test]
#[ignore = "takes minutes"]
fn five_machines_fail_no_request_with_an_unsigned_a_broken_or_a_good_release() {
    let Some(mut site) = install(&FIVE_MACHINES) else {
        return;
    };
    start_pods(&mut site, &["c2", "w1", "w2"]);
    site.run(ADMIN, &format!("make-release /mnt/new {NEW}; {CRASH}"));
    site.run(ADMIN, "make-release /mnt/hang 9.9.9 'exec sleep infinity'");
    let mut failed = under_load(&mut site, "unsigned", |site| {
        site.run(
            ADMIN,
            "cp -rl /mnt/new /mnt/forged; rm /mnt/forged/SHA256SUMS.sig",
        );
        site.fails_with(
            "kontiki upgrade apply /mnt/forged",
            "accept only a signed release",
        );
        site.run(ADMIN, "openssl genrsa | openssl dgst -sha256 -sign /dev/stdin -out /mnt/forged/SHA256SUMS.sig /mnt/forged/SHA256SUMS");
        site.fails_with(
            "kontiki upgrade apply /mnt/forged",
            "c1, c2, c3, w1, w2: the release is not signed",
        );
    });
    failed.extend(under_load(&mut site, "crashing", |site| {
        site.fails_with(
            "kontiki upgrade apply /mnt/crash",
            "keeps exiting. The machine was rolled back",
        );
        assert_all_run(site, OLD, &FIVE_MACHINES);
    }));
    failed.extend(under_load(&mut site, "hanging", |site| {
        site.fails_with(
            "kontiki upgrade apply /mnt/hang --timeout 10s",
            "has not responded. The machine was rolled back",
        );
        assert_all_run(site, OLD, &FIVE_MACHINES);
    }));
    failed.extend(under_load(&mut site, "good", |site| {
        apply(site, "/mnt/new")
    }));
    assert_all_run(&mut site, NEW, &FIVE_MACHINES);
    assert_eq!(failed, [""; 0]);
}

/// Cuts a machine's power as soon as `condition` holds there, and restores it once the cluster has
/// served without it.
fn cut_power(site: &mut Site, machine: &str, condition: &str) {
    site.run(
        machine,
        &format!("timeout 9m bash -c 'until {condition}; do sleep 0.1; done' && power off"),
    );
    site.wait_for_requests("writes", 40);
    site.run(machine, "power on");
}

#[test]
#[ignore = "takes minutes"]
fn upgrade_continues_after_power_cuts_and_without_its_command() {
    let Some(mut site) = install(&FIVE_MACHINES) else {
        return;
    };
    start_pods(&mut site, &["c2", "w1"]);
    site.run(ADMIN, &format!("make-release /mnt/new {NEW}; {CRASH}"));
    let is_switched = "[ -f /usr/local/bin/.kontiki.previous -a ! -f /usr/local/bin/.kontiki.new ]";
    let failed = under_load(&mut site, "power cut with a crashing binary", |site| {
        site.run(
            ADMIN,
            "kontiki upgrade apply /mnt/crash --skip c1,c2 &>first.log & first=$!",
        );
        cut_power(site, "c3", is_switched);
        site.fails_with(
            "wait $first || ! cat first.log",
            "keeps exiting. The machine was rolled back",
        );
        assert_all_run(site, OLD, &FIVE_MACHINES);
    });
    assert_eq!(failed, [""; 0]);

    let failed = under_load(&mut site, "three power cuts", |site| {
        site.run(
            ADMIN,
            "kontiki upgrade apply /mnt/new &>first.log & first=$!",
        );
        site.wait(
            ADMIN,
            "grep -q '^.1/5' first.log && kill -9 $first && ! wait $first",
        );
        // The leader fails in the witness's turn.
        cut_power(site, "c1", "ls /run/manual/c3/bin/.kontiki.new");
        cut_power(site, "w2", "ls /var/lib/kontiki/upgrade/*.gz");
        cut_power(site, "w2", is_switched);
        apply(site, "/mnt/new");
    });
    // The client cannot know whether the server that lost its power has executed a write.
    println!("failed writes: {failed:#?}");
    assert_all_run(&mut site, NEW, &FIVE_MACHINES);
}
