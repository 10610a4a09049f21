//! A server that is given more than its memory holds.

use std::process::Command;
use std::time::Duration;

use kontiki_tests::cluster::program;
use kontiki_tests::run;

#[test]
fn a_full_server_says_so_and_lives() {
    let line = "bench kube --start --run create --pods 2000 --padding 250000 --clients 4 -- --memory 128Mi";
    let said = run(Command::new(program()).args(line.split(' ')), Duration::from_secs(150));
    assert!(said.err.contains("the server's memory is used up") && !said.err.contains("had ended"), "{said:?}");
}
