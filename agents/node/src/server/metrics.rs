//! The node's Prometheus metrics. They use the kubelet's paths, names and labels, which dashboards
//! and alerts depend on.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::Ordering;

use anyhow::Context as _;
use http::{HeaderMap, Response, StatusCode, header};
use kontiki_base::metrics::Format;
use kontiki_model::meta;
use kontiki_proto::csi::VolumeUsage;
use kontiki_proto::csi::volume_usage::Unit;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::text::encode;
use prometheus_client::encoding::{DescriptorEncoder, MetricEncoder, NoLabelSet};
use prometheus_client::metrics::MetricType;
use prometheus_client::registry::Registry;

use super::container_usage::ContainerUsage;
use super::shared::{Body, ServerState, ok_response, text_response};
use super::usage;
use crate::cgroups::CgroupDriver;
use crate::cgroups::pressure::Pressure;
use crate::cgroups::stats::{CgroupMounts, CpuThrottling, DiskIo};
use crate::dns::DnsMetrics;
use crate::host::blocking;
use crate::metrics::{METRICS, process_registry};
use crate::pod_spec::{find_container, resources, spec};
use crate::session::node_status::KUBELET_VERSION;
use crate::{cgroups, volumes};

/// Metrics in the OpenMetrics text format, or the error of a 500 response.
type EncodeResult = anyhow::Result<String>;

type Labels = Vec<(&'static str, String)>;

/// All samples of one metric name.
#[derive(Debug)]
struct MetricFamily {
    /// The name without the `_total` suffix that the encoder adds to counters.
    name: &'static str,
    help: &'static str,
    kind: MetricType,
    samples: Vec<(Labels, f64)>,
}

fn counter(
    name: &'static str,
    help: &'static str,
    samples: impl IntoIterator<Item = (Labels, f64)>,
) -> MetricFamily {
    MetricFamily {
        name,
        help,
        kind: MetricType::Counter,
        samples: samples.into_iter().collect(),
    }
}

fn gauge(
    name: &'static str,
    help: &'static str,
    samples: impl IntoIterator<Item = (Labels, f64)>,
) -> MetricFamily {
    MetricFamily {
        name,
        help,
        kind: MetricType::Gauge,
        samples: samples.into_iter().collect(),
    }
}

#[derive(Debug)]
struct FamilyCollector(Vec<MetricFamily>);

impl Collector for FamilyCollector {
    fn encode(&self, mut encoder: DescriptorEncoder) -> Result<(), std::fmt::Error> {
        for family in self.0.iter().filter(|family| !family.samples.is_empty()) {
            let mut metric =
                encoder.encode_descriptor(family.name, family.help, None, family.kind)?;
            for (labels, value) in &family.samples {
                // A sample without labels is written without braces.
                if labels.is_empty() {
                    encode_sample(&mut metric, family.kind, *value)?;
                } else {
                    encode_sample(&mut metric.encode_family(labels)?, family.kind, *value)?;
                }
            }
        }
        Ok(())
    }
}

fn encode_sample(
    encoder: &mut MetricEncoder<'_>,
    kind: MetricType,
    value: f64,
) -> std::fmt::Result {
    match kind {
        MetricType::Counter => encoder.encode_counter::<NoLabelSet, _, u64>(&value, None),
        _ => encoder.encode_gauge(&value),
    }
}

fn encode_families(families: Vec<MetricFamily>) -> EncodeResult {
    encode_with(Registry::default(), families)
}

fn encode_with(mut registry: Registry, families: Vec<MetricFamily>) -> EncodeResult {
    registry.register_collector(Box::new(FamilyCollector(families)));
    let mut text = String::new();
    encode(&mut text, &registry)
        .map(|()| text)
        .context("cannot encode the metrics")
}

/// Responds with the metrics in the format that the `Accept` header selects.
pub(super) fn respond(headers: &HeaderMap, encoded: EncodeResult) -> Response<Body> {
    let format = Format::negotiate(headers.get(header::ACCEPT));
    match encoded {
        Ok(text) => ok_response(format.content_type(), format.render(text)),
        Err(error) => text_response(StatusCode::INTERNAL_SERVER_ERROR, format!("{error:#}")),
    }
}

#[allow(
    clippy::cast_precision_loss,
    reason = "Prometheus samples are always f64"
)]
fn to_f64(number: u64) -> f64 {
    number as f64
}

fn nanos_to_seconds(nanos: u64) -> f64 {
    to_f64(nanos) / 1e9
}

fn container_labels(container: &ContainerUsage) -> Labels {
    vec![
        ("container", container.name.clone()),
        ("namespace", container.namespace.clone()),
        ("pod", container.pod_name.clone()),
    ]
}

/// Returns the container metrics that all three endpoints share.
fn container_metrics(
    usages: &[ContainerUsage],
    labels: fn(&ContainerUsage) -> Labels,
) -> Vec<MetricFamily> {
    let started = usages.iter().filter(|container| container.started_ms > 0);
    vec![
        counter(
            "container_cpu_usage_seconds",
            "Cumulative CPU time consumed by the container in core-seconds",
            usages
                .iter()
                .map(|u| (labels(u), nanos_to_seconds(u.cpu_ns))),
        ),
        gauge(
            "container_memory_working_set_bytes",
            "Current working set of the container in bytes",
            usages
                .iter()
                .map(|u| (labels(u), to_f64(u.working_set_bytes))),
        ),
        gauge(
            "container_start_time_seconds",
            "Start time of the container in seconds since the Unix epoch",
            started.map(|u| {
                (
                    labels(u),
                    to_f64(u64::try_from(u.started_ms).unwrap_or(0)) / 1e3,
                )
            }),
        ),
    ]
}

/// `/metrics`: the agent's own metrics. For compatibility, it also includes container usage.
pub(super) async fn agent_metrics(server: &ServerState) -> EncodeResult {
    // The other metrics are still served if the runtime is unavailable.
    let usages = usage::collect(server).await.inspect_err(
        |error| tracing::warn!(%error, "cannot read container stats; /metrics omits them"),
    );
    let usages = usages.ok().map(|(usages, _)| usages);
    let mut families = container_metrics(usages.as_deref().unwrap_or_default(), container_labels);
    let running = usages.map(|usages| {
        (
            vec![("container_state", "running".to_owned())],
            to_f64(usages.len() as u64),
        )
    });
    let terminated =
        server
            .pod_registry
            .terminations()
            .into_iter()
            .map(|((kind, code, reason), count)| {
                (
                    vec![
                        ("container_type", kind.to_owned()),
                        ("exit_code", code.to_string()),
                        ("reason", reason),
                    ],
                    to_f64(count),
                )
            });
    let pods = u64::try_from(server.pod_registry.running_count()).unwrap_or(u64::MAX);
    families.extend([
        gauge(
            "kubelet_node_name",
            "The node's name",
            [(vec![("node", server.ctx.node.node_name.clone())], 1.0)],
        ),
        gauge(
            "kubelet_running_pods",
            "Number of pods that have a running sandbox",
            [(Labels::new(), to_f64(pods))],
        ),
        gauge(
            "kubelet_running_containers",
            "Number of running containers on the node",
            running,
        ),
        counter(
            "kubelet_terminated_containers",
            "Cumulative number of container terminations",
            terminated,
        ),
    ]);
    families.extend(volume_metrics(server).await);
    if let Some(dns) = &server.ctx.dns_metrics {
        families.extend(dns_metrics(dns));
    }
    families.extend([volume_counts(server).await, build_info()]);
    let mut registry = process_registry().await;
    METRICS.register(&mut registry);
    encode_with(registry, families)
}

/// `/metrics/probes`: the results of container probes.
pub(super) fn probe_metrics(server: &ServerState) -> EncodeResult {
    encode_with(server.pod_registry.probes.registry(), Vec::new())
}

/// `/metrics/slis`: the results of `/healthz`, whose only check is that the agent responds.
pub(super) fn sli_metrics(server: &ServerState) -> EncodeResult {
    let labels = vec![("name", "ping".to_owned()), ("type", "healthz".to_owned())];
    let successes = [labels.clone(), vec![("status", "success".to_owned())]].concat();
    let count = to_f64(server.health_checks.load(Ordering::Relaxed));
    encode_families(vec![
        gauge(
            "kubernetes_healthcheck",
            "Result of a health check: 1 if it passes",
            [(labels, 1.0)],
        ),
        counter(
            "kubernetes_healthchecks",
            "Cumulative number of health checks by result",
            [(successes, count)],
        ),
    ])
}

fn build_info() -> MetricFamily {
    let mut numbers = KUBELET_VERSION.trim_start_matches('v').split('.');
    let labels = [
        ("git_version", KUBELET_VERSION),
        ("major", numbers.next().unwrap_or_default()),
        ("minor", numbers.next().unwrap_or_default()),
    ];
    gauge(
        "kubernetes_build_info",
        "The Kubernetes version that the agent implements",
        [(
            labels
                .map(|(name, value)| (name, value.to_owned()))
                .to_vec(),
            1.0,
        )],
    )
}

/// Counts the volumes that the node's pods need, and those that are set up.
async fn volume_counts(server: &ServerState) -> MetricFamily {
    let mut counts = BTreeMap::new();
    for pod in server.pod_registry.list() {
        for volume in spec(&pod).volumes.iter().flatten() {
            let (plugin, is_set_up) =
                volumes::volume_state(&server.ctx.root_dir, &pod, volume).await;
            if !meta::is_terminal(&pod) && volumes::is_needed(&pod, volume) {
                *counts
                    .entry((plugin, "desired_state_of_world"))
                    .or_default() += 1.0;
                *counts.entry((plugin, "actual_state_of_world")).or_default() +=
                    f64::from(u8::from(is_set_up));
            }
        }
    }
    let samples = counts.into_iter().map(|((plugin, state), count)| {
        (
            vec![
                ("plugin_name", plugin.to_owned()),
                ("state", state.to_owned()),
            ],
            count,
        )
    });
    gauge(
        "volume_manager_total_volumes",
        "Number of volumes that pods need (desired) and that are set up (actual)",
        samples,
    )
}

/// Returns the query counters of the cluster DNS server.
fn dns_metrics(dns: &DnsMetrics) -> Vec<MetricFamily> {
    let outcomes = dns
        .by_outcome()
        .map(|(outcome, count)| (vec![("outcome", outcome.to_owned())], to_f64(count)));
    let external = dns
        .external_by_source()
        .map(|(source, count)| (vec![("source", source.to_owned())], to_f64(count)));
    vec![
        counter(
            "kontiki_dns_queries",
            "Number of DNS queries by outcome: found, nothing (NODATA), unknown (NXDOMAIN), failed \
             or refused",
            outcomes,
        ),
        counter(
            "kontiki_dns_forwarded",
            "Number of DNS queries for external names by source (upstream server or cache)",
            external,
        ),
    ]
}

/// Returns the capacity and usage of the volumes that back PVCs.
async fn volume_metrics(server: &ServerState) -> Vec<MetricFamily> {
    let pods = server.pod_registry.list();
    let pvcs = volumes::pvc_usage(
        pods.iter().map(AsRef::as_ref),
        &server.ctx.root_dir,
        server.ctx.env.as_ref(),
    )
    .await;
    let samples_of = |unit: Unit, value: fn(&VolumeUsage) -> i64| {
        pvcs.iter().filter_map(move |(pvc, usage)| {
            let amount =
                u64::try_from(value(usage.iter().find(|usage| usage.unit() == unit)?)).ok()?;
            Some((
                vec![
                    ("namespace", pvc.namespace.clone()),
                    ("persistentvolumeclaim", pvc.name.clone()),
                ],
                to_f64(amount),
            ))
        })
    };
    vec![
        gauge(
            "kubelet_volume_stats_capacity_bytes",
            "Capacity of the volume in bytes",
            samples_of(Unit::Bytes, |u| u.total),
        ),
        gauge(
            "kubelet_volume_stats_used_bytes",
            "Number of used bytes in the volume",
            samples_of(Unit::Bytes, |u| u.used),
        ),
        gauge(
            "kubelet_volume_stats_available_bytes",
            "Number of available bytes in the volume",
            samples_of(Unit::Bytes, |u| u.available),
        ),
        gauge(
            "kubelet_volume_stats_inodes",
            "Maximum number of inodes in the volume",
            samples_of(Unit::Inodes, |u| u.total),
        ),
        gauge(
            "kubelet_volume_stats_inodes_used",
            "Number of used inodes in the volume",
            samples_of(Unit::Inodes, |u| u.used),
        ),
        gauge(
            "kubelet_volume_stats_inodes_free",
            "Number of free inodes in the volume",
            samples_of(Unit::Inodes, |u| u.available),
        ),
    ]
}

/// `/metrics/resource`: the usage that metrics-server scrapes for `kubectl top` and the autoscaler.
pub(super) async fn resource_metrics(server: &ServerState) -> EncodeResult {
    let collected = usage::collect(server).await;
    let failed = if collected.is_err() { 1.0 } else { 0.0 };
    let mut families = Vec::new();
    if let Ok((usages, node)) = collected {
        families = container_metrics(&usages, container_labels);
        families.extend([
            gauge(
                "container_swap_usage_bytes",
                "Current swap usage of the container in bytes",
                usages
                    .iter()
                    .map(|u| (container_labels(u), to_f64(u.swap_bytes))),
            ),
            counter(
                "node_cpu_usage_seconds",
                "Cumulative CPU time consumed by the node in core-seconds",
                [(Labels::new(), nanos_to_seconds(node.cpu_ns))],
            ),
            gauge(
                "node_memory_working_set_bytes",
                "Current working set of the node in bytes",
                [(Labels::new(), to_f64(node.working_set_bytes))],
            ),
        ]);
        families.extend(read_cgroup_metrics(server, usages, pod_metrics).await);
    }
    families.push(gauge(
        "resource_scrape_error",
        "1 if there was an error while getting container metrics, 0 otherwise",
        [(Labels::new(), failed)],
    ));
    encode_families(families)
}

/// Reads metrics from the cgroup file system on a blocking thread. Returns no metrics on a
/// simulated node.
async fn read_cgroup_metrics(
    server: &ServerState,
    usages: Vec<ContainerUsage>,
    read: fn(&str, CgroupDriver, &[ContainerUsage]) -> Vec<MetricFamily>,
) -> Vec<MetricFamily> {
    if server.ctx.runtime.is_simulated() {
        return Vec::new();
    }
    let parent = server.ctx.node.cgroup_parent.clone();
    match server.ctx.cgroup_driver().await {
        Ok(driver) => blocking::run(move || read(&parent, driver, &usages)).await,
        Err(error) => {
            tracing::warn!(
                %error,
                "cannot determine the cgroup driver; metrics from cgroups are omitted"
            );
            Vec::new()
        }
    }
}

/// Returns the usage of each pod, read from its cgroup.
fn pod_metrics(parent: &str, driver: CgroupDriver, usages: &[ContainerUsage]) -> Vec<MetricFamily> {
    let cgroups = CgroupMounts::discover();
    let mut seen_pods: Vec<&str> = Vec::new();
    let mut cpu = Vec::new();
    let mut memory = Vec::new();
    for container in usages {
        let Some(pod_cgroup) = pod_cgroup_of(parent, driver, container)
            .filter(|_| !seen_pods.contains(&container.pod_uid.as_str()))
        else {
            continue;
        };
        seen_pods.push(&container.pod_uid);
        if let Some(pod_usage) = cgroups.usage(Path::new(&pod_cgroup)) {
            let labels = vec![
                ("namespace", container.namespace.clone()),
                ("pod", container.pod_name.clone()),
            ];
            cpu.push((labels.clone(), nanos_to_seconds(pod_usage.cpu_ns)));
            memory.push((labels, to_f64(pod_usage.working_set_bytes)));
        }
    }
    vec![
        counter(
            "pod_cpu_usage_seconds",
            "Cumulative CPU time consumed by the pod in core-seconds",
            cpu,
        ),
        gauge(
            "pod_memory_working_set_bytes",
            "Current working set of the pod in bytes",
            memory,
        ),
    ]
}

/// Returns the cgroup of a container's pod, or `None` if the node no longer knows the pod.
fn pod_cgroup_of(parent: &str, driver: CgroupDriver, container: &ContainerUsage) -> Option<String> {
    Some(cgroups::pod_cgroup(
        parent,
        driver,
        container.pod.as_deref()?,
    ))
}

fn cadvisor_labels(container: &ContainerUsage) -> Labels {
    let mut labels = container_labels(container);
    labels.extend([
        ("id", format!("/{}", container.id)),
        ("image", container.image.clone()),
        ("name", container.id.clone()),
    ]);
    labels
}

/// `/metrics/cadvisor`: usage, limits, throttling and network traffic, with the cAdvisor labels
/// that dashboards select on.
pub(super) async fn cadvisor_metrics(server: &ServerState) -> EncodeResult {
    let (usages, _) = usage::collect(server)
        .await
        .context("cannot read container stats from the runtime")?;
    let samples_of = |value: fn(&ContainerUsage) -> u64| {
        usages
            .iter()
            .map(move |container| (cadvisor_labels(container), to_f64(value(container))))
    };
    let mut families = container_metrics(&usages, cadvisor_labels);
    families.extend([
        gauge(
            "container_last_seen",
            "Time at which the container was last seen, in seconds since the Unix epoch",
            samples_of(|u| u64::try_from(u.timestamp_ns / 1_000_000_000).unwrap_or(0)),
        ),
        gauge(
            "container_memory_usage_bytes",
            "Current memory usage of the container in bytes, including the page cache",
            samples_of(|u| u.memory_bytes),
        ),
        gauge(
            "container_memory_rss",
            "Anonymous memory (RSS) of the container in bytes",
            samples_of(|u| u.rss_bytes),
        ),
        gauge(
            "container_memory_swap",
            "Current swap usage of the container in bytes",
            samples_of(|u| u.swap_bytes),
        ),
    ]);
    families.extend(spec_metrics(&usages));
    families.extend(read_cgroup_metrics(server, usages.clone(), cache_and_disk_metrics).await);
    families.extend(read_cgroup_metrics(server, usages.clone(), pressure_metrics).await);
    families.extend(read_cgroup_metrics(server, usages, throttling_and_network_metrics).await);
    encode_families(families)
}

/// Returns the `container_spec_*` metrics, which are derived from requests and limits.
fn spec_metrics(usages: &[ContainerUsage]) -> Vec<MetricFamily> {
    let samples_of = |value: fn(&k8s_openapi::api::core::v1::Container) -> i64| {
        let samples = usages.iter().filter_map(move |u| {
            let limit = u64::try_from(value(find_container(u.pod.as_deref()?, &u.name)?)).ok()?;
            Some((cadvisor_labels(u), to_f64(limit)))
        });
        samples.collect::<Vec<_>>()
    };
    let nonzero =
        |samples: Vec<(Labels, f64)>| samples.into_iter().filter(|(_, value)| *value > 0.0);
    vec![
        gauge(
            "container_spec_memory_limit_bytes",
            "Memory limit of the container in bytes, or 0 if it has none",
            samples_of(|c| resources::limit(c, "memory")),
        ),
        gauge(
            "container_spec_cpu_shares",
            "CPU shares of the container",
            samples_of(|c| resources::cpu_shares(resources::request(c, "cpu"))),
        ),
        gauge(
            "container_spec_cpu_period",
            "CFS period of the container in microseconds",
            samples_of(|_| resources::CPU_PERIOD_US),
        ),
        gauge(
            "container_spec_cpu_quota",
            "CFS quota of the container in microseconds per period",
            nonzero(samples_of(|c| {
                resources::cpu_quota(resources::limit(c, "cpu"))
            })),
        ),
    ]
}

/// Returns the pressure stall information of containers.
fn pressure_metrics(
    parent: &str,
    driver: CgroupDriver,
    usages: &[ContainerUsage],
) -> Vec<MetricFamily> {
    let cgroups = CgroupMounts::discover();
    let pressures = Vec::from_iter(usages.iter().filter_map(|container| {
        let pod_cgroup = pod_cgroup_of(parent, driver, container)?;
        let pressures = cgroups.pressures(Path::new(&pod_cgroup), Some(&container.id));
        Some((container, pressures))
    }));
    let samples_of = |resource: &'static str, micros: fn(&Pressure) -> u64| {
        pressures.iter().filter_map(move |(container, pressures)| {
            let seconds = to_f64(micros(pressures.get(resource)?)) / 1e6;
            Some((cadvisor_labels(container), seconds))
        })
    };
    vec![
        counter(
            "container_pressure_cpu_stalled_seconds",
            "Total time for which all tasks of the container waited for CPU, in seconds",
            samples_of("cpu", |p| p.full.total),
        ),
        counter(
            "container_pressure_cpu_waiting_seconds",
            "Total time for which some tasks of the container waited for CPU, in seconds",
            samples_of("cpu", |p| p.some.total),
        ),
        counter(
            "container_pressure_io_stalled_seconds",
            "Total time for which all tasks of the container waited for I/O, in seconds",
            samples_of("io", |p| p.full.total),
        ),
        counter(
            "container_pressure_io_waiting_seconds",
            "Total time for which some tasks of the container waited for I/O, in seconds",
            samples_of("io", |p| p.some.total),
        ),
        counter(
            "container_pressure_memory_stalled_seconds",
            "Total time for which all tasks of the container waited for memory, in seconds",
            samples_of("memory", |p| p.full.total),
        ),
        counter(
            "container_pressure_memory_waiting_seconds",
            "Total time for which some tasks of the container waited for memory, in seconds",
            samples_of("memory", |p| p.some.total),
        ),
    ]
}

/// Returns the page cache and the disk I/O of containers.
fn cache_and_disk_metrics(
    parent: &str,
    driver: CgroupDriver,
    usages: &[ContainerUsage],
) -> Vec<MetricFamily> {
    let cgroups = CgroupMounts::discover();
    let mut cache = Vec::new();
    let mut disks = Vec::new();
    for container in usages {
        let Some(pod_cgroup) = pod_cgroup_of(parent, driver, container) else {
            continue;
        };
        let pod_cgroup = Path::new(&pod_cgroup);
        let bytes = cgroups.cache_bytes(pod_cgroup, &container.id);
        cache.extend(bytes.map(|bytes| (cadvisor_labels(container), to_f64(bytes))));
        for (device, io) in cgroups.disk_io(pod_cgroup, &container.id) {
            let mut labels = cadvisor_labels(container);
            labels.push(("device", device));
            disks.push((labels, io));
        }
    }
    let samples_of = |value: fn(&DiskIo) -> u64| {
        disks
            .iter()
            .map(move |(labels, io)| (labels.clone(), to_f64(value(io))))
    };
    vec![
        gauge(
            "container_memory_cache",
            "Page cache of the container in bytes",
            cache,
        ),
        counter(
            "container_fs_reads",
            "Cumulative number of reads by the container from a block device",
            samples_of(|io| io.reads),
        ),
        counter(
            "container_fs_writes",
            "Cumulative number of writes by the container to a block device",
            samples_of(|io| io.writes),
        ),
        counter(
            "container_fs_reads_bytes",
            "Cumulative number of bytes that the container read from a block device",
            samples_of(|io| io.read_bytes),
        ),
        counter(
            "container_fs_writes_bytes",
            "Cumulative number of bytes that the container wrote to a block device",
            samples_of(|io| io.written_bytes),
        ),
    ]
}

/// Returns the metrics that are only available from the kernel: CPU throttling of containers and
/// network traffic of pods.
fn throttling_and_network_metrics(
    parent: &str,
    driver: CgroupDriver,
    usages: &[ContainerUsage],
) -> Vec<MetricFamily> {
    let cgroups = CgroupMounts::discover();
    let mut throttled: Vec<(Labels, CpuThrottling)> = Vec::new();
    let mut traffic = Vec::new();
    let mut seen_pods: Vec<&str> = Vec::new();
    for container in usages {
        let Some(pod_cgroup) = pod_cgroup_of(parent, driver, container) else {
            continue;
        };
        throttled.extend(
            cgroups
                .throttling(Path::new(&pod_cgroup), &container.id)
                .map(|throttling| (cadvisor_labels(container), throttling)),
        );
        let host_network = container
            .pod
            .as_deref()
            .and_then(|pod| pod.spec.as_ref()?.host_network)
            == Some(true);
        if host_network || seen_pods.contains(&container.pod_uid.as_str()) {
            continue;
        }
        let devices = cgroups.network_stats(Path::new(&pod_cgroup), &container.id);
        if !devices.is_empty() {
            seen_pods.push(&container.pod_uid);
        }
        for device in devices {
            let labels = vec![
                ("id", pod_cgroup.clone()),
                ("image", container.image.clone()),
                ("interface", device.device.clone()),
                ("name", container.pod_uid.clone()),
                ("namespace", container.namespace.clone()),
                ("pod", container.pod_name.clone()),
            ];
            traffic.push((labels, device));
        }
    }
    let samples_of = |value: fn(&CpuThrottling) -> f64| {
        throttled
            .iter()
            .map(move |(labels, t)| (labels.clone(), value(t)))
    };
    let mut families = vec![
        counter(
            "container_cpu_cfs_periods",
            "Number of elapsed CFS periods of the container",
            samples_of(|t| to_f64(t.periods)),
        ),
        counter(
            "container_cpu_cfs_throttled_periods",
            "Number of CFS periods in which the container was throttled",
            samples_of(|t| to_f64(t.throttled_periods)),
        ),
        counter(
            "container_cpu_cfs_throttled_seconds",
            "Total time for which the container was throttled, in seconds",
            samples_of(|t| nanos_to_seconds(t.throttled_ns)),
        ),
    ];
    // The receive and transmit metric for each counter, in the column order of `/proc/net/dev`.
    let network_metrics = [
        (
            "container_network_receive_bytes",
            "container_network_transmit_bytes",
            "Cumulative number of bytes on the pod's interface",
        ),
        (
            "container_network_receive_packets",
            "container_network_transmit_packets",
            "Cumulative number of packets on the pod's interface",
        ),
        (
            "container_network_receive_errors",
            "container_network_transmit_errors",
            "Cumulative number of errors on the pod's interface",
        ),
        (
            "container_network_receive_packets_dropped",
            "container_network_transmit_packets_dropped",
            "Cumulative number of dropped packets on the pod's interface",
        ),
    ];
    for (column, (received, sent, help)) in network_metrics.into_iter().enumerate() {
        families.push(counter(
            received,
            help,
            traffic
                .iter()
                .map(|(labels, t)| (labels.clone(), to_f64(t.received[column]))),
        ));
        families.push(counter(
            sent,
            help,
            traffic
                .iter()
                .map(|(labels, t)| (labels.clone(), to_f64(t.sent[column]))),
        ));
    }
    families
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn families_are_encoded_as_openmetrics() {
        let families = vec![
            counter("x_seconds", "X", [(vec![("pod", "a\"b".to_owned())], 1.5)]),
            gauge("y_bytes", "Y", [(Labels::new(), 4e9)]),
            gauge("nothing", "Z", []),
        ];
        let mut registry = Registry::default();
        registry.register_collector(Box::new(FamilyCollector(families)));
        let mut text = String::new();
        encode(&mut text, &registry).unwrap();
        assert!(
            text.contains("# TYPE x_seconds counter\nx_seconds_total{pod=\"a\\\"b\"} 1.5\n"),
            "{text}"
        );
        assert!(
            text.contains("y_bytes 4000000000.0\n") && !text.contains("nothing"),
            "{text}"
        );
    }
}
