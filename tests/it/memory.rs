//! Tests a server that is sent more data than fits in its memory limit.

use std::process::Command;
use std::time::Duration;

use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run;

/// Creates pods with an annotation of this size until the server refuses one with `message`.
fn assert_refused(memory: &str, padding: usize, message: &str) {
    kontiki_tests::take_turn();
    let args = format!(
        "bench kube --start --run create --pods 20000 --padding {padding} --clients 4 -- \
         --memory {memory}"
    );
    let output = run(
        Command::new(kontiki_binary()).args(args.split(' ')),
        Duration::from_secs(600),
    );
    assert!(
        output.stderr.contains(message) && !output.stderr.contains("exited unexpectedly"),
        "{output:?}"
    );
}

#[test]
fn server_at_memory_limit_reports_it_and_keeps_running() {
    assert_refused("128Mi", 16_000, "the server's memory is used up");
}

#[test]
fn namespace_cannot_hold_more_than_controllers_can_decode() {
    // With the smallest budget, the limit of the whole server can be reached first.
    assert_refused("640Mi", 250_000, "need too much memory");
}
