//! Tests what an operator of an installed cluster relies on when something goes wrong: checked
//! settings, backups, recovery from the last server, and the removal of machines and logins.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::time::Duration;

use kontiki_tests::machine::Machine;
use kontiki_tests::run::have;
use kontiki_wait::blocking::{eventually, let_time_pass, until_ok};

use crate::machines::{SERVER_PKI, assert_fails_with, check_deployment, join_commands};

const BACKUP_DIR: &str = "var/lib/kontiki/server/backups";

#[test]
fn install_checks_every_file_before_it_saves_anything() {
    let mut c1 = Machine::new("c1", "127.25.7.1");
    fs::write(c1.file("bad"), "nonsense\n").unwrap();
    for (flags, expected) in [
        (
            "--authentication-config bad --oidc-client-id kontiki",
            "--oidc-* flags cannot be combined",
        ),
        ("--token-auth-file bad", "not a valid token file"),
        (
            "--authorization-config bad",
            "kind: AuthorizationConfiguration",
        ),
        (
            "--admission-control-config-file bad",
            "kind: AdmissionConfiguration",
        ),
        ("--audit-policy-file bad --audit-log-path -", "kind: Policy"),
        (
            "--authentication-config bad",
            "kind: AuthenticationConfiguration",
        ),
        (
            "--encryption-provider-config bad",
            "kind: EncryptionConfiguration",
        ),
        (
            "--authentication-token-webhook-config-file bad",
            "bad is not a valid kubeconfig",
        ),
        (
            "--cluster-signing-cert-file bad --cluster-signing-key-file bad",
            "not valid PEM",
        ),
        (
            "--node-provider https://127.0.0.1:1 --node-provider-certs absent",
            "absent/tls.crt",
        ),
        ("--backup-to bad/backups", "cannot save backups to"),
    ] {
        assert_fails_with(
            c1.install(&format!("kontiki server install {flags}")),
            expected,
        );
        assert_eq!(c1.run("ls").expect_ok(), "bad\nsystemctl\n", "{flags}");
    }
}

#[test]
fn backups_are_on_by_default_and_their_failure_is_a_problem() {
    if !have("kubectl") {
        return;
    }
    let mut c1 = Machine::new("c1", "127.25.8.1");
    c1.install("kontiki server install").expect_ok();
    c1.wait_for_output("kontiki status", " s ago");
    // The status says why a backup failed, for example that this host's disk is nearly full.
    c1.run("kontiki status").expect_ok();
    assert!(
        c1.run(&format!("ls {BACKUP_DIR}"))
            .expect_ok()
            .ends_with(".db\n")
    );

    c1.install("kontiki server install --backup-every 2s --backup-to ~/other")
        .expect_ok();
    c1.wait_for_output("ls other", ".db\n");
    c1.run("ln -s other link").expect_ok();
    c1.install("kontiki server install --backup-to link")
        .expect_ok();
    c1.run("ln -sfT systemctl link").expect_ok();
    c1.wait_for_output("kontiki status", "PROBLEM  c1 cannot back up to");
    assert!(!c1.run("kontiki status").success);
    c1.wait_for_output("kubectl get --raw /metrics", "\nkontiki_backup_failing 1\n");

    let metrics = c1.run("kubectl get --raw /metrics").expect_ok();
    let in_alerts = regex::Regex::new(r"kontiki_backup_\w+").unwrap();
    for name in in_alerts.find_iter(crate::status::ALERTS) {
        assert!(
            metrics.contains(&format!("\n{} ", name.as_str())),
            "{name:?}"
        );
    }

    c1.run("ln -sfT other link").expect_ok();
    c1.wait_for_output("kontiki status", "no problems found");
    assert!(c1.run("kontiki status").stdout.contains("s ago: cannot"));

    c1.install("kontiki server install --backups=false")
        .expect_ok();
    assert!(!c1.run("kontiki status").expect_ok().contains("BACKUP"));
}

/// Waits until the machine's backups cover a second that has not begun yet, and returns it.
pub(crate) fn wait_until_shipped(machine: &Machine) -> jiff::Timestamp {
    let start = jiff::Timestamp::now().as_second();
    let metric = regex::Regex::new(r"\nkontiki_backup_changes_timestamp_seconds (\d+)").unwrap();
    let shipped = until_ok("changes are shipped", || {
        let now = jiff::Timestamp::now();
        // An idle cluster ships only once a minute.
        let label = format!("tick={}", now.as_millisecond());
        machine
            .run(&format!(
                "kubectl label --overwrite namespace default {label}"
            ))
            .expect_ok();
        let metrics = machine.run("kubectl get --raw /metrics").expect_ok();
        let shipped: i64 = metric.captures(&metrics).unwrap()[1].parse().unwrap();
        (shipped > start).then_some(shipped).ok_or(shipped)
    });
    jiff::Timestamp::from_second(shipped).unwrap()
}

#[test]
fn cluster_is_restored_to_the_second_before_a_mistake() {
    if !have("kubectl") {
        return;
    }
    let mut c1 = Machine::new("c1", "127.25.31.1");
    let mut restored = Machine::new("restored", "127.25.31.2");
    c1.install("kontiki server install --backup-to backups")
        .expect_ok();
    c1.wait_for_output("ls backups", ".db\n");
    c1.run("kubectl create configmap precious").expect_ok();
    let before_mistake = wait_until_shipped(&c1);
    c1.run("kubectl delete configmap precious").expect_ok();
    c1.run("kubectl create configmap later").expect_ok();
    wait_until_shipped(&c1);
    let backups = c1.file("backups");
    let install = format!("kontiki server install --restore {backups}");
    let dry_run = format!("{install} --at latest --dry-run --prefix {}", c1.file(""));
    assert!(c1.run(&dry_run).expect_ok().contains("Nothing was written"));
    c1.kill();
    assert_fails_with(
        restored.install(&format!("kontiki server install --backup-to {backups}")),
        &format!("add `--restore {backups} --at latest`"),
    );
    assert_fails_with(restored.install(&install), "add --at TIME");
    assert_fails_with(
        restored.install(&format!("{install} --at 2020-01-01T00:00:00Z")),
        "the earliest time",
    );

    let at = format!("--at {before_mistake}");
    restored
        .install(&format!("{install} {at} --backup-to {backups}"))
        .expect_ok();

    let names = restored.run("kubectl get configmaps").expect_ok();
    assert!(
        names.contains("precious") && !names.contains("later"),
        "{names}"
    );
    // The restored cluster begins a log of its own, and leaves the old one usable.
    wait_until_shipped(&restored);
    let bumped_revision = regex::Regex::new(r"\(revision \d{16}\)").unwrap();
    for (dir, at) in [("old", &*at), ("new", "--at latest")] {
        let restore = format!("kontiki snapshot restore {backups} {at} --data-dir {dir}");
        let output = c1.run(&restore);
        let is_bumped = bumped_revision.is_match(&output.stderr);
        assert_eq!(is_bumped, dir == "new", "{}", output.stderr);
        output.expect_ok();
    }

    restored.kill();
    std::fs::remove_dir_all(format!("{backups}/changes")).unwrap();
    let output = c1.run(&format!(
        "kontiki snapshot restore {backups} --at latest --data-dir bare"
    ));
    assert!(
        output.stderr.contains("has no change log"),
        "{}",
        output.stderr
    );
    output.expect_ok();
}

#[test]
fn restore_does_not_bring_back_access_that_was_revoked_later() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut w1, laptop, mut restored] = [("c1", 1), ("w1", 2), ("laptop", 3), ("new", 4)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.84.{n}")));
    let printed = c1.install("kontiki server install --backup-to backups");
    let [_, agent, login] = join_commands(&printed.expect_ok());
    w1.install(&agent).expect_ok();
    laptop.run(&format!("{login} --name jane")).expect_ok();
    let before_removal = wait_until_shipped(&c1);
    w1.kill();
    for command in ["machine remove jane", "machine remove w1"] {
        c1.run(&format!("kontiki {command}")).expect_ok();
    }
    let token = agent.split(' ').rfind(|word| !word.starts_with("--"));
    c1.run(&format!("kontiki token revoke {}", token.unwrap()))
        .expect_ok();
    wait_until_shipped(&c1);
    c1.run("cp -r backups before-rotation").expect_ok();
    c1.run("kontiki ca rotate").expect_ok();
    let rotated_key = c1.run("kontiki key rotate").expect_ok();
    wait_until_shipped(&c1);
    c1.kill();

    let restore = |dir: &str| {
        let backups = c1.file(dir);
        format!("kontiki server install --restore {backups} --at {before_removal}")
    };
    restored.take_address_of(&c1);
    // Nothing says what a damaged later backup has revoked.
    let snapshots = c1.run("ls backups").expect_ok();
    let first = snapshots
        .lines()
        .find(|name| name.ends_with(".db"))
        .unwrap();
    let later = first.replacen("-2", "-3", 1);
    fs::create_dir(c1.file("own")).unwrap();
    fs::write(c1.file(&format!("own/{later}")), "damaged").unwrap();
    let earlier = c1.file(&format!("backups/{first}"));
    let own = c1.file("own");
    let damaged = format!("kontiki server install --restore {earlier} --backup-to {own} --dry-run");
    assert_fails_with(restored.install(&damaged), "regain their access");
    let accepted = format!("{damaged} --ignore-preflight-errors backup");
    restored.install(&accepted).expect_ok();

    restored.install(&restore("before-rotation")).expect_ok();
    let machines = restored.run("kontiki machine list").expect_ok();
    assert!(
        !machines.contains("jane") && !machines.contains("w1"),
        "{machines}"
    );
    assert_fails_with(
        laptop.run("kubectl get namespaces"),
        "You must be logged in",
    );
    assert_fails_with(w1.install(&agent), "the token was revoked");

    // Keys that were retired stay so.
    restored.kill();
    restored.run("rm -r var etc").expect_ok();
    restored.install(&restore("backups")).expect_ok();
    let ca_key = format!("cat {SERVER_PKI}/ca.key");
    assert_eq!(
        restored.run(&ca_key).expect_ok(),
        c1.run(&ca_key).expect_ok()
    );
    let keys = restored.run(&format!("cat {SERVER_PKI}/cluster-key.json"));
    let id = rotated_key.split(' ').nth(3).unwrap();
    assert!(keys.expect_ok().contains(&format!(r#""active":"{id}""#)));
}

#[test]
fn second_restore_does_not_reuse_the_revisions_of_the_first() {
    if !have("kubectl") {
        return;
    }
    let mut original = Machine::new("c1", "127.25.31.11");
    original
        .install("kontiki server install --backup-to backups")
        .expect_ok();
    wait_until_shipped(&original);
    original.kill();
    let backups = original.file("backups");
    let restore_and_write = |ip: &str, writes: usize| -> i64 {
        let mut restored = Machine::new("restored", ip);
        restored
            .install(&format!(
                "kontiki server install --restore {backups} --at latest"
            ))
            .expect_ok();
        let create = |index| {
            let output = "-o jsonpath={.metadata.resourceVersion}";
            let created = restored.run(&format!("kubectl create namespace n{index} {output}"));
            created.expect_ok().parse().unwrap()
        };
        (0..writes).map(create).max().unwrap()
    };
    let last_of_first = restore_and_write("127.25.31.12", 20);
    assert!(restore_and_write("127.25.31.13", 1) > last_of_first);
}

#[test]
fn lone_survivor_recovers_cluster_with_every_acknowledged_write() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut c2, mut c3, mut w1, mut c4] =
        [("c1", 1), ("c2", 2), ("c3", 3), ("w1", 4), ("c4", 5)]
            .map(|(name, n)| Machine::new(name, &format!("127.25.9.{n}")));
    let [server, agent, _] = join_commands(&c1.install("kontiki server install").expect_ok());
    c2.install(&server).expect_ok();
    c3.install(&server).expect_ok();
    w1.install(&agent).expect_ok();
    let recover = "kontiki server install --recover";
    assert_fails_with(c2.install(recover), "while other servers are running");
    assert!(
        c2.is_running(),
        "a refused recovery must not stop the server"
    );

    // With c3 down, c2 is part of the quorum for this write, which is in no backup.
    c3.kill();
    c1.wait_for_output("kubectl create namespace last", "already exists");
    c2.kill();
    c1.kill();
    c2.start();
    c2.wait_for_output("kontiki status", recover);

    let printed = c2.install(recover).expect_ok();

    c2.run("kubectl get namespace last").expect_ok();
    let reinstall = w1.install("kontiki agent install");
    assert!(!reinstall.stderr.contains("joining"), "{reinstall:?}");
    reinstall.expect_ok();
    check_deployment(&c2, "recovered");
    c4.install(&join_commands(&printed)[0]).expect_ok();
    // A lost server that starts again cannot disturb the cluster.
    c1.start();
    check_deployment(&c4, "later");
    assert!(!c4.run("kontiki machine list").expect_ok().contains("c1"));
}

#[test]
fn user_login_has_only_its_rbac_permissions_until_it_is_removed() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut c2, laptop] = [("c1", 1), ("c2", 2), ("laptop", 3)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.10.{n}")));
    let [server, _, _] = join_commands(&c1.install("kontiki server install").expect_ok());
    c2.install(&server).expect_ok();
    let create_token = "kontiki token create user --name jane --group devs,ops";
    let login = c1.run(create_token).expect_ok();
    assert_fails_with(
        laptop.run(&format!("{login} --name root")),
        "for the user jane",
    );
    laptop.run(&login).expect_ok();
    let has_identity = || {
        let whoami = laptop.run("kubectl auth whoami").expect_ok();
        assert!(
            whoami.contains("jane") && whoami.contains("[devs ops system:authenticated]"),
            "{whoami}"
        );
    };
    has_identity();
    assert_fails_with(laptop.run("kubectl get configmaps"), "Forbidden");
    assert_fails_with(laptop.run("kontiki token create admin"), "system:masters");
    assert!(
        c1.run("kontiki machine list")
            .expect_ok()
            .contains("devs,ops")
    );
    // A renewal keeps the groups.
    laptop.run("find .kube -name tls.crt -delete").expect_ok();
    has_identity();

    c1.run("kubectl create clusterrolebinding ops --clusterrole view --group ops")
        .expect_ok();
    let on_c2 = format!("kubectl --server https://{}", c2.api_addr());
    laptop.wait_for_output(&format!("{on_c2} get configmaps"), "kube-root-ca.crt");
    std::thread::scope(|scope| {
        let path = "/api/v1/namespaces/default/configmaps?watch=1&timeoutSeconds=3600";
        let script = format!("{on_c2} get --raw '{path}' > watched");
        fs::write(laptop.file("watch.sh"), script).unwrap();
        let watch = scope.spawn(|| laptop.run("timeout 100 sh watch.sh"));
        laptop.wait_for_output("cat watched", "ADDED");
        c1.run("kontiki machine remove jane").expect_ok();
        let ended = watch.join().unwrap();
        assert!(ended.stderr.contains("error"), "{ended:?}");
    });
    assert_fails_with(
        laptop.run(&format!("{on_c2} get configmaps")),
        "You must be logged in",
    );
    assert_fails_with(laptop.run(&login), "the token was revoked");

    // Logging in again does not make the old certificate valid.
    let dir = laptop.run("find .kube -type d -name *.jane").expect_ok();
    laptop.run(&format!("cp -r {dir} old")).expect_ok();
    laptop.run(&c1.run(create_token).expect_ok()).expect_ok();
    has_identity();
    let old = "--client-certificate old/tls.crt --client-key old/tls.key";
    let with_old =
        format!("{on_c2} --kubeconfig /dev/null --certificate-authority old/ca.crt {old}");
    assert_fails_with(
        laptop.run(&format!("{with_old} get --raw /api")),
        "You must be logged in",
    );
}

#[test]
fn removed_server_and_node_are_refused_and_can_join_again() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut c2, mut c3, mut w1] = [("c1", 1), ("c2", 2), ("c3", 3), ("w1", 4)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.11.{n}")));
    let [server, agent, _] = join_commands(&c1.install("kontiki server install").expect_ok());
    c2.install(&server).expect_ok();
    c3.install(&server).expect_ok();
    w1.install(&agent).expect_ok();
    let api = format!("kubectl --server https://{} get --raw /api", c2.api_addr());
    let store = format!(
        "kontiki member list --endpoints {} --cacert {SERVER_PKI}/store-ca.crt --cert \
         {SERVER_PKI}/store.crt --key {SERVER_PKI}/store.key",
        c2.store_addr()
    );
    let pki = "var/lib/kontiki/agent/pki";
    let as_node = format!(
        "{api} --certificate-authority {pki}/ca.crt --client-certificate {pki}/tls.crt \
         --client-key {pki}/tls.key"
    );
    c3.run(&api).expect_ok();
    c3.run(&store).expect_ok();
    let kubelet = format!(
        "kubectl --server https://{} --certificate-authority {SERVER_PKI}/node-ca.crt get --raw /pods",
        w1.api_addr()
    );
    c3.run(&kubelet).expect_ok();
    w1.run(&as_node).expect_ok();

    c3.kill();
    let removed = c1.run("kontiki machine remove w1");
    let warning = "server c3 has not confirmed";
    assert!(removed.stderr.contains(warning), "{removed:?}");
    let removed = removed.expect_ok();
    assert_fails_with(w1.run(&as_node), "You must be logged in");
    assert_fails_with(c1.run("kubectl get node w1"), "NotFound");
    w1.install(&agent).expect_ok();

    c1.run("kontiki machine remove c3").expect_ok();
    assert_fails_with(c3.run(&api), "You must be logged in");
    assert!(!c3.run(&store).success);
    eventually("the node refuses c3", || !c3.run(&kubelet).success);
    w1.run(&format!("ls {pki}/revoked-keys")).expect_ok();
    c1.run(&kubelet).expect_ok();
    // The peer port still tells the server why it is refused.
    c3.start();
    c3.wait_for_output("cat log", "this member has been removed from the cluster");

    c3.kill();
    fs::remove_dir_all(c3.file("var/lib/kontiki/server/store")).unwrap();
    c3.install(&server).expect_ok();
    check_deployment(&c3, "web");

    c1.run(removed.split('`').nth(1).unwrap()).expect_ok();
    let mut w2 = Machine::new("w2", "127.25.42.9");
    assert_fails_with(w2.install(&agent), "the token was revoked");
    assert_fails_with(c1.run("kontiki token revoke 1"), "has the ID 1");
}

#[test]
fn backups_wait_for_their_share() {
    let mut c1 = Machine::new("c1", "127.25.75.1");
    c1.install("kontiki server install --backup-to share/backups")
        .expect_ok();
    c1.kill();
    fs::rename(c1.file("share"), c1.file("unmounted")).unwrap();
    c1.start();
    c1.wait_for_output("kontiki status", "mount its share");
    assert!(!c1.run("ls share").success);

    fs::create_dir_all(c1.file("share/backups")).unwrap();
    c1.wait_for_output("ls share/backups", ".db\n");
}

#[test]
fn witness_is_recovered_only_with_the_encryption_keys() {
    if !have("kubectl") {
        return;
    }
    const WITH_KEYS: &str = "--encryption-provider-config keys.yaml";
    let [mut c1, mut witness, mut w1] = [("c1", 1), ("witness", 2), ("w1", 3)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.42.{n}")));
    let keys = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n\
        resources: [{resources: [secrets], providers: [{aesgcm: {keys: \
        [{name: k, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]}]";
    for machine in [&c1, &witness] {
        fs::write(machine.file("keys.yaml"), keys).unwrap();
    }
    let printed = c1
        .install(&format!("kontiki server install {WITH_KEYS}"))
        .expect_ok();
    assert!(
        printed.contains("including --encryption-provider-config,"),
        "{printed}"
    );
    let [server, agent, _] = join_commands(&printed);
    assert_fails_with(
        witness.install(&server),
        "differs from c1 in --encryption-provider-config: it uses none",
    );
    witness.install(&format!("{server} --witness")).expect_ok();
    w1.install(&agent).expect_ok();
    c1.run("kubectl create secret generic db --from-literal=a=b")
        .expect_ok();
    c1.kill();

    let recover = "kontiki server install --recover";
    assert_fails_with(
        witness.install(recover),
        "add its --encryption-provider-config",
    );
    let identity_first = keys.replace("providers: [", "providers: [{identity: {}}, ");
    fs::write(witness.file("keys.yaml"), identity_first).unwrap();
    let recovered = witness.install(&format!("{recover} {WITH_KEYS}"));
    // The cluster key takes the place of `identity`.
    assert!(
        recovered.success && !recovered.stderr.contains("in plaintext"),
        "{recovered:?}"
    );
    witness.wait_for_output("kubectl get secret db -o jsonpath={.data.a}", "Yg==");
    w1.install(&format!(
        "kontiki agent install --join {}",
        witness.api_addr()
    ))
    .expect_ok();
}

/// Forwards connections to `target`, each after `delay`. Returns the address that it listens on.
fn start_slow_proxy(ip: &str, target: String, delay: Duration) -> SocketAddr {
    let listener = TcpListener::bind((ip, 0)).unwrap();
    let address = listener.local_addr().unwrap();
    let forward = |mut from: TcpStream, mut to: TcpStream| {
        // Either side may reset its connection.
        std::thread::spawn(move || std::io::copy(&mut from, &mut to).ok());
    };
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let_time_pass(delay);
            let server = TcpStream::connect(&target).unwrap();
            forward(client.try_clone().unwrap(), server.try_clone().unwrap());
            forward(server, client);
        }
    });
    address
}

#[test]
fn node_joins_although_the_tls_handshake_takes_seconds() {
    let mut c1 = Machine::new("c1", "127.25.43.1");
    let mut w1 = Machine::new("w1", "127.25.43.2");
    let [_, agent, _] = join_commands(&c1.install("kontiki server install").expect_ok());
    let proxy = start_slow_proxy("127.25.43.3", c1.api_addr(), Duration::from_secs(4));
    let slow_join = agent.replace(&c1.api_addr(), &proxy.to_string());
    assert_ne!(slow_join, agent);
    w1.install(&slow_join).expect_ok();
}
