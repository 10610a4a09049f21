//! What the containers of the node use, joined with what is known of them.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::{Arc, PoisonError};

use k8s_openapi::api::core::v1::Pod;

use super::machine::{Groups, Used};
use super::shared::Shared;
use crate::blocking;
use crate::lifecycle::seen::SeenState;
use crate::runtime::{RuntimeError, label, wire};

/// Usage of one container.
#[derive(Clone, Debug, Default)]
pub(super) struct Row {
    pub(super) id: String,
    pub(super) container: String,
    /// How often it was started again.
    attempt: u32,
    pub(super) pod: String,
    pub(super) namespace: String,
    pub(super) uid: String,
    pub(super) image: String,
    /// Milliseconds since the epoch; 0 if it is not known.
    pub(super) started_ms: i64,
    /// When this was measured; nanoseconds since the epoch.
    pub(super) at_ns: i64,
    /// CPU time since its start.
    pub(super) cpu_ns: u64,
    /// CPU time per second, at present.
    pub(super) nano_cores: u64,
    pub(super) memory_bytes: u64,
    pub(super) working_set_bytes: u64,
    pub(super) rss_bytes: u64,
    pub(super) swap_bytes: u64,
    pub(super) page_faults: u64,
    pub(super) major_page_faults: u64,
    /// The pod, if the node still knows it.
    pub(super) object: Option<Arc<Pod>>,
}

impl Row {
    fn of(stats: &wire::ContainerStats) -> Option<Self> {
        let attributes = stats.attributes.as_ref()?;
        let word = |key: &str| attributes.labels.get(key).cloned().unwrap_or_default();
        let value = |v: Option<&wire::UInt64Value>| v.map_or(0, |v| v.value);
        let (cpu, memory) = (stats.cpu.unwrap_or_default(), stats.memory.unwrap_or_default());
        Some(Self {
            id: attributes.id.clone(),
            container: word(label::CONTAINER_NAME),
            attempt: attributes.metadata.as_ref().map_or(0, |m| m.attempt),
            pod: word(label::POD_NAME),
            namespace: word(label::POD_NAMESPACE),
            uid: word(label::POD_UID),
            at_ns: cpu.timestamp,
            cpu_ns: value(cpu.usage_core_nano_seconds.as_ref()),
            nano_cores: value(cpu.usage_nano_cores.as_ref()),
            memory_bytes: value(memory.usage_bytes.as_ref()),
            working_set_bytes: value(memory.working_set_bytes.as_ref()),
            rss_bytes: value(memory.rss_bytes.as_ref()),
            swap_bytes: value(stats.swap.as_ref().and_then(|s| s.swap_usage_bytes.as_ref())),
            page_faults: value(memory.page_faults.as_ref()),
            major_page_faults: value(memory.major_page_faults.as_ref()),
            ..Self::default()
        })
    }
}

/// Remembers what containers had used, so that rates can be told, and the sum does not fall when one of them ends.
#[derive(Debug, Default)]
pub(super) struct Meter {
    /// Time and CPU time of every container at the last look.
    last: BTreeMap<String, (i64, u64)>,
    /// CPU time of those that have ended.
    ended_ns: u64,
}

impl Meter {
    /// Takes a look: fills in rates that the runtime does not tell. Gives the CPU time of all containers, those that have ended included.
    fn take(&mut self, rows: &mut [Row]) -> u64 {
        let mut before = std::mem::take(&mut self.last);
        for row in rows.iter_mut() {
            let (at, used) = before.remove(&row.id).unwrap_or((row.at_ns, row.cpu_ns));
            let (passed, spent) = (u64::try_from(row.at_ns - at).unwrap_or(0), row.cpu_ns.saturating_sub(used));
            if row.nano_cores == 0 && passed > 0 {
                let rate = u128::from(spent) * 1_000_000_000 / u128::from(passed);
                row.nano_cores = u64::try_from(rate).unwrap_or(u64::MAX);
            }
            self.last.insert(row.id.clone(), (row.at_ns, row.cpu_ns));
        }
        self.ended_ns += before.values().map(|(_, used)| used).sum::<u64>();
        self.ended_ns + rows.iter().map(|row| row.cpu_ns).sum::<u64>()
    }
}

/// Usage of the node's containers, and of the node as a whole.
///
/// # Errors
/// If the runtime does not answer.
pub(super) async fn look(shared: &Shared) -> Result<(Vec<Row>, Used), RuntimeError> {
    let stats = shared.shop.runtime.list_stats().await?;
    let mut rows = living(stats.iter().filter_map(Row::of).collect());
    for row in &mut rows {
        let Some((pod, seen)) = shared.board.of(&row.uid) else { continue };
        if let Some(container) = seen.containers.iter().find(|c| c.id == row.id) {
            row.image = container.image.clone();
            row.started_ms = if let SeenState::Running { started_ms } = container.state { started_ms } else { container.created_ms };
        }
        row.object = Some(pod);
    }
    // Plain values: a panic elsewhere cannot have left them half-changed.
    let cpu_ns = shared.meter.lock().unwrap_or_else(PoisonError::into_inner).take(&mut rows);
    let sum = |of: fn(&Row) -> u64| rows.iter().map(of).sum();
    let all = Used {
        cpu_ns,
        memory_bytes: sum(|r| r.memory_bytes),
        working_set_bytes: sum(|r| r.working_set_bytes),
        rss_bytes: sum(|r| r.rss_bytes),
    };
    Ok((rows, node(shared).await.unwrap_or(all)))
}

/// One row for each container of each pod, in their order: runtimes also list what has ended, which uses nothing, and two rows of one name
/// would be refused by Prometheus.
fn living(mut rows: Vec<Row>) -> Vec<Row> {
    rows.retain(|row| row.at_ns > 0);
    rows.sort_by(|a, b| {
        (&a.namespace, &a.pod, &a.uid, &a.container, b.attempt).cmp(&(&b.namespace, &b.pod, &b.uid, &b.container, a.attempt))
    });
    rows.dedup_by(|later, first| (&later.namespace, &later.pod, &later.container) == (&first.namespace, &first.pod, &first.container));
    rows
}

/// Usage of the node with all that runs beside its pods. A simulated one has nothing but these.
async fn node(shared: &Shared) -> Option<Used> {
    if shared.shop.runtime.simulated() {
        return None;
    }
    // Several nodes on one machine have a group each, in which that of their pods stands.
    let pods = Path::new(&shared.shop.node.cgroup_parent);
    blocking::with_path(pods.parent().unwrap_or(Path::new("/")), |group| Groups::mounted().used(group)).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_that_was_started_again_has_one_row() {
        let row = |container: &str, attempt: u32, at_ns: i64| Row { container: container.into(), attempt, at_ns, ..Row::default() };
        let rows = living(vec![row("b", 0, 1), row("a", 0, 1), row("a", 2, 1), row("a", 3, 0), row("a", 1, 1)]);
        assert_eq!(rows.iter().map(|r| (r.container.as_str(), r.attempt)).collect::<Vec<_>>(), [("a", 2), ("b", 0)]);
    }

    #[test]
    fn cpu_time_never_falls_and_rates_are_filled_in() {
        let row = |id: &str, at_s: i64, cpu_ns: u64| Row { id: id.into(), at_ns: at_s * 1_000_000_000, cpu_ns, ..Row::default() };
        let mut meter = Meter::default();
        assert_eq!(meter.take(&mut [row("a", 1, 100), row("b", 1, 50)]), 150);
        let mut rows = [row("b", 3, 1_050), row("c", 3, 1)];
        assert_eq!(meter.take(&mut rows), 1_151, "a has ended, and what it used stays");
        assert_eq!((rows[0].nano_cores, rows[1].nano_cores), (500, 0));
        assert_eq!(meter.take(&mut []), 1_151);
    }
}
