//! The flags of `kontiki agent` for its root directory, node registration, log rotation, image
//! pulls and graceful shutdown. They have the kubelet's names, and are validated in the same way.

pub(super) mod images;

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use clap::{ArgAction, Args};
use k8s_openapi::api::core::v1::Taint;
use kontiki_control::quantity;
use kontiki_node::eviction::policy::Period;
use kontiki_node::logs::LogRotation;
use kontiki_node::{NodePolicy, Registration, ShutdownPolicy};
use kontiki_registry::admission::node_restriction::is_reserved_label;
use kontiki_registry::validation::names;

use self::images::{load_credential_providers, load_registries};

use super::heading;

const DEFAULT_PARALLEL_IMAGE_PULLS: NonZeroU16 = NonZeroU16::new(5).unwrap();
/// The largest `pids.max` that the kernel accepts.
const MAX_PIDS: i64 = 1 << 22;

#[derive(Debug, Args)]
pub(super) struct KubeletArgs {
    /// Directory for pod volumes and plugin sockets, with the kubelet's layout [default:
    /// /var/lib/kubelet for a newly installed node, otherwise the data directory]
    #[arg(long, value_name = "DIR")]
    root_dir: Option<PathBuf>,

    /// Labels of the node, such as topology.kubernetes.io/zone=a,disk=ssd
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = parse_label)]
    #[arg(help_heading = heading::REGISTRATION)]
    node_labels: Vec<(String, String)>,

    /// Taints that the node gets when it first registers, such as gpu=true:NoSchedule
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = parse_taint)]
    #[arg(help_heading = heading::REGISTRATION)]
    register_with_taints: Vec<Taint>,

    /// ID of this machine at its cloud provider, for the node's spec.providerID
    #[arg(long, value_name = "ID", help_heading = heading::REGISTRATION)]
    provider_id: Option<String>,

    /// With `external`, a new node is tainted until a cloud controller manager has initialized it,
    /// and that controller sets the node's addresses
    #[arg(long, value_name = "NAME", value_parser = parse_cloud_provider)]
    #[arg(help_heading = heading::REGISTRATION)]
    cloud_provider: Option<CloudProvider>,

    /// Public IP addresses of this node, which its Node lists as ExternalIP
    #[arg(long, value_name = "LIST", value_delimiter = ',', value_parser = parse_external_ip)]
    #[arg(help_heading = heading::REGISTRATION)]
    node_external_ip: Vec<IpAddr>,

    /// Maximum number of pods on this node
    #[arg(
        long,
        value_name = "N",
        default_value_t = 110,
        value_parser = clap::value_parser!(u32).range(..=i64::from(i32::MAX))
    )]
    #[arg(help_heading = heading::PODS)]
    max_pods: u32,

    /// Maximum number of processes and threads in each new pod, or -1 for no limit
    #[arg(long, value_name = "N", default_value_t = -1, allow_negative_numbers = true)]
    #[arg(value_parser = clap::value_parser!(i32).range(-1..=MAX_PIDS))]
    #[arg(help_heading = heading::PODS)]
    pod_max_pids: i32,

    /// Give containers that set no seccomp profile the runtime's default profile
    #[arg(long, value_name = "BOOL", action = ArgAction::Set, num_args = 0..=1)]
    #[arg(
        require_equals = true,
        default_value_t = false,
        default_missing_value = "true"
    )]
    #[arg(help_heading = heading::PODS)]
    seccomp_default: bool,

    /// Size at which a container's log file is rotated
    #[arg(long, value_name = "SIZE", default_value = "10Mi", value_parser = parse_log_size)]
    #[arg(help_heading = heading::PODS)]
    container_log_max_size: u64,

    /// Number of log files to keep for each container, including the current one
    #[arg(
        long,
        value_name = "N",
        default_value_t = 5,
        value_parser = clap::value_parser!(u16).range(2..)
    )]
    #[arg(help_heading = heading::PODS)]
    container_log_max_files: u16,

    /// Pull one image at a time
    #[arg(
        long,
        value_name = "BOOL",
        action = ArgAction::Set,
        num_args = 0..=1,
        require_equals = true,
        default_value_t = false,
        default_missing_value = "true"
    )]
    #[arg(help_heading = heading::IMAGES)]
    serialize_image_pulls: bool,

    /// Maximum number of images to pull at the same time [default: 5]
    #[arg(long, value_name = "N", help_heading = heading::IMAGES)]
    max_parallel_image_pulls: Option<NonZeroU16>,

    /// Mirrors, CAs and credentials of image registries, in the format of k3s' registries.yaml
    #[arg(long, visible_alias = "private-registry", value_name = "FILE")]
    #[arg(help_heading = heading::IMAGES)]
    registries: Option<PathBuf>,

    /// CredentialProviderConfig file, or a directory of such files
    #[arg(long, value_name = "PATH", help_heading = heading::IMAGES)]
    image_credential_provider_config: Option<PathBuf>,

    /// Directory with the programs that --image-credential-provider-config names
    #[arg(long, value_name = "DIR", help_heading = heading::IMAGES)]
    image_credential_provider_bin_dir: Option<PathBuf>,

    /// Time by which a shutdown of the host is delayed to terminate pods. Needs systemd-logind. 0
    /// disables graceful node shutdown
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_grace_period)]
    #[arg(help_heading = heading::PODS)]
    shutdown_grace_period: Duration,

    /// Part of --shutdown-grace-period that is reserved for critical pods, which terminate last
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_grace_period)]
    #[arg(help_heading = heading::PODS)]
    shutdown_grace_period_critical_pods: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CloudProvider {
    None,
    External,
}

fn parse_cloud_provider(text: &str) -> Result<CloudProvider> {
    match text {
        "" => Ok(CloudProvider::None),
        "external" => Ok(CloudProvider::External),
        _ => bail!(
            "no cloud provider is built in: specify `external`, and run the provider's cloud \
             controller manager"
        ),
    }
}

fn parse_external_ip(text: &str) -> Result<IpAddr> {
    let ip: IpAddr = text.trim().parse()?;
    ensure!(
        !ip.is_unspecified() && !ip.is_loopback() && !ip.is_multicast(),
        "expected an address at which other machines can reach this node"
    );
    Ok(ip)
}

fn check_label(key: &str, value: &str) -> Result<()> {
    let errors = names::qualified_name(key);
    ensure!(
        errors.is_empty(),
        "invalid key {key:?}: {}",
        errors.join("; ")
    );
    let errors = names::label_value(value);
    ensure!(
        errors.is_empty(),
        "invalid value {value:?}: {}",
        errors.join("; ")
    );
    Ok(())
}

fn parse_label(text: &str) -> Result<(String, String)> {
    let (key, value) = text.split_once('=').context("expected KEY=VALUE")?;
    let key = key.trim();
    let value = value.trim();
    check_label(key, value)?;
    ensure!(
        !is_reserved_label(key),
        "a node may not give itself the label {key}: under kubernetes.io and k8s.io it may set only \
         the well-known labels and those in kubelet.kubernetes.io and node.kubernetes.io. Set this \
         one with `kubectl label node`"
    );
    Ok((key.to_owned(), value.to_owned()))
}

fn parse_taint(text: &str) -> Result<Taint> {
    let (label, effect) = text
        .trim()
        .split_once(':')
        .context("expected KEY=VALUE:EFFECT or KEY:EFFECT")?;
    let (key, value) = label.split_once('=').unwrap_or((label, ""));
    check_label(key, value)?;
    ensure!(
        ["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(&effect),
        "invalid effect {effect:?}: expected NoSchedule, PreferNoSchedule or NoExecute"
    );
    Ok(Taint {
        key: key.to_owned(),
        value: (!value.is_empty()).then(|| value.to_owned()),
        effect: effect.to_owned(),
        time_added: None,
    })
}

fn parse_log_size(text: &str) -> Result<u64> {
    quantity::parse_units(text)
        .and_then(|bytes| u64::try_from(bytes).ok())
        .filter(|bytes| *bytes > 0)
        .context("expected a positive size such as 10Mi")
}

fn parse_grace_period(text: &str) -> Result<Duration> {
    let Period(period) = text.parse()?;
    ensure!(
        period.is_zero() || period.as_secs() > 0,
        "expected 0s, or at least 1s"
    );
    Ok(period)
}

impl KubeletArgs {
    /// Converts the flags to a policy whose other settings have their defaults. Fails if the flags
    /// contradict each other.
    pub(super) fn into_policy(self) -> Result<NodePolicy> {
        let mut seen = BTreeSet::new();
        for Taint { key, effect, .. } in &self.register_with_taints {
            ensure!(
                seen.insert((key, effect)),
                "--register-with-taints has the taint {key}:{effect} twice"
            );
        }
        let has_external_cloud_provider = self.cloud_provider == Some(CloudProvider::External);
        ensure!(
            !has_external_cloud_provider || self.node_external_ip.is_empty(),
            "--node-external-ip cannot be used with --cloud-provider=external, because the cloud \
             controller manager sets the node's addresses"
        );
        let mut seen = BTreeSet::new();
        for ip in &self.node_external_ip {
            ensure!(seen.insert(ip), "--node-external-ip has {ip} twice");
        }
        let parallel_pulls = match (self.serialize_image_pulls, self.max_parallel_image_pulls) {
            (false, limit) => limit.unwrap_or(DEFAULT_PARALLEL_IMAGE_PULLS),
            (true, limit) => {
                ensure!(
                    limit.is_none_or(|limit| limit.get() == 1),
                    "--max-parallel-image-pulls cannot be larger than 1 with \
                     --serialize-image-pulls"
                );
                NonZeroU16::MIN
            }
        };
        let shutdown = ShutdownPolicy {
            grace_period: self.shutdown_grace_period,
            critical_pods_grace_period: self.shutdown_grace_period_critical_pods,
        };
        ensure!(
            shutdown.critical_pods_grace_period <= shutdown.grace_period,
            "--shutdown-grace-period-critical-pods must not be longer than --shutdown-grace-period"
        );
        let credential_providers = match (
            &self.image_credential_provider_config,
            &self.image_credential_provider_bin_dir,
        ) {
            (Some(config), Some(bin_dir)) => load_credential_providers(config, bin_dir)
                .context("invalid --image-credential-provider-config")?,
            (None, None) => Vec::new(),
            _ => bail!(
                "--image-credential-provider-config and --image-credential-provider-bin-dir must \
                 be set together"
            ),
        };
        let registries = self.registries.as_deref().map(load_registries).transpose();
        // The runtime and CSI drivers get paths in it, and have other working directories.
        let root_dir = self.root_dir.map(std::path::absolute).transpose();
        Ok(NodePolicy {
            root_dir: root_dir.context("invalid --root-dir")?,
            registration: Registration {
                labels: self.node_labels.into_iter().collect(),
                taints: self.register_with_taints,
                provider_id: self.provider_id.filter(|id| !id.is_empty()),
                external_ips: self.node_external_ip,
                has_external_cloud_provider,
            },
            max_pods: Some(self.max_pods),
            pod_max_pids: u32::try_from(self.pod_max_pids).ok().filter(|max| *max > 0),
            seccomp_default: self.seccomp_default,
            log_rotation: LogRotation {
                max_bytes: self.container_log_max_size,
                max_files: self.container_log_max_files.into(),
            },
            max_parallel_image_pulls: Some(parallel_pulls),
            registries: registries
                .context("invalid --registries")?
                .unwrap_or_default(),
            credential_providers,
            shutdown: (!shutdown.grace_period.is_zero()).then_some(shutdown),
            ..NodePolicy::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Cli {
        #[command(flatten)]
        args: KubeletArgs,
    }

    fn policy(flags: &str) -> Result<NodePolicy> {
        let args = ["agent"].into_iter().chain(flags.split_whitespace());
        Cli::try_parse_from(args)?.args.into_policy()
    }

    #[test]
    fn kubelet_flags_are_parsed() {
        let parsed = policy(
            "--node-labels topology.kubernetes.io/zone=a,empty= --max-pods 250 \
             --register-with-taints gpu=true:NoSchedule,gpu:NoExecute --serialize-image-pulls \
             --container-log-max-size 1Mi --container-log-max-files 2",
        )
        .unwrap();
        assert_eq!(
            serde_json::json!([parsed.registration.labels, parsed.registration.taints]),
            serde_json::json!([
                {"topology.kubernetes.io/zone": "a", "empty": ""},
                [
                    {"key": "gpu", "value": "true", "effect": "NoSchedule"},
                    {"key": "gpu", "effect": "NoExecute"},
                ],
            ])
        );
        assert_eq!(parsed.max_pods, Some(250));
        assert!(parsed.pod_max_pids.is_none() && !parsed.seccomp_default);
        let hardened = policy("--pod-max-pids 64 --seccomp-default").unwrap();
        assert!(hardened.pod_max_pids == Some(64) && hardened.seccomp_default);
        assert_eq!(policy("--pod-max-pids -1").unwrap().pod_max_pids, None);
        assert_eq!(parsed.max_parallel_image_pulls, NonZeroU16::new(1));
        assert_eq!(parsed.log_rotation.max_bytes, 1 << 20);
        assert_eq!(policy("").unwrap().log_rotation, LogRotation::default());
    }

    #[test]
    fn cloud_flags_are_parsed() {
        let registration = |flags| policy(flags).unwrap().registration;
        assert!(registration("--cloud-provider=external").has_external_cloud_provider);
        assert!(!registration("--cloud-provider=").has_external_cloud_provider);
        let ips = registration("--node-external-ip 192.0.2.1,2001:db8::1").external_ips;
        assert_eq!(format!("{ips:?}"), "[192.0.2.1, 2001:db8::1]");
    }

    #[test]
    fn invalid_kubelet_flags_are_rejected() {
        for (flags, message) in [
            ("--node-labels a", "expected KEY=VALUE"),
            ("--node-labels a=b/c", "invalid value"),
            (
                "--node-labels node-role.kubernetes.io/worker=",
                "kubectl label",
            ),
            ("--register-with-taints a=b", "expected KEY=VALUE:EFFECT"),
            ("--register-with-taints a:Never", "invalid effect"),
            (
                "--register-with-taints a=1:NoSchedule,a=2:NoSchedule",
                "twice",
            ),
            ("--shutdown-grace-period 500ms", "at least 1s"),
            (
                "--shutdown-grace-period-critical-pods 10s",
                "must not be longer",
            ),
            (
                "--image-credential-provider-bin-dir /bin",
                "must be set together",
            ),
            (
                "--registries /nonexistent.yaml",
                "invalid --registries: cannot read",
            ),
            ("--cloud-provider aws", "specify `external`"),
            ("--node-external-ip example.com", "invalid IP address"),
            ("--node-external-ip 0.0.0.0", "other machines can reach"),
            ("--node-external-ip 192.0.2.1,192.0.2.1", "twice"),
            (
                "--node-external-ip 192.0.2.1 --cloud-provider external",
                "cannot be used with",
            ),
            ("--max-pods=-1", "--max-pods"),
            ("--container-log-max-size 10MB", "positive size"),
            ("--container-log-max-files 1", "--container-log-max-files"),
            ("--max-parallel-image-pulls 0", "--max-parallel-image-pulls"),
            (
                "--serialize-image-pulls=true --max-parallel-image-pulls 2",
                "larger than 1",
            ),
        ] {
            let error = format!("{:#}", policy(flags).unwrap_err());
            assert!(error.contains(message), "{flags}: {error}");
        }
    }
}
