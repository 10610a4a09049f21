//! The node's metrics for Prometheus, under the paths, names and labels of the kubelet: dashboards and alerts look for these.

use std::path::Path;

use http::{HeaderMap, Response, StatusCode, header};
use kontiki_base::metrics::Format;
use kontiki_proto::csi::VolumeUsage;
use kontiki_proto::csi::volume_usage::Unit;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::machine::{Groups, Throttling};
use super::shared::{Body, Shared, plain, typed};
use super::usage::{self, Row};
use crate::cgroup::{self, CgroupDriver};
use crate::lifecycle::{container, resources};
use crate::{blocking, volumes};

/// A page of metrics as OpenMetrics, or the message of a 500 response.
type Encoded = Result<String, String>;

type Labels = Vec<(&'static str, String)>;

/// All rows of one name.
#[derive(Debug)]
struct Series {
    /// Without the `_total` that counters get.
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    rows: Vec<(Labels, f64)>,
}

fn counter(name: &'static str, help: &'static str, rows: impl IntoIterator<Item = (Labels, f64)>) -> Series {
    Series { name, help, kind: MetricType::Counter, rows: rows.into_iter().collect() }
}

fn gauge(name: &'static str, help: &'static str, rows: impl IntoIterator<Item = (Labels, f64)>) -> Series {
    Series { name, help, kind: MetricType::Gauge, rows: rows.into_iter().collect() }
}

#[derive(Debug)]
struct Page(Vec<Series>);

impl Collector for Page {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), std::fmt::Error> {
        for series in self.0.iter().filter(|series| !series.rows.is_empty()) {
            let mut metric = encoder.encode_descriptor(series.name, series.help, None, series.kind)?;
            for (labels, value) in &series.rows {
                // Without labels there are no braces either.
                if labels.is_empty() {
                    put(&mut metric, series.kind, *value)?;
                } else {
                    put(&mut metric.encode_family(labels)?, series.kind, *value)?;
                }
            }
        }
        Ok(())
    }
}

fn put(row: &mut MetricEncoder<'_>, kind: MetricType, value: f64) -> std::fmt::Result {
    match kind {
        MetricType::Counter => row.encode_counter::<NoLabelSet, _, u64>(&value, None),
        _ => row.encode_gauge(&value),
    }
}

fn page(series: Vec<Series>) -> Encoded {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Page(series)));
    let mut text = String::new();
    encode(&mut text, &registry).map(|()| text).map_err(|e| format!("cannot encode the metrics: {e}"))
}

/// Answers with a page in the format that the request's headers ask for.
pub(super) fn respond(headers: &HeaderMap, page: Encoded) -> Response<Body> {
    let format = Format::negotiate(headers.get(header::ACCEPT));
    match page {
        Ok(text) => typed(format.content_type(), format.render(text)),
        Err(message) => plain(StatusCode::INTERNAL_SERVER_ERROR, message),
    }
}

#[allow(clippy::cast_precision_loss, reason = "Prometheus has no other numbers")]
fn float(number: u64) -> f64 {
    number as f64
}

fn seconds(nanos: u64) -> f64 {
    float(nanos) / 1e9
}

fn short(row: &Row) -> Labels {
    vec![("container", row.container.clone()), ("namespace", row.namespace.clone()), ("pod", row.pod.clone())]
}

/// The series of containers that two pages have in common.
fn containers(rows: &[Row], labels: fn(&Row) -> Labels) -> Vec<Series> {
    let started = rows.iter().filter(|row| row.started_ms > 0);
    vec![
        counter("container_cpu_usage_seconds", "CPU time used by the container", rows.iter().map(|r| (labels(r), seconds(r.cpu_ns)))),
        gauge(
            "container_memory_working_set_bytes",
            "Memory that the container needs now",
            rows.iter().map(|r| (labels(r), float(r.working_set_bytes))),
        ),
        gauge(
            "container_start_time_seconds",
            "When the container was started, since the epoch",
            started.map(|r| (labels(r), float(u64::try_from(r.started_ms).unwrap_or(0)) / 1e3)),
        ),
    ]
}

/// `/metrics`: of the agent itself. The usage of containers has always been here as well.
pub(super) async fn own(shared: &Shared) -> Encoded {
    // Without its runtime the agent still has something to say.
    let rows = usage::look(shared).await.inspect_err(|error| tracing::warn!(%error, "cannot read container stats; /metrics omits them"));
    let rows = rows.ok().map(|(rows, _)| rows);
    let mut series = containers(rows.as_deref().unwrap_or_default(), short);
    let running = rows.map(|rows| (vec![("container_state", "running".to_owned())], float(rows.len() as u64)));
    let terminated = shared.board.terminations().into_iter().map(|((kind, code, reason), count)| {
        (vec![("container_type", kind.to_owned()), ("exit_code", code.to_string()), ("reason", reason)], float(count))
    });
    let pods = u64::try_from(shared.board.len()).unwrap_or(u64::MAX);
    series.extend([
        gauge("kubelet_node_name", "The node's name", [(vec![("node", shared.shop.node.node_name.clone())], 1.0)]),
        gauge("kubelet_running_pods", "Pods on the node", [(Labels::new(), float(pods))]),
        gauge("kubelet_running_containers", "Containers on the node", running),
        counter("kubelet_terminated_containers", "Cumulative number of container terminations", terminated),
    ]);
    series.extend(claims(shared).await);
    if let Some(names) = &shared.shop.names {
        let outcomes = names.outcomes().map(|(outcome, count)| (vec![("outcome", outcome.to_owned())], float(count)));
        let elsewhere = names.elsewhere().map(|(source, count)| (vec![("source", source.to_owned())], float(count)));
        series.extend([
            counter("kontiki_dns_questions", "Questions for names by what came of them", outcomes),
            counter("kontiki_dns_elsewhere", "Questions for names outside the cluster by who knew the answer", elsewhere),
        ]);
    }
    page(series)
}

/// How full the volumes behind claims are.
async fn claims(shared: &Shared) -> Vec<Series> {
    let pods = shared.board.all();
    let claims = volumes::fullness(pods.iter().map(AsRef::as_ref), &shared.shop.data_dir, shared.shop.env.as_ref()).await;
    let of = |unit: Unit, value: fn(&VolumeUsage) -> i64| {
        claims.iter().filter_map(move |(claim, usage)| {
            let amount = u64::try_from(value(usage.iter().find(|usage| usage.unit() == unit)?)).ok()?;
            Some((vec![("namespace", claim.namespace.clone()), ("persistentvolumeclaim", claim.name.clone())], float(amount)))
        })
    };
    vec![
        gauge("kubelet_volume_stats_capacity_bytes", "Size of the volume", of(Unit::Bytes, |u| u.total)),
        gauge("kubelet_volume_stats_used_bytes", "Bytes of the volume that are used", of(Unit::Bytes, |u| u.used)),
        gauge("kubelet_volume_stats_available_bytes", "Bytes of the volume that are left", of(Unit::Bytes, |u| u.available)),
        gauge("kubelet_volume_stats_inodes", "Inodes of the volume", of(Unit::Inodes, |u| u.total)),
        gauge("kubelet_volume_stats_inodes_used", "Inodes of the volume that are used", of(Unit::Inodes, |u| u.used)),
        gauge("kubelet_volume_stats_inodes_free", "Inodes of the volume that are left", of(Unit::Inodes, |u| u.available)),
    ]
}

/// `/metrics/resource`: what `kubectl top` and the autoscaler's metrics server read.
pub(super) async fn resource(shared: &Shared) -> Encoded {
    let looked = usage::look(shared).await;
    let failed = if looked.is_err() { 1.0 } else { 0.0 };
    let mut series = Vec::new();
    if let Ok((rows, node)) = looked {
        series = containers(&rows, short);
        series.extend([
            gauge("container_swap_usage_bytes", "Swap used by the container", rows.iter().map(|r| (short(r), float(r.swap_bytes)))),
            counter("node_cpu_usage_seconds", "CPU time used by the node", [(Labels::new(), seconds(node.cpu_ns))]),
            gauge("node_memory_working_set_bytes", "Memory that the node needs now", [(Labels::new(), float(node.working_set_bytes))]),
        ]);
        series.extend(from_cgroups(shared, rows, pods).await);
    }
    series.push(gauge("resource_scrape_error", "1 if the usage could not be taken, else 0", [(Labels::new(), failed)]));
    page(series)
}

/// Reads series from the cgroup file system, on a thread that may block. A simulated node has none.
async fn from_cgroups(shared: &Shared, rows: Vec<Row>, read: fn(&str, CgroupDriver, &[Row]) -> Vec<Series>) -> Vec<Series> {
    if shared.shop.runtime.simulated() {
        return Vec::new();
    }
    let parent = shared.shop.node.cgroup_parent.clone();
    match shared.shop.cgroup_driver().await {
        Ok(driver) => blocking::run(move || read(&parent, driver, &rows)).await,
        Err(error) => {
            tracing::warn!(%error, "cannot determine the cgroup driver; metrics from cgroups are omitted");
            Vec::new()
        }
    }
}

/// Usage of whole pods, as the kernel counts it.
fn pods(parent: &str, driver: CgroupDriver, rows: &[Row]) -> Vec<Series> {
    let groups = Groups::mounted();
    let mut seen: Vec<&str> = Vec::new();
    let (mut cpu, mut memory) = (Vec::new(), Vec::new());
    for row in rows {
        let Some(group) = group(parent, driver, row).filter(|_| !seen.contains(&row.uid.as_str())) else { continue };
        seen.push(&row.uid);
        if let Some(used) = groups.used(Path::new(&group)) {
            let labels = vec![("namespace", row.namespace.clone()), ("pod", row.pod.clone())];
            cpu.push((labels.clone(), seconds(used.cpu_ns)));
            memory.push((labels, float(used.working_set_bytes)));
        }
    }
    vec![
        counter("pod_cpu_usage_seconds", "CPU time used by the pod", cpu),
        gauge("pod_memory_working_set_bytes", "Memory that the pod needs now", memory),
    ]
}

/// The control group of a container's pod.
fn group(parent: &str, driver: CgroupDriver, row: &Row) -> Option<String> {
    Some(cgroup::pod_group(parent, driver, row.object.as_deref()?))
}

fn long(row: &Row) -> Labels {
    let mut labels = short(row);
    labels.extend([("id", format!("/{}", row.id)), ("image", row.image.clone()), ("name", row.id.clone())]);
    labels
}

/// `/metrics/cadvisor`: usage, limits, throttling and traffic, with the labels that dashboards choose by.
pub(super) async fn cadvisor(shared: &Shared) -> Encoded {
    let (rows, _) = usage::look(shared).await.map_err(|e| format!("cannot read container stats from the runtime: {e}"))?;
    let of = |value: fn(&Row) -> u64| rows.iter().map(move |row| (long(row), float(value(row))));
    let mut series = containers(&rows, long);
    series.extend([
        gauge(
            "container_last_seen",
            "When the container was last seen, since the epoch",
            of(|r| u64::try_from(r.at_ns / 1_000_000_000).unwrap_or(0)),
        ),
        gauge("container_memory_usage_bytes", "Memory that the container uses, with all that is cached for it", of(|r| r.memory_bytes)),
        gauge("container_memory_rss", "Memory of the container that no file stands behind", of(|r| r.rss_bytes)),
        gauge("container_memory_swap", "Swap used by the container", of(|r| r.swap_bytes)),
    ]);
    series.extend(limits(&rows));
    series.extend(from_cgroups(shared, rows, kernel).await);
    page(series)
}

/// What the containers were given.
fn limits(rows: &[Row]) -> Vec<Series> {
    let of = |value: fn(&k8s_openapi::api::core::v1::Container) -> i64| {
        let rows = rows.iter().filter_map(move |row| {
            let limit = u64::try_from(value(container(row.object.as_deref()?, &row.container)?)).ok()?;
            Some((long(row), float(limit)))
        });
        rows.collect::<Vec<_>>()
    };
    let set = |rows: Vec<(Labels, f64)>| rows.into_iter().filter(|(_, value)| *value > 0.0);
    vec![
        gauge("container_spec_memory_limit_bytes", "Memory limit of the container; 0: none", of(|c| resources::limit(c, "memory"))),
        gauge("container_spec_cpu_shares", "CPU share of the container", of(|c| resources::cpu_shares(resources::request(c, "cpu")))),
        gauge("container_spec_cpu_period", "Length of a CPU period, microseconds", of(|_| resources::CPU_PERIOD)),
        gauge(
            "container_spec_cpu_quota",
            "CPU time of the container in each period, microseconds",
            set(of(|c| resources::cpu_quota(resources::limit(c, "cpu")))),
        ),
    ]
}

/// What only the kernel tells: throttling of containers, traffic of pods.
fn kernel(parent: &str, driver: CgroupDriver, rows: &[Row]) -> Vec<Series> {
    let groups = Groups::mounted();
    let mut throttled: Vec<(Labels, Throttling)> = Vec::new();
    let mut traffic = Vec::new();
    let mut seen: Vec<&str> = Vec::new();
    for row in rows {
        let Some(group) = group(parent, driver, row) else { continue };
        throttled.extend(groups.throttling(Path::new(&group), &row.id).map(|throttling| (long(row), throttling)));
        let on_host = row.object.as_deref().and_then(|pod| pod.spec.as_ref()?.host_network) == Some(true);
        if on_host || seen.contains(&row.uid.as_str()) {
            continue;
        }
        let devices = groups.traffic(Path::new(&group), &row.id);
        if !devices.is_empty() {
            seen.push(&row.uid);
        }
        for device in devices {
            let labels = vec![("interface", device.device.clone()), ("namespace", row.namespace.clone()), ("pod", row.pod.clone())];
            traffic.push((labels, device));
        }
    }
    let of = |value: fn(&Throttling) -> f64| throttled.iter().map(move |(labels, t)| (labels.clone(), value(t)));
    let mut series = vec![
        counter("container_cpu_cfs_periods", "CPU periods of the container", of(|t| float(t.periods))),
        counter("container_cpu_cfs_throttled_periods", "CPU periods in which the container was held back", of(|t| float(t.throttled))),
        counter("container_cpu_cfs_throttled_seconds", "For how long the container was held back", of(|t| seconds(t.throttled_ns))),
    ];
    // Names of both directions, in the order of the kernel's columns.
    let names = [
        ("container_network_receive_bytes", "container_network_transmit_bytes", "Bytes over the pod's network"),
        ("container_network_receive_packets", "container_network_transmit_packets", "Packets over the pod's network"),
        ("container_network_receive_errors", "container_network_transmit_errors", "Errors of the pod's network"),
        ("container_network_receive_packets_dropped", "container_network_transmit_packets_dropped", "Packets that were dropped"),
    ];
    for (column, (received, sent, help)) in names.into_iter().enumerate() {
        series.push(counter(received, help, traffic.iter().map(|(labels, t)| (labels.clone(), float(t.received[column])))));
        series.push(counter(sent, help, traffic.iter().map(|(labels, t)| (labels.clone(), float(t.sent[column])))));
    }
    series
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_written_as_prometheus_reads_them() {
        let series = vec![
            counter("x_seconds", "X", [(vec![("pod", "a\"b".to_owned())], 1.5)]),
            gauge("y_bytes", "Y", [(Labels::new(), 4e9)]),
            gauge("nothing", "Z", []),
        ];
        let mut registry = Registry::default();
        registry.register_collector(Box::new(Page(series)));
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        assert!(text.contains("# TYPE x_seconds counter\nx_seconds_total{pod=\"a\\\"b\"} 1.5\n"), "{text}");
        assert!(text.contains("y_bytes 4000000000.0\n") && !text.contains("nothing"), "{text}");
    }
}
