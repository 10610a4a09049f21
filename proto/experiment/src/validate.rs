//! Parses a spec, and checks its values and what it may reach. Every error names the field.

use std::collections::BTreeSet;
use std::time::Duration;

use kontiki_machinery::{cidr, cron, quantity, selector};
use serde::de::DeserializeOwned;
use serde_json::{Map, Value, json};

use crate::duration::HumanDuration;
use crate::fault::{DEFAULT_POD_DELAY, Effect, Fault, FaultKind, Injector, Mode, Peer, VERBS};
use crate::probe::{Check, Probe, Tolerance};
use crate::spec::{Entry, Spec, When};
use crate::target::{ClientTarget, Count, PodTarget, Target};

const MAX_DURATION: Duration = Duration::from_hours(24);
const MAX_DELAY: Duration = Duration::from_secs(30);
const MAX_PROBE_TIMEOUT: Duration = Duration::from_secs(60);
const MIN_INTERVAL: Duration = Duration::from_millis(100);
/// The limit on probes, and on each list in a fault or a target.
const MAX_ITEMS: usize = 32;
/// An experiment's status lists every injection.
const MAX_OBJECT_INJECTIONS: u128 = 100;
const MAX_PLAN_INJECTIONS: u128 = 10_000;

/// Where a spec comes from, which decides what it may reach.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Scope {
    /// An `Experiment` in this namespace.
    Namespace(String),
    /// A `ClusterExperiment`.
    Cluster,
    /// A plan file, for a cluster that exists only for this run.
    Plan,
}

impl Scope {
    /// Returns the namespace that a target or probe means if it names `namespace` or none.
    pub fn resolve<'a>(&'a self, namespace: Option<&'a str>) -> &'a str {
        match self {
            Self::Namespace(own) => own,
            Self::Cluster | Self::Plan => namespace.unwrap_or("default"),
        }
    }

    /// Returns whether faults must stay within one namespace.
    pub fn is_confined(&self) -> bool {
        matches!(self, Self::Namespace(_))
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {reason}")]
pub struct FieldError {
    /// The path of the field, such as `schedule[2].for`.
    pub field: String,
    pub reason: String,
}

impl FieldError {
    /// Prefixes the field path with that of its parent.
    #[must_use]
    pub fn within(self, parent: &str) -> Self {
        let field = match self.field.as_str() {
            "" => parent.to_owned(),
            field => format!("{parent}.{field}"),
        };
        Self { field, ..self }
    }
}

type Result<T = ()> = std::result::Result<T, FieldError>;

fn require(condition: bool, field: &str, reason: impl std::fmt::Display) -> Result {
    if condition {
        return Ok(());
    }
    Err(FieldError {
        field: field.to_owned(),
        reason: reason.to_string(),
    })
}

fn deserialize<T: DeserializeOwned>(value: Value) -> Result<T> {
    serde_path_to_error::deserialize(value).map_err(|error| {
        let field = error.path().to_string().trim_start_matches('.').to_owned();
        let reason = explain_integer(&field, &error.inner().to_string());
        FieldError { field, reason }
    })
}

/// Replaces the Rust integer type in a deserialization error by what `field` accepts.
pub fn explain_integer(field: &str, reason: &str) -> String {
    let Some((found, expected)) = reason.rsplit_once(", expected ") else {
        return reason.to_owned();
    };
    let expected = match expected {
        "u8" if field.ends_with(".success") => {
            let number = found.split('`').nth(1).and_then(|n| n.parse::<f64>().ok());
            let fraction = number.filter(|n| (0.01..=1.0).contains(n));
            let example = fraction.map_or(50.0, |n| n * 100.0);
            return format!("{found}, expected a percentage as an integer, such as {example:.0}");
        }
        "u8" => "an integer from 0 to 255",
        "u16" => "an integer from 0 to 65535",
        "u32" => "an integer from 0 to 4294967295",
        "u64" | "usize" => "a non-negative integer",
        "i32" => "a 32-bit integer",
        "i64" => "an integer",
        other => other,
    };
    format!("{found}, expected {expected}")
}

/// Replaces a bare fault name in a schedule entry by the fault with its default parameters.
pub fn expand_fault_name(entry: &mut Value) {
    if let Some(fault) = entry.get_mut("fault")
        && let Some(name) = fault.as_str()
    {
        *fault = json!({ name: {} });
    }
}

/// Checks that a schedule entry names a fault on pods or clients.
///
/// # Errors
/// Fails for any other name, such as that of a fault on machines.
pub fn check_fault_name(entry: &Value) -> Result {
    let mut names = entry["fault"].as_object().into_iter().flat_map(Map::keys);
    let known: Vec<_> = FaultKind::of_mode(Mode::Experiment)
        .map(FaultKind::name)
        .collect();
    let Some(name) = names.find(|name| !known.contains(&name.as_str())) else {
        return Ok(());
    };
    let reason = format!(
        "{name:?} is not a fault on pods or clients; those are {}",
        known.join(", ")
    );
    require(false, "fault", reason)
}

/// Parses and validates a spec.
///
/// # Errors
/// Returns the first invalid field.
pub fn parse(mut value: Value, scope: &Scope) -> Result<Spec> {
    let entries = value.get_mut("schedule").and_then(Value::as_array_mut);
    for (index, entry) in entries.into_iter().flatten().enumerate() {
        expand_fault_name(entry);
        check_fault_name(entry).map_err(|error| error.within(&format!("schedule[{index}]")))?;
    }
    let spec = deserialize(value)?;
    validate(&spec, scope)?;
    Ok(spec)
}

/// Checks all constraints that the types do not enforce.
///
/// # Errors
/// Returns the first invalid field.
pub fn validate(spec: &Spec, scope: &Scope) -> Result {
    require(
        !spec.schedule.is_empty() || *scope == Scope::Plan,
        "schedule",
        "must have at least one fault",
    )?;
    require(
        spec.duration
            .is_none_or(|duration| !duration.0.is_zero() && duration.0 <= MAX_DURATION),
        "duration",
        "must be greater than 0 and at most 24h",
    )?;
    if let Some(Err(error)) = spec.cron.as_deref().map(cron::parse) {
        return require(false, "cron", error);
    }
    let mut injections = 0;
    for (index, entry) in spec.schedule.iter().enumerate() {
        injections += validate_entry(entry, spec.duration, scope)
            .map_err(|error| error.within(&format!("schedule[{index}]")))?;
    }
    let limit = if *scope == Scope::Plan {
        MAX_PLAN_INJECTIONS
    } else {
        MAX_OBJECT_INJECTIONS
    };
    require(
        injections <= limit,
        "schedule",
        format!("has up to {injections} injections, but the limit is {limit}"),
    )?;
    validate_length("probes", &spec.probes)?;
    let mut names = BTreeSet::new();
    for (index, probe) in spec.probes.iter().enumerate() {
        require(names.insert(&probe.name), "name", "must be unique")
            .and_then(|()| validate_probe(probe, scope))
            .map_err(|error| error.within(&format!("probes[{index}]")))?;
    }
    Ok(())
}

fn validate_length<T>(field: &str, items: &[T]) -> Result {
    require(
        items.len() <= MAX_ITEMS,
        field,
        format!("must have at most {MAX_ITEMS} items"),
    )
}

/// Returns whether a name is safe as a part of a URL path or a user name.
pub fn is_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || "-.".contains(c);
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    starts_well && name.len() <= 253 && name.chars().all(is_allowed)
}

fn validate_name(field: &str, name: &str) -> Result {
    require(
        is_name(name),
        field,
        "must consist of 1 to 253 lower-case letters, digits, dashes and dots",
    )
}

fn validate_namespace(namespace: Option<&str>, scope: &Scope) -> Result {
    let Some(namespace) = namespace else {
        return Ok(());
    };
    validate_name("namespace", namespace)?;
    require(
        scope.resolve(Some(namespace)) == namespace,
        "namespace",
        "an Experiment reaches only its own namespace; use a ClusterExperiment",
    )
}

fn validate_selector(text: &str) -> Result {
    let syntax_only = selector::Validator {
        key: |_| Ok(()),
        requirement: |_| Ok(()),
    };
    selector::parse(text, syntax_only)
        .map(drop)
        .or_else(|error| require(false, "selector", error))
}

/// Returns the maximum number of the entry's injections.
fn validate_entry(entry: &Entry, run: Option<HumanDuration>, scope: &Scope) -> Result<u128> {
    let fault = &entry.fault;
    if !entry.id.is_empty() {
        validate_name("id", &entry.id)?;
    }
    require(
        entry.duration.is_none() || !fault.has(Effect::Instant),
        "for",
        format!("{} happens at once, and has no duration", fault.name()),
    )?;
    require(
        entry
            .duration
            .is_none_or(|range| !range.min.is_zero() && range.max <= MAX_DURATION),
        "for",
        "must be greater than 0 and at most 24h",
    )?;
    validate_fault(fault, scope).map_err(|e| e.within(&format!("fault.{}", fault.name())))?;
    match (
        &entry.target,
        fault.info().injector == Some(Injector::Server),
    ) {
        (Target::Pods(pods), false) => {
            validate_pods(pods, fault, scope).map_err(|error| error.within("where.pods"))
        }
        (Target::Client(client), true) => {
            validate_client(client, fault, scope).map_err(|error| error.within("where.client"))
        }
        (_, true) => require(
            false,
            "where",
            format!("{} must target a client", fault.name()),
        ),
        (_, false) => require(false, "where", format!("{} must target pods", fault.name())),
    }?;
    validate_when(entry.when, run).map_err(|error| error.within("when"))
}

fn validate_when(when: When, run: Option<HumanDuration>) -> Result<u128> {
    let limit = run.map_or(MAX_DURATION, |run| run.0);
    let first = when
        .first
        .map(|first| first.0)
        .or(when.at.or(when.every).map(|range| range.max));
    require(
        first.is_none_or(|first| first < limit),
        "",
        format!(
            "the first injection must start within the duration ({})",
            HumanDuration(limit)
        ),
    )?;
    let Some(every) = when.every else {
        return require(when.first.is_none(), "first", "requires `every`").map(|()| 1);
    };
    require(
        when.at.is_none(),
        "",
        "only one of `at` and `every` may be set",
    )?;
    require(run.is_some(), "every", "requires a `duration`")?;
    require(every.min >= MIN_INTERVAL, "every", "must be at least 100ms")?;
    Ok(limit.as_millis().div_ceil(every.min.as_millis()))
}

fn validate_delay(field: &str, delay: Duration) -> Result {
    require(
        !delay.is_zero() && delay <= MAX_DELAY,
        field,
        "must be greater than 0 and at most 30s",
    )
}

fn validate_fault(fault: &Fault, scope: &Scope) -> Result {
    if let Some(parameter) = fault.unsupported_parameter(Mode::Experiment) {
        return require(false, parameter, "does not apply to pods");
    }
    if let Some(traffic) = fault.traffic() {
        validate_length("ports", traffic.ports)?;
        let peer = traffic.peer.map(|peer| validate_peer(peer, scope));
        peer.transpose().map_err(|error| error.within("peer"))?;
    }
    match fault {
        Fault::Loss { percent, .. } => require(
            percent.is_whole_and_partial(),
            "percent",
            "must be an integer from 1 to 99; use partition to drop all packets",
        ),
        Fault::Delay { by, jitter, .. } => {
            let by = by.unwrap_or(DEFAULT_POD_DELAY);
            validate_delay("by", by.0.saturating_add(jitter.0))
        }
        Fault::Bandwidth { kbytes, .. } => require(*kbytes > 0, "kbytes", "must be greater than 0"),
        Fault::DnsError { names, .. } => validate_dns_names(names),
        Fault::DnsDelay { by, names } => validate_delay("by", by.0).and(validate_dns_names(names)),
        Fault::CpuPressure { workers } => require(
            (1..=64).contains(workers),
            "workers",
            "must be between 1 and 64",
        ),
        Fault::MemoryPressure { size } => require(
            quantity::parse_units(size).is_some_and(|bytes| bytes >= 1 << 20),
            "size",
            "must be a quantity of at least 1Mi",
        ),
        Fault::VolumeFull { volume } | Fault::VolumeError { volume } => {
            validate_name("volume", volume)
        }
        Fault::NodeDrain {} => require(
            !scope.is_confined(),
            "",
            "a drain affects other namespaces; use a ClusterExperiment",
        ),
        Fault::ApiError { code } => require(
            [409, 429, 500, 503].contains(code),
            "code",
            "must be 409, 429, 500 or 503",
        ),
        Fault::ApiDelay { by } | Fault::WatchLag { by } => validate_delay("by", by.0),
        Fault::WatchExpired { after } => {
            require(after.0 <= MAX_DELAY, "after", "must be at most 30s")
        }
        _ => Ok(()),
    }
}

fn validate_dns_names(names: &[String]) -> Result {
    validate_length("names", names)?;
    names
        .iter()
        .try_for_each(|name| validate_name("names", name))
}

fn validate_peer(peer: &Peer, scope: &Scope) -> Result {
    require(
        peer.selector.is_some() || peer.service.is_some() || !peer.cidrs.is_empty(),
        "",
        "must have a selector, a service or cidrs",
    )?;
    validate_namespace(peer.namespace.as_deref(), scope)?;
    peer.selector
        .as_deref()
        .map(validate_selector)
        .transpose()?;
    peer.service
        .as_deref()
        .map(|name| validate_name("service", name))
        .transpose()?;
    validate_length("cidrs", &peer.cidrs)?;
    let is_valid = peer.cidrs.iter().all(|text| cidr::parse(text).is_ok());
    require(
        is_valid,
        "cidrs",
        "must be address ranges, such as 192.0.2.0/24",
    )
}

fn validate_pods(pods: &PodTarget, fault: &Fault, scope: &Scope) -> Result {
    validate_namespace(pods.namespace.as_deref(), scope)?;
    validate_selector(&pods.selector)?;
    require(
        pods.count != Count::Exactly(0),
        "count",
        "must be greater than 0",
    )?;
    let affects_whole_pod = fault.traffic().is_some()
        || fault.info().injector == Some(Injector::Runner)
        || matches!(fault, Fault::DnsError { .. } | Fault::DnsDelay { .. });
    require(
        pods.container.is_none() || !affects_whole_pod,
        "container",
        format!("{} affects the whole pod", fault.name()),
    )
}

fn validate_client(client: &ClientTarget, fault: &Fault, scope: &Scope) -> Result {
    validate_namespace(client.namespace.as_deref(), scope)?;
    match (&client.serviceaccount, &client.user) {
        (Some(name), None) => validate_name("serviceaccount", name)?,
        (None, Some(user)) => {
            require(
                !scope.is_confined(),
                "user",
                "only a ClusterExperiment may target a user",
            )?;
            require(
                client.namespace.is_none(),
                "namespace",
                "requires `serviceaccount`",
            )?;
            let is_component = user.starts_with("system:") || user.starts_with("kontiki:");
            require(
                !is_component,
                "user",
                "must not be a component of the cluster",
            )?;
            let is_kill = *fault == Fault::ClientKill {};
            require(
                !is_kill,
                "user",
                "client-kill needs the ServiceAccount of a pod",
            )?;
        }
        _ => require(
            false,
            "",
            "exactly one of `serviceaccount` and `user` must be set",
        )?,
    }
    for verb in &client.verbs {
        let reason = format!("{} cannot affect the verb {verb:?}", fault.name());
        require(
            VERBS.contains(&verb.as_str()) && fault.applies_to_verb(verb),
            "verbs",
            reason,
        )?;
    }
    validate_length("verbs", &client.verbs)?;
    validate_length("resources", &client.resources)?;
    for resource in &client.resources {
        resource
            .splitn(2, '/')
            .try_for_each(|part| validate_name("resources", part))?;
    }
    require(client.times != Some(0), "times", "must be greater than 0")
}

fn validate_probe(probe: &Probe, scope: &Scope) -> Result {
    validate_name("name", &probe.name)?;
    validate_namespace(probe.namespace.as_deref(), scope)?;
    let intervals = MIN_INTERVAL..=MAX_DURATION;
    require(
        intervals.contains(&probe.every.0),
        "every",
        "must be between 100ms and 24h",
    )?;
    let timeouts = MIN_INTERVAL..=MAX_PROBE_TIMEOUT;
    require(
        timeouts.contains(&probe.timeout.0),
        "timeout",
        "must be between 100ms and 1m",
    )?;
    require(
        probe.recovery.0 <= MAX_DURATION,
        "recovery",
        "must be at most 24h",
    )?;
    let is_percentage = probe.during.success.is_none_or(|rate| rate <= 100);
    require(is_percentage, "during.success", "must be at most 100")?;
    let has_tolerance = probe.during != Tolerance::default();
    require(
        !probe.is_final || !has_tolerance,
        "during",
        "does not apply to a final probe",
    )?;
    validate_check(&probe.check, scope).map_err(|error| error.within("check"))
}

fn validate_check(check: &Check, scope: &Scope) -> Result {
    match check {
        Check::Http { service, path, .. } => {
            let is_path = path.is_empty() || path.starts_with('/');
            require(is_path, "http.path", "must start with a slash")?;
            validate_name("http.service", service)
        }
        Check::Tcp { service, .. } => validate_name("tcp.service", service),
        Check::Grpc { service, .. } => validate_name("grpc.service", service),
        Check::Prometheus { service, .. } => validate_name("prometheus.service", service),
        Check::Exec {
            selector, command, ..
        } => {
            validate_selector(selector).map_err(|error| error.within("exec"))?;
            require(!command.is_empty(), "exec.command", "must not be empty")
        }
        Check::Command(command) => {
            let reason = "only `kontiki chaos real` runs local commands; use exec";
            require(*scope == Scope::Plan, "command", reason)?;
            require(!command.is_empty(), "command", "must not be empty")
        }
        Check::Condition { resource, name, .. } => {
            validate_name("condition.resource", resource)?;
            require(!name.is_empty(), "condition.name", "must not be empty")
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn error_in(scope: &Scope, spec: Value) -> String {
        parse(spec, scope)
            .err()
            .map(|error| error.to_string())
            .unwrap_or_default()
    }

    fn with_fault(fault: Value, target: Value) -> Value {
        json!({"schedule": [{"fault": fault, "where": target}]})
    }

    fn with_probe(probe: Value) -> Value {
        json!({"schedule": [{"fault": "pause", "where": {"pods": {}}}], "probes": [probe]})
    }

    #[test]
    fn experiment_cannot_name_anything_outside_its_namespace() {
        let tcp = json!({"tcp": {"service": "db", "port": 1}});
        let peer = json!({"peer": {"service": "db", "namespace": "other"}});
        let account = json!({"client": {"serviceaccount": "a", "namespace": "other"}});
        for spec in [
            with_fault(json!("pause"), json!({"pods": {"namespace": "other"}})),
            with_fault(json!({"loss": peer}), json!({"pods": {}})),
            with_fault(json!("node-drain"), json!({"pods": {}})),
            with_fault(json!("api-error"), account),
            with_fault(json!("api-error"), json!({"client": {"user": "jane"}})),
            with_probe(json!({"name": "p", "namespace": "other", "check": tcp})),
        ] {
            let error = error_in(&Scope::Namespace("own".into()), spec.clone());
            assert!(error.contains("ClusterExperiment"), "{spec}: {error}");
            assert_eq!(error_in(&Scope::Cluster, spec), "");
        }
    }

    #[test]
    fn errors_name_the_field() {
        let pods = || json!({"pods": {}});
        let client = |client: Value| json!({ "client": client });
        let repeated = json!([{"fault": "pod-delete", "where": pods(), "when": {"every": "1s"}}]);
        for (spec, expected) in [
            (json!({}), "schedule: must have at least one fault"),
            (
                with_fault(json!("pod-kill"), pods()),
                "schedule[0].fault: \"pod-kill\" is not a fault on pods or clients",
            ),
            (
                with_fault(json!("crash"), pods()),
                "schedule[0].fault: \"crash\" is not a fault on pods or clients",
            ),
            (
                with_fault(json!({"partition": {"shape": "bridge"}}), pods()),
                "schedule[0].fault.partition.shape: does not apply to pods",
            ),
            (
                with_fault(json!({"loss": {"percent": 0.5}}), pods()),
                "loss.percent: must be an integer",
            ),
            (
                with_fault(json!("watch-cut"), pods()),
                "schedule[0].where: watch-cut must target",
            ),
            (
                with_fault(json!({"loss": {"percent": 100}}), pods()),
                "loss.percent: must",
            ),
            (
                with_fault(json!("pause"), json!({"pods": {"count": "x"}})),
                "a number or `all`",
            ),
            (
                with_fault(json!("pause"), json!({"pods": {"selector": "a in"}})),
                ".selector: ",
            ),
            (
                with_fault(json!("api-error"), client(json!({"user": "system:node:a"}))),
                "component",
            ),
            (
                with_fault(json!("api-error"), client(json!({"serviceaccount": "a:b"}))),
                "letters",
            ),
            (
                with_fault(
                    json!("lost-response"),
                    client(json!({"user": "a", "verbs": ["get"]})),
                ),
                "where.client.verbs: lost-response cannot affect",
            ),
            (
                json!({"schedule": repeated}),
                "when.every: requires a `duration`",
            ),
            (
                json!({"schedule": repeated, "duration": "1h"}),
                "3600 injections",
            ),
            (
                with_probe(json!({"name": "p", "check": {"command": ["true"]}})),
                "use exec",
            ),
            (
                with_probe(json!({"name": "p", "during": {"success": 0.99}})),
                "expected a percentage as an integer, such as 99",
            ),
        ] {
            let error = error_in(&Scope::Cluster, spec);
            assert!(error.contains(expected), "{error:?} lacks {expected:?}");
        }
    }
}
