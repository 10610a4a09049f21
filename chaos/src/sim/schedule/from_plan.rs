//! Converts a chaos plan, the same file that real-process mode runs, to a simulation schedule.
//!
//! Anything that the simulation does not support is rejected with its field path, never silently
//! skipped.

use std::time::Duration;

use kontiki_experiment::fault::{self, Direction, Fault, Plane, Shape, TargetKind, name_in_plans};

use super::workload::{Workload, Workloads};
use super::{Cut, Knobs, Schedule, ScheduledFault, Target, Trigger};
use crate::plan::{Event, Mode, Plan, PlanError, PlanRng, Target as Planned};

/// How often an event-triggered entry is armed again.
const REARM_INTERVAL: Duration = Duration::from_secs(5);

/// A rolling restart waits for the fault's duration plus this delay before it restarts the next
/// member.
const ROLLING_RESTART_DELAY: Duration = Duration::from_secs(3);

/// The maximum number of store clients in a simulation.
const MAX_CLIENTS: u16 = 64;

const NO_WITNESSES: &str = "the simulation has no witnesses; use `kontiki chaos real`";

fn millis(d: Duration) -> u64 {
    u64::try_from(d.as_millis()).unwrap_or(u64::MAX)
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
    fn target_members(&self, target: Planned, rng: &mut PlanRng) -> Result<Vec<Target>, PlanError> {
        let random_member = |rng: &mut PlanRng| {
            u8::try_from(rng.below(self.plan.topology.servers.into())).unwrap_or(0)
        };
        Ok(match target {
            Planned::Leader => vec![Target::LEADER],
            Planned::Follower => vec![Target::follower(random_member(rng))],
            Planned::AnyServer => vec![Target::member(random_member(rng))],
            Planned::Server(n) => vec![Target::member(n.saturating_sub(1))],
            Planned::Servers(count) => {
                let indexes: Vec<u8> = (0..self.plan.topology.servers).collect();
                rng.choose(&indexes, count.into())
                    .into_iter()
                    .map(Target::member)
                    .collect()
            }
            Planned::AllServers => (0..self.plan.topology.servers)
                .map(Target::member)
                .collect(),
            Planned::Cluster => vec![Target::LEADER],
            Planned::AnyNode | Planned::Node(_) => {
                return Err(self.field_error("where", "this fault must target servers"));
            }
            Planned::Holder => {
                let reason = "the simulation cannot target the holder; use `kontiki chaos real`";
                return Err(self.field_error("where", reason));
            }
            Planned::Witness => return Err(self.field_error("where", NO_WITNESSES)),
        })
    }

    fn target_node(&self, target: Planned, rng: &mut PlanRng) -> Result<u8, PlanError> {
        match target {
            Planned::Node(n) => Ok(n.saturating_sub(1)),
            Planned::AnyNode | Planned::AnyServer => {
                Ok(u8::try_from(rng.below(self.plan.topology.nodes.into())).unwrap_or(0))
            }
            _ => Err(self.field_error("where", "this fault must target nodes")),
        }
    }

    /// Returns a cut from the peers, one from the clients, or both.
    fn partition(&self, cut: Cut, member: Target) -> Result<Vec<(Fault, Target)>, PlanError> {
        let target = match (cut.shape, cut.direction) {
            (Shape::Isolate, _) => member,
            (Shape::Halves, Direction::Both) if member == Target::LEADER => member,
            (Shape::Halves, Direction::Both) => {
                return Err(self.field_error(
                    "where",
                    "the simulation supports `halves` only around the leader; use `where: leader`",
                ));
            }
            (_, Direction::Both) => Target::Cluster,
            _ => {
                return Err(self.field_error(
                    "fault.partition.direction",
                    "the simulation supports one-way partitions only with `isolate`",
                ));
            }
        };
        if cut.plane != Plane::Peers && cut.direction != Direction::Both {
            return Err(self.field_error(
                "fault.partition.plane",
                "the simulation supports one-way partitions only between members; \
                 use `plane: peers`",
            ));
        }
        let peers = (Cut::of_peers(cut.shape, cut.direction).partition(), target);
        let clients = (Cut::CLIENTS.partition(), member);
        Ok(match cut.plane {
            Plane::Peers => vec![peers],
            Plane::Clients => vec![clients],
            Plane::All => vec![peers, clients],
        })
    }

    /// Returns the fault once for each of its targets.
    fn faults(
        &self,
        fault: &Fault,
        target: Planned,
        rng: &mut PlanRng,
    ) -> Result<Vec<(Fault, Target)>, PlanError> {
        let kind = fault.kind();
        if !kind.supports(fault::Mode::Sim) {
            let limitation = kind.info().limitation;
            let reason = format!("the simulation does not support {kind}: {limitation}");
            return Err(self.field_error("fault", reason));
        }
        let targets = match fault {
            _ if kind.usual_target() == TargetKind::Node => {
                vec![Target::Node(self.target_node(target, rng)?)]
            }
            Fault::PowerLoss { .. } if target == Planned::AllServers => vec![Target::Cluster],
            // An overload by many clients affects all servers.
            Fault::Overload { .. } => self.target_members(Planned::AllServers, rng)?,
            _ => self.target_members(target, rng)?,
        };
        let mut faults = Vec::new();
        for target in targets {
            match Cut::of(fault) {
                Some(cut) => faults.extend(self.partition(cut, target)?),
                None => faults.push((fault.clone(), target)),
            }
        }
        Ok(faults)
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
            for (position, (fault, target)) in
                (0..).zip(converter.faults(&planned.fault, planned.target, rng)?)
            {
                let delay = match planned.fault {
                    Fault::RollingRestart {} => (duration + ROLLING_RESTART_DELAY) * position,
                    _ => Duration::ZERO,
                };
                let end = at + delay + duration;
                faults.push(ScheduledFault {
                    on,
                    part_of,
                    ..ScheduledFault::new(millis(at + delay), fault, target, millis(duration))
                });
                // The clock jumps back when the fault ends, as it does in real-process mode.
                if let Fault::ClockJump { ms } = planned.fault {
                    faults.push(ScheduledFault {
                        part_of,
                        ..ScheduledFault::new(millis(end), Fault::ClockJump { ms: -ms }, target, 0)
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
                            name_in_plans(other)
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
    use crate::plan::builtin;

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
                    let text = serde_json::to_string(&schedule).unwrap();
                    assert_eq!(Schedule::parse(&text).unwrap(), schedule, "{name}");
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

    fn convert_entry(entry: &str) -> Result<Vec<String>, String> {
        let plan = Plan::parse(&format!(
            "name: x\ntopology: {{servers: 3, nodes: 2}}\nschedule: [{{{entry}}}]\nduration: 20s"
        ))
        .unwrap();
        Schedule::from_plan(&plan)
            .map(|s| s.faults.iter().map(ToString::to_string).collect())
            .map_err(|e| e.to_string())
    }

    #[test]
    fn plan_faults_map_to_simulated_faults() {
        let at = "when: {at: 5s}, where: leader, for: 1s";
        assert_eq!(
            convert_entry(&format!("{at}, fault: crash")).unwrap(),
            ["crash on the leader"]
        );
        let cut = convert_entry(&format!(
            "{at}, fault: {{partition: {{plane: peers, direction: in}}}}"
        ))
        .unwrap();
        assert_eq!(cut, ["partition on the leader (direction=in, plane=peers)"]);
        assert_eq!(
            convert_entry(&format!("{at}, fault: {{partition: {{}}}}"))
                .unwrap()
                .len(),
            2,
            "one partition from peers and one from clients"
        );
        let jump = convert_entry(&format!("{at}, fault: {{clock-jump: {{ms: -500}}}}")).unwrap();
        let jump_by = |ms| format!("clock-jump on the leader (ms={ms})");
        assert_eq!(jump, [jump_by(-500), jump_by(500)]);
        let faults =
            convert_entry("when: {at: 5s}, where: all-servers, fault: rolling-restart, for: 1s")
                .unwrap();
        assert_eq!(
            faults,
            [0, 1, 2].map(|n| format!("rolling-restart on member {n}"))
        );
        let faults =
            convert_entry("when: {at: 5s}, where: cluster, fault: overload, for: 1s").unwrap();
        assert_eq!(faults, [0, 1, 2].map(|n| format!("overload on member {n}")));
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
