//! Restores from simulations that all have wrong clocks, partitions and outages of the backups.

use std::time::Duration;

use super::run::run;
use super::schedule::Schedule;
use super::schedule::scenario::Scenario;

const FAULT_TIME: Duration = Duration::from_secs(60);

/// `KONTIKI_SIM_SEED` chooses the first seed.
#[test]
#[ignore = "release check: simulates a minute for every 40 restores"]
fn restores_equal_the_record_despite_wrong_clocks_partitions_and_outages() {
    let first = std::env::var("KONTIKI_SIM_SEED").map_or(0, |seed| seed.parse().unwrap());
    let has_scenario = |seed: &u64| Scenario::of_seed(*seed, FAULT_TIME, 0).is_some();
    let mut compared = 0;
    let mut refused = 0;
    for seed in (first..).filter(has_scenario).take(30) {
        let outcome = run(&Schedule::from_seed(seed, FAULT_TIME), false).unwrap();
        assert_eq!(outcome.violations, [], "seed {seed}");
        let injected = |kind| {
            outcome
                .faults
                .get(kind)
                .map_or(0, |(injected, _)| *injected)
        };
        let counts = ["restores", "refused restores"].map(|name| outcome.ops[name]);
        println!("seed {seed}: {counts:?} restored and refused");
        let faults = ["clock-jump", "partition", "backup-outage"];
        if faults.into_iter().all(|kind| injected(kind) > 0) {
            compared += counts[0];
            refused += counts[1];
        }
        if compared >= 200 {
            println!("{compared} restores equal the record, and {refused} were refused");
            return;
        }
    }
    panic!("only {compared} restores succeeded, and {refused} were refused");
}
