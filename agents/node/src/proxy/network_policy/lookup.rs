//! Asks the API which NetworkPolicies select a pod that the feed has not named: a static pod without
//! a mirror pod, or any pod while the feed is behind or comes from a server of 0.4.0. A pod that
//! none selects then starts without the feed.

use std::collections::BTreeSet;
use std::time::Duration;

use anyhow::{Result, bail};
use futures::future::join_all;
use k8s_openapi::api::networking::v1::NetworkPolicy;
use kontiki_base::env::Env;
use kontiki_client::api::{Client, Scope};
use kontiki_model::{Kind, meta, selector};

use super::{PolicyEnforcer, Subject};

/// How long the feed may take before the API is asked.
const FEED_DELAY: Duration = Duration::from_millis(100);
/// The delay without a feed that could answer. It batches the pods of one workload.
const BATCH_DELAY: Duration = Duration::from_millis(10);
const RETRY_DELAY: Duration = Duration::from_secs(1);
const LIST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a static pod waits for an answer.
const STATIC_POD_TIMEOUT: Duration = Duration::from_secs(2);

/// Never returns.
pub(super) async fn run(enforcer: &PolicyEnforcer, client: &Client, env: &dyn Env) {
    let mut changes = enforcer.changes.subscribe();
    loop {
        changes.mark_unchanged();
        if enforcer.state().unresolved().is_empty() {
            // The enforcer has the sender.
            let _ = changes.changed().await;
            continue;
        }
        let has_records = enforcer.state().pods.has_records;
        env.sleep(if has_records { FEED_DELAY } else { BATCH_DELAY })
            .await;
        let pods = enforcer.state().unresolved();
        let namespaces = BTreeSet::from_iter(pods.iter().map(|(_, s)| s.namespace.as_str()));
        let lookups = namespaces.into_iter();
        join_all(lookups.map(|namespace| look_up(enforcer, client, env, namespace, &pods))).await;
        // The same pods are looked up again after a delay, and any other at once.
        let has_new_pod = async {
            while enforcer
                .state()
                .unresolved()
                .iter()
                .all(|p| pods.contains(p))
            {
                let _ = changes.changed().await;
            }
        };
        tokio::select! {
            () = has_new_pod => {}
            () = env.sleep(RETRY_DELAY) => {}
        }
    }
}

async fn look_up(
    enforcer: &PolicyEnforcer,
    client: &Client,
    env: &dyn Env,
    namespace: &str,
    pods: &[(String, Subject)],
) {
    let pods = Vec::from_iter(pods.iter().filter(|(_, s)| s.namespace == namespace));
    let mark_unanswered = || {
        enforcer.update(|state| {
            state
                .unanswered
                .extend(pods.iter().map(|(uid, _)| uid.clone()))
        });
    };
    let deadline = async {
        env.sleep(STATIC_POD_TIMEOUT).await;
        mark_unanswered();
        env.sleep(LIST_TIMEOUT - STATIC_POD_TIMEOUT).await;
        bail!("no server responded in time")
    };
    let listed = tokio::select! {
        listed = list(client, namespace) => listed,
        timed_out = deadline => timed_out,
    };
    match listed {
        Ok(policies) => enforcer.update(|state| {
            for (uid, subject) in &pods {
                let selecting = selecting(&policies, subject);
                state.pods.selected_by.insert(uid.clone(), selecting);
            }
        }),
        Err(error) => {
            tracing::info!(namespace, %error, "cannot list NetworkPolicies; retrying");
            mark_unanswered();
        }
    }
}

async fn list(client: &Client, namespace: &str) -> Result<Vec<NetworkPolicy>> {
    let scope = Scope {
        namespace: namespace.to_owned(),
        ..Scope::default()
    };
    let (_, objects) = client.list(Kind::NetworkPolicy, &scope).await?;
    objects.iter().map(|object| Ok(object.parse()?)).collect()
}

/// Returns the keys of the policies that select a pod, in the feed's order.
fn selecting(policies: &[NetworkPolicy], subject: &Subject) -> Vec<String> {
    let selects = |policy: &&NetworkPolicy| {
        let pod_selector = policy.spec.as_ref().and_then(|s| s.pod_selector.as_ref());
        pod_selector.is_none_or(|pods| selector::matches(pods, Some(&subject.labels)))
    };
    let selecting = policies.iter().filter(selects);
    let keys = selecting.map(|policy| meta::key(&policy.metadata).to_string());
    Vec::from_iter(BTreeSet::from_iter(keys))
}
