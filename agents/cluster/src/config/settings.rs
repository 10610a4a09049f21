//! The settings on which all servers must agree.
//!
//! Two servers agree on a setting if each accepts what the other uses. For most settings that means
//! equal values. Keys and issuers can be rotated: all servers first accept the new one, and then
//! start to use it one by one.

use kontiki_apiserver::KeyNames;
use kontiki_proto::machine;
use kontiki_proto::store::{Impact, Setting};

use crate::config::file::Settings;
use crate::config::policy::Policy;
use crate::config::server::ServerArgs;

pub const ENCRYPTION: &str = "--encryption-provider-config";
const BACKUP_TO: &str = "--backup-to";
const FLOATING_ADDRESS: &str = "--floating-address";
const ISSUER: &str = "--service-account-issuer";
const KUBELET_TLS: &str = "--kubelet-insecure-tls";
const LOAD_BALANCER_RANGES: &str = "--load-balancer-ranges";
const NO_LOAD_BALANCER: &str = "--disable-load-balancer";
const NODE_PORTS: &str = "--service-node-port-range";
/// The settings that a migrated cluster gives to the servers that join it.
pub(crate) const INHERITED: [&str; 3] = [ISSUER, KUBELET_TLS, NODE_PORTS];

/// Returns the settings of a server with these flags and keys.
pub fn of_server(args: &ServerArgs, keys: &KeyNames) -> Vec<Setting> {
    if args.machine.witness {
        return Vec::new();
    }
    let issuers = &args.service_account_issuers;
    let grace_period = args.node_monitor.node_monitor_grace_period;
    let mut settings = vec![
        Setting {
            name: ENCRYPTION.into(),
            uses: keys.write.iter().cloned().collect(),
            accepts: keys.read.iter().cloned().collect(),
            impact: Impact::Degraded.into(),
        },
        Setting {
            name: ISSUER.into(),
            uses: issuers.iter().take(1).cloned().collect(),
            accepts: issuers.clone(),
            impact: Impact::Degraded.into(),
        },
        // Servers always agree on this one: each backs up whether or not it leads, so only some
        // may have a location. A join without one gets a warning, because it is often a mistake.
        Setting {
            name: BACKUP_TO.into(),
            uses: Vec::from_iter(args.machine.backup_to.is_some().then(|| presence(true))),
            accepts: vec![presence(true)],
            impact: Impact::None.into(),
        },
    ];
    let write_keys = join(keys.write.iter());
    let load_balancer = args.floating.load_balancer();
    let ranges = Vec::from_iter(load_balancer.ranges.iter().map(ToString::to_string));
    let leader_settings = [
        (NO_LOAD_BALANCER, load_balancer.is_disabled.to_string()),
        (LOAD_BALANCER_RANGES, join(ranges.iter())),
        ("--enable-experiments", args.enable_experiments.to_string()),
        (
            "--history-retention",
            format!("{:?}", args.history.retention()),
        ),
        (
            "--node-suspicion-period and --node-monitor-grace-period",
            format!(
                "{:?} and {grace_period:?}",
                args.node_monitor.suspicion_period()
            ),
        ),
        ("--node-provider", presence(args.node_groups.has_provider())),
    ];
    let other_settings = [
        ("the first key of --encryption-provider-config", write_keys),
        (KUBELET_TLS, args.security.kubelet_insecure_tls.to_string()),
        (NODE_PORTS, args.service_node_port_range.to_string()),
        (
            "--token-auth-file",
            presence(args.token_auth_file.is_some()),
        ),
    ];
    settings.extend(leader_settings.map(|setting| equal(setting, Impact::CannotLead)));
    let others = other_settings.into_iter();
    let others = others.chain(args.security.shared_settings());
    settings.extend(others.map(|setting| equal(setting, Impact::None)));
    // A server in another subnet has none.
    let floating = args.floating.api_address();
    settings.extend(floating.map(|ip| equal((FLOATING_ADDRESS, ip.to_string()), Impact::None)));
    settings
}

/// Returns the contents of the policy's files as settings. Only a join compares them.
pub async fn of_files(policy: &Policy) -> anyhow::Result<Vec<Setting>> {
    let files = policy.read_files().await?.into_iter();
    Ok(files
        .map(|(name, digest)| equal((&name, digest), Impact::None))
        .collect())
}

/// Returns the flags in `configured` that a joining server should have too.
pub fn flags_to_repeat(args: &ServerArgs, configured: &Settings) -> Vec<String> {
    of_server(args, &KeyNames::default())
        .into_iter()
        .flat_map(|setting| Vec::from_iter(setting.name.split(" and ").map(str::to_owned)))
        // A joining server inherits this one.
        .filter(|flag| flag != FLOATING_ADDRESS)
        .filter(|flag| configured.contains_key(flag.trim_start_matches('-')))
        .collect()
}

fn equal((name, value): (&str, String), impact: Impact) -> Setting {
    Setting {
        name: name.into(),
        uses: vec![value.clone()],
        accepts: vec![value],
        impact: impact.into(),
    }
}

fn presence(is_set: bool) -> String {
    if is_set { "set" } else { "none" }.into()
}

fn join<'a>(values: impl Iterator<Item = &'a String>) -> String {
    let values: Vec<&str> = values.map(String::as_str).collect();
    if values.is_empty() {
        "none".into()
    } else {
        values.join(", ")
    }
}

/// Returns whether the server with the setting `reader` accepts everything that `writer` uses.
pub fn accepts(reader: &Setting, writer: &Setting) -> bool {
    writer.uses.iter().all(|used| reader.accepts.contains(used))
}

pub fn agree(a: &Setting, b: &Setting) -> bool {
    accepts(a, b) && accepts(b, a)
}

/// Describes how a server's setting differs from that of `other_name`, to follow the server's name.
pub fn describe_difference(own: &Setting, other: &Setting, other_name: &str) -> String {
    format!(
        "differs from {other_name} in {}: it uses {}, and {other_name} uses {}",
        own.name,
        join(own.uses.iter()),
        join(other.uses.iter())
    )
}

/// Converts settings for a join request.
pub fn for_join(settings: Vec<Setting>) -> Vec<machine::Setting> {
    let convert = |setting: Setting| machine::Setting {
        name: setting.name,
        uses: setting.uses,
        accepts: setting.accepts,
    };
    settings.into_iter().map(convert).collect()
}

/// The differences between a joining server and a member.
#[derive(Debug, Default)]
pub struct Differences {
    /// Each of these refuses the join. The server would bypass a policy or, as the leader, undo a
    /// setting.
    pub errors: Vec<String>,
    pub warnings: Vec<String>,
}

/// Compares the settings of a joining server with those of the member `member_name`.
pub fn compare_joining(
    joining: Vec<machine::Setting>,
    member: &[Setting],
    member_name: &str,
) -> Differences {
    let mut differences = Differences::default();
    for setting in joining {
        let Some(expected) = member.iter().find(|known| known.name == setting.name) else {
            continue;
        };
        let setting = Setting {
            name: setting.name,
            uses: setting.uses,
            accepts: setting.accepts,
            impact: expected.impact,
        };
        if setting.name == BACKUP_TO && setting.uses.is_empty() && !expected.uses.is_empty() {
            differences.warnings.push(format!(
                "this server has no {BACKUP_TO}, unlike {member_name}, so no backup leaves its disk"
            ));
        }
        if agree(&setting, expected) {
            continue;
        }
        let difference = describe_difference(&setting, expected, member_name);
        differences.errors.push(format!("this server {difference}"));
    }
    differences
}
