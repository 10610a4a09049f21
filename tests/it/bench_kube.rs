//! Runs `kontiki bench kube` with a small load. It checks what the benchmark reports, not how fast
//! the server is.

use std::process::Command;
use std::time::Duration;

use kontiki_tests::cluster::kontiki_binary;
use kontiki_tests::run;

#[test]
fn every_protocol_is_measured_and_a_mask_shrinks_a_list() {
    kontiki_tests::take_turn();
    let args = "bench kube --start --run protobuf-list,typed-get,typed-watch,list-size --pods 100 \
                --clients 4 --watchers 2 --repeat 1";
    let output = run(
        Command::new(kontiki_binary()).args(args.split(' ')),
        Duration::from_secs(600),
    )
    .expect_ok();
    let last_cell = |row_start: &str| -> f64 {
        let row = output.lines().find(|line| line.starts_with(row_start));
        let cell = row.and_then(|row| row.rsplit('|').nth(1)?.trim().parse().ok());
        cell.unwrap_or_else(|| panic!("no row starts with {row_start:?}:\n{output}"))
    };
    for workload in ["typed-get", "typed-watch", "list-size"] {
        for protocol in ["REST, JSON", "REST, protobuf", "gRPC"] {
            assert!(last_cell(&format!("| {workload} | measured | {protocol} |")) > 0.0);
        }
    }
    assert!(output.contains("\n| protobuf-list | "), "{output}");
    assert!(output.contains("version: v1."), "{output}");
    let masked = last_cell("| list-size | measured | gRPC | metadata.labels,");
    assert!(masked < 0.2, "{output}");
}
