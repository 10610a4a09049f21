//! Tests the cluster key: what backups and witnesses reveal, and what it takes to restore them.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::path::{Path, PathBuf};

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use kontiki_tests::machine::Machine;
use kontiki_tests::run::have;

use crate::machines::{SERVER_PKI, assert_fails_with, install_without_cluster_key, join_commands};
use crate::recovery::wait_until_shipped;

pub(crate) const NO_RECOVERY_KEY: (&str, &str) = ("KONTIKI_RECOVERY_KEY", "");
const WITH_KEY: &str = "--recovery-key-file recovery.key";
const OLD_PASSWORD: &str = "planted-password-of-yesterday";
const PASSWORD: &str = "planted-password-of-today";

fn machines<const N: usize>(subnet: u8, names: [&str; N]) -> [Machine; N] {
    std::array::from_fn(|n| {
        let mut machine = Machine::new(names[n], &format!("127.25.{subnet}.{}", n + 1));
        machine.env.push(NO_RECOVERY_KEY);
        machine
    })
}

fn files_in(path: &Path) -> Vec<PathBuf> {
    match fs::read_dir(path) {
        Ok(entries) => entries
            .flat_map(|entry| files_in(&entry.unwrap().path()))
            .collect(),
        Err(_) => Vec::from_iter(path.is_file().then(|| path.to_owned())),
    }
}

/// Returns the files below `dir` that contain one of `secrets`.
fn search(dir: &str, secrets: &[Vec<u8>]) -> Vec<PathBuf> {
    let escape = |secret: &Vec<u8>| String::from_iter(secret.iter().map(|b| format!("\\x{b:02x}")));
    let any = Vec::from_iter(secrets.iter().map(escape)).join("|");
    let any = regex::bytes::Regex::new(&format!("(?-u){any}")).unwrap();
    let mut files = files_in(dir.as_ref());
    assert!(!files.is_empty(), "{dir} has no files");
    // A running member deletes files.
    files.retain(|file| fs::read(file).is_ok_and(|contents| any.is_match(&contents)));
    files
}

/// Returns the planted passwords, and a server's CA keys and cluster keys, in their encodings.
fn secrets_of(server: &Machine) -> Vec<Vec<u8>> {
    let read =
        |name: &str| fs::read_to_string(server.file(&format!("{SERVER_PKI}/{name}"))).unwrap();
    let mut secrets = Vec::new();
    for password in [OLD_PASSWORD, PASSWORD] {
        secrets.extend([password.into(), STANDARD.encode(password).into_bytes()]);
    }
    for ca in ["ca", "node-ca", "peer-ca", "store-ca"] {
        // The first line is mostly the same in all keys.
        secrets.push(read(&format!("{ca}.key")).lines().nth(2).unwrap().into());
    }
    let file: serde_json::Value = serde_json::from_str(&read("cluster-key.json")).unwrap();
    for key in file["keys"]["secrets"]
        .as_array()
        .unwrap()
        .iter()
        .chain([&file["identity"]])
    {
        let key = key.as_str().unwrap();
        secrets.extend([key.into(), STANDARD.decode(key).unwrap()]);
    }
    secrets
}

fn plant_secret(server: &Machine) {
    let create = format!("kubectl create secret generic db --from-literal=a={OLD_PASSWORD}");
    server.run(&create).expect_ok();
    let patch = format!(r#"{{"stringData":{{"a":"{PASSWORD}"}}}}"#);
    let overwrite = format!("kubectl patch secret db -p {patch}");
    server.run(&overwrite).expect_ok();
    server.run("kubectl create token default").expect_ok();
}

fn check_secret(server: &Machine) {
    let get = "kubectl get secret db -o jsonpath={.data.a}";
    server.wait_for_output(get, &STANDARD.encode(PASSWORD));
}

fn etcdctl(machine: &Machine, args: &str) -> String {
    let script = format!(". etc/kontiki/etcdctl.sh; etcdctl {args}");
    fs::write(machine.file("run.sh"), script).unwrap();
    machine.run("sh run.sh").expect_ok()
}

/// Checks that the cluster key with this ID encrypts all secrets. The object history is compressed,
/// so a search could not tell.
fn assert_encrypted_with(server: &Machine, id: &str) {
    let secret_history = "--prefix /kontiki/history/data/ -w json";
    let stored = kontiki_wait::blocking::until_ok("the history is saved", || {
        let mut stored = Vec::new();
        for args in [secret_history, "--prefix /registry/ -w json"] {
            let json = etcdctl(server, &format!("get {args}"));
            let json: serde_json::Value = serde_json::from_str(&json).unwrap();
            for kv in json["kvs"].as_array().into_iter().flatten() {
                let [key, value] = ["key", "value"].map(|field| {
                    let bytes = STANDARD.decode(kv[field].as_str().unwrap_or_default());
                    String::from_utf8_lossy(&bytes.unwrap()).into_owned()
                });
                stored.push((key, value));
            }
        }
        let is_history = |key: &str| key.starts_with("/kontiki/") && key.contains("/secrets/");
        let has_history = stored.iter().any(|(key, _)| is_history(key));
        has_history.then_some(stored).ok_or("no history of Secrets")
    });
    for resource in ["secrets", "tokenkeys", "cakeys"] {
        let prefix = format!("/registry/{resource}/");
        let found = Vec::from_iter(stored.iter().filter(|(key, _)| key.contains(&prefix)));
        assert!(!found.is_empty(), "{resource}");
        for (key, value) in found {
            assert!(
                value.starts_with(&format!("k8s:enc:cluster:v1:{id}")),
                "{key}"
            );
        }
    }
}

/// Runs `kontiki key enable` or `rotate`, and returns the ID of the new key.
fn change_key(server: &Machine, args: &str) -> String {
    let printed = server.run(&format!("kontiki key {args}")).expect_ok();
    printed.split(' ').nth(3).unwrap().to_owned()
}

fn save_new_recovery_key(machine: &Machine) -> String {
    let key = machine.run("kontiki key generate").expect_ok();
    fs::write(machine.file("recovery.key"), &key).unwrap();
    key
}

#[test]
fn witness_backups_and_support_bundle_hold_no_secret_and_the_recovery_key_restores() {
    if !have("kubectl") || !have("etcdctl") {
        return;
    }
    let [mut c1, mut far, mut restored] = machines(81, ["c1", "far", "restored"]);
    let printed = c1
        .install("kontiki server install --backup-to backups")
        .expect_ok();
    let [join, ..] = join_commands(&printed);
    far.install(&format!("{join} --witness")).expect_ok();
    plant_secret(&c1);
    c1.run("kubectl create configmap public --from-literal=a=planted-in-plaintext")
        .expect_ok();

    // No backup depends on a key that the operator may not have.
    c1.wait_for_output("kontiki status", "the recovery key is not confirmed");
    let confirm = format!("kontiki key confirm {WITH_KEY}");
    save_new_recovery_key(&c1);
    assert_fails_with(c1.run(&confirm), "not the cluster's recovery key");
    let save = ". etc/kontiki/etcdctl.sh; etcdctl snapshot save early.db";
    fs::write(c1.file("save.sh"), save).unwrap();
    assert_fails_with(c1.run("sh save.sh"), "run `kontiki key confirm`");
    let backups = c1.file("backups");
    assert_eq!(files_in(backups.as_ref()), [""; 0].map(PathBuf::from));
    fs::write(c1.file("recovery.key"), &printed).unwrap();
    c1.run(&confirm).expect_ok();
    c1.wait_for_output("kontiki status", "no problems found");
    assert_encrypted_with(&c1, "");
    wait_until_shipped(&c1);

    fs::create_dir(c1.file("bundle")).unwrap();
    let bundle = "kontiki support-bundle --config etc/kontiki/config.yaml bundle.tar.gz";
    c1.run(bundle).expect_ok();
    c1.run("tar xf bundle.tar.gz -C bundle").expect_ok();
    let mut secrets = secrets_of(&c1);
    let recovery_key = printed
        .split_whitespace()
        .find(|word| word.starts_with("kontiki-recovery-"));
    secrets.push(recovery_key.unwrap().into());
    for dir in [far.file(""), backups.clone(), c1.file("bundle")] {
        assert_eq!(search(&dir, &secrets), [""; 0].map(PathBuf::from));
    }
    // The token signing key is on no disk, but it is in PEM. A witness has its own keys in `pki`.
    for dir in [far.file("var/lib/kontiki/server/store"), backups.clone()] {
        assert!(search(&dir, &["PRIVATE KEY".into()]).is_empty(), "{dir}");
        let public = search(&dir, &["planted-in-plaintext".into()]);
        assert!(!public.is_empty(), "the search does not work in {dir}");
    }
    c1.kill();

    let restore = format!("kontiki server install --restore {backups} --at latest");
    assert_fails_with(restored.install(&restore), "add --recovery-key-file");
    save_new_recovery_key(&restored);
    let with_key = format!("{restore} {WITH_KEY}");
    assert_fails_with(restored.install(&with_key), "does not open this backup");
    for dir in ["etc", "var"] {
        assert_eq!(
            files_in(restored.file(dir).as_ref()),
            [""; 0].map(PathBuf::from)
        );
    }
    fs::write(restored.file("recovery.key"), &printed).unwrap();
    restored.install(&with_key).expect_ok();
    check_secret(&restored);
    assert_eq!(secrets_of(&restored)[4], secrets[4], "the API's CA is kept");

    fs::write(far.file("recovery.key"), &printed).unwrap();
    let recover = "kontiki server install --recover";
    assert_fails_with(far.install(recover), "Add --recovery-key-file");
    far.install(&format!("{recover} {WITH_KEY}")).expect_ok();
    check_secret(&far);
}

#[test]
fn existing_cluster_switches_with_one_command_and_rotates_its_keys() {
    if !have("kubectl") || !have("etcdctl") {
        return;
    }
    let [mut c1, mut c2, mut far, mut restored] = machines(82, ["c1", "c2", "far", "restored"]);
    let [join, ..] = install_without_cluster_key(&mut c1, "");
    c2.install(&join).expect_ok();
    far.install(&format!("{join} --witness")).expect_ok();
    plant_secret(&c1);
    c1.wait_for_output("kontiki status", "run `kontiki key enable`");
    etcdctl(&c1, "snapshot save plain.db");

    assert_fails_with(c1.run("kontiki key enable"), "nothing was changed");
    let first_key = save_new_recovery_key(&c1);
    far.kill();
    let enable = format!("enable {WITH_KEY}");
    assert_fails_with(
        c1.run(&format!("kontiki key {enable}")),
        "far is unreachable",
    );
    far.start();
    c1.wait_for_output("kontiki upgrade plan", "is ready for an upgrade");
    assert_encrypted_with(&c1, &change_key(&c1, &enable));
    c1.wait_for_output("kontiki status", "no problems found");
    check_secret(&c2);

    // A server that is down holds a rotation back, and gets all keys when it returns.
    c2.kill();
    c1.wait_for_output("kubectl create namespace alive", "already exists");
    assert_fails_with(c1.run("kontiki key rotate --wait 1"), "waiting for c2");
    fs::remove_file(c2.file(&format!("{SERVER_PKI}/cluster-key.json"))).unwrap();
    c2.start();
    let same = format!("kontiki key rotate --new-recovery-key {WITH_KEY}");
    assert_fails_with(c1.run(&same), "already the cluster's recovery key");
    save_new_recovery_key(&c1);
    let id = change_key(&c1, &format!("rotate --new-recovery-key {WITH_KEY}"));
    assert_encrypted_with(&c1, &id);
    check_secret(&c2);
    let cluster_keys = &secrets_of(&c1)[8..];
    assert_eq!(
        search(&far.file(""), cluster_keys),
        [""; 0].map(PathBuf::from)
    );
    etcdctl(&c1, "snapshot save rotated.db");
    [&mut c1, &mut c2, &mut far]
        .into_iter()
        .for_each(Machine::kill);

    let restore = |file| format!("kontiki server install --restore {}", c1.file(file));
    fs::write(restored.file("recovery.key"), first_key).unwrap();
    let rotated = format!("{} {WITH_KEY}", restore("rotated.db"));
    assert_fails_with(restored.install(&rotated), "does not open this backup");
    fs::copy(c1.file("recovery.key"), restored.file("recovery.key")).unwrap();
    restored
        .install(&format!("{rotated} --dry-run"))
        .expect_ok();
    restored.install(&restore("plain.db")).expect_ok();
    check_secret(&restored);
}

#[test]
fn backup_whose_key_is_lost_restores_everything_else() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut restored] = machines(83, ["c1", "restored"]);
    c1.install("kontiki server install").expect_ok();
    plant_secret(&c1);
    c1.run("kubectl create configmap kept").expect_ok();
    wait_until_shipped(&c1);
    c1.kill();
    let backups = c1.file("var/lib/kontiki/server/backups");
    let restore = format!("kontiki server install --restore {backups} --at latest");
    let printed = restored.install(&format!("{restore} --ignore-preflight-errors encryption"));
    assert!(printed.expect_ok().contains("kontiki-recovery-"));
    restored.run("kubectl get configmap kept").expect_ok();
    plant_secret(&restored);

    // The server's own files still open it.
    fs::remove_dir_all(c1.file("var/lib/kontiki/server/store")).unwrap();
    c1.install(&restore).expect_ok();
    check_secret(&c1);
}

#[test]
fn restore_does_not_return_to_a_replaced_recovery_key_unasked() {
    if !have("kubectl") {
        return;
    }
    let [mut c1, mut restored] = machines(85, ["c1", "restored"]);
    let leaked = save_new_recovery_key(&c1);
    c1.install(&format!("kontiki server install {WITH_KEY}"))
        .expect_ok();
    let before = wait_until_shipped(&c1);
    save_new_recovery_key(&c1);
    change_key(&c1, &format!("rotate --new-recovery-key {WITH_KEY}"));
    wait_until_shipped(&c1);
    c1.kill();

    let backups = c1.file("var/lib/kontiki/server/backups");
    let restore = format!("kontiki server install --restore {backups} --at {before} {WITH_KEY}");
    fs::write(restored.file("recovery.key"), leaked).unwrap();
    assert_fails_with(
        restored.install(&restore),
        "new recovery key since this backup",
    );
    restored
        .install(&format!("{restore} --ignore-preflight-errors encryption"))
        .expect_ok();
}
