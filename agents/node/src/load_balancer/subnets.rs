//! Keeps the subnets of this node's links in its Node, which also tells the servers that it can hold
//! addresses.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use k8s_openapi::api::core::v1::Node;
use kontiki_base::env::MonoTime;
use kontiki_base::object::ObjectKey;
use kontiki_client::api::Client;
use kontiki_machinery::cidr;
use kontiki_model::load_balancer::SUBNETS_ANNOTATION;
use kontiki_model::plan::PatchType;
use kontiki_model::{Kind, meta};
use serde_json::json;
use tokio::sync::watch;

use crate::api::feed_cache::FeedCache;
use crate::api::reflector::ReflectorEvent;
use crate::config::NodeConfig;
use crate::host::changes::HostChanges;
use crate::host::floating::{FloatingError, Interface, Layout};
use crate::host::netlink::Netlink;
use crate::network::may_need_repair;

const RESYNC_INTERVAL: Duration = Duration::from_secs(60);
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How long a subnet must be missing before its addresses move. A network manager removes it for a
/// moment when it restarts.
const WITHDRAWAL_DELAY: Duration = Duration::from_secs(1);
/// The same while the link of the node's IP is down. The request would arrive only after the link
/// has returned, and the servers notice by themselves if it does not.
const OFFLINE_WITHDRAWAL_DELAY: Duration = Duration::from_secs(60);
/// Keeps the annotation small on a host with very many routes.
const MAX_SUBNETS: usize = 64;

/// Never returns.
pub(super) async fn publish(
    config: &NodeConfig,
    client: &Client,
    feed: &FeedCache,
    netlink: &Netlink,
) {
    // The outer `None` means that there is no Node.
    let (sender, mut published) = watch::channel(None::<Option<String>>);
    let watch_node = feed.reflect(Kind::Node, Some(&config.name), |event| {
        let object = match event {
            ReflectorEvent::Replace(mut objects) => objects.pop(),
            ReflectorEvent::Upsert(object) => Some(object),
            ReflectorEvent::Delete(_) => None,
        };
        let node = object.and_then(|object| object.parse::<Node>().ok());
        let annotation =
            |node: Node| meta::annotation(&node.metadata, SUBNETS_ANNOTATION).map(String::from);
        let value = node.map(annotation);
        sender.send_if_modified(|known| std::mem::replace(known, value.clone()) != value);
    });
    let publish = async {
        let mut host = HostChanges::subscribe(&config.env, may_need_repair);
        let mut missing_since = None;
        loop {
            let current = published.borrow_and_update().clone();
            let mut delay = RESYNC_INTERVAL;
            if let Some(current) = current {
                let updated = update(config, client, netlink, current, &mut missing_since).await;
                delay = updated.unwrap_or_else(|error| {
                    tracing::warn!("cannot publish the node's subnets; retrying: {error:#}");
                    RETRY_DELAY
                });
            }
            tokio::select! {
                _ = published.changed() => {}
                () = host.changed() => {}
                () = config.env.sleep(delay) => {}
            }
        }
    };
    tokio::join!(watch_node, publish);
}

/// Returns when to check again. `missing_since` is when a published subnet was first found missing,
/// and whether the node's own link was up then.
async fn update(
    config: &NodeConfig,
    client: &Client,
    netlink: &Netlink,
    current: Option<String>,
    missing_since: &mut Option<(MonoTime, bool)>,
) -> anyhow::Result<Duration> {
    let (wanted, is_online) = list(config, netlink).await?;
    missing_since.take_if(|(_, was_online)| *was_online != is_online);
    if is_withdrawal(current.as_deref(), wanted.as_deref()) {
        let now = config.env.now_mono();
        let (since, _) = missing_since.get_or_insert((now, is_online));
        let due = since.plus(if is_online {
            WITHDRAWAL_DELAY
        } else {
            OFFLINE_WITHDRAWAL_DELAY
        });
        if now < due {
            return Ok(due.since(now));
        }
    }
    *missing_since = None;
    if current != wanted {
        let patch = json!({ "metadata": { "annotations": { SUBNETS_ANNOTATION: wanted } } });
        let key = ObjectKey::new("", config.name.as_str());
        client
            .patch(Kind::Node, &key, "", PatchType::Merge, &patch)
            .await?;
    }
    Ok(RESYNC_INTERVAL)
}

/// Returns whether the new annotation can take an address from the node.
fn is_withdrawal(old: Option<&str>, new: Option<&str>) -> bool {
    let (Some(old), Some(new)) = (old, new) else {
        return old.is_some();
    };
    let mut old = old.split_terminator(',');
    old.any(|subnet| !new.split(',').any(|kept| kept == subnet))
}

/// Lists the subnets in which the node can hold addresses, or `None` if it can hold none at all, not
/// even on the interface of its IP. Also returns whether that interface is up.
async fn list(config: &NodeConfig, netlink: &Netlink) -> io::Result<(Option<String>, bool)> {
    let open = async |device| match Interface::open(netlink, device).await {
        Err(FloatingError::Io(error)) => Err(error),
        opened => Ok(opened),
    };
    let mut layout = Layout::read(netlink).await?;
    for range in config.network.cluster.all_cidrs() {
        let found = &mut layout.subnets;
        found.retain(|(subnet, _)| !cidr::overlaps(*subnet, range));
    }
    let mut subnets = BTreeSet::new();
    for &(subnet, device) in &layout.subnets {
        if subnets.len() < MAX_SUBNETS && open(device).await?.is_ok() {
            subnets.insert(subnet);
        }
    }
    let uplink = match layout.device_with(config.node_ip) {
        Some(device) => open(device).await?,
        None => Err(FloatingError::NotOnLink),
    };
    let is_eligible = !subnets.is_empty() || uplink.is_ok();
    let is_online = matches!(uplink, Ok(_) | Err(FloatingError::NotEthernet(_)));
    let texts = subnets.iter().map(ToString::to_string);
    Ok((
        is_eligible.then(|| Vec::from_iter(texts).join(",")),
        is_online,
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_loss_of_a_subnet_or_of_the_annotation_is_a_withdrawal() {
        for (old, new, expected) in [
            (None, Some("a"), false),
            (Some(""), Some("a"), false),
            (Some("b"), Some("a,b"), false),
            (Some("a,b"), Some("b,c"), true),
            (Some(""), None, true),
        ] {
            assert_eq!(is_withdrawal(old, new), expected, "{old:?} {new:?}");
        }
    }
}
