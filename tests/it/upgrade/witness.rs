//! Tests two servers and a witness: far away, and without the CA keys.
//!
//! `cargo nextest run --run-ignored all upgrade::witness --no-capture` prints the figures.

use std::fs;
use std::time::Duration;

use kontiki_tests::machine::Machine;
use kontiki_tests::run::have;
use kontiki_wait::blocking::{eventually, let_time_pass, until_ok};

use super::site::{ADMIN, Request, Site, errors, longest_gap};
use crate::cluster_key::NO_RECOVERY_KEY;
use crate::machines::{SERVER_PKI, assert_fails_with, install_without_cluster_key, join_commands};

const WITH_KEYS: &str = "--encryption-provider-config keys.yaml";
const KEYS: &str = "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\n\
    resources: [{resources: [secrets], providers: [{aesgcm: {keys: \
    [{name: k, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]}]";

fn machines<const N: usize>(subnet: u8, names: [&str; N]) -> [Machine; N] {
    std::array::from_fn(|n| {
        let machine = Machine::new(names[n], &format!("127.25.{subnet}.{}", n + 1));
        fs::write(machine.file("keys.yaml"), KEYS).unwrap();
        machine
    })
}

/// Returns the files of `witness` that contain one of the current CA keys of `server`.
fn files_with_ca_keys(witness: &Machine, server: &Machine) -> String {
    let patterns = ["ca", "node-ca", "peer-ca", "store-ca"].map(|name| {
        let key = fs::read_to_string(server.file(&format!("{SERVER_PKI}/{name}.key"))).unwrap();
        // The first line is mostly the same in all keys.
        format!("-e {}", key.lines().nth(2).unwrap())
    });
    witness
        .run(&format!("grep -rlF {} var etc", patterns.join(" ")))
        .stdout
}

fn pki_file(machine: &Machine, name: &str) -> String {
    fs::read_to_string(machine.file(&format!("{SERVER_PKI}/{name}"))).unwrap()
}

fn store_flags(server: &Machine) -> String {
    format!(
        "--endpoints https://{} --cacert {SERVER_PKI}/store-ca.crt --cert {SERVER_PKI}/store.crt \
         --key {SERVER_PKI}/store.key",
        server.store_addr()
    )
}

#[test]
fn witness_works_and_recovers_without_ever_seeing_a_ca_key() {
    if !have("kubectl") || !have("openssl") {
        return;
    }
    let [mut c1, mut far] = machines(61, ["c1", "far"]);
    let created = c1.install(&format!(
        "kontiki server install {WITH_KEYS} --encrypt-ca-keys"
    ));
    let [server, ..] = join_commands(&created.expect_ok());
    for _ in 0..2 {
        far.install(&format!("{server} --witness")).expect_ok();
    }
    assert_eq!(files_with_ca_keys(&far, &c1), "");
    let as_witness = format!(
        "kubectl --server https://{} --certificate-authority {SERVER_PKI}/ca.crt \
         --client-certificate {SERVER_PKI}/tls.crt --client-key {SERVER_PKI}/tls.key get secrets",
        c1.api_addr()
    );
    assert_fails_with(far.run(&as_witness), "\"kontiki-witness:far\" cannot list");

    c1.run("kontiki ca rotate").expect_ok();
    assert_eq!(files_with_ca_keys(&far, &c1), "");
    assert_ne!(files_with_ca_keys(&c1, &c1), "");

    // There is no quorum until the server has renewed the witness's certificate.
    far.kill();
    c1.kill();
    crate::machines::expire_certificate(
        &c1,
        "peer-ca",
        &far.file(&format!("{SERVER_PKI}/peer.crt")),
    );
    c1.start();
    far.start();
    c1.wait_for_output(
        "kubectl create secret generic db --from-literal=a=b",
        "already exists",
    );
    c1.kill();

    let recover = "kontiki server install --recover";
    far.env.push(NO_RECOVERY_KEY);
    assert_fails_with(far.install(recover), "has the CA keys only encrypted");
    assert!(far.is_running());
    far.install(&format!("{recover} {WITH_KEYS} --encrypt-ca-keys"))
        .expect_ok();
    assert_eq!(pki_file(&far, "ca.key"), pki_file(&c1, "ca.key"));
    far.wait_for_output("kubectl get secret db -o jsonpath={.data.a}", "Yg==");
}

#[test]
#[ignore = "takes a minute"]
fn existing_cluster_takes_the_ca_keys_from_its_witness_and_is_restored() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut c2, mut far, mut late, mut restored] =
        machines(62, ["c1", "c2", "far", "late", "restored"]);
    let [server, ..] = install_without_cluster_key(&mut c1, WITH_KEYS);
    c2.install(&format!("{server} {WITH_KEYS}")).expect_ok();
    far.install(&format!("{server} --witness")).expect_ok();
    assert!(
        files_with_ca_keys(&far, &c1).contains("/store/"),
        "the search works"
    );

    let enabled = c2.install("kontiki server install --encrypt-ca-keys");
    assert!(
        enabled.stderr.contains("run `kontiki ca rotate`"),
        "{enabled:?}"
    );
    eventually("the witness has deleted the keys", || {
        !files_with_ca_keys(&far, &c1).contains("/pki/")
    });
    assert_fails_with(
        late.install(&format!("{server} --witness")),
        "run `kontiki ca rotate`",
    );
    c1.run("kontiki ca rotate").expect_ok();
    assert_eq!(files_with_ca_keys(&far, &c1), "");
    assert_eq!(pki_file(&c2, "ca.key"), pki_file(&c1, "ca.key"));

    // The CA keys follow a rotation of the encryption key, so a restore needs only the new one.
    let new_key = "{name: new, secret: ZmVkY2JhOTg3NjU0MzIxMA==}";
    for machine in [&c1, &c2] {
        let both = KEYS.replace("keys: [", &format!("keys: [{new_key}, "));
        fs::write(machine.file("keys.yaml"), both).unwrap();
    }
    let store = store_flags(&c1);
    if have("etcdctl") {
        c1.wait_for_output(
            &format!("etcdctl {store} get /registry/cakeys/current"),
            "aesgcm:v1:new",
        );
    }
    c1.wait_for_output("kubectl get --raw /metrics", "kontiki_encryption_settled 1");
    c1.run(&format!("kontiki snapshot save backup.db {store}"))
        .expect_ok();
    [&mut c1, &mut c2, &mut far]
        .into_iter()
        .for_each(Machine::kill);

    let restore = format!("kontiki server install --restore {}", c1.file("backup.db"));
    assert_fails_with(
        restored.install(&restore),
        "add its --encryption-provider-config",
    );
    let only_new = KEYS.replace("{name: k, secret: MDEyMzQ1Njc4OWFiY2RlZg==}", new_key);
    fs::write(restored.file("keys.yaml"), only_new).unwrap();
    let [server, ..] = join_commands(
        &restored
            .install(&format!("{restore} {WITH_KEYS}"))
            .expect_ok(),
    );
    assert_eq!(pki_file(&restored, "ca.key"), pki_file(&c1, "ca.key"));
    late.install(&format!("{server} --witness")).expect_ok();
    assert_eq!(files_with_ca_keys(&late, &restored), "");
}

#[test]
#[ignore = "takes a minute"]
fn witness_without_ca_keys_moves_only_when_an_administrator_confirms() {
    let [mut c1, mut c2, mut far] = machines(63, ["c1", "c2", "far"]);
    let created = c1.install(&format!(
        "kontiki server install {WITH_KEYS} --encrypt-ca-keys"
    ));
    let [server, ..] = join_commands(&created.expect_ok());
    c2.install(&format!("{server} {WITH_KEYS}")).expect_ok();
    far.install(&format!("{server} --witness")).expect_ok();

    far.kill();
    far.ip = "127.25.63.9".into();
    far.install("kontiki server install --no-service")
        .expect_ok();
    far.start();
    far.wait_for_output("cat log", "kontiki member update far");
    assert!(!c1.run("kontiki machine list").expect_ok().contains(&far.ip));
    let log = far.run("cat log").expect_ok();
    let command = log
        .split([';', '`'])
        .find(|part| part.contains("member update"));
    c1.run(&format!("{} {}", command.unwrap(), store_flags(&c1)))
        .expect_ok();

    c1.wait_for_output("kontiki upgrade plan", "is ready for an upgrade");
    assert!(c1.run("kontiki machine list").expect_ok().contains(&far.ip));
    assert_fails_with(
        c2.install("kontiki server install --witness"),
        "this server has the CA keys",
    );
}

#[test]
fn ca_keys_are_stored_again_when_their_encryption_key_is_lost() {
    if !have("etcdctl") {
        return;
    }
    let [mut c1] = machines(64, ["c1"]);
    c1.install(&format!(
        "kontiki server install {WITH_KEYS} --encrypt-ca-keys"
    ))
    .expect_ok();
    let stored = format!("etcdctl {} get /registry/cakeys/current", store_flags(&c1));
    c1.wait_for_output(&stored, "aesgcm:v1:k:");
    c1.kill();
    fs::write(c1.file("keys.yaml"), KEYS.replace("name: k", "name: new")).unwrap();
    c1.start();
    c1.wait_for_output(&stored, "aesgcm:v1:new:");
}

fn start_writes(site: &mut Site, server: &str) {
    let url = format!("https://{server}:6443/api/v1/namespaces/default/configmaps/counter");
    site.start_requests(
        "writes",
        &format!("PATCH {url} /mnt/ca.crt /mnt/admin.crt /mnt/admin.key"),
    );
}

fn describe_latency(requests: &[Request]) -> String {
    let mut durations = Vec::from_iter(requests.iter().map(|request| request.duration * 1e3));
    durations.sort_by(f64::total_cmp);
    let [median, p99] = [50, 99].map(|percent| durations[(durations.len() - 1) * percent / 100]);
    format!(
        "median {median:.1} ms, p99 {p99:.1} ms of {} writes",
        durations.len()
    )
}

fn measure_writes(site: &mut Site, title: &str) {
    let leader = site.leader();
    start_writes(site, &leader);
    site.wait_for_requests("writes", 400);
    let writes = site.stop_requests("writes");
    println!("== {title}: {}", describe_latency(&writes));
    assert_eq!(errors(&writes), [""; 0]);
}

fn raft_term(site: &mut Site, server: &str) -> u64 {
    let status = ". /etc/kontiki/etcdctl.sh; etcdctl endpoint status -w json";
    let status: serde_json::Value = serde_json::from_str(&site.wait(server, status)).unwrap();
    status[0]["Status"]["raftTerm"].as_u64().unwrap()
}

fn wait_until_healthy(site: &mut Site) {
    site.wait(ADMIN, "kontiki status | grep 'no problems found'");
}

/// Takes away the `leader`, the `follower` or the `witness` with the command `how`, while a client
/// writes to a server that remains.
fn lose(site: &mut Site, role: &str, how: &str) {
    let leader = site.leader();
    let follower = if leader == "c1" { "c2" } else { "c1" };
    let (victim, survivor) = match role {
        "leader" => (leader.as_str(), follower),
        "follower" => (follower, leader.as_str()),
        _ => ("far", leader.as_str()),
    };
    let term = raft_term(site, survivor);
    start_writes(site, survivor);
    site.run(victim, how);
    site.wait_for_requests("writes", 30);
    let writes = site.stop_requests("writes");
    // Without writes, only heartbeats show the leader that it has a quorum.
    let_time_pass(Duration::from_secs(3));
    site.run(
        survivor,
        "kubectl --kubeconfig /etc/kontiki/kubeconfig get --raw /readyz",
    );
    let elections = raft_term(site, survivor) - term;
    println!(
        "== {role}, `{how}`: longest gap {:.2} s, {} failed writes, {elections} elections; then {}",
        longest_gap(&writes),
        errors(&writes).len(),
        describe_latency(&writes[writes.len() - 30..])
    );
    assert!(role == "leader" || elections == 0 && errors(&writes).is_empty());
    site.run(victim, "power on");
    wait_until_healthy(site);
}

#[test]
#[ignore = "takes minutes"]
fn distant_witness_costs_no_latency_and_survives_the_loss_of_each_member() {
    let Some(mut site) = Site::new().filter(|_| have("etcdctl") && have("iptables")) else {
        return;
    };
    for server in ["c1", "c2", "c3"] {
        site.install(server, "server", "");
    }
    site.run("c1", "cp /var/lib/kontiki/server/pki/{ca.crt,admin.*} /mnt");
    site.run(ADMIN, "kubectl create configmap counter");
    measure_writes(&mut site, "three local servers");

    site.run(ADMIN, "kontiki machine remove c3");
    site.run("c3", "systemctl stop kontiki-server");
    site.run("far", "delay-from 0.0.0.0/0 100");
    for server in ["c1", "c2"] {
        site.run(server, "delay-from far 100");
    }
    let connect = "curl -sk -o /dev/null -w '%{time_connect}' https://c1:6443";
    let round_trip: f64 = site.run("far", connect).parse().unwrap();
    assert!(round_trip >= 0.2, "{round_trip}");
    site.run("far", "SECONDS=0");
    site.install("far", "server", "--witness");
    let seconds = site.run("far", "echo -n $SECONDS");
    println!("== the witness joined in {seconds} s, at a round trip of {round_trip:.3} s");
    wait_until_healthy(&mut site);
    let term = raft_term(&mut site, "c1");
    measure_writes(&mut site, "two servers and a distant witness");
    assert_eq!(raft_term(&mut site, "c1"), term, "there was an election");
    for member in ["c1", "c2", "far"] {
        site.run(member, "! grep 'WARN.*fitness' /var/log/kontiki-server.log");
    }

    let kill = "kill -9 -- -$(</run/kontiki-server.pid)";
    lose(&mut site, "witness", "power off");
    lose(&mut site, "follower", "power off");
    for how in ["power off", kill, "systemctl stop kontiki-server"] {
        for _ in 0..3 {
            lose(&mut site, "leader", how);
        }
    }
}

#[test]
#[ignore = "takes a minute"]
fn floating_address_leaves_a_server_that_reaches_only_the_witness() {
    let Some(mut site) = Site::new().filter(|_| have("etcdctl")) else {
        return;
    };
    site.install("c1", "server", "--floating-address 192.168.1.100");
    site.install("c2", "server", "");
    site.install("far", "server", "--witness");
    let holds = "ip address | grep 192.168.1.100";
    // Either server can be the first holder.
    let (holder, other, other_ip) = until_ok("a server holds the address", || {
        site.try_run("c1", holds)
            .map(|_| ("c1", "c2", "192.168.1.12"))
            .or_else(|_| {
                site.try_run("c2", holds)
                    .map(|_| ("c2", "c1", "192.168.1.10"))
            })
    });
    let other_id = format!("$(etcdctl member list | awk -F', ' '$3 == \"{other}\" {{print $1}}')");
    site.run("c1", ". /etc/kontiki/etcdctl.sh");
    site.run("c1", &format!("etcdctl move-leader {other_id}"));
    assert_eq!(site.leader(), other);
    site.run(
        holder,
        &format!(
            "{holds} && nft 'add table ip cut; \
             add chain ip cut in {{ type filter hook input priority 0; }}; \
             add rule ip cut in ip saddr {other_ip} drop'"
        ),
    );
    site.wait(other, holds);
    let through_it = "--server https://192.168.1.100:6443 --request-timeout 3s";
    site.wait(ADMIN, &format!("kubectl {through_it} create namespace a"));
}
