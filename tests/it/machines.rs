//! Clusters as operators install them, by the lines that the first installation prints.

use kontiki_tests::Output;
use kontiki_tests::machine::Machine;
use kontiki_tests::run::have;

const SERVER: &str = "var/lib/kontiki/server/pki";
const AGENT: &str = "var/lib/kontiki/agent/pki";

/// The lines for servers, nodes and people. Pods are simulated here.
fn invitations(printed: &str) -> [String; 3] {
    let line = |begin| printed.lines().map(str::trim).find(|line| line.starts_with(begin)).expect("the line is printed").to_owned();
    [line("kontiki server install"), line("kontiki agent install") + " --simulate-pods", line("kontiki login")]
}

#[track_caller]
fn refused(output: Output, why: &str) {
    assert!(!output.ok && output.err.contains(why), "not refused with {why:?}: {output:?}");
}

/// Controllers, scheduler and nodes work, and a server reaches a node's port.
fn deploy(from: &Machine, name: &str) {
    from.until(&format!("kubectl create deployment {name} --image=web --replicas=2"), "already exists");
    from.until(&format!("kubectl get deployment {name}"), "2/2");
    from.until("kubectl get --raw /api/v1/nodes/w1/proxy/pods", "PodList");
}

/// Makes a certificate one that has just ended, as a week would.
fn expire(signer: &Machine, authority: &str, cert: &str) {
    let ca = format!("-CA {SERVER}/{authority}.crt -CAkey {SERVER}/{authority}.key");
    signer
        .run(&format!("openssl x509 -in {cert} -x509toreq -signkey {} -copy_extensions copy -out request", cert.replace(".crt", ".key")))
        .expect_ok();
    let ended = signer.run(&format!("openssl x509 -req -in request -copy_extensions copy {ca} -set_serial 1 -days 0")).expect_ok();
    let chain = std::fs::read_to_string(signer.file(&format!("{SERVER}/{authority}.crt"))).expect("the authority is there");
    std::fs::write(cert, ended + &chain).expect("the certificate is ours");
}

#[test]
fn five_machines_by_seven_commands_outlive_the_first() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut c2, mut c3, mut w1, mut w2, laptop] = [("c1", 1), ("c2", 2), ("c3", 3), ("w1", 4), ("w2", 5), ("laptop", 6)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.1.{n}")));
    let [server, agent, login] = invitations(&c1.install("kontiki server install").expect_ok());
    // This one learns of the other servers while it runs.
    w1.install(&agent).expect_ok();
    std::thread::scope(|both| drop([&mut c2, &mut c3].map(|machine| both.spawn(|| machine.install(&server).expect_ok()))));
    w2.install(&agent).expect_ok();
    laptop.run(&login).expect_ok();
    let status = laptop.run("kontiki status");
    assert!(["c1", "c2", "c3"].iter().all(|name| status.out.contains(name)) && !status.out.contains("certificate of"), "{status:?}");
    deploy(&laptop, "web");
    let pods = laptop.run("kubectl get pods -o wide").expect_ok();
    assert!(pods.contains(" w1 ") && pods.contains(" w2 "), "{pods}");
    laptop.until("kontiki upgrade plan", "  3. c");

    [&c2, &c3].iter().for_each(|server| w1.until(&format!("cat {AGENT}/servers"), &server.api()));
    let mut successor = Machine::new("c1", "127.25.1.7");
    refused(successor.install(&format!("{server} --replace")), "is a member, and runs");
    c1.kill();
    deploy(&laptop, "later");
    refused(laptop.run("kontiki upgrade plan"), "c1 does not answer");
    refused(laptop.run("kontiki machine remove c2"), "too few servers would answer");
    let server = laptop.run("kontiki token create server").expect_ok();
    refused(successor.install(&server), "add --replace");
    successor.install(&format!("{server} --replace")).expect_ok();

    c3.kill();
    c3.ip = "127.25.1.8".into();
    c3.install("kontiki server install --shutdown-delay 600").expect_ok();
    laptop.run("kontiki machine remove w2").expect_ok();
    let all = laptop.run("kontiki machine list").expect_ok();
    assert!(all.contains(&successor.ip) && all.contains(&c3.ip) && !all.contains(&c1.ip) && !all.contains("w2"), "{all}");
    refused(w2.install("kontiki agent install"), "was removed");

    c3.terminate();
    c3.until("kubectl get --raw /readyz", "told to stop");
    c3.until("kubectl get deployments", "later");
    c3.kill();
    successor.kill();
    c2.until("kubectl create namespace alone", "c3 at 127.25.1.8");
}

#[test]
fn a_cluster_with_a_witness_heals_and_is_restored_elsewhere() {
    if !have("kubectl") || !have("openssl") {
        return;
    }
    let [mut c1, mut c2, mut witness, mut w1, mut new] =
        [("c1", 1), ("c2", 2), ("witness", 3), ("w1", 4), ("new", 5)].map(|(name, n)| Machine::new(name, &format!("127.25.2.{n}")));
    let [server, agent, _] = invitations(&c1.install("kontiki server install").expect_ok());
    c2.install(&server).expect_ok();
    witness.install(&format!("{server} --witness")).expect_ok();
    w1.install(&agent).expect_ok();

    // Only the witness will have this, so only the witness can be elected.
    c2.kill();
    c1.until("kubectl create namespace kept", "already exists");
    [&mut c1, &mut witness, &mut w1].into_iter().for_each(Machine::kill);
    expire(&c1, "node-ca", &w1.file(&format!("{AGENT}/tls.crt")));
    for member in [&c2, &witness] {
        for (leaf, authority) in [("tls", "ca"), ("admin", "ca"), ("peer", "peer-ca"), ("store", "store-ca")] {
            expire(&c1, authority, &member.file(&format!("{SERVER}/{leaf}.crt")));
        }
    }
    witness.start();
    c2.install("kontiki server install --backup-to backups").expect_ok();
    w1.start();
    deploy(&c2, "healed");

    c2.until("ls backups", ".db\n");
    let backup = c2.file(&format!("backups/{}", c2.run("ls backups").expect_ok().trim()));
    [&mut c2, &mut witness, &mut w1].into_iter().for_each(Machine::kill);
    new.install(&format!("kontiki server install --restore {backup}")).expect_ok();
    w1.install(&format!("kontiki agent install --join {}", new.api())).expect_ok();
    new.until("kubectl get namespaces", "kept");
    deploy(&new, "restored");
}

#[test]
fn join_is_refused_while_a_server_has_the_store_of_the_cluster_before_the_restore() {
    let [mut c1, mut c2, mut restored] =
        [("c1", 1), ("c2", 2), ("restored", 3)].map(|(name, n)| Machine::new(name, &format!("127.25.6.{n}")));
    let [join_old, _, _] = invitations(&c1.install("kontiki server install --backup-to backups").expect_ok());
    c2.install(&join_old).expect_ok();
    // A member may repeat its command.
    c2.install(&join_old).expect_ok();
    c1.until("ls backups", ".db\n");
    let backup = c1.file(&format!("backups/{}", c1.run("ls backups").expect_ok().trim()));
    c1.kill();

    let [join_new, _, _] = invitations(&restored.install(&format!("kontiki server install --restore {backup}")).expect_ok());
    refused(c2.install(&join_new), "is not a member of that cluster. To join that cluster, stop this server, move");

    c2.kill();
    std::fs::rename(c2.file("var/lib/kontiki/server/store"), c2.file("old-store")).unwrap();
    c2.install(&join_new).expect_ok();
}

#[test]
fn the_authorities_are_replaced_while_the_cluster_serves() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut c2, mut witness, mut w1, mut late, laptop] =
        [("c1", 1), ("c2", 2), ("witness", 3), ("w1", 4), ("late", 5), ("laptop", 6)]
            .map(|(name, n)| Machine::new(name, &format!("127.25.4.{n}")));
    let [server, agent, login] = invitations(&c1.install("kontiki server install").expect_ok());
    c2.install(&server).expect_ok();
    witness.install(&format!("{server} --witness")).expect_ok();
    w1.install(&agent).expect_ok();
    laptop.run(&login).expect_ok();
    c1.run(&format!("cp -r {SERVER} old")).expect_ok();
    let with = |ca: &str, user: &str| {
        format!("kubectl --certificate-authority {ca}/ca.crt --client-certificate {user}/admin.crt --client-key {user}/admin.key")
    };
    let store = |who: &str| {
        c1.run(&format!(
            "kontiki member list --endpoints {} --cacert {SERVER}/store-ca.crt --cert {who}/store.crt --key {who}/store.key",
            c2.store()
        ))
    };

    laptop.run("kontiki authority rotate --keep-old").expect_ok();
    c1.run(&format!("{} get nodes", with("old", "old"))).expect_ok();
    store("old").expect_ok();
    refused(late.install(&agent), "the authorities were rotated");
    late.install(&format!("{} --simulate-pods", laptop.run("kontiki token create agent").expect_ok())).expect_ok();
    laptop.run("kontiki authority rotate").expect_ok();
    assert!(!c1.run(&format!("{} get nodes", with(SERVER, "old"))).ok && !store("old").ok);
    store(SERVER).expect_ok();

    // One node misses a whole rotation, and a member the beginning.
    late.kill();
    witness.kill();
    std::thread::scope(|both| {
        both.spawn(|| laptop.run("kontiki authority rotate").expect_ok());
        c1.until(&format!("cat {SERVER}/authorities.json"), r#""step":4"#);
        witness.start();
    });
    late.start();
    laptop.until("kubectl get --raw /api/v1/nodes/late/proxy/pods", "PodList");
    deploy(&laptop, "web");
    // As a pod does that has read its file once.
    c1.run(&format!("{} get nodes", with("old", SERVER))).expect_ok();
    let only = format!("<{}>", c1.run(&format!("cat {SERVER}/ca.crt")).expect_ok());
    laptop.until("kubectl get configmap kube-root-ca.crt -o jsonpath=<{.data.*}>", &only);

    // Members that connect anew believe each other.
    c1.kill();
    c2.start();
    deploy(&laptop, "later");
}

#[test]
fn tokens_and_certificates_open_one_door_each() {
    if !have("openssl") {
        return;
    }
    let [mut c1, mut stranger, mut w1, mut twin] =
        [("c1", 1), ("stranger", 2), ("w1", 3), ("w1", 4)].map(|(name, n)| Machine::new(name, &format!("127.25.3.{n}")));
    let [_, agent, _] = invitations(&c1.install("kontiki server install --anonymous-auth=false").expect_ok());
    assert!(c1.run("kontiki config check etc/kontiki/config.yaml").expect_ok().contains("  name: \"c1\""));
    refused(c1.install("kontiki server install --encryption-provider-config absent.yaml"), "absent.yaml");
    assert!(!c1.run("cat etc/kontiki/config.yaml").expect_ok().contains("absent"));
    let unstarted = stranger.install("kontiki server install --no-service");
    assert!(unstarted.out.starts_with("[Unit]") && unstarted.out.ends_with(".target\n"), "{unstarted:?}");
    refused(w1.install(&invitations(&unstarted.err)[1].replace(&stranger.api(), &c1.api())), "not of the cluster that made the token");
    let real = agent.trim_end_matches(" --simulate-pods");
    refused(w1.install(real), "no container runtime answers");
    assert_eq!(w1.run("ls").expect_ok(), "systemctl\n", "nothing is left");
    refused(w1.install(&real.replace("agent install", "server install")), "for the role agent, not server");
    w1.install(&format!("{agent} --no-service")).expect_ok();
    refused(twin.install(&agent), "another agent is called w1");
    c1.run(&format!("kontiki token revoke {}", real.rsplit(' ').next().unwrap())).expect_ok();
    refused(twin.install(&agent), "the token was revoked");

    let (node, store) = (w1.file(&format!("{AGENT}/tls")), format!("--endpoints {} --cacert {SERVER}/store-ca.crt", c1.store()));
    for (who, may) in [(&format!("{SERVER}/store"), true), (&format!("{SERVER}/admin"), false), (&node, false)] {
        assert_eq!(c1.run(&format!("kontiki member list {store} --cert {who}.crt --key {who}.key")).ok, may, "{who}");
    }
    let kubeconfig = c1.run("cat etc/kontiki/kubeconfig").expect_ok();
    std::fs::write(c1.file("as-node"), kubeconfig.replace(&c1.file(&format!("{SERVER}/admin")), &node)).unwrap();
    let revoke = format!("token revoke {}", real.rsplit(' ').next().unwrap());
    for command in ["token create server", &revoke, "machine remove c1", "machine list", "authority rotate"] {
        refused(c1.run(&format!("kontiki {command} --kubeconfig as-node")), "system:masters");
    }

    // Renewed, and served without a restart.
    expire(&c1, "ca", &c1.file(&format!("{SERVER}/tls.crt")));
    c1.until(&format!("openssl x509 -in {SERVER}/tls.crt -checkend 86400"), "will not expire");
    c1.until(&format!("openssl s_client -connect {}", c1.api()), &c1.run(&format!("openssl x509 -in {SERVER}/tls.crt")).expect_ok());

    c1.kill();
    std::fs::remove_dir_all(c1.file("var/lib/kontiki/server/store")).unwrap();
    refused(c1.run("kontiki server --config etc/kontiki/config.yaml"), "the store's data is gone");
}

#[test]
fn a_format_is_used_when_all_members_read_it_and_shuts_earlier_programs_out() {
    if !have("kubectl") || !have("etcdctl") {
        return;
    }
    let [mut c1, mut c2, mut c3] = [("c1", 1), ("c2", 2), ("c3", 3)].map(|(name, n)| Machine::new(name, &format!("127.25.5.{n}")));
    let [server, _, _] = invitations(&c1.install("kontiki server install --shutdown-delay 0").expect_ok());
    for witness in [&mut c2, &mut c3] {
        witness.install(&format!("{server} --witness")).expect_ok();
    }
    let store =
        format!("--endpoints https://{} --cacert {SERVER}/store-ca.crt --cert {SERVER}/store.crt --key {SERVER}/store.key", c1.store());
    c1.run("kubectl create secret generic kept").expect_ok();
    c1.until(&format!("kontiki upgrade plan {store}"), "has format 1");

    c3.kill();
    let providers = "[{aesgcm: {keys: [{name: k, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]";
    let keys = format!(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources: [{{resources: [secrets], providers: {providers}}}]"
    );
    std::fs::write(c1.file("keys"), keys).unwrap();
    refused(c1.install("kontiki server install --encryption-provider-config keys --wait 1"), "is not ready");
    c1.until("cat log", "c3 does not answer (bring it back");
    let secret = format!("etcdctl {store} get /registry/secrets/default/kept -w fields");
    assert!(c1.run(&secret).expect_ok().contains("metadata"), "nothing is encrypted yet");
    c3.start();
    c1.until(&secret, "k8s:enc:");
    c1.until("kontiki upgrade plan --kubeconfig etc/kontiki/kubeconfig", "has format 2");

    // As a later version would.
    c1.run(&format!("etcdctl {store} put /kontiki/format 3")).expect_ok();
    c1.until("cat log", "has format 3");
    c1.kill();
    refused(c1.run("kontiki server --config etc/kontiki/config.yaml"), "use a later program");
}
