//! Restores from simulations that all have wrong clocks, partitions and outages of the backups.

use std::time::Duration;

use super::run::run;
use super::schedule::{Fault, MemberSelector, PartitionShape, Schedule, ScheduledFault, Trigger};

/// Returns a seed's schedule with backups, a leader whose clock is wrong for 15 s, and a partition.
fn schedule(seed: u64) -> Schedule {
    let mut schedule = Schedule::from_seed(seed, Duration::from_secs(60));
    schedule.knobs.backups = true;
    let by_ms = [7_200_000, -7_200_000, 20_000, -20_000, 31_536_000_000][seed as usize % 5];
    let jump = |who, by_ms| Fault::WallJump { who, by_ms };
    let member = MemberSelector::Member(u8::try_from(seed % 3).unwrap());
    let partition = Fault::Partition(PartitionShape::Alone(MemberSelector::Leader));
    for (at_ms, fault) in [
        (15_000, jump(member, by_ms)),
        (16_000, Fault::Transfer(member)),
        (30_000, jump(member, -by_ms)),
        (38_000, jump(MemberSelector::Leader, by_ms)),
        (46_000, partition),
    ] {
        schedule.faults.push(ScheduledFault {
            at_ms,
            on: Trigger::Now,
            fault,
            for_ms: 6_000,
            part_of: None,
        });
    }
    schedule.faults.sort_by_key(|scheduled| scheduled.at_ms);
    schedule
}

/// `KONTIKI_SIM_SEED` chooses the first seed.
#[test]
#[ignore = "release check: simulates a minute for every 40 restores"]
fn restores_equal_the_record_despite_wrong_clocks_partitions_and_outages() {
    let first = std::env::var("KONTIKI_SIM_SEED").map_or(0, |seed| seed.parse().unwrap());
    let mut compared = 0;
    let mut refused = 0;
    for seed in first..first + 30 {
        let outcome = run(&schedule(seed), false).unwrap();
        assert_eq!(outcome.violations, [], "seed {seed}");
        let injected = |kind| {
            outcome
                .faults
                .get(kind)
                .map_or(0, |(injected, _)| *injected)
        };
        let counts = ["restores", "refused restores"].map(|name| outcome.ops[name]);
        println!("seed {seed}: {counts:?} restored and refused");
        let faults = ["wall-jump", "partition", "backup-outage"];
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
