//! Measures every second what node and pods use, and tells the session when that has changed much.
//!
//! The window over which CPU is averaged is kept here and not by the leader, so a new leader needs one sample and no history.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use kontiki_base::env::{Mono, Task};
use kontiki_proto::node::{ContainerSample, PodSample, Sample};
use tokio::sync::watch;

use super::board::Board;
use super::machine::Used;
use super::shared::Shared;
use super::usage::{self, Row};
use crate::work::Workshop;

const EVERY: Duration = Duration::from_secs(1);
/// CPU is the mean over so long, and a sample goes out at least so often.
const WINDOW: Duration = Duration::from_secs(5);
/// A slow runtime rests so many times as long as it took to answer.
const REST: u32 = 10;
/// Smaller changes are no news: 5 millicores, 4 MiB.
const NOISE: (u64, u64) = (5_000_000, 4 << 20);

/// Starts measuring, as one more of `tasks`.
pub(crate) fn start(shop: &Arc<Workshop>, board: &Arc<Board>, tasks: &mut Vec<Task>) -> watch::Receiver<Sample> {
    let (out, samples) = watch::channel(Sample::default());
    tasks.push(shop.env.spawn("node sampler", Box::pin(run(Shared::new(Arc::clone(shop), Arc::clone(board)), out))));
    samples
}

async fn run(shared: Shared, out: watch::Sender<Sample>) {
    let env = &shared.shop.env;
    let (mut window, mut told) = (Window::default(), env.now_mono());
    loop {
        let began = env.now_mono();
        let found = usage::look(&shared).await;
        let now = env.now_mono();
        if let Some(sample) = found.ok().and_then(|(rows, node)| window.take(now, &rows, node)) {
            let news = now.since(told) >= WINDOW || differs(&out.borrow(), &sample);
            if news {
                told = now;
                out.send_replace(Sample { at_ms: env.now_wall().0, ..sample });
            }
        }
        env.sleep((now.since(began) * REST).clamp(EVERY, WINDOW)).await;
    }
}

/// CPU time so far: of the node, and of each container by id.
struct Counters {
    at: Mono,
    node: u64,
    containers: BTreeMap<String, u64>,
}

/// The counters of the last [`WINDOW`], and the ones before those.
#[derive(Default)]
struct Window(VecDeque<Counters>);

impl Window {
    /// Takes a measurement in. A pod is told of when a container of it has run for a whole window: the rate of its first second, beside
    /// the longer means of the pods that it relieves, would count the same load twice.
    fn take(&mut self, at: Mono, rows: &[Row], node: Used) -> Option<Sample> {
        self.0.push_back(Counters { at, node: node.cpu_ns, containers: rows.iter().map(|row| (row.id.clone(), row.cpu_ns)).collect() });
        while self.0.get(1).is_some_and(|next| at.since(next.at) >= WINDOW) {
            self.0.pop_front();
        }
        let first = self.0.front().filter(|first| first.at < at)?;
        let span = at.since(first.at);
        let rate = |now: u64, then| u64::try_from(u128::from(now.saturating_sub(then)) * 1_000_000_000 / span.as_nanos()).unwrap_or(0);
        let container = |row: &Row| ContainerSample {
            name: row.container.clone(),
            cpu_nano_cores: rate(row.cpu_ns, self.0.iter().find_map(|then| then.containers.get(&row.id)).copied().unwrap_or(0)),
            memory_bytes: row.working_set_bytes,
        };
        let pods = rows.chunk_by(|a, b| a.uid == b.uid).filter(|pod| pod.iter().any(|row| first.containers.contains_key(&row.id)));
        let pods = pods.map(|pod| PodSample {
            namespace: pod[0].namespace.clone(),
            uid: pod[0].uid.clone(),
            containers: pod.iter().map(container).collect(),
        });
        Some(Sample {
            window_ms: u32::try_from(span.as_millis()).unwrap_or(u32::MAX),
            cpu_nano_cores: rate(node.cpu_ns, first.node),
            memory_bytes: node.working_set_bytes,
            pods: pods.collect(),
            ..Sample::default()
        })
    }
}

/// Whether there are other pods, or a container uses a twentieth more or less.
fn differs(old: &Sample, new: &Sample) -> bool {
    let far = |old: u64, new: u64, noise: u64| old.abs_diff(new) > noise.max(old / 20);
    let container = |(a, b): (&ContainerSample, &ContainerSample)| {
        far(a.cpu_nano_cores, b.cpu_nano_cores, NOISE.0) || far(a.memory_bytes, b.memory_bytes, NOISE.1)
    };
    let pod = |(a, b): (&PodSample, &PodSample)| a.uid != b.uid || a.containers.iter().zip(&b.containers).any(container);
    old.window_ms == 0 || old.pods.len() != new.pods.len() || old.pods.iter().zip(&new.pods).any(pod)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Pod `a` uses 100 millicores, and 600 from second 10 on; `b` starts at second 12.
    fn samples() -> Vec<Sample> {
        let mut window = Window::default();
        let row = |name: &str, ms: u64| {
            let mut row = Row::default();
            (row.id, row.uid, row.cpu_ns) = (name.into(), name.into(), ms * 1_000_000);
            row
        };
        let at = |second: u64| {
            let mut rows = vec![row("a", second * 100 + second.saturating_sub(10) * 500)];
            rows.extend(second.checked_sub(12).map(|ran| row("b", ran * 50)));
            window.take(Mono(Duration::from_secs(second)), &rows, Used::default()).unwrap_or_default()
        };
        (0..20).map(at).collect()
    }

    #[test]
    fn cpu_is_the_mean_of_a_whole_window() {
        let samples = samples();
        let millis = |at: usize| samples[at].pods.iter().map(|pod| pod.containers[0].cpu_nano_cores / 1_000_000).collect::<Vec<_>>();
        assert_eq!([10, 11, 16, 17].map(millis), [vec![100], vec![200], vec![600], vec![600, 50]]);
    }

    #[test]
    fn only_a_change_is_news() {
        let samples = samples();
        let news: Vec<usize> = (1..20).filter(|at| differs(&samples[at - 1], &samples[*at])).collect();
        assert_eq!(news, [1, 11, 12, 13, 14, 15, 17]);
    }
}
