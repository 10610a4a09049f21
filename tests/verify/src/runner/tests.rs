//! Runs releases of small steps in a temporary repository.

use super::*;
use crate::steps::step;

const COMMIT: &str = "git -c user.name=a -c user.email=a@example.com -c commit.gpgSign=false \
                      commit --quiet --allow-empty --message commit";

struct Repo(tempfile::TempDir);

impl Repo {
    fn new() -> Option<Self> {
        if !kontiki_skip::have("git") {
            return None;
        }
        let repo = Self(tempfile::tempdir().unwrap());
        repo.sh("git init --quiet; mkdir .ci; touch Cargo.toml; echo target >.gitignore");
        fs::write(
            repo.0.path().join(PRELUDE),
            include_str!("../../../../.ci/lib.sh"),
        )
        .unwrap();
        repo.sh(&format!("git add .; {COMMIT}"));
        Some(repo)
    }

    fn sh(&self, script: &str) {
        let status = Command::new("sh")
            .args(["-ec", script])
            .current_dir(&self.0)
            .status();
        assert!(status.unwrap().success(), "{script}");
    }

    /// Returns the summary on one line, without numbers.
    fn release(&self, steps: &[Step], names: &[&str]) -> io::Result<String> {
        let repo = self.0.path().to_owned();
        let target_dir = repo.join("target");
        let release = Some(Release::open(&repo, &target_dir)?);
        let runner = Runner {
            repo,
            target_dir,
            release,
        };
        let text = summary(steps, &runner.run(steps, names)?).replace(char::is_numeric, "");
        Ok(Vec::from_iter(text.split_whitespace()).join(" "))
    }
}

#[test]
fn release_resumes_only_for_the_same_commit() {
    let Some(repo) = Repo::new() else { return };
    let steps = [
        step("a", &["true"]),
        step("b", &["test -e target/fixed", "true"]),
        step("c", &["true"]).always(),
    ];
    let run = |names: &[&str]| repo.release(&steps, names).unwrap();
    assert_eq!(run(&[]), "a passed in s b FAILED after s c not run");
    repo.sh("touch target/fixed");
    assert_eq!(run(&[]), "a passed earlier b passed in s c passed in s");
    assert_eq!(run(&[]), "a passed earlier b passed earlier c passed in s");

    repo.sh("rm target/fixed");
    assert_eq!(run(&["b"]), "a passed earlier b FAILED after s c not run");
    assert_eq!(run(&["c"]), "a passed earlier b not run c passed in s");
    repo.sh(COMMIT);
    assert_eq!(run(&["c"]), "a not run b not run c passed in s");
}

#[test]
fn summary_names_skipped_steps_and_tests_also_after_resuming() {
    let Some(repo) = Repo::new() else { return };
    let steps = [
        step("a", &["require no-such-tool", "false"]),
        step(
            "b",
            &[r#"printf 'test\tneeds root\n' >>"$KONTIKI_SKIP_LOG""#],
        ),
        step("c", &["exit $SKIPPED"]),
    ];
    for b in ["passed in s", "passed earlier"] {
        let text = repo.release(&steps, &[]).unwrap();
        let start = format!("a SKIPPED: no-such-tool is not installed b {b} c FAILED");
        assert!(
            text.starts_with(&start) && text.ends_with("test: needs root"),
            "{text}"
        );
    }
}

#[test]
fn release_refuses_a_tree_that_differs_from_its_commit() {
    let Some(repo) = Repo::new() else { return };
    let error = |commands| {
        repo.release(&[step("a", commands)], &[])
            .unwrap_err()
            .to_string()
    };
    assert!(error(&[COMMIT]).contains("HEAD has moved"));
    assert!(error(&["touch stray"]).ends_with("?? stray"));
    assert!(error(&["rm stray"]).ends_with("?? stray"));
}

#[test]
fn step_that_times_out_fails_and_leaves_no_process() {
    let Some(repo) = Repo::new() else { return };
    // An orphan in another session holds the lock for as long as it lives.
    let mut hangs = step(
        "hangs",
        &["setsid --fork flock target/lock sleep 300", "sleep 300"],
    );
    hangs.timeout = std::time::Duration::from_secs(1);
    let text = repo.release(&[hangs, step("b", &["true"])], &[]).unwrap();
    assert_eq!(text, "hangs TIMED OUT after s b not run");
    repo.sh("flock --timeout 60 target/lock true");
}
