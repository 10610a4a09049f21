//! The flags of `kontiki agent` for static pods, reserved resources, node-pressure eviction and
//! image garbage collection. They have the kubelet's names.

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::Args;
use kontiki_control::quantity;
use kontiki_control::scheduler::resources::Resources;
use kontiki_machinery::duration_flags::parse_secs;
use kontiki_node::NodePolicy;
use kontiki_node::eviction::policy::{
    BySignal, EvictionPolicy, ImageGcPolicy, Period, ThresholdValue,
};

use super::heading;
use super::history::parse_retention;
use super::kubelet::KubeletArgs;
pub use super::kubelet::images::load_registries;

const DEFAULT_EVICTION_HARD: &str = "memory.available<100Mi,nodefs.available<10%,\
    nodefs.inodesFree<5%,imagefs.available<15%,imagefs.inodesFree<5%";
const EVICTION_HARD_ENV: &str = "KONTIKI_EVICTION_HARD";
const IMAGE_GC_HIGH_ENV: &str = "KONTIKI_IMAGE_GC_HIGH_THRESHOLD";

/// Returns lenient eviction and image flags for the nodes of `kontiki up`, except those that are
/// set in the environment. A workstation's disk is often nearly full for reasons unrelated to pods.
pub fn development_flags() -> impl Iterator<Item = (&'static str, &'static str)> {
    let flags = [
        (
            EVICTION_HARD_ENV,
            "eviction-hard",
            "memory.available<100Mi,nodefs.available<256Mi",
        ),
        (IMAGE_GC_HIGH_ENV, "image-gc-high-threshold", "100"),
    ];
    flags
        .into_iter()
        .filter(|(env_var, ..)| std::env::var_os(env_var).is_none())
        .map(|(_, flag, value)| (flag, value))
}

#[derive(Debug, Args)]
pub struct NodePolicyArgs {
    #[command(flatten)]
    kubelet: KubeletArgs,

    /// Directory or file with static pod manifests [default: `manifests` in the data directory]
    #[arg(long, value_name = "PATH", help_heading = heading::PODS)]
    pod_manifest_path: Option<PathBuf>,

    /// Resources to reserve for the system and subtract from the node's allocatable, such as
    /// cpu=500m,memory=1Gi,ephemeral-storage=5Gi
    #[arg(
        long,
        visible_alias = "kube-reserved",
        value_name = "LIST",
        value_delimiter = ',',
        value_parser = parse_reserved
    )]
    #[arg(help_heading = heading::EVICTION)]
    system_reserved: Vec<Resources>,

    /// Thresholds at which pods are evicted immediately, one at a time. An empty value disables
    /// hard eviction
    #[arg(
        long,
        value_name = "LIST",
        env = EVICTION_HARD_ENV,
        default_value = DEFAULT_EVICTION_HARD
    )]
    #[arg(help_heading = heading::EVICTION)]
    eviction_hard: BySignal<ThresholdValue>,

    /// Thresholds at which pods are evicted after a grace period, such as memory.available<1Gi
    #[arg(long, value_name = "LIST", env = "KONTIKI_EVICTION_SOFT")]
    #[arg(help_heading = heading::EVICTION)]
    eviction_soft: Option<BySignal<ThresholdValue>>,

    /// Grace period for each soft eviction threshold, such as memory.available=1m30s
    #[arg(long, value_name = "LIST", env = "KONTIKI_EVICTION_SOFT_GRACE_PERIOD")]
    #[arg(help_heading = heading::EVICTION)]
    eviction_soft_grace_period: Option<BySignal<Period>>,

    /// Maximum termination grace period of a pod in a soft eviction. If negative, the pod's own
    /// grace period applies
    #[arg(
        long,
        value_name = "DURATION",
        env = "KONTIKI_EVICTION_MAX_POD_GRACE_PERIOD",
        default_value = "0s",
        value_parser = parse_max_grace_period,
        allow_negative_numbers = true
    )]
    #[arg(help_heading = heading::EVICTION)]
    eviction_max_pod_grace_period: i64,

    /// Amount to free beyond the threshold before eviction stops, such as nodefs.available=1Gi
    #[arg(long, value_name = "LIST", env = "KONTIKI_EVICTION_MINIMUM_RECLAIM")]
    #[arg(help_heading = heading::EVICTION)]
    eviction_minimum_reclaim: Option<BySignal<ThresholdValue>>,

    /// How long a pressure condition stays set after the pressure has ended
    #[arg(
        long,
        value_name = "DURATION",
        env = "KONTIKI_EVICTION_PRESSURE_TRANSITION_PERIOD",
        default_value = "5m"
    )]
    #[arg(help_heading = heading::EVICTION)]
    eviction_pressure_transition_period: Period,

    /// Usage of the image file system at which unused images are removed. 100 disables image
    /// garbage collection
    #[arg(
        long,
        value_name = "PERCENT",
        env = IMAGE_GC_HIGH_ENV,
        default_value_t = 85,
        value_parser = clap::value_parser!(u8).range(..=100)
    )]
    #[arg(help_heading = heading::IMAGES)]
    image_gc_high_threshold: u8,

    /// Usage of the image file system at which image garbage collection stops
    #[arg(
        long,
        value_name = "PERCENT",
        env = "KONTIKI_IMAGE_GC_LOW_THRESHOLD",
        default_value_t = 80
    )]
    #[arg(help_heading = heading::IMAGES)]
    image_gc_low_threshold: u8,

    /// Minimum time since an image's last use before it can be removed. Under disk pressure, it
    /// counts from when the image was first seen
    #[arg(
        long,
        value_name = "DURATION",
        env = "KONTIKI_MINIMUM_IMAGE_TTL_DURATION",
        default_value = "2m"
    )]
    #[arg(help_heading = heading::IMAGES)]
    minimum_image_ttl_duration: Period,

    /// How long the data of a deleted `local` volume stays on the disk, for `kontiki undo`. It is
    /// removed earlier when space is low. With 0, it is removed at once
    #[arg(long, value_name = "DURATION", default_value = "1d", value_parser = parse_retention)]
    #[arg(help_heading = heading::PODS)]
    volume_trash_retention: Duration,

    /// Inject the faults of chaos experiments into this node's pods
    #[arg(long, help_heading = heading::EXPERIMENTS)]
    enable_experiments: bool,
}

fn parse_reserved(text: &str) -> Result<Resources> {
    let (name, value) = text.split_once('=').unwrap_or((text, ""));
    let amount = match name {
        "cpu" => quantity::parse_milli(value),
        "memory" | "ephemeral-storage" => quantity::parse_units(value),
        _ => bail!("unknown resource {name:?}: expected cpu, memory or ephemeral-storage"),
    };
    let amount = amount.filter(|amount| *amount >= 0).with_context(|| {
        format!("invalid quantity {value:?}: expected a value such as 500m or 1Gi")
    })?;
    let mut resources = Resources::default();
    resources.set(name, amount);
    Ok(resources)
}

/// Parses a duration into seconds, or a negative number.
fn parse_max_grace_period(text: &str) -> Result<i64> {
    Ok(text.parse().or_else(|_| parse_secs(text))?)
}

impl NodePolicyArgs {
    /// Returns whether the node may have static pods.
    pub fn has_static_pods(&self, data_dir: &Path) -> bool {
        self.pod_manifest_path.is_some() || data_dir.join("manifests").exists()
    }

    /// Converts the flags to a policy. Fails if they contradict each other.
    pub fn into_policy(self, data_dir: &Path) -> Result<NodePolicy> {
        let eviction = EvictionPolicy {
            hard: self.eviction_hard,
            soft: self.eviction_soft.unwrap_or_default(),
            soft_grace_period: self.eviction_soft_grace_period.unwrap_or_default(),
            max_pod_grace_seconds: self.eviction_max_pod_grace_period,
            minimum_reclaim: self.eviction_minimum_reclaim.unwrap_or_default(),
            pressure_transition_period: self.eviction_pressure_transition_period.0,
        };
        ensure!(
            eviction
                .soft
                .0
                .keys()
                .eq(eviction.soft_grace_period.0.keys()),
            "--eviction-soft and --eviction-soft-grace-period must name the same signals"
        );
        let high = self.image_gc_high_threshold;
        let low = self.image_gc_low_threshold;
        ensure!(
            low <= high,
            "--image-gc-low-threshold ({low}) must not be above --image-gc-high-threshold ({high})"
        );
        let image_gc = (high < 100).then_some(ImageGcPolicy {
            high_threshold_percent: high,
            low_threshold_percent: low,
            minimum_age: self.minimum_image_ttl_duration.0,
        });
        let mut reserved = Resources::default();
        self.system_reserved
            .iter()
            .for_each(|resources| reserved.add(resources));
        let static_pod_path = Some(
            self.pod_manifest_path
                .unwrap_or_else(|| data_dir.join("manifests")),
        );
        Ok(NodePolicy {
            eviction,
            image_gc,
            system_reserved: reserved,
            volume_trash_retention: self.volume_trash_retention,
            static_pod_path,
            enable_experiments: self.enable_experiments,
            ..self.kubelet.into_policy()?
        })
    }
}
