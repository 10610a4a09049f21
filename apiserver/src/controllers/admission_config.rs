//! Watches the admission webhook configurations, policies and bindings, and publishes a parsed
//! snapshot of them to the admission chain.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::{join_all, select_all};
use kontiki_base::Revision;
use kontiki_registry::admission::DefaultPlugin;
use kontiki_registry::dynamic_admission::policy::{Binding, Policy};
use kontiki_registry::dynamic_admission::webhook::Webhook;
use kontiki_tree::Value;

use super::context::ControllerContext;
use crate::admission::AdmissionChain;
use crate::admission::config::{AdmissionConfig, BoundPolicy, DynamicAdmission};
use crate::storage::cache::resource::ResourceCache;

const GROUP: &str = "admissionregistration.k8s.io";

/// The watched resources, in pairs with the mutating one first.
const WATCHED_RESOURCES: [&str; 6] = [
    "mutatingwebhookconfigurations",
    "validatingwebhookconfigurations",
    "mutatingadmissionpolicies",
    "validatingadmissionpolicies",
    "mutatingadmissionpolicybindings",
    "validatingadmissionpolicybindings",
];

/// Delay before retrying if a watch cache is not ready.
const RETRY_DELAY: Duration = Duration::from_millis(200);

/// The parsed objects of one resource with their revisions, by storage key.
type ParsedObjects<T> = BTreeMap<Bytes, (Revision, T)>;

/// The parsed objects of all watched resources. In each pair, the mutating one is first.
#[derive(Default)]
struct ParsedConfig {
    webhooks: [ParsedObjects<Vec<Arc<Webhook>>>; 2],
    policies: [ParsedObjects<Arc<Policy>>; 2],
    bindings: [ParsedObjects<Arc<Binding>>; 2],
}

impl ParsedConfig {
    fn snapshot(&self, admission: &AdmissionChain) -> AdmissionConfig {
        let [mut mutating_webhooks, mut validating_webhooks]: [Vec<_>; 2] =
            self.webhooks.each_ref().map(|webhooks| {
                webhooks
                    .values()
                    .flat_map(|(_, webhooks)| webhooks.clone())
                    .collect()
            });
        let [mut mutating_policies, mut validating_policies] =
            [0, 1].map(|i| bind_policies(&self.policies[i], &self.bindings[i]));
        mutating_webhooks.retain(|_| admission.runs(DefaultPlugin::MutatingAdmissionWebhook));
        validating_webhooks.retain(|_| admission.runs(DefaultPlugin::ValidatingAdmissionWebhook));
        mutating_policies.retain(|_| admission.runs(DefaultPlugin::MutatingAdmissionPolicy));
        validating_policies.retain(|_| admission.runs(DefaultPlugin::ValidatingAdmissionPolicy));
        AdmissionConfig {
            mutating_webhooks,
            validating_webhooks,
            mutating_policies,
            validating_policies,
        }
    }
}

fn bind_policies(
    policies: &ParsedObjects<Arc<Policy>>,
    bindings: &ParsedObjects<Arc<Binding>>,
) -> Vec<BoundPolicy> {
    let with_bindings = |policy: &Arc<Policy>| BoundPolicy {
        policy: policy.clone(),
        bindings: bindings
            .values()
            .map(|(_, binding)| binding)
            .filter(|binding| binding.policy_name == policy.name)
            .cloned()
            .collect(),
    };
    policies
        .values()
        .map(|(_, policy)| with_bindings(policy))
        .filter(|bound| !bound.bindings.is_empty())
        .collect()
}

/// Rebuilds the admission configuration whenever one of the watch caches changes, until the server
/// stops. A sandbox has only the policies.
pub(crate) async fn run(ctx: ControllerContext, dynamic: Arc<DynamicAdmission>, is_sandbox: bool) {
    let resource_types =
        WATCHED_RESOURCES.map(|plural| ctx.storage.builtin_type(GROUP, "v1", plural));
    let mut parsed_config = ParsedConfig::default();
    loop {
        let mut loads = Vec::new();
        for resource_type in &resource_types {
            loads.push(ctx.storage.ensure_cache(resource_type));
        }
        let caches: Vec<_> = join_all(loads).await.into_iter().flatten().collect();
        let [a, b, c, d, e, f] = caches.as_slice() else {
            ctx.env.sleep(RETRY_DELAY).await;
            continue;
        };
        let mut receivers: Vec<_> = caches.iter().map(|cache| cache.subscribe()).collect();
        let parse_webhooks = |object: &Value| {
            Webhook::from_configuration(object)
                .into_iter()
                .filter(|_| !is_sandbox)
                .map(Arc::new)
                .collect()
        };
        [a, b]
            .into_iter()
            .zip(&mut parsed_config.webhooks)
            .for_each(|(cache, parsed)| sync_parsed(&ctx, cache, parsed, parse_webhooks));
        [c, d]
            .into_iter()
            .zip(&mut parsed_config.policies)
            .for_each(|(cache, parsed)| {
                sync_parsed(&ctx, cache, parsed, |object| {
                    Arc::new(Policy::from_json(object))
                })
            });
        [e, f]
            .into_iter()
            .zip(&mut parsed_config.bindings)
            .for_each(|(cache, parsed)| {
                sync_parsed(&ctx, cache, parsed, |object| {
                    Arc::new(Binding::from_json(object))
                })
            });
        dynamic.publish(parsed_config.snapshot(&ctx.verbs.admission));
        tokio::select! {
            // `changed()` cannot fail, because this function holds the caches that own the senders.
            _ = select_all(receivers.iter_mut().map(|receiver| Box::pin(receiver.changed()))) => {}
            () = ctx.shutdown.wait() => return,
        }
    }
}

/// Updates `parsed` from a watch cache. Parses only the objects whose revision has changed.
fn sync_parsed<T>(
    ctx: &ControllerContext,
    cache: &ResourceCache,
    parsed: &mut ParsedObjects<T>,
    parse: impl Fn(&Value) -> T,
) {
    let (_, objects) = cache.snapshot(cache.resource_type.storage_prefix(None).as_bytes(), || {
        ctx.storage.watch_cache.applied_revision()
    });
    let mut previous = std::mem::take(parsed);
    for object in objects {
        let unchanged = previous
            .remove(&object.key)
            .filter(|(revision, _)| *revision == object.revision);
        let value = unchanged.map_or_else(|| parse(&object.value()), |(_, value)| value);
        parsed.insert(object.key.clone(), (object.revision, value));
    }
}
