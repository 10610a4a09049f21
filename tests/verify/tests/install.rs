//! Tests `install.sh` as an ordinary user, on signed releases whose binary is a shell script.

#![allow(clippy::unwrap_used, reason = "tests fail by panicking")]

use std::fs;
use std::os::unix::fs::{MetadataExt as _, chown};
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::{Command, Output};

const NOBODY: u32 = 65534;
const INSTALL: &str = "sh release/install.sh --key key.pub release";

/// Shell functions for the tests. `publish VERSION [COMMAND]` adds COMMAND to the binary.
const FUNCTIONS: &str = r#"
new_key() { openssl genpkey -algorithm EC -pkeyopt ec_paramgen_curve:P-256 -out "$1"; }
sign() { bash .ci/release/sign release "$@"; }
publish() {
  rm -rf release
  mkdir -p release tree/bin tree/share/kontiki
  printf '#!/bin/sh\necho kontiki %s\n%s\n' "$1" "$2" >tree/bin/kontiki
  chmod +x tree/bin/kontiki
  echo "$1" >tree/share/kontiki/data
  tar -C tree -czf "release/kontiki-$1-linux-$(uname -m).tar.gz" bin share
  touch "release/kontiki-$1-offline-linux-$(uname -m).tar.gz"
  sign key
}
"#;

/// A directory with the scripts, a key, a release and the user's home directory.
struct Machine(tempfile::TempDir);

impl Machine {
    fn new() -> Option<Self> {
        if !kontiki_skip::have("openssl") {
            return None;
        }
        let machine = Self(tempfile::tempdir().unwrap());
        let dir = machine.0.path();
        if dir.metadata().unwrap().uid() == 0 {
            chown(dir, Some(NOBODY), None).unwrap();
        }
        let repo = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        machine.succeeds("mkdir -p .ci/release 'my home' tmp");
        for file in [
            "Cargo.toml",
            ".ci/lib.sh",
            ".ci/release/sign",
            ".ci/release/install.sh",
        ] {
            fs::copy(repo.join(file), dir.join(file)).unwrap();
            chown(dir.join(file), Some(machine.user()), None).unwrap();
        }
        machine.succeeds("new_key key; openssl pkey -in key -pubout -out key.pub; publish 1.0.0");
        Some(machine)
    }

    fn user(&self) -> u32 {
        self.0.path().metadata().unwrap().uid()
    }

    fn run(&self, script: &str) -> Output {
        Command::new("/bin/sh")
            .args(["-ec", &format!("{FUNCTIONS}{script}")])
            .uid(self.user())
            .current_dir(&self.0)
            .env("HOME", self.0.path().join("my home"))
            .env("TMPDIR", self.0.path().join("tmp"))
            .env_remove("BASH_ENV")
            .output()
            .unwrap()
    }

    fn succeeds(&self, script: &str) -> String {
        let output = self.run(script);
        assert!(output.status.success(), "{script}: {output:?}");
        String::from_utf8(output.stdout).unwrap()
    }

    fn files(&self) -> String {
        self.succeeds("find ~ tmp -print -type f -exec cksum {} + | sort")
    }

    fn fails_without_changes(&self, script: &str, message: &str) {
        let before = self.files();
        let output = self.run(script);
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(
            !output.status.success() && stderr.contains(message),
            "{script}: {output:?}"
        );
        assert_eq!(self.files(), before, "{script}");
    }
}

#[test]
fn installs_repeats_and_upgrades() {
    let Some(machine) = Machine::new() else {
        return;
    };
    machine.succeeds(INSTALL);
    assert_eq!(machine.succeeds("~/.local/bin/kontiki"), "kontiki 1.0.0\n");
    let first = machine.files();
    machine.succeeds(INSTALL);
    assert_eq!(machine.files(), first);

    machine.succeeds(&format!("publish 2.0.0-rc.1; {INSTALL}"));
    assert_eq!(
        machine.succeeds("~/.local/bin/kontiki"),
        "kontiki 2.0.0-rc.1\n"
    );
    if kontiki_skip::have("curl") {
        machine.succeeds("sh release/install.sh --no-signature --prefix a/b file://$PWD/release/");
        machine.succeeds("diff -r a/b ~/.local");
    }
}

#[test]
fn advice_about_the_path_uses_the_absolute_prefix() {
    let Some(machine) = Machine::new() else {
        return;
    };
    let output = machine.succeeds(&format!("{INSTALL} --prefix opt/"));
    assert!(output.contains("/opt/bin first in your PATH"), "{output}");
    let output = machine.succeeds(&format!(
        r#"PATH="$PWD/opt/bin:$PATH" {INSTALL} --prefix=opt/"#
    ));
    assert!(!output.contains("your PATH"), "{output}");
}

#[test]
fn signing_key_can_start_with_a_tilde() {
    let Some(machine) = Machine::new() else {
        return;
    };
    machine.succeeds(&format!("mv key ~; sign '~/key'; {INSTALL}"));
}

#[test]
fn damaged_release_changes_nothing() {
    let Some(machine) = Machine::new() else {
        return;
    };
    // First without an earlier installation, and then with one.
    for _ in 0..2 {
        for (damage, message) in [
            ("echo | tee -a release/*.gz", "the checksum of"),
            ("truncate -s 100 release/*.gz", "the checksum of"),
            ("truncate -s 100 release/*.gz; sign key", "cannot unpack"),
            ("echo >>release/SHA256SUMS", "the signature of"),
            ("new_key other; sign other", "the signature of"),
            ("rm release/*.sig", "cannot get SHA256SUMS.sig"),
            ("rm release/*0-linux*; sign key", "has no archive for"),
            ("truncate -s -4 release/install.sh", "end of file"),
            ("publish 2.0.0 false", "does not run"),
            ("publish 2.0.0 'echo signal >&2; kill $PPID'", "signal"),
        ] {
            machine.fails_without_changes(
                &format!("publish 2.0.0; {damage}; LC_ALL=C {INSTALL}"),
                message,
            );
        }
        machine.succeeds(&format!("publish 1.0.0; {INSTALL}"));
    }
}

#[test]
fn missing_key_or_permission_changes_nothing() {
    let Some(machine) = Machine::new() else {
        return;
    };
    machine.fails_without_changes("sh release/install.sh release", "either --key");
    machine.fails_without_changes(&format!("{INSTALL} --with-runtime"), "needs root");
    for dir in ["bin", "share"] {
        machine.succeeds(&format!("rm -rf ~/.local; mkdir -p -m 555 ~/.local/{dir}"));
        machine.fails_without_changes(INSTALL, "cannot write");
    }
}
