//! Publishes this server's identity Lease in `kube-system`, and deletes those of servers that are
//! gone.

use std::time::Duration;

use kontiki_base::Code;
use kontiki_registry::json::str_at;
use kontiki_registry::validation::names::label_value;
use kontiki_tree::{Value, json};
use ring::digest::{Context, SHA256};

use super::context::ControllerContext;
use crate::error::Result;
use crate::request::options::server_write_options;
use crate::request::user::server_user;
use crate::storage::Target;
use crate::storage::cache::resource::Phase;
use crate::util::env::EnvExt as _;
use crate::verbs::create::NewObject;

const GROUP: &str = "coordination.k8s.io";
const NAMESPACE: &str = "kube-system";
const IDENTITY_LABEL: &str = "apiserver.kubernetes.io/identity";
const COMPONENT: &str = "kube-apiserver";
const LEASE_DURATION: Duration = Duration::from_secs(3_600);
/// kube-apiserver renews every 10 s, which would keep an idle cluster writing.
const RENEWALS_PER_DURATION: u32 = 3;
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Runs until the server stops.
pub(crate) async fn run(ctx: ControllerContext, server_name: String) {
    let instance = ctx.env.random_uid();
    let mut seen = Vec::new();
    for renewal in (0..RENEWALS_PER_DURATION).cycle() {
        while let Err(status) = Box::pin(renew(&ctx, &server_name, &instance)).await {
            tracing::debug!(%status, "cannot renew the identity Lease; retrying");
            ctx.env.sleep(RETRY_DELAY).await;
        }
        if renewal == 0 {
            match Box::pin(delete_expired(&ctx, &seen)).await {
                Ok(leases) => seen = leases,
                Err(status) => tracing::warn!(%status, "cannot delete expired identity Leases"),
            }
        }
        ctx.env.sleep(LEASE_DURATION / RENEWALS_PER_DURATION).await;
    }
}

async fn renew(ctx: &ControllerContext, server_name: &str, instance: &str) -> Result<()> {
    wait_for_namespace(ctx).await?;
    let name = lease_name(server_name);
    let target = lease_target(ctx, &name);
    let now = jiff::Timestamp::from_millisecond(ctx.env.now_wall().0).unwrap_or_default();
    let spec = json!({
        "holderIdentity": format!("{name}_{instance}"),
        "leaseDurationSeconds": LEASE_DURATION.as_secs(),
        "renewTime": format!("{now:.6}"),
    });
    let set_spec = |lease: &mut Value| lease["spec"] = spec.clone();
    match ctx.update_object(&target, set_spec).await {
        Err(status) if status.code == Code::NotFound => {}
        result => return result.map(drop),
    }
    let mut labels = json!({IDENTITY_LABEL: COMPONENT});
    if label_value(server_name).is_empty() {
        labels["kubernetes.io/hostname"] = json!(server_name);
    }
    let body = json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": name, "namespace": NAMESPACE, "labels": labels},
        "spec": spec,
    });
    let new = NewObject {
        target,
        body,
        is_apply: false,
    };
    let options = server_write_options();
    ctx.verbs.create(&server_user(), &new, &options).await?;
    Ok(())
}

async fn wait_for_namespace(ctx: &ControllerContext) -> Result<()> {
    let cache = ctx.storage.ready_cache("", "namespaces").await?;
    let key = Target::new(&cache.resource_type, "", NAMESPACE).key();
    let mut changes = cache.subscribe();
    while cache.phase() == Phase::Ready && cache.get(&key).is_none() {
        // `changed()` cannot fail: the sender belongs to the cache, which is held here.
        let _ = changes.changed().await;
    }
    Ok(())
}

/// Deletes the identity Leases that are the same as in `seen`, the result of a call at least
/// [`LEASE_DURATION`] ago. Unlike `renewTime`, this does not depend on another server's clock.
async fn delete_expired(ctx: &ControllerContext, seen: &[Value]) -> Result<Vec<Value>> {
    let mut leases = ctx
        .storage
        .list_cached(GROUP, "leases", Some(NAMESPACE))
        .await?;
    leases.retain(|lease| lease["metadata"]["labels"][IDENTITY_LABEL] == COMPONENT);
    for lease in &leases {
        if seen.contains(lease) {
            let target = lease_target(ctx, str_at(lease, &["metadata", "name"]));
            ctx.delete_object(&target, lease).await?;
        }
    }
    Ok(leases)
}

fn lease_target(ctx: &ControllerContext, name: &str) -> Target {
    let resource_type = ctx.storage.builtin_type(GROUP, "v1", "leases");
    Target::new(&resource_type, NAMESPACE, name)
}

/// Returns the name that kube-apiserver uses on this host: 128 bits of a hash, in base32.
fn lease_name(host: &str) -> String {
    const ALPHABET: &[u8] = b"abcdefghijklmnopqrstuvwxyz234567";
    let mut hash = Context::new(&SHA256);
    for part in [host, COMPONENT] {
        hash.update(&u16::try_from(part.len()).unwrap_or(u16::MAX).to_be_bytes());
        hash.update(part.as_bytes());
    }
    let mut prefix = [0_u8; 16];
    prefix.copy_from_slice(&hash.finish().as_ref()[..16]);
    let bits = u128::from_be_bytes(prefix);
    let mut name = "apiserver-".to_owned();
    for offset in (0..u128::BITS).step_by(5) {
        let digit = (bits << offset) >> (u128::BITS - 5);
        name.push(char::from(ALPHABET[digit as usize]));
    }
    name
}
