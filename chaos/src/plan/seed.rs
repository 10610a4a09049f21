//! Generates random plans from a seed: a few faults with random parameters.
//!
//! Each seed uses a different subset of the faults. This is swarm testing (Groce et al. 2012):
//! omitting faults finds bugs that stay hidden when all faults are enabled.

use std::time::Duration;

use super::fault::table::{FAULTS, FaultInfo};
use super::fault::{Direction, Fault, Plane, Shape, TargetKind, Unsynced};
use super::{
    Budget, Coverage, Deployment, DurationRange, Entry, Event, Expect, HumanDuration, KvLoad, Plan,
    PlanRng, Target, Topology, When, Workload,
};

/// The probability that an entry is triggered by an event instead of by time.
const EVENT_TRIGGER_PROBABILITY: f64 = 0.25;

impl Plan {
    /// Generates the plan for `seed` from the faults that `allowed` accepts. The plan is valid and
    /// within the fault model.
    pub fn from_seed(seed: u64, allowed: impl Fn(&FaultInfo) -> bool) -> Self {
        let mut rng = PlanRng::new(seed, "plan");
        let servers = if rng.chance(0.25) { 5 } else { 3 };
        let mut plan = Self {
            name: format!("seed-{seed}"),
            about: "generated from a seed".into(),
            seed,
            topology: Topology {
                servers,
                nodes: 2 + u8::try_from(rng.below(4)).unwrap_or(0),
                ..Topology::default()
            },
            workload: random_workload(&mut rng),
            schedule: Vec::new(),
            duration: HumanDuration(rng.between(Duration::from_secs(20), Duration::from_secs(60))),
            budget: Budget::default(),
            application: Default::default(),
            expect: Expect {
                coverage: Coverage {
                    faults: 0,
                    ..Coverage::default()
                },
                ..Expect::default()
            },
        };
        // A sick server needs longer faults and other checks, as in `kontiki chaos matrix`.
        let leaves_server_sick =
            |info: &FaultInfo| Fault::from_name(info.name).is_some_and(|f| f.leaves_server_sick());
        let candidates: Vec<&FaultInfo> = FAULTS
            .iter()
            .filter(|info| allowed(info) && !leaves_server_sick(info))
            .collect();
        let count = 1 + usize::try_from(rng.below(5)).unwrap_or(0);
        for info in rng.choose(&candidates, count) {
            let entry = random_entry(&mut rng, info);
            if let Some(entry) = entry.filter(|entry| {
                !entry.fault.violates_fault_model()
                    && plan.impaired_servers(entry) <= plan.max_impaired()
            }) {
                plan.schedule.push(entry);
            }
        }
        debug_assert_eq!(plan.validate().map_err(|e| e.to_string()), Ok(()));
        plan
    }
}

fn random_workload(rng: &mut PlanRng) -> Workload {
    let u16_below = |rng: &mut PlanRng, bound: u64| u16::try_from(rng.below(bound)).unwrap_or(0);
    Workload {
        rush: false,
        failover: false,
        mounts: false,
        rollouts: false,
        status: false,
        tenants: false,
        devices: false,
        services: false,
        soak: false,
        kv: KvLoad {
            clients: 4 + u16_below(rng, 20),
            keys: 1 + u32::from(u16_below(rng, 40)),
            ..KvLoad::default()
        },
        watches: u16_below(rng, 6),
        leases: u16_below(rng, 4),
        deployment: rng.chance(0.7).then(|| Deployment {
            replicas: 4 + u32::from(u16_below(rng, 30)),
            disturb: u32::from(u16_below(rng, 4)),
        }),
    }
}

fn random_entry(rng: &mut PlanRng, info: &FaultInfo) -> Option<Entry> {
    let fault = randomize_parameters(rng, Fault::from_name(info.name)?);
    let target = match fault.target_kind() {
        TargetKind::Node => Target::AnyNode,
        TargetKind::Cluster => Target::Cluster,
        TargetKind::Server => *rng.pick(&[Target::Leader, Target::Follower, Target::AnyServer])?,
    };
    let target = if matches!(fault, Fault::RollingRestart {}) {
        Target::AllServers
    } else {
        target
    };
    let when = if rng.chance(EVENT_TRIGGER_PROBABILITY) {
        let event = *rng.pick(&[Event::Elected, Event::LeaseGranted, Event::WatchOpened])?;
        let after = DurationRange {
            min: Duration::ZERO,
            max: rng.between(Duration::ZERO, Duration::from_secs(2)),
        };
        When {
            event: Some(event),
            after: Some(after),
            p: Some(0.1),
            ..When::default()
        }
    } else {
        let every = rng.between(Duration::from_secs(4), Duration::from_secs(15));
        When {
            every: Some(DurationRange {
                min: every / 2,
                max: every,
            }),
            ..When::default()
        }
    };
    let max_duration = rng.between(Duration::from_millis(200), Duration::from_secs(6));
    Some(Entry {
        id: String::new(),
        when: truncate_trigger_to_millis(when),
        target,
        fault,
        duration: truncate_to_millis(DurationRange {
            min: max_duration / 4,
            max: max_duration,
        }),
    })
}

/// Chooses random parameters for the faults that have any.
fn randomize_parameters(rng: &mut PlanRng, fault: Fault) -> Fault {
    match fault {
        Fault::Partition { .. } => Fault::Partition {
            shape: *rng
                .pick(&[Shape::Isolate, Shape::Halves, Shape::Bridge])
                .unwrap_or(&Shape::Isolate),
            direction: *rng
                .pick(&[Direction::Both, Direction::In, Direction::Out])
                .unwrap_or(&Direction::Both),
            plane: *rng
                .pick(&[Plane::All, Plane::Peers, Plane::Clients])
                .unwrap_or(&Plane::All),
        },
        Fault::Loss { .. } => Fault::Loss {
            percent: 1 + u8::try_from(rng.below(60)).unwrap_or(0),
        },
        Fault::Duplicate { .. } => Fault::Duplicate {
            percent: 1 + u8::try_from(rng.below(60)).unwrap_or(0),
        },
        Fault::Delay { .. } => Fault::Delay {
            by: HumanDuration::millis(1 + rng.below(200)),
            jitter: HumanDuration::millis(rng.below(200)),
        },
        Fault::PowerLoss { .. } => Fault::PowerLoss {
            unsynced: *rng
                .pick(&[Unsynced::Drop, Unsynced::Torn])
                .unwrap_or(&Unsynced::Drop),
        },
        Fault::DiskSlow { .. } => Fault::DiskSlow {
            by: HumanDuration::millis(20 + rng.below(800)),
        },
        Fault::ClockJump { .. } => {
            let ms = i64::try_from(1 + rng.below(3_600_000)).unwrap_or(1);
            Fault::ClockJump {
                ms: if rng.chance(0.5) { ms } else { -ms },
            }
        }
        Fault::ClockDrift { .. } => {
            let ppm = i32::try_from(1 + rng.below(50_000)).unwrap_or(1);
            Fault::ClockDrift {
                ppm: if rng.chance(0.5) { ppm } else { -ppm },
            }
        }
        other => other,
    }
}

/// Truncates both bounds to whole milliseconds (at least 1), which is the resolution of plan files.
fn truncate_to_millis(range: DurationRange) -> DurationRange {
    let ms = |d: Duration| {
        Duration::from_millis(u64::try_from(d.as_millis()).unwrap_or(u64::MAX).max(1))
    };
    DurationRange {
        min: ms(range.min),
        max: ms(range.max),
    }
}

fn truncate_trigger_to_millis(when: When) -> When {
    When {
        every: when.every.map(truncate_to_millis),
        after: when.after.map(truncate_to_millis),
        ..when
    }
}
