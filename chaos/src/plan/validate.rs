//! Plan validation beyond what the types enforce. Every error names the invalid field.

use kontiki_experiment::fault::{
    self, DEFAULT_SERVER_DELAY, Dependency, Effect, Fault, Shape, TargetKind, Unsynced,
};

use super::{Entry, Mode, Plan, PlanError, Target, When};
use crate::check::CHECKS;

const MAX_RUN_DURATION: std::time::Duration = std::time::Duration::from_secs(24 * 3600);

fn require(
    condition: bool,
    field: impl FnOnce() -> String,
    reason: impl FnOnce() -> String,
) -> Result<(), PlanError> {
    if condition {
        Ok(())
    } else {
        Err(PlanError::field(field(), reason()))
    }
}

impl Plan {
    /// Checks all constraints that the types do not enforce.
    ///
    /// # Errors
    /// Returns the first invalid field.
    pub fn validate(&self) -> Result<(), PlanError> {
        self.validate_machines()?;
        self.validate_application()
    }

    /// Checks everything except the plan's application.
    pub(super) fn validate_machines(&self) -> Result<(), PlanError> {
        let is_name_char = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-';
        let is_valid_name =
            !self.name.is_empty() && self.name.len() <= 63 && self.name.chars().all(is_name_char);
        require(
            is_valid_name,
            || "name".into(),
            || {
                format!(
                    "{:?} must consist of 1 to 63 lower-case letters, digits and dashes",
                    self.name
                )
            },
        )?;
        let servers = self.topology.servers;
        require(
            (1..=9).contains(&servers),
            || "topology.servers".into(),
            || format!("must be between 1 and 9, got {servers}"),
        )?;
        let witnesses = self.topology.witnesses;
        require(
            witnesses <= self.fault_tolerance(),
            || "topology.witnesses".into(),
            || format!("must be a minority of the {servers} servers, got {witnesses}"),
        )?;
        let nodes = self.topology.nodes;
        require(
            nodes <= 50,
            || "topology.nodes".into(),
            || format!("must be at most 50, got {nodes}"),
        )?;
        let duration = self.duration.0;
        require(
            !duration.is_zero() && duration <= MAX_RUN_DURATION,
            || "duration".into(),
            || {
                format!(
                    "must be greater than 0 and at most 24h, got {}",
                    self.duration
                )
            },
        )?;
        self.validate_workload()?;
        self.validate_budget()?;
        for (index, entry) in self.schedule.iter().enumerate() {
            self.validate_entry(&format!("schedule[{index}]"), entry)?;
        }
        self.validate_setup()?;
        validate_checks("expect.checks", &self.expect.checks)?;
        validate_checks("expect.may-break", &self.expect.may_break)?;
        let may_break_allowed =
            self.expect.may_break.is_empty() || self.budget.mode == Mode::BeyondModel;
        require(
            may_break_allowed,
            || "expect.may-break".into(),
            || {
                "every check must pass within the fault model; set `budget: {mode: beyond-model}` \
                 to allow failures"
                    .into()
            },
        )
    }

    /// Checks that one cluster can be set up for all of the plan's faults.
    fn validate_setup(&self) -> Result<(), PlanError> {
        let faults = || self.schedule.iter().map(|entry| &entry.fault);
        let breaks = |dependency| faults().any(|fault| fault.dependency() == Some(dependency));
        require(
            !(breaks(Dependency::BackupDirectory) && breaks(Dependency::BackupBucket)),
            || "schedule".into(),
            || "cannot break both backup-directory and backup-bucket: a server has one".into(),
        )?;
        require(
            self.topology.servers == 1 || faults().all(|f| *f != Fault::LostServersReturn {}),
            || "topology.servers".into(),
            || "must be 1 for lost-servers-return, because a recovery leaves one server".into(),
        )
    }

    fn validate_workload(&self) -> Result<(), PlanError> {
        let kv = &self.workload.kv;
        require(
            kv.clients <= 512,
            || "workload.kv.clients".into(),
            || format!("must be at most 512, got {}", kv.clients),
        )?;
        require(
            (1..=100_000).contains(&kv.keys),
            || "workload.kv.keys".into(),
            || format!("must be between 1 and 100000, got {}", kv.keys),
        )?;
        let sum = u64::from(kv.mix.get)
            + u64::from(kv.mix.put)
            + u64::from(kv.mix.cas)
            + u64::from(kv.mix.delete);
        require(
            sum > 0 && sum <= 1_000_000,
            || "workload.kv.mix".into(),
            || "the sum of the weights must be between 1 and 1000000".into(),
        )?;
        let within_limit = |n: u16| n <= 512;
        require(
            within_limit(self.workload.watches),
            || "workload.watches".into(),
            || "must be at most 512".into(),
        )?;
        require(
            within_limit(self.workload.leases),
            || "workload.leases".into(),
            || "must be at most 512".into(),
        )?;
        require(
            !self.workload.rollouts || self.topology.nodes > 0,
            || "workload.rollouts".into(),
            || "requires at least one node, but topology.nodes is 0".into(),
        )?;
        require(
            !self.workload.tenants || self.topology.nodes > 1,
            || "workload.tenants".into(),
            || "requires at least two nodes, because it drains one".into(),
        )?;
        require(
            !self.workload.soak || self.workload.rollouts,
            || "workload.soak".into(),
            || "requires workload.rollouts".into(),
        )?;
        require(
            !self.workload.services || self.has_real_containers(),
            || "workload.services".into(),
            || "requires `topology.runtime: cri`, because simulated pods have no network".into(),
        )?;
        require(
            !self.workload.devices || !self.has_real_containers(),
            || "workload.devices".into(),
            || "requires simulated pods, because its devices have no driver".into(),
        )?;
        require(
            !self.workload.writers || (self.workload.failover && !self.has_real_containers()),
            || "workload.writers".into(),
            || "requires workload.failover, and simulated pods: its volumes have no driver".into(),
        )?;
        let has_nodes_without_deployment =
            self.topology.nodes > 0 && self.workload.deployment.is_none();
        require(
            !self.workload.rush || has_nodes_without_deployment,
            || "workload.rush".into(),
            || "requires at least one node and cannot be combined with `deployment`".into(),
        )?;
        let mounts_valid =
            !self.workload.mounts || (has_nodes_without_deployment && !self.workload.rush);
        require(
            mounts_valid,
            || "workload.mounts".into(),
            || {
                "requires at least one node and cannot be combined with `deployment` or `rush`"
                    .into()
            },
        )?;
        let Some(deployment) = &self.workload.deployment else {
            return require(
                !self.workload.failover,
                || "workload.failover".into(),
                || "requires workload.deployment".into(),
            );
        };
        require(
            self.topology.nodes > 0,
            || "workload.deployment".into(),
            || "requires at least one node, but topology.nodes is 0".into(),
        )?;
        let replicas = deployment.replicas;
        require(
            (1..=1_000).contains(&replicas),
            || "workload.deployment.replicas".into(),
            || format!("must be between 1 and 1000, got {replicas}"),
        )
    }

    fn validate_budget(&self) -> Result<(), PlanError> {
        let tolerance = self.fault_tolerance();
        let servers = self.topology.servers;
        let Some(impaired) = self.budget.impaired else {
            return Ok(());
        };
        let within_budget = impaired <= tolerance || self.budget.mode == Mode::BeyondModel;
        require(
            within_budget,
            || "budget.impaired".into(),
            || {
                format!(
                    "{impaired} of {servers} servers exceeds the cluster's fault tolerance of \
                     {tolerance}; set `mode: beyond-model` to allow this"
                )
            },
        )?;
        require(
            impaired <= servers,
            || "budget.impaired".into(),
            || format!("must be at most the number of servers ({servers}), got {impaired}"),
        )
    }

    fn validate_entry(&self, path: &str, entry: &Entry) -> Result<(), PlanError> {
        validate_when(&format!("{path}.when"), &entry.when)?;
        require(
            !entry.when.in_turn || (self.workload.rollouts && self.workload.status),
            || format!("{path}.when.in-turn"),
            || "requires workload.rollouts and workload.status".into(),
        )?;
        require(
            !entry.duration.max.is_zero(),
            || format!("{path}.for"),
            || "must be greater than 0".into(),
        )?;
        require(
            entry.duration.max <= self.duration.0,
            || format!("{path}.for"),
            || {
                format!(
                    "{} is longer than the run ({})",
                    entry.duration, self.duration
                )
            },
        )?;
        validate_fault(&format!("{path}.fault"), &entry.fault)?;
        self.validate_target(&format!("{path}.where"), entry)?;
        if self.budget.mode == Mode::BeyondModel {
            return Ok(());
        }
        let name = entry.fault.name();
        require(
            !entry.fault.has(Effect::BeyondModel),
            || format!("{path}.fault"),
            || {
                format!(
                    "{name} is outside the cluster's fault model; set `budget: {{mode: \
                     beyond-model}}` to allow it"
                )
            },
        )?;
        let impaired = self.impaired_servers(entry);
        let max_impaired = self.max_impaired();
        let over_budget_message = || {
            format!(
                "{name} on this target impairs {impaired} of {} servers, but the budget is \
                 {max_impaired}; set `budget: {{mode: beyond-model}}` to allow this",
                self.topology.servers
            )
        };
        require(
            impaired <= max_impaired,
            || format!("{path}.where"),
            over_budget_message,
        )
    }

    fn validate_target(&self, path: &str, entry: &Entry) -> Result<(), PlanError> {
        let servers = self.topology.servers;
        let nodes = self.topology.nodes;
        let target_kind = match entry.target {
            Target::Leader | Target::AnyServer | Target::AllServers => TargetKind::Server,
            Target::Follower => {
                require(
                    servers > 1,
                    || path.to_owned(),
                    || "a single-server cluster has no follower".into(),
                )?;
                TargetKind::Server
            }
            Target::Holder => {
                require(
                    self.topology.floating_address,
                    || path.to_owned(),
                    || "requires topology.floating-address".into(),
                )?;
                TargetKind::Server
            }
            Target::Witness => {
                require(
                    self.topology.witnesses > 0,
                    || path.to_owned(),
                    || "requires a witness, but topology.witnesses is 0".into(),
                )?;
                require(
                    !entry.fault.needs_api_server(),
                    || path.to_owned(),
                    || format!("{} does not apply to a witness", entry.fault.name()),
                )?;
                TargetKind::Server
            }
            Target::Servers(n) | Target::Server(n) => {
                require(
                    (1..=servers).contains(&n),
                    || path.to_owned(),
                    || format!("must be between 1 and {servers}, got {n}"),
                )?;
                TargetKind::Server
            }
            Target::AnyNode => {
                require(
                    nodes > 0,
                    || path.to_owned(),
                    || "requires at least one node, but topology.nodes is 0".into(),
                )?;
                TargetKind::Node
            }
            Target::Node(n) => {
                require(
                    (1..=nodes).contains(&n),
                    || path.to_owned(),
                    || format!("must be between 1 and {nodes}, got {n}"),
                )?;
                TargetKind::Node
            }
            Target::Cluster => TargetKind::Cluster,
        };
        require(
            !matches!(entry.fault, Fault::ReconcileBug { .. })
                || entry.target == Target::AllServers,
            || path.to_owned(),
            || "reconcile-bug must target all-servers, because any server may lead".into(),
        )?;
        let expected_kind = entry.fault.kind().usual_target();
        let fits_real_node = matches!(
            entry.fault,
            Fault::PowerLoss {
                unsynced: Unsynced::Drop
            } | Fault::Partition {
                shape: Shape::Isolate,
                ..
            }
        );
        let is_compatible = target_kind == expected_kind
            || (target_kind == TargetKind::Node && fits_real_node && self.has_real_containers())
            || (matches!(entry.fault, Fault::Overload { .. }) && entry.target == Target::AnyServer);
        let expected_target = match expected_kind {
            TargetKind::Server if fits_real_node => {
                "a server, or a node with `topology.runtime: cri`"
            }
            TargetKind::Server => "a server",
            TargetKind::Node => "a node, such as any-node or {node: 1}",
            TargetKind::Cluster => "the cluster",
            TargetKind::Pods => "pods",
            TargetKind::Client => "a client",
        };
        require(
            is_compatible,
            || path.to_owned(),
            || format!("{} must target {expected_target}", entry.fault.name()),
        )
    }

    /// Returns how many servers `entry` impairs at the same time.
    pub fn impaired_servers(&self, entry: &Entry) -> u8 {
        if !entry.fault.has(Effect::ImpairsServer) {
            return 0;
        }
        // A rolling restart takes down only one server at a time.
        if matches!(entry.fault, Fault::RollingRestart {}) {
            return 1;
        }
        if let Fault::Partition {
            shape: Shape::Halves,
            ..
        } = entry.fault
        {
            return self.fault_tolerance().max(1);
        }
        match entry.target {
            Target::Servers(n) => n,
            Target::AllServers => self.topology.servers,
            Target::AnyNode | Target::Node(_) | Target::Cluster => 0,
            Target::Leader
            | Target::Follower
            | Target::Witness
            | Target::Holder
            | Target::AnyServer
            | Target::Server(_) => 1,
        }
    }
}

fn validate_checks(path: &str, names: &[String]) -> Result<(), PlanError> {
    for (index, check) in names.iter().enumerate() {
        let known = CHECKS.iter().any(|known| known.name == check);
        require(
            known,
            || format!("{path}[{index}]"),
            || format!("unknown check {check:?}; run `kontiki chaos list` to see all checks"),
        )?;
    }
    Ok(())
}

fn validate_when(path: &str, when: &When) -> Result<(), PlanError> {
    let trigger_count = u8::from(when.at.is_some())
        + u8::from(when.every.is_some())
        + u8::from(when.event.is_some())
        + u8::from(when.in_turn);
    require(
        trigger_count == 1,
        || path.to_owned(),
        || "exactly one of `at`, `every`, `event` and `in-turn` must be set".into(),
    )?;
    if let Some(every) = when.every {
        require(
            every.min >= std::time::Duration::from_millis(100),
            || format!("{path}.every"),
            || format!("must be at least 100ms, got {every}"),
        )?;
    }
    require(
        when.first.is_none() || when.every.is_some(),
        || format!("{path}.first"),
        || "requires `every`".into(),
    )?;
    require(
        when.after.is_none() || when.event.is_some(),
        || format!("{path}.after"),
        || "requires `event`".into(),
    )?;
    require(
        when.p.is_none() || when.event.is_some(),
        || format!("{path}.p"),
        || "requires `event`".into(),
    )?;
    require(
        when.p.is_none_or(|p| p > 0.0 && p <= 1.0),
        || format!("{path}.p"),
        || "must be greater than 0 and at most 1".into(),
    )
}

fn validate_fault(path: &str, fault: &Fault) -> Result<(), PlanError> {
    let field = |name: &str| format!("{path}.{}.{name}", fault.name());
    require(
        fault.kind().is_on_machines(),
        || path.to_owned(),
        || {
            format!(
                "a plan cannot use {0}; see `kontiki chaos explain {0}`",
                fault.name()
            )
        },
    )?;
    if let Some(parameter) = fault.unsupported_parameter(fault::Mode::Real) {
        let name = fault.name();
        let reason = format!("a plan cannot use this; see `kontiki chaos explain {name}`");
        return Err(PlanError::field(field(parameter), reason));
    }
    match fault {
        Fault::Loss { percent, .. } | Fault::Duplicate { percent } => require(
            percent.is_whole_and_partial(),
            || field("percent"),
            || {
                format!(
                    "must be an integer from 1 to 99, got {percent}; use a partition to drop all \
                     packets"
                )
            },
        ),
        Fault::Bandwidth { kbytes, .. } => require(
            *kbytes > 0,
            || field("kbytes"),
            || "must be greater than 0; use a partition to block all traffic".into(),
        ),
        Fault::Delay { by, jitter, .. } => {
            let by = by.unwrap_or(DEFAULT_SERVER_DELAY);
            require(
                !by.0.is_zero() || !jitter.0.is_zero(),
                || field("by"),
                || "`by` or `jitter` must be greater than 0".into(),
            )?;
            let max_delay = std::time::Duration::from_secs(10);
            require(
                by.0 + jitter.0 <= max_delay,
                || field("by"),
                || "the sum of `by` and `jitter` must be at most 10s".into(),
            )
        }
        Fault::DiskSlow { by } => require(
            !by.0.is_zero(),
            || field("by"),
            || "must be greater than 0".into(),
        ),
        Fault::ClockJump { ms } => require(*ms != 0, || field("ms"), || "must not be 0".into()),
        // A shorter jump would not expire the certificates, and their expiry is the proof that the
        // fault took effect.
        Fault::ClocksAhead { days } => require(
            (8..=3_660).contains(days),
            || field("days"),
            || format!("must be between 8 and 3660, got {days}"),
        ),
        Fault::ClockDrift { ppm } => require(
            *ppm != 0 && ppm.unsigned_abs() <= 500_000,
            || field("ppm"),
            || "must be between -500000 and 500000, and not 0".into(),
        ),
        Fault::Overload { clients, bytes, .. } => {
            require(
                (1..=2_000).contains(clients),
                || field("clients"),
                || format!("must be between 1 and 2000, got {clients}"),
            )?;
            require(
                (1..=1_000_000).contains(bytes),
                || field("bytes"),
                || format!("must be between 1 and 1000000, got {bytes}"),
            )
        }
        Fault::Dependency { which, how } => require(
            which.can_fail(*how),
            || field("how"),
            || format!("{} is a file, which cannot answer nonsense", which.name()),
        ),
        _ => Ok(()),
    }
}
