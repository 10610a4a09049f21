//! Scheduling and result thresholds of startup, liveness and readiness probes, as in the kubelet's
//! prober worker.

use k8s_openapi::api::core::v1::{Container, Probe};

/// How often, and after what delay, a new container's readiness probe is repeated early. The
/// kubelet probes on each of the syncs that follow a start.
const EARLY_READINESS_RETRIES: u8 = 2;
const EARLY_READINESS_DELAY_MS: i64 = 1_000;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProbeKind {
    /// Disables the other two probes until it has succeeded once.
    Startup,
    /// A failure restarts the container.
    Liveness,
    /// Determines whether the pod receives traffic.
    Readiness,
}

impl ProbeKind {
    pub const ALL: [ProbeKind; 3] = [Self::Startup, Self::Liveness, Self::Readiness];

    /// Returns the container's probe of this kind.
    pub fn of(self, container: &Container) -> Option<&Probe> {
        match self {
            Self::Startup => container.startup_probe.as_ref(),
            Self::Liveness => container.liveness_probe.as_ref(),
            Self::Readiness => container.readiness_probe.as_ref(),
        }
    }

    /// Returns the name used in events.
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Startup => "Startup",
            Self::Liveness => "Liveness",
            Self::Readiness => "Readiness",
        }
    }
}

/// A probe's settings, with defaults applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProbeTiming {
    /// Delay between the container's start and the first probe.
    pub initial_delay_ms: i64,
    pub period_ms: i64,
    pub timeout_ms: i64,
    /// Consecutive successes after which the probe counts as successful.
    pub success_threshold: i32,
    /// Consecutive failures after which the probe counts as failed.
    pub failure_threshold: i32,
}

impl ProbeTiming {
    pub fn of(probe: &Probe) -> Self {
        let to_ms = |seconds: Option<i32>, default: i32| {
            i64::from(seconds.filter(|s| *s > 0).unwrap_or(default)) * 1_000
        };
        Self {
            initial_delay_ms: i64::from(probe.initial_delay_seconds.unwrap_or(0).max(0)) * 1_000,
            period_ms: to_ms(probe.period_seconds, 10),
            timeout_ms: to_ms(probe.timeout_seconds, 1),
            success_threshold: probe.success_threshold.filter(|n| *n > 0).unwrap_or(1),
            failure_threshold: probe.failure_threshold.filter(|n| *n > 0).unwrap_or(3),
        }
    }
}

/// The state of one probe of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ProbeState {
    /// The result after applying the thresholds. `None` until a threshold is first reached.
    pub result: Option<bool>,
    /// The outcome of the latest run, and how many consecutive runs had that outcome.
    pub streak: Option<(bool, i32)>,
    /// When the next run is due. 0 means as soon as the initial delay allows.
    pub due_ms: i64,
    pub in_flight: bool,
    /// The output of the latest failed run.
    pub last_failure: String,
    /// Whether the latest run began within one period of the start of the container.
    pub is_first_period: bool,
    early_retries: u8,
}

impl ProbeState {
    /// Records that a run starts. The period counts from here, so a slow probe does not stretch it.
    pub fn begin(&mut self, timing: &ProbeTiming, now_ms: i64) {
        self.in_flight = true;
        self.due_ms = now_ms.saturating_add(timing.period_ms);
    }

    /// Records that the probe could not be run. This says nothing about the container, and counts
    /// as neither success nor failure.
    pub fn discard(&mut self) {
        self.in_flight = false;
    }

    /// Records a failed run.
    ///
    /// The first run comes at once, before most servers listen. The kubelet's comes up to a period
    /// later, so such a failure must neither kill the container nor delay its readiness.
    pub fn record_failure(&mut self, kind: ProbeKind, timing: &ProbeTiming, output: String) {
        if self.is_first_period && kind != ProbeKind::Readiness {
            return self.discard();
        }
        if self.is_first_period && self.early_retries < EARLY_READINESS_RETRIES {
            self.early_retries += 1;
            self.due_ms -= timing.period_ms - EARLY_READINESS_DELAY_MS;
        }
        self.record(timing, false, output);
    }

    /// Records the outcome of a run. Returns whether the probe's result changed.
    pub fn record(&mut self, timing: &ProbeTiming, success: bool, output: String) -> bool {
        self.in_flight = false;
        let count = match self.streak {
            Some((previous, count)) if previous == success => count.saturating_add(1),
            _ => 1,
        };
        self.streak = Some((success, count));
        if !success {
            self.last_failure = output;
        }
        let threshold_reached = count
            >= if success {
                timing.success_threshold
            } else {
                timing.failure_threshold
            };
        let previous_result = self.result;
        if threshold_reached {
            self.result = Some(success);
        }
        self.result != previous_result
    }
}

/// The state of all three probes of one container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerProbes {
    startup: ProbeState,
    liveness: ProbeState,
    readiness: ProbeState,
}

impl ContainerProbes {
    /// Restores the results that an earlier agent reported. They stay in effect until new probe
    /// runs change them.
    pub fn from_status(started: bool, ready: bool) -> Self {
        let restored = |succeeded: bool| ProbeState {
            result: succeeded.then_some(true),
            ..ProbeState::default()
        };
        Self {
            startup: restored(started),
            liveness: ProbeState::default(),
            readiness: restored(ready),
        }
    }

    pub fn state(&self, kind: ProbeKind) -> &ProbeState {
        match kind {
            ProbeKind::Startup => &self.startup,
            ProbeKind::Liveness => &self.liveness,
            ProbeKind::Readiness => &self.readiness,
        }
    }

    pub fn state_mut(&mut self, kind: ProbeKind) -> &mut ProbeState {
        match kind {
            ProbeKind::Startup => &mut self.startup,
            ProbeKind::Liveness => &mut self.liveness,
            ProbeKind::Readiness => &mut self.readiness,
        }
    }
}

/// Returns whether a running container has passed its startup probe, or has none.
pub fn is_started(container: &Container, probes: Option<&ContainerProbes>) -> bool {
    container.startup_probe.is_none() || probes.and_then(|m| m.startup.result) == Some(true)
}

/// Returns whether a running container has started and has passed its readiness probe, if it has
/// one.
pub fn is_ready(container: &Container, probes: Option<&ContainerProbes>) -> bool {
    let readiness = container.readiness_probe.is_none()
        || probes.and_then(|m| m.readiness.result) == Some(true);
    is_started(container, probes) && readiness
}

/// Returns the failed startup or liveness probe for which the container must be killed, and its
/// output.
pub fn fatal_failure(
    container: &Container,
    probes: Option<&ContainerProbes>,
) -> Option<(ProbeKind, String)> {
    let probes = probes?;
    let has_failed =
        |kind: ProbeKind| kind.of(container).is_some() && probes.state(kind).result == Some(false);
    let kind = [ProbeKind::Startup, ProbeKind::Liveness]
        .into_iter()
        .find(|kind| has_failed(*kind))?;
    Some((kind, probes.state(kind).last_failure.clone()))
}

/// Returns the probes that are due, and the time at which the next one is due. The container has
/// been running since `started_ms`.
pub fn due_kinds(
    container: &Container,
    probes: Option<&ContainerProbes>,
    started_ms: i64,
    now_ms: i64,
) -> (Vec<ProbeKind>, Option<i64>) {
    let mut due_now: Vec<ProbeKind> = Vec::new();
    let mut next_due_ms: Option<i64> = None;
    let started = is_started(container, probes);
    for kind in ProbeKind::ALL {
        let Some(probe) = kind.of(container) else {
            continue;
        };
        let state = probes.map(|m| m.state(kind));
        // A failed startup or liveness probe is final: the container is being killed.
        let has_failed =
            kind != ProbeKind::Readiness && state.is_some_and(|r| r.result == Some(false));
        let is_enabled = !has_failed
            && if kind == ProbeKind::Startup {
                !started
            } else {
                started
            };
        if !is_enabled || state.is_some_and(|r| r.in_flight) {
            continue;
        }
        let due_ms = (started_ms + ProbeTiming::of(probe).initial_delay_ms)
            .max(state.map_or(0, |r| r.due_ms));
        if due_ms <= now_ms {
            due_now.push(kind);
        } else {
            next_due_ms = Some(next_due_ms.map_or(due_ms, |n| n.min(due_ms)));
        }
    }
    (due_now, next_due_ms)
}
