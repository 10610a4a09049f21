//! Golden tests for every etcdctl 3.4 command. The scripts in `scripts/etcdctl` run through a
//! follower of a three-member cluster, with all members up and with one down. The expected output
//! was recorded from a real etcd, and a test checks it against that etcd again.
//!
//! `KONTIKI_BLESS=1 cargo nextest run -p kontiki-tests etcdctl etcd_itself` records the output of
//! the installed etcd.

use std::path::{Path, PathBuf};

use kontiki_tests::script::{first_difference, run_script};
use kontiki_tests::stores::{StoreCluster, StoreKind};
use kontiki_wait::TIMEOUT;

/// Lists the scripts, and generates one test for each script and cluster setup.
macro_rules! scripts {
    ($($name:ident: $($how:ident)+;)+) => {
        const SCRIPTS: &[&str] = &[$(stringify!($name)),+];
        $(mod $name { $(
            #[test]
            fn $how() { super::$how(stringify!($name)); }
        )+ })+
    };
}

scripts! {
    keys: through_a_follower with_one_down etcd_itself;
    txn: through_a_follower with_one_down etcd_itself;
    compaction: through_a_follower with_one_down etcd_itself;
    lease: through_a_follower with_one_down etcd_itself;
    watch: through_a_follower with_one_down etcd_itself;
    locks: through_a_follower with_one_down etcd_itself;
    leader: through_a_follower with_one_down etcd_itself;
    endpoints: through_a_follower with_one_down etcd_itself;
    snapshot: through_a_follower with_one_down etcd_itself;
    auth: through_a_follower with_one_down etcd_itself;
    // Membership changes require all, or nearly all, members to be up.
    members: through_a_follower etcd_itself_with_all;
    members_down: with_one_down etcd_itself_with_one_down;
}

fn scripts_dir() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("scripts/etcdctl")
}

/// Returns whether all `programs` are installed. Records a skipped test if not.
fn have_all(programs: &[&str]) -> bool {
    programs
        .iter()
        .all(|program| kontiki_tests::run::have(program))
}

/// Returns the path of a script's golden file. A separate `.down.out` file exists only if the
/// output differs with one member down.
fn golden_path(name: &str, one_down: bool) -> PathBuf {
    let down_path = scripts_dir().join(format!("{name}.down.out"));
    if one_down && down_path.exists() {
        down_path
    } else {
        scripts_dir().join(format!("{name}.out"))
    }
}

/// Runs a script on a new three-member cluster, and returns its normalized output.
fn run_on_new_cluster(kind: StoreKind, name: &str, one_down: bool) -> String {
    let mut stores = StoreCluster::start(kind, 3);
    let leader = stores.wait_for_leader();
    let follower = (leader + 1) % 3;
    let third = (leader + 2) % 3;
    if one_down {
        stores.kill(third);
    }
    let mut variables = vec![
        ("ALL", stores.endpoints(&stores.running())),
        ("PEER", format!("http://{}", stores.peer_addr(leader))),
    ];
    for (endpoint_var, peer_var, name_var, member) in [
        ("LEADER", "LEADER-PEER", "M-LEADER", leader),
        ("FOLLOWER", "FOLLOWER-PEER", "M-FOLLOWER", follower),
        ("THIRD", "THIRD-PEER", "M-THIRD", third),
    ] {
        variables.extend([
            (endpoint_var, stores.endpoint(member)),
            (peer_var, stores.peer_addr(member)),
            (name_var, format!("m{member}")),
        ]);
    }
    run_script(
        &scripts_dir().join(format!("{name}.sh")),
        &stores.dir().join("script"),
        &variables,
    )
}

fn assert_matches_golden(kind: StoreKind, name: &str, one_down: bool) {
    let actual = run_on_new_cluster(kind, name, one_down);
    let expected = std::fs::read_to_string(golden_path(name, one_down)).unwrap_or_default();
    if let Some(text) = first_difference(&expected, &actual) {
        panic!("{name}, {text}");
    }
}

fn through_a_follower(name: &str) {
    if have_all(&["etcdctl", "bash"]) {
        assert_matches_golden(StoreKind::Kontiki, name, false);
    }
}

fn with_one_down(name: &str) {
    if have_all(&["etcdctl", "bash"]) {
        assert_matches_golden(StoreKind::Kontiki, name, true);
    }
}

/// Validates the golden files against a real etcd.
fn etcd_itself(name: &str) {
    check_or_bless_with_etcd(name, false);
    if golden_path(name, true) != golden_path(name, false) || is_blessing() {
        check_or_bless_with_etcd(name, true);
    }
}

fn etcd_itself_with_all(name: &str) {
    check_or_bless_with_etcd(name, false);
}

fn etcd_itself_with_one_down(name: &str) {
    check_or_bless_with_etcd(name, true);
}

fn check_or_bless_with_etcd(name: &str, one_down: bool) {
    if !have_all(&["etcdctl", "bash", "etcd"]) {
        return;
    }
    if is_blessing() {
        write_golden(
            name,
            one_down,
            &run_on_new_cluster(StoreKind::Etcd, name, one_down),
        )
        .expect("the golden file should be writable");
    } else {
        assert_matches_golden(StoreKind::Etcd, name, one_down);
    }
}

fn is_blessing() -> bool {
    std::env::var_os("KONTIKI_BLESS").is_some()
}

fn write_golden(name: &str, one_down: bool, output: &str) -> std::io::Result<()> {
    let default_path = scripts_dir().join(format!("{name}.out"));
    let down_path = scripts_dir().join(format!("{name}.down.out"));
    let differs =
        one_down && std::fs::read_to_string(&default_path).is_ok_and(|text| text != output);
    std::fs::write(if differs { down_path } else { default_path }, output)
}

/// A script that is never run, or prints nothing, tests nothing.
#[test]
fn every_script_is_listed_and_has_golden_output() {
    let files = std::fs::read_dir(scripts_dir())
        .unwrap()
        .map(|entry| entry.unwrap().path());
    for script in files.filter(|path| {
        path.extension().is_some_and(|extension| extension == "sh") && !path.ends_with("prelude.sh")
    }) {
        let name = script.file_stem().unwrap().to_str().unwrap();
        assert!(SCRIPTS.contains(&name), "{name} is not in the list");
        assert!(
            std::fs::read_to_string(golden_path(name, false))
                .is_ok_and(|text| text.lines().count() >= 5),
            "{name} has no golden output, or fewer than 5 lines of it"
        );
    }
}

/// Every command of the installed etcdctl is either used in a script or listed in `EXCLUDED`.
#[test]
fn scripts_cover_every_etcdctl_command() {
    /// Commands that the scripts cannot cover, each with the reason.
    const EXCLUDED: &[(&str, &str)] = &[
        (
            "check datascale",
            "ends by deleting 10,000 keys at once, which exceeds the request timeout in a debug \
             build; run it manually",
        ),
        (
            "check perf",
            "a benchmark that takes a minute; see `kontiki bench etcd` and the README",
        ),
        ("completion bash", "does not contact a server"),
        ("completion fish", "does not contact a server"),
        ("completion powershell", "does not contact a server"),
        ("completion zsh", "does not contact a server"),
        ("help", "does not contact a server"),
        (
            "migrate",
            "needs etcd's v2 store, which Kontiki does not have",
        ),
    ];
    if !have_all(&["etcdctl"]) {
        return;
    }
    let help = kontiki_tests::run(
        std::process::Command::new("etcdctl")
            .env("ETCDCTL_API", "3")
            .arg("--help"),
        TIMEOUT,
    );
    let commands: Vec<&str> = help
        .stdout
        .split("COMMANDS:")
        .nth(1)
        .unwrap()
        .split("OPTIONS:")
        .next()
        .unwrap()
        .lines()
        .filter_map(|line| line.trim().split('\t').next())
        .filter(|command| !command.is_empty())
        .collect();
    assert!(commands.len() > 40, "{commands:?}");
    let all_scripts: String = SCRIPTS
        .iter()
        .map(|name| std::fs::read_to_string(scripts_dir().join(format!("{name}.sh"))).unwrap())
        .collect();
    for command in commands {
        let is_excluded = EXCLUDED.iter().any(|(excluded, _)| *excluded == command);
        assert_ne!(
            is_excluded,
            all_scripts.contains(command),
            "{command} must be either in a script or excluded, but not both"
        );
    }
}
