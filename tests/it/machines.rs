//! Tests clusters installed as operators install them, with the join commands that the first
//! installation prints.

use kontiki_tests::Output;
use kontiki_tests::machine::Machine;
use kontiki_tests::run::have;

pub(crate) const SERVER_PKI: &str = "var/lib/kontiki/server/pki";
const AGENT_PKI: &str = "var/lib/kontiki/agent/pki";

/// Extracts the printed commands that join a server, join an agent, and log in a user. The agent
/// command gets `--simulate-pods`.
pub(crate) fn join_commands(printed: &str) -> [String; 3] {
    let line = |prefix| {
        printed
            .lines()
            .map(str::trim)
            .find(|line| line.starts_with(prefix))
            .expect("the installation should print this command")
            .to_owned()
    };
    [
        line("kontiki server install"),
        line("kontiki agent install") + " --simulate-pods",
        line("kontiki login"),
    ]
}

/// Creates a cluster as version 0.4.0 did, and returns its join commands.
pub(crate) fn install_without_cluster_key(server: &mut Machine, flags: &str) -> [String; 3] {
    let prepared = server.install(&format!("kontiki server install --no-service {flags}"));
    assert!(prepared.success, "{prepared:?}");
    let remove = format!("rm {SERVER_PKI}/cluster-key.json");
    server.run(&remove).expect_ok();
    server.install("kontiki server install").expect_ok();
    join_commands(&prepared.stderr)
}

#[track_caller]
pub(crate) fn assert_fails_with(output: Output, expected: &str) {
    assert!(
        !output.success && output.stderr.contains(expected),
        "expected a failure with {expected:?}: {output:?}"
    );
}

/// Checks that the controllers, the scheduler and the nodes work, and that a server can reach a
/// node's kubelet port.
pub(crate) fn check_deployment(machine: &Machine, name: &str) {
    machine.wait_for_output(
        &format!("kubectl create deployment {name} --image=web --replicas=2"),
        "already exists",
    );
    machine.wait_for_output(&format!("kubectl get deployment {name}"), "2/2");
    machine.wait_for_output("kubectl get --raw /api/v1/nodes/w1/proxy/pods", "PodList");
}

/// Re-signs a certificate so that it has just expired, as if a week had passed.
pub(crate) fn expire_certificate(signer: &Machine, ca_name: &str, cert: &str) {
    let ca_flags = format!("-CA {SERVER_PKI}/{ca_name}.crt -CAkey {SERVER_PKI}/{ca_name}.key");
    signer
        .run(&format!(
            "openssl x509 -in {cert} -x509toreq -signkey {} -copy_extensions copy -out request",
            cert.replace(".crt", ".key")
        ))
        .expect_ok();
    let expired = signer
        .run(&format!(
            "openssl x509 -req -in request -copy_extensions copy {ca_flags} -set_serial 1 -days 0"
        ))
        .expect_ok();
    let chain = std::fs::read_to_string(signer.file(&format!("{SERVER_PKI}/{ca_name}.crt")))
        .expect("the CA certificate should exist");
    std::fs::write(cert, expired + &chain).expect("the certificate should be writable");
}

#[test]
fn five_machine_cluster_survives_loss_of_first_server() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut c2, mut c3, mut w1, mut w2, laptop] = [
        ("c1", 1),
        ("c2", 2),
        ("c3", 3),
        ("w1", 4),
        ("w2", 5),
        ("laptop", 6),
    ]
    .map(|(name, n)| Machine::new(name, &format!("127.25.1.{n}")));
    let [server, agent, login] = join_commands(&c1.install("kontiki server install").expect_ok());
    // This agent joins first, so it has to discover the other servers while it runs.
    w1.install(&agent).expect_ok();
    std::thread::scope(|scope| {
        drop([&mut c2, &mut c3].map(|machine| scope.spawn(|| machine.install(&server).expect_ok())))
    });
    w2.install(&agent).expect_ok();
    laptop.run(&login).expect_ok();
    let status = laptop.run("kontiki status");
    assert!(
        ["c1", "c2", "c3"]
            .iter()
            .all(|name| status.stdout.contains(name))
            && !status.stdout.contains("certificate of"),
        "{status:?}"
    );
    // A node is Ready before its not-ready taint is removed.
    laptop.wait_for_output(
        "kubectl get nodes -o jsonpath=<{.items[*].spec.taints[*].key}>",
        "<>",
    );
    check_deployment(&laptop, "web");
    let pods = laptop.run("kubectl get pods -o wide").expect_ok();
    assert!(pods.contains(" w1 ") && pods.contains(" w2 "), "{pods}");
    // This connects as `chaos real --target` does, without the time of a run.
    laptop
        .run("kontiki chaos undo cordon .kube/config w1")
        .expect_ok();
    laptop.wait_for_output("kontiki upgrade plan", "  3. c");
    c1.run("kontiki support-bundle bundle.tar.gz --config etc/kontiki/config.yaml")
        .expect_ok();
    let files = c1.run("tar -tf bundle.tar.gz").expect_ok();
    for server in [&c1, &c2, &c3] {
        let file = format!("{}/version.json", server.api_addr().replace(':', "_"));
        assert!(files.contains(&file), "{files}");
    }

    [&c2, &c3].iter().for_each(|server| {
        w1.wait_for_output(&format!("cat {AGENT_PKI}/servers"), &server.api_addr())
    });
    let mut replacement = Machine::new("c1", "127.25.1.7");
    assert_fails_with(
        replacement.install(&format!("{server} --replace")),
        "is already a member and is running",
    );
    c1.kill();
    check_deployment(&laptop, "later");
    assert_fails_with(laptop.run("kontiki upgrade plan"), "c1 is unreachable");
    laptop.wait_for_output("kontiki status", "--replace");
    assert_fails_with(
        laptop.run("kontiki machine remove c2"),
        "too few reachable servers would remain",
    );
    let server = laptop.run("kontiki token create server").expect_ok();
    assert_fails_with(replacement.install(&server), "add --replace");
    let replaced = replacement.install(&format!("{server} --replace"));
    let warnings = replaced.stderr.clone();
    replaced.expect_ok();
    assert!(!warnings.contains("cannot connect"), "{warnings}");

    c3.kill();
    c3.ip = "127.25.1.8".into();
    c3.install("kontiki server install --shutdown-delay 600")
        .expect_ok();
    laptop.run("kontiki machine remove w2 --force").expect_ok();
    let machines = laptop.run("kontiki machine list").expect_ok();
    assert!(
        machines.contains(&replacement.ip)
            && machines.contains(&c3.ip)
            && !machines.contains(&c1.ip)
            && !machines.contains("w2"),
        "{machines}"
    );
    assert_fails_with(w2.install("kontiki agent install"), "was removed");

    c3.terminate();
    c3.wait_for_output("kubectl get --raw /readyz", "is shutting down");
    c3.wait_for_output("kubectl get deployments", "later");
    c3.kill();
    replacement.kill();
    c2.wait_for_output("kubectl create namespace alone", "c3 at 127.25.1.8");
}

/// Returns the path of a snapshot in the machine's directory `backups`.
pub(crate) fn first_backup(machine: &Machine) -> String {
    let files = machine.run("ls backups").expect_ok();
    let name = files.lines().find(|name| name.ends_with(".db"));
    let name = name.expect("there should be a snapshot");
    machine.file(&format!("backups/{name}"))
}

#[test]
fn witness_cluster_recovers_from_expired_certs_and_restores_from_backup() {
    if !have("kubectl") || !have("openssl") {
        return;
    }
    let [mut c1, mut c2, mut witness, mut w1, mut restored] =
        [("c1", 1), ("c2", 2), ("witness", 3), ("w1", 4), ("new", 5)]
            .map(|(name, n)| Machine::new(name, &format!("127.25.2.{n}")));
    let [server, agent, _] = join_commands(&c1.install("kontiki server install").expect_ok());
    c2.install(&server).expect_ok();
    witness.install(&format!("{server} --witness")).expect_ok();
    w1.install(&agent).expect_ok();

    // Only the witness will have this write, so only the witness can be elected.
    c2.kill();
    c1.wait_for_output("kubectl create namespace kept", "already exists");
    [&mut c1, &mut witness, &mut w1]
        .into_iter()
        .for_each(Machine::kill);
    expire_certificate(&c1, "node-ca", &w1.file(&format!("{AGENT_PKI}/tls.crt")));
    for member in [&c2, &witness] {
        for (leaf, ca_name) in [
            ("tls", "ca"),
            ("admin", "ca"),
            ("peer", "peer-ca"),
            ("store", "store-ca"),
        ] {
            // A witness has no administrator's certificate.
            if leaf != "admin" || member.ip == c2.ip {
                let cert = member.file(&format!("{SERVER_PKI}/{leaf}.crt"));
                expire_certificate(&c1, ca_name, &cert);
            }
        }
    }
    witness.start();
    c2.install("kontiki server install --backup-to backups")
        .expect_ok();
    w1.start();
    check_deployment(&c2, "healed");

    c2.wait_for_output("ls backups", ".db\n");
    let backup = first_backup(&c2);
    [&mut c2, &mut witness, &mut w1]
        .into_iter()
        .for_each(Machine::kill);
    restored
        .install(&format!("kontiki server install --restore {backup}"))
        .expect_ok();
    w1.install(&format!(
        "kontiki agent install --join {}",
        restored.api_addr()
    ))
    .expect_ok();
    restored.wait_for_output("kubectl get namespaces", "kept");
    check_deployment(&restored, "restored");
}

#[test]
fn join_is_rejected_with_store_from_before_restore() {
    let [mut c1, mut c2, mut restored] = [("c1", 1), ("c2", 2), ("restored", 3)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.6.{n}")));
    let [join_old, _, _] = join_commands(
        &c1.install("kontiki server install --backup-to backups")
            .expect_ok(),
    );
    let joined = c2.install(&join_old);
    assert!(
        joined.success && joined.stderr.contains("has no --backup-to, unlike c1"),
        "{joined:?}"
    );
    // An existing member may rerun its join command.
    c2.install(&join_old).expect_ok();
    c1.wait_for_output("ls backups", ".db\n");
    let backup = first_backup(&c1);
    c1.kill();

    let [join_new, _, _] = join_commands(
        &restored
            .install(&format!("kontiki server install --restore {backup}"))
            .expect_ok(),
    );
    assert_fails_with(
        c2.install(&join_new),
        "is not a member of that cluster. To join that cluster, stop this server, move",
    );

    c2.kill();
    std::fs::rename(
        c2.file("var/lib/kontiki/server/store"),
        c2.file("old-store"),
    )
    .unwrap();
    c2.install(&join_new).expect_ok();
}

#[test]
fn ca_rotation_keeps_cluster_available() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut c2, mut witness, mut w1, mut late, laptop] = [
        ("c1", 1),
        ("c2", 2),
        ("witness", 3),
        ("w1", 4),
        ("late", 5),
        ("laptop", 6),
    ]
    .map(|(name, n)| Machine::new(name, &format!("127.25.4.{n}")));
    let [server, agent, login] = join_commands(&c1.install("kontiki server install").expect_ok());
    c2.install(&server).expect_ok();
    witness.install(&format!("{server} --witness")).expect_ok();
    w1.install(&agent).expect_ok();
    laptop.run(&login).expect_ok();
    c1.run(&format!("cp -r {SERVER_PKI} old")).expect_ok();
    let kubectl_with = |ca: &str, user: &str| {
        format!(
            "kubectl --certificate-authority {ca}/ca.crt --client-certificate {user}/admin.crt \
             --client-key {user}/admin.key"
        )
    };
    let list_members = |pki_dir: &str| {
        c1.run(&format!(
            "kontiki member list --endpoints {} --cacert {SERVER_PKI}/store-ca.crt --cert \
             {pki_dir}/store.crt --key {pki_dir}/store.key",
            c2.store_addr()
        ))
    };

    laptop.run("kontiki ca rotate --keep-old").expect_ok();
    c1.run(&format!("{} get nodes", kubectl_with("old", "old")))
        .expect_ok();
    list_members("old").expect_ok();
    assert_fails_with(late.install(&agent), "the CAs were rotated");
    late.install(&format!(
        "{} --simulate-pods",
        laptop.run("kontiki token create agent").expect_ok()
    ))
    .expect_ok();
    laptop.run("kontiki ca rotate").expect_ok();
    assert!(
        !c1.run(&format!("{} get nodes", kubectl_with(SERVER_PKI, "old")))
            .success
            && !list_members("old").success
    );
    list_members(SERVER_PKI).expect_ok();

    // One node misses a whole rotation, and one member misses its start.
    late.kill();
    witness.kill();
    std::thread::scope(|scope| {
        scope.spawn(|| laptop.run("kontiki ca rotate").expect_ok());
        c1.wait_for_output(&format!("cat {SERVER_PKI}/authorities.json"), r#""step":4"#);
        witness.start();
    });
    late.start();
    laptop.wait_for_output("kubectl get --raw /api/v1/nodes/late/proxy/pods", "PodList");
    check_deployment(&laptop, "web");
    // Trust only the old CA, like a pod that read its CA bundle once at startup.
    c1.run(&format!("{} get nodes", kubectl_with("old", SERVER_PKI)))
        .expect_ok();
    let expected_bundle = format!(
        "<{}>",
        c1.run(&format!("cat {SERVER_PKI}/ca.crt")).expect_ok()
    );
    laptop.wait_for_output(
        "kubectl get configmap kube-root-ca.crt -o jsonpath=<{.data.*}>",
        &expected_bundle,
    );

    // Members still trust each other when they reconnect.
    c1.kill();
    c2.start();
    check_deployment(&laptop, "later");
}

#[test]
fn tokens_and_certificates_grant_only_their_own_role() {
    if !have("openssl") {
        return;
    }
    let [mut c1, mut other_cluster, mut w1, mut duplicate] =
        [("c1", 1), ("stranger", 2), ("w1", 3), ("w1", 4)]
            .map(|(name, n)| Machine::new(name, &format!("127.25.3.{n}")));
    let [_, agent, _] = join_commands(
        &c1.install("kontiki server install --anonymous-auth=false")
            .expect_ok(),
    );
    assert!(
        c1.run("kontiki config check etc/kontiki/config.yaml")
            .expect_ok()
            .contains("  name: \"c1\"")
    );
    assert_fails_with(
        c1.install("kontiki server install --encryption-provider-config absent.yaml"),
        "absent.yaml",
    );
    assert!(
        !c1.run("cat etc/kontiki/config.yaml")
            .expect_ok()
            .contains("absent")
    );
    let unstarted = other_cluster.install("kontiki server install --no-service");
    assert!(
        unstarted.stdout.starts_with("[Unit]") && unstarted.stdout.ends_with(".target\n"),
        "{unstarted:?}"
    );
    assert_fails_with(
        w1.install(
            &join_commands(&unstarted.stderr)[1].replace(&other_cluster.api_addr(), &c1.api_addr()),
        ),
        "does not belong to the cluster that issued the token",
    );
    let real_agent = agent.trim_end_matches(" --simulate-pods");
    assert_fails_with(w1.install(real_agent), "no container runtime found");
    assert_eq!(
        w1.run("ls").expect_ok(),
        "systemctl\n",
        "a failed installation must leave no files"
    );
    assert_fails_with(
        w1.install(&real_agent.replace("agent install", "server install")),
        "for the role agent, not server",
    );
    w1.install(&format!("{agent} --no-service")).expect_ok();
    assert_fails_with(
        duplicate.install(&agent),
        "another agent is already named w1",
    );
    c1.run(&format!(
        "kontiki token revoke {}",
        real_agent.rsplit(' ').next().unwrap()
    ))
    .expect_ok();
    assert_fails_with(duplicate.install(&agent), "the token was revoked");

    let node = w1.file(&format!("{AGENT_PKI}/tls"));
    let store_flags = format!(
        "--endpoints {} --cacert {SERVER_PKI}/store-ca.crt",
        c1.store_addr()
    );
    for (identity, allowed) in [
        (&format!("{SERVER_PKI}/store"), true),
        (&format!("{SERVER_PKI}/admin"), false),
        (&node, false),
    ] {
        assert_eq!(
            c1.run(&format!(
                "kontiki member list {store_flags} --cert {identity}.crt --key {identity}.key"
            ))
            .success,
            allowed,
            "{identity}"
        );
    }
    let kubeconfig = c1.run("cat etc/kontiki/kubeconfig").expect_ok();
    std::fs::write(
        c1.file("as-node"),
        kubeconfig.replace(&c1.file(&format!("{SERVER_PKI}/admin")), &node),
    )
    .unwrap();
    let revoke = format!("token revoke {}", real_agent.rsplit(' ').next().unwrap());
    for command in [
        "token create server",
        &revoke,
        "machine remove c1",
        "machine list",
        "ca rotate",
    ] {
        assert_fails_with(
            c1.run(&format!("kontiki {command} --kubeconfig as-node")),
            "system:masters",
        );
    }

    // An expired serving certificate is renewed, and served without a restart.
    expire_certificate(&c1, "ca", &c1.file(&format!("{SERVER_PKI}/tls.crt")));
    c1.wait_for_output(
        &format!("openssl x509 -in {SERVER_PKI}/tls.crt -checkend 86400"),
        "will not expire",
    );
    c1.wait_for_output(
        &format!("openssl s_client -connect {}", c1.api_addr()),
        &c1.run(&format!("openssl x509 -in {SERVER_PKI}/tls.crt"))
            .expect_ok(),
    );

    c1.kill();
    std::fs::remove_dir_all(c1.file("var/lib/kontiki/server/store")).unwrap();
    assert_fails_with(
        c1.run("kontiki server --config etc/kontiki/config.yaml"),
        "the store's data is missing",
    );
}

#[test]
fn format_upgrade_waits_for_all_members_and_blocks_older_binaries() {
    if !have("kubectl") || !have("etcdctl") {
        return;
    }
    let [mut c1, mut c2, mut c3] = [("c1", 1), ("c2", 2), ("c3", 3)]
        .map(|(name, n)| Machine::new(name, &format!("127.25.5.{n}")));
    let [server, _, _] = install_without_cluster_key(&mut c1, "--shutdown-delay 0");
    for witness in [&mut c2, &mut c3] {
        witness.install(&format!("{server} --witness")).expect_ok();
    }
    let store_flags = format!(
        "--endpoints https://{} --cacert {SERVER_PKI}/store-ca.crt --cert {SERVER_PKI}/store.crt \
         --key {SERVER_PKI}/store.key",
        c1.store_addr()
    );
    c1.run("kubectl create secret generic kept").expect_ok();
    c1.wait_for_output(
        &format!("kontiki upgrade plan {store_flags}"),
        "has format 1",
    );

    c3.kill();
    let providers = "[{aesgcm: {keys: [{name: k, secret: MDEyMzQ1Njc4OWFiY2RlZg==}]}}]";
    let encryption_config = format!(
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresources: \
         [{{resources: [secrets], providers: {providers}}}]"
    );
    std::fs::write(c1.file("keys"), encryption_config).unwrap();
    assert_fails_with(
        c1.install("kontiki server install --encryption-provider-config keys --wait 1"),
        "is not ready",
    );
    c1.wait_for_output("cat log", "c3 is unreachable (bring it back");
    let get_secret = format!("etcdctl {store_flags} get /registry/secrets/default/kept -w fields");
    assert!(
        c1.run(&get_secret).expect_ok().contains("metadata"),
        "nothing is encrypted yet"
    );
    c3.start();
    c1.wait_for_output(&get_secret, "k8s:enc:");
    c1.wait_for_output(
        "kontiki upgrade plan --kubeconfig etc/kontiki/kubeconfig",
        "has format 2",
    );

    // Raise the format as a newer version would. The server may exit before it responds.
    c1.run(&format!("etcdctl {store_flags} put /kontiki/format 99"));
    c1.wait_for_output("cat log", "has format 99");
    c1.kill();
    assert_fails_with(
        c1.run("kontiki server --config etc/kontiki/config.yaml"),
        "use a newer version",
    );
}

#[test]
fn reinstall_fails_if_the_restarted_agent_exits() {
    let [mut c1, mut w1] =
        [("c1", 1), ("w1", 2)].map(|(name, n)| Machine::new(name, &format!("127.25.41.{n}")));
    let [_, agent, _] = join_commands(&c1.install("kontiki server install").expect_ok());
    w1.install(&agent).expect_ok();
    w1.kill();
    let _other_program = std::net::TcpListener::bind(w1.api_addr()).unwrap();
    assert_fails_with(
        w1.install("kontiki agent install --wait 2"),
        "has not connected to a server",
    );
}

#[test]
fn status_warns_that_kubeconfig_overrides_data_dir() {
    let laptop = Machine::new("laptop", "127.0.0.1");
    assert_fails_with(
        laptop.run("kontiki status --kubeconfig absent --data-dir ."),
        "--data-dir is ignored",
    );
}
