//! What the binary does when an assertion of [`kontiki_base::invariant`] fails.

use kontiki_base::invariant::{self, Violation};

use super::stderr::{flush, print_line};

/// Makes this process log violations, and abort on a fatal one. An unoptimized build, which tests
/// run, aborts on all of them.
pub fn handle_invariant_violations() {
    invariant::set_handler(|violation| handle(violation, cfg!(debug_assertions)));
}

fn handle(violation: &Violation<'_>, is_strict: bool) {
    if violation.is_fatal || is_strict {
        // A panic would end only one task, and destructors could still write to the disk.
        print_line(&format!(
            "error: {violation}; aborting. Report this as a bug"
        ));
        flush();
        std::process::abort();
    }
    // This bounds the log to 64 lines for each invariant.
    if violation.count.is_power_of_two() {
        tracing::error!(count = violation.count, "{violation}; report this as a bug");
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt as _;
    use std::process::Command;

    use kontiki_base::invariant::Invariant;
    use kontiki_base::{check, require};

    use super::*;

    const IS_CHILD: &str = "KONTIKI_TEST_VIOLATES";
    const SIGABRT: i32 = 6;

    fn violate_as_in_production() {
        tracing_subscriber::fmt()
            .with_writer(std::io::stderr)
            .init();
        invariant::set_handler(|violation| handle(violation, false));
        for n in 1..=100 {
            check!(Invariant::CacheForward, n == 0, "survivable");
        }
        let total: u64 = invariant::violation_counts().map(|(_, count)| count).sum();
        drop(std::panic::catch_unwind(|| {
            require!(Invariant::LogInOrder, total == 0, "after {total} others");
        }));
    }

    #[test]
    fn only_a_fatal_violation_ends_the_process() {
        if std::env::var_os(IS_CHILD).is_some() {
            return violate_as_in_production();
        }
        let core_dump_dir = tempfile::tempdir().unwrap();
        let child = Command::new(std::env::current_exe().unwrap())
            .arg("only_a_fatal_violation_ends_the_process")
            .env(IS_CHILD, "1")
            .current_dir(&core_dump_dir)
            .output()
            .unwrap();
        let log = String::from_utf8(child.stderr).unwrap();
        assert_eq!(log.matches("invariant cache-forward").count(), 7, "{log}");
        assert!(log.contains("after 100 others; aborting"), "{log}");
        assert_eq!(child.status.signal(), Some(SIGABRT), "{log}");
    }
}
