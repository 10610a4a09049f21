//! Converts a chaos plan, the same file that real-process mode runs, to a simulation schedule.
//!
//! Anything that the simulation does not support is rejected with its field path, never silently
//! skipped.

use std::time::Duration;

use super::workload::{Workload, Workloads};
use super::{
    Fault, Knobs, MemberSelector, PartitionShape, Schedule, ScheduledFault, TornWrites, Trigger,
};
use crate::catalogue::FaultInfo;
use crate::plan::fault::{Direction, Fault as Planned, Plane, Shape as PlannedShape, Unsynced};
use crate::plan::{Event, Mode, Plan, PlanError, PlanRng, Target};

/// How often an event-triggered entry is armed again.
const REARM_INTERVAL: Duration = Duration::from_secs(5);

/// A rolling restart waits for the fault's duration plus this delay before it restarts the next
/// member.
const ROLLING_RESTART_DELAY: Duration = Duration::from_secs(3);

/// Under overload, each task of a server may wait up to this many microseconds for a CPU.
const OVERLOAD_CPU_WAIT_US: u32 = 100_000;

/// The maximum number of store clients in a simulation.
const MAX_CLIENTS: u16 = 64;

const NO_WITNESSES: &str = "the simulation has no witnesses; use `kontiki chaos real`";

fn millis(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
}

fn micros(d: Duration) -> u32 {
    u32::try_from(d.as_micros()).unwrap_or(u32::MAX)
}

/// Converts one entry of a plan's schedule.
struct EntryConverter<'a> {
    plan: &'a Plan,
    index: usize,
}

impl EntryConverter<'_> {
    fn field_error(&self, field: &str, reason: impl Into<String>) -> PlanError {
        PlanError::field(format!("schedule[{}].{field}", self.index), reason)
    }

    /// Returns the members that a target selects, using the plan's own random generator.
    fn target_members(
        &self,
        target: Target,
        rng: &mut PlanRng,
    ) -> Result<Vec<MemberSelector>, PlanError> {
        let random_member = |rng: &mut PlanRng| {
            u8::try_from(rng.below(self.plan.topology.servers.into())).unwrap_or(0)
        };
        Ok(match target {
            Target::Leader => vec![MemberSelector::Leader],
            Target::Follower => vec![MemberSelector::Follower(random_member(rng))],
            Target::AnyServer => vec![MemberSelector::Member(random_member(rng))],
            Target::Server(n) => vec![MemberSelector::Member(n.saturating_sub(1))],
            Target::Servers(count) => {
                let indexes: Vec<u8> = (0..self.plan.topology.servers).collect();
                rng.choose(&indexes, count.into())
                    .into_iter()
                    .map(MemberSelector::Member)
                    .collect()
            }
            Target::AllServers => (0..self.plan.topology.servers)
                .map(MemberSelector::Member)
                .collect(),
            Target::Cluster => vec![MemberSelector::Leader],
            Target::AnyNode | Target::Node(_) => {
                return Err(self.field_error("where", "this fault must target servers"));
            }
            Target::Holder => {
                let reason = "the simulation cannot target the holder; use `kontiki chaos real`";
                return Err(self.field_error("where", reason));
            }
            Target::Witness => return Err(self.field_error("where", NO_WITNESSES)),
        })
    }

    fn target_node(&self, target: Target, rng: &mut PlanRng) -> Result<u8, PlanError> {
        match target {
            Target::Node(n) => Ok(n.saturating_sub(1)),
            Target::AnyNode | Target::AnyServer => {
                Ok(u8::try_from(rng.below(self.plan.topology.nodes.into())).unwrap_or(0))
            }
            _ => Err(self.field_error("where", "this fault must target nodes")),
        }
    }

    fn partition(
        &self,
        shape: PlannedShape,
        direction: Direction,
        plane: Plane,
        member: MemberSelector,
    ) -> Result<Vec<Fault>, PlanError> {
        let peers = match (shape, direction) {
            (PlannedShape::Isolate, Direction::Both) => PartitionShape::Alone(member),
            (PlannedShape::Isolate, Direction::In) => PartitionShape::Deaf(member),
            (PlannedShape::Isolate, Direction::Out) => PartitionShape::Mute(member),
            (PlannedShape::Bridge, Direction::Both) => PartitionShape::Bridge,
            (PlannedShape::Halves, Direction::Both) if member == MemberSelector::Leader => {
                PartitionShape::LeaderInMinority
            }
            (PlannedShape::Halves, Direction::Both) => {
                return Err(self.field_error(
                    "where",
                    "the simulation supports `halves` only around the leader; use `where: leader`",
                ));
            }
            (PlannedShape::Bridge | PlannedShape::Halves, _) => {
                return Err(self.field_error(
                    "fault.partition.direction",
                    "the simulation supports one-way partitions only with `isolate`",
                ));
            }
        };
        if plane != Plane::Peers && direction != Direction::Both {
            return Err(self.field_error(
                "fault.partition.plane",
                "the simulation supports one-way partitions only between members; \
                 use `plane: peers`",
            ));
        }
        Ok(match plane {
            Plane::Peers => vec![Fault::Partition(peers)],
            Plane::Clients => vec![Fault::Partition(PartitionShape::ClientsOf(member))],
            Plane::All => vec![
                Fault::Partition(peers),
                Fault::Partition(PartitionShape::ClientsOf(member)),
            ],
        })
    }

    fn unsupported(&self, fault: &Planned) -> PlanError {
        let FaultInfo {
            name, limitation, ..
        } = fault.info();
        let reason = format!("the simulation does not support {name}: {limitation}");
        self.field_error("fault", reason)
    }

    /// Returns the simulated faults that make up a planned fault.
    fn faults(
        &self,
        fault: &Planned,
        target: Target,
        rng: &mut PlanRng,
    ) -> Result<Vec<Fault>, PlanError> {
        let mut on_node = |fault: fn(u8) -> Fault| Ok(vec![fault(self.target_node(target, rng)?)]);
        let target = match *fault {
            Planned::NodeFreeze {} => return on_node(Fault::NodeFreeze),
            Planned::AgentCrash {} => return on_node(Fault::AgentCrash),
            Planned::RuntimeCrash {} => return on_node(Fault::RuntimeCrash),
            Planned::NodeCopy {} | Planned::NatReset {} => return Err(self.unsupported(fault)),
            Planned::PowerLoss { unsynced } if target == Target::AllServers => {
                let torn = torn_writes(unsynced);
                return Ok(vec![Fault::PowerLossAll { torn }]);
            }
            // An overload by many clients affects all servers.
            Planned::Overload { .. } => Target::AllServers,
            _ => target,
        };
        let mut faults = Vec::new();
        for member in self.target_members(target, rng)? {
            faults.extend(self.member_faults(fault, member)?);
        }
        Ok(faults)
    }

    fn member_faults(&self, fault: &Planned, who: MemberSelector) -> Result<Vec<Fault>, PlanError> {
        let percentages = |loss: u8, duplicate: u8| Fault::Loss {
            who,
            loss: u32::from(loss) * 10_000,
            duplicate: u32::from(duplicate) * 10_000,
        };
        let fault = match *fault {
            Planned::Partition {
                shape,
                direction,
                plane,
            } => return self.partition(shape, direction, plane, who),
            Planned::Crash {} => Fault::Crash(who),
            Planned::Pause {} => Fault::Pause(who),
            Planned::Hang {} => Fault::Hang(who),
            Planned::Stop {} | Planned::RollingRestart {} => Fault::Stop(who),
            Planned::Loss { percent } => percentages(percent, 0),
            Planned::Duplicate { percent } => percentages(0, percent),
            Planned::Delay { by, jitter } => Fault::Delay {
                who,
                least_us: micros(by.0),
                most_us: micros(by.0 + jitter.0),
            },
            Planned::PowerLoss { unsynced } => Fault::PowerLoss {
                who,
                torn: torn_writes(unsynced),
            },
            Planned::FsyncEio {} => Fault::FsyncEio(who),
            Planned::LyingFsync {} => Fault::LyingFsync {
                who,
                torn: TornWrites::Nothing,
            },
            Planned::DiskFull {} => Fault::DiskFull(who),
            Planned::DiskSlow { by } => Fault::DiskSlow {
                who,
                by_us: micros(by.0),
            },
            Planned::BitRot {} => Fault::BitRot(who),
            Planned::ClockJump { ms } => Fault::ClockJump { who, by_ms: ms },
            Planned::ClockDrift { ppm } => Fault::ClockDrift { who, ppm },
            Planned::DiskStall {} => Fault::DiskStall(who),
            Planned::Bandwidth { kbytes } => Fault::Bandwidth { who, kbytes },
            Planned::PortBlock { port, direction } => Fault::PortBlock {
                who,
                port,
                direction,
            },
            Planned::ReplaceMember {} => Fault::ReplaceMember(who),
            Planned::Overload { .. } => Fault::Overload {
                who,
                most_us: OVERLOAD_CPU_WAIT_US,
            },
            _ => return Err(self.unsupported(fault)),
        };
        Ok(vec![fault])
    }
}

const fn torn_writes(unsynced: Unsynced) -> TornWrites {
    match unsynced {
        Unsynced::Drop => TornWrites::Nothing,
        Unsynced::Torn => TornWrites::Sectors,
    }
}

fn reject_real_only_features(plan: &Plan) -> Result<(), PlanError> {
    if plan.has_real_containers() {
        let reason = "the simulation has no real containers; use `kontiki chaos real`";
        return Err(PlanError::field("topology.runtime", reason));
    }
    if plan.topology.witnesses > 0 {
        return Err(PlanError::field("topology.witnesses", NO_WITNESSES));
    }
    if plan.topology.behind_nat {
        let reason = "the simulation has no kubelet API; use `kontiki chaos real`";
        return Err(PlanError::field("topology.behind-nat", reason));
    }
    let in_turn = plan.schedule.iter().position(|entry| entry.when.in_turn);
    let field = match in_turn {
        Some(index) => format!("schedule[{index}].when.in-turn"),
        None if plan.workload.rollouts => "workload.rollouts".into(),
        None if plan.workload.status => "workload.status".into(),
        None if plan.workload.tenants => "workload.tenants".into(),
        None if plan.workload.devices => "workload.devices".into(),
        None if plan.workload.services => "workload.services".into(),
        None => return Ok(()),
    };
    let reason = "this needs real processes; use `kontiki chaos real`";
    Err(PlanError::field(field, reason))
}

impl Schedule {
    /// Converts a plan to a schedule.
    ///
    /// # Errors
    /// Fails if the plan uses something that the simulation does not support. The error names the
    /// field.
    pub fn from_plan(plan: &Plan) -> Result<Self, PlanError> {
        let run_time = plan.duration.0;
        reject_real_only_features(plan)?;
        if plan.workload.kv.clients > MAX_CLIENTS {
            return Err(PlanError::field(
                "workload.kv.clients",
                format!("the simulation supports at most {MAX_CLIENTS} clients"),
            ));
        }
        let mut faults = Vec::new();
        let mut add = |index: usize,
                       at: Duration,
                       duration: Duration,
                       on: Trigger,
                       rng: &mut PlanRng|
         -> Result<(), PlanError> {
            let converter = EntryConverter { plan, index };
            let planned = &plan.schedule[index];
            let part_of = u16::try_from(index).ok();
            for (position, fault) in
                (0..).zip(converter.faults(&planned.fault, planned.target, rng)?)
            {
                let delay = match planned.fault {
                    Planned::RollingRestart {} => (duration + ROLLING_RESTART_DELAY) * position,
                    _ => Duration::ZERO,
                };
                faults.push(ScheduledFault {
                    at_ms: millis(at + delay),
                    on,
                    fault,
                    for_ms: millis(duration),
                    part_of,
                });
                // The clock jumps back when the fault ends, as it does in real-process mode.
                if let Fault::ClockJump { who: member, by_ms } = fault {
                    let jump_back = Fault::ClockJump {
                        who: member,
                        by_ms: -by_ms,
                    };
                    faults.push(ScheduledFault {
                        at_ms: millis(at + delay + duration),
                        on: Trigger::Now,
                        fault: jump_back,
                        for_ms: 0,
                        part_of,
                    });
                }
            }
            Ok(())
        };
        for injection in plan.injections() {
            add(
                injection.entry_index,
                injection.at,
                injection.duration,
                Trigger::Now,
                &mut plan.injection_rng(&injection),
            )?;
        }
        for (index, entry) in plan.schedule.iter().enumerate() {
            let Some(event) = entry.when.event else {
                continue;
            };
            let converter = EntryConverter { plan, index };
            let on = match event {
                Event::Elected => Trigger::Elected,
                Event::VoteGranted => Trigger::VoteGranted,
                other => {
                    return Err(converter.field_error(
                        "when.event",
                        format!(
                            "the simulation does not support the event {} yet",
                            crate::plan::fault::name_in_plans(other)
                        ),
                    ));
                }
            };
            if entry.when.after.is_some() {
                return Err(converter.field_error(
                    "when.after",
                    "the simulation injects the fault at the event itself; remove this field",
                ));
            }
            let mut rng = PlanRng::new(plan.seed, &format!("event/{index}"));
            let mut at = Duration::from_millis(500);
            while at < run_time {
                if entry.when.p.is_none_or(|p| rng.chance(p)) {
                    let duration = entry.duration.sample(&mut rng);
                    add(index, at, duration, on, &mut rng)?;
                }
                at += REARM_INTERVAL;
            }
        }
        faults.sort_by_key(|entry| entry.at_ms);
        let names = plan
            .schedule
            .iter()
            .map(|entry| entry.label().to_owned())
            .collect();
        let beyond_model = plan.budget.mode == Mode::BeyondModel;
        Ok(Self {
            seed: plan.seed,
            knobs: plan_knobs(plan),
            run_ms: millis(run_time),
            beyond_model,
            faults,
            baseline: plan.schedule.is_empty(),
            names,
        })
    }
}

fn plan_workloads(plan: &Plan) -> Workloads {
    let failover = [Workload::Front, Workload::Fenced]
        .into_iter()
        .filter(|_| plan.workload.failover);
    failover
        .chain(plan.workload.writers.then_some(Workload::Writers))
        .chain(plan.workload.mounts.then_some(Workload::Mounts))
        .chain(
            plan.topology
                .floating_address
                .then_some(Workload::Addresses),
        )
        .collect::<Vec<_>>()
        .into()
}

fn plan_knobs(plan: &Plan) -> Knobs {
    let kv = plan.workload.kv;
    let clients = u8::try_from(kv.clients).unwrap_or(u8::MAX);
    // Choose the think time so that the clients together average the plan's request rate. Without a
    // rate, they barely pause.
    let think_ms = (2_000 * u32::from(kv.clients))
        .checked_div(kv.rate)
        .map_or(10, |ms| u16::try_from(ms).unwrap_or(u16::MAX));
    Knobs {
        members: plan.topology.servers,
        clients,
        keys: u8::try_from(kv.keys).unwrap_or(u8::MAX),
        think_ms,
        segment_bytes: 64 << 10,
        tail_bytes: 1 << 20,
        keep_log_bytes: 64 << 10,
        flush_bytes: 64 << 10,
        flush_every_ms: 5_000,
        shuffle: 0,
        value_bytes: 200,
        backups: false,
        nodes: if plan.workload.deployment.is_some() || plan.workload.rush || plan.workload.mounts {
            plan.topology.nodes
        } else {
            0
        },
        rush: plan.workload.rush,
        spares: 0,
        busy_us: 0,
        lists_us: 0,
        informer_lag_ms: 0,
        workloads: plan_workloads(plan),
        steady: plan.workload.failover || plan.workload.mounts,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::catalogue;
    use crate::plan::builtin;

    #[test]
    fn simulated_plans_match_the_catalogue() {
        let names = catalogue::MACHINE_FAULTS.iter().map(|info| info.name);
        let converts = |name: &&str| {
            let plan = &builtin::plan(name).unwrap();
            let entry = &plan.schedule[0];
            let converter = EntryConverter { plan, index: 0 };
            let faults = converter.faults(&entry.fault, entry.target, &mut PlanRng::new(0, ""));
            faults.is_ok_and(|faults| faults[0].name() == *name || *name == "rolling-restart")
        };
        catalogue::assert_mode_has(catalogue::Mode::Sim, names.filter(converts));
    }

    #[test]
    fn builtin_plans_convert_or_name_the_unsupported_entry() {
        let mut converted = 0;
        for name in builtin::names() {
            let plan = builtin::plan(name).unwrap();
            match Schedule::from_plan(&plan) {
                Ok(schedule) => {
                    assert!(
                        schedule.faults.is_sorted_by_key(|entry| entry.at_ms),
                        "{name}"
                    );
                    assert_eq!(schedule, Schedule::from_plan(&plan).unwrap(), "{name}");
                    assert!(
                        !schedule.faults.is_empty() || plan.schedule.is_empty(),
                        "{name}: the schedule has no faults"
                    );
                    converted += 1;
                }
                Err(error) => assert!(
                    [
                        "schedule[",
                        "workload.",
                        "topology.runtime",
                        "topology.behind-nat"
                    ]
                    .iter()
                    .any(|field| error.to_string().starts_with(field)),
                    "{name}: {error}"
                ),
            }
        }
        assert!(converted > 10, "only {converted} plans can be simulated");
    }

    fn convert_entry(entry: &str) -> Result<Vec<Fault>, String> {
        let plan = Plan::parse(&format!(
            "name: x\ntopology: {{servers: 3, nodes: 2}}\nschedule: [{{{entry}}}]\nduration: 20s"
        ))
        .unwrap();
        Schedule::from_plan(&plan)
            .map(|s| s.faults.iter().map(|e| e.fault).collect())
            .map_err(|e| e.to_string())
    }

    #[test]
    fn plan_faults_map_to_simulated_faults() {
        let at = "when: {at: 5s}, where: leader, for: 1s";
        assert_eq!(
            convert_entry(&format!("{at}, fault: crash")).unwrap(),
            [Fault::Crash(MemberSelector::Leader)]
        );
        let cut = convert_entry(&format!(
            "{at}, fault: {{partition: {{plane: peers, direction: in}}}}"
        ))
        .unwrap();
        assert_eq!(
            cut,
            [Fault::Partition(PartitionShape::Deaf(
                MemberSelector::Leader
            ))]
        );
        assert_eq!(
            convert_entry(&format!("{at}, fault: {{partition: {{}}}}"))
                .unwrap()
                .len(),
            2,
            "one partition from peers and one from clients"
        );
        let jump = convert_entry(&format!("{at}, fault: {{clock-jump: {{ms: -500}}}}")).unwrap();
        let jump_by = |by_ms| Fault::ClockJump {
            who: MemberSelector::Leader,
            by_ms,
        };
        assert_eq!(jump, [jump_by(-500), jump_by(500)]);
        let faults =
            convert_entry("when: {at: 5s}, where: all-servers, fault: rolling-restart, for: 1s")
                .unwrap();
        assert_eq!(
            faults,
            [0, 1, 2].map(|n| Fault::Stop(MemberSelector::Member(n)))
        );
        let faults =
            convert_entry("when: {at: 5s}, where: cluster, fault: overload, for: 1s").unwrap();
        assert_eq!(
            faults,
            [0, 1, 2].map(|n| Fault::Overload {
                who: MemberSelector::Member(n),
                most_us: OVERLOAD_CPU_WAIT_US
            })
        );
        assert_eq!(
            convert_entry("when: {event: elected}, where: leader, fault: crash, for: 1s")
                .unwrap()
                .len(),
            4,
            "the trigger is armed repeatedly"
        );
    }

    #[test]
    fn unsupported_trigger_is_rejected_with_field_path() {
        let error =
            convert_entry("when: {event: lease-granted}, where: leader, fault: crash, for: 1s")
                .unwrap_err();
        assert!(error.contains("schedule[0].when.event"), "{error}");
    }
}
