//! What the enforcer wants in the kernel, what is there, and which pods may therefore start. It has
//! no I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use kontiki_machinery::cidr::IpFamily;
use kontiki_model::feed::{apply_policy_record, topic};
use kontiki_model::proxy::policies::Guard;
use kontiki_model::proxy::{Cidr, Policies};
use serde::{Deserialize, Serialize};

use super::pods::{Clearance, Pods, Resolved, Subject};
use crate::api::feed_cache::Record;

/// Why a pod may not start yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Wait {
    #[error("the node has not received the pod's NetworkPolicies from a server")]
    Policies,
    #[error("the rules for the pod's NetworkPolicies are not installed; see the node's conditions")]
    Rules,
    #[error("its address is still known as another pod's; requesting a new one")]
    AddressInUse,
}

/// What an agent needs to keep isolated pods closed until it reaches a server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(super) struct Checkpoint {
    pub(super) pod_cidrs: Vec<Cidr>,
    pub(super) isolated: BTreeSet<IpAddr>,
}

/// The clearances that one version of a table grants.
#[derive(Clone, Debug, Default)]
pub(super) struct Grant {
    pub(super) clearances: BTreeMap<String, Clearance>,
    pub(super) has_table: bool,
}

/// The table of one IP family.
pub(super) struct Table {
    pub(super) policies: Policies,
    /// Of the update that `nft` is applying.
    pub(super) pending: Grant,
    pub(super) applied: Grant,
    /// `applied`, once the flows of the addresses' previous owners are deleted.
    pub(super) released: Grant,
}

#[derive(Default)]
pub(super) struct State {
    pub(super) pods: Pods,
    pub(super) tables: BTreeMap<IpFamily, Table>,
    pub(super) pod_cidrs: Vec<Cidr>,
    /// The pods for which no server has answered.
    pub(super) unanswered: BTreeSet<String>,
    /// Whether the rules of the previous agent have been checked.
    pub(super) is_restored: bool,
    /// Whether the runtime has listed the running pods at the start.
    pub(super) has_all_sandboxes: bool,
    /// Whether the feed has delivered the policies.
    pub(super) is_synced: bool,
    /// Whether the node has policies, or a pod that it has had to close since it had some.
    pub(super) is_guarded: bool,
    pub(super) resolved: Resolved,
}

/// Returns a guard that also admits the probe of the pod network, which has the last address.
pub(super) fn guard(
    pod_cidrs: &[Cidr],
    known: &BTreeSet<IpAddr>,
    closed: &BTreeSet<IpAddr>,
) -> Guard {
    let probes = pod_cidrs.iter().map(|cidr| cidr.last_address());
    Guard {
        pod_cidrs: pod_cidrs.to_vec(),
        known: probes.chain(known.iter().copied()).collect(),
        closed: closed.clone(),
    }
}

impl State {
    pub(super) fn new(families: &[IpFamily]) -> Self {
        let table = |family| Table {
            policies: Policies::new(family),
            pending: Grant::default(),
            applied: Grant::default(),
            released: Grant::default(),
        };
        Self {
            tables: families.iter().map(|f| (*f, table(*f))).collect(),
            ..Self::default()
        }
    }

    pub(super) fn apply_records(&mut self, records: &[Record]) {
        self.is_synced = true;
        for Record { topic, key, value } in records {
            let value = value.as_deref();
            let result = if topic == topic::PODS || topic == topic::ISOLATED_PODS {
                self.pods.apply_record(topic, key, value)
            } else {
                let mut tables = self.tables.values_mut();
                tables
                    .try_for_each(|t| apply_policy_record(&mut t.policies, topic, key, value))
                    .map_err(anyhow::Error::from)
            };
            if let Err(error) = result {
                tracing::warn!(
                    topic,
                    key,
                    %error,
                    "cannot parse a NetworkPolicy record; keeping its previous version"
                );
            }
        }
    }

    /// Must be called after every change of the inputs.
    pub(super) fn resolve(&mut self) {
        self.resolved = self.pods.resolve();
        self.unanswered
            .retain(|uid| self.pods.local.contains_key(uid));
        if !self.is_synced {
            return;
        }
        let Resolved { known, closed, .. } = &self.resolved;
        let has_policies = self.tables.values().any(|t| !t.policies.is_empty());
        let starts_closed = self.resolved.clearances.values().any(|c| c.is_closed);
        self.is_guarded = has_policies || starts_closed || (self.is_guarded && !closed.is_empty());
        let knows_all_pods = self.pods.has_records || self.has_all_sandboxes;
        let guard =
            (self.is_guarded && knows_all_pods).then(|| guard(&self.pod_cidrs, known, closed));
        for table in self.tables.values_mut() {
            table.policies.replace_pods(&self.resolved.isolated);
            table.policies.update_guard(guard.clone());
        }
    }

    /// Returns why the pod may not create its sandbox, or start the first container in it.
    pub(super) fn wait_of(&self, uid: &str) -> Option<Wait> {
        let Some(pod) = self.pods.local.get(uid).filter(|_| self.is_restored) else {
            return Some(Wait::Rules);
        };
        let Some(clearance) = self.resolved.clearances.get(uid) else {
            // A static pod must run without servers. If the node has policies, it stays closed.
            let is_on_its_own = pod.is_static
                && self.unanswered.contains(uid)
                && !self.pods.selected_by.contains_key(uid);
            return (!is_on_its_own).then_some(Wait::Policies);
        };
        if self.pods.is_address_in_use(uid) {
            return Some(Wait::AddressInUse);
        }
        let is_covered = |table: &Table| {
            let has_table = self.is_guarded || table.applied.has_table || table.pending.has_table;
            let needs_rules = clearance.is_isolated || (has_table && !pod.addresses.is_empty());
            let is_released = table.released.clearances.get(uid) == Some(clearance)
                && (table.released.has_table || !clearance.is_isolated);
            !needs_rules || is_released
        };
        let cause = if self.is_synced {
            Wait::Rules
        } else {
            Wait::Policies
        };
        (!self.tables.values().all(is_covered)).then_some(cause)
    }

    /// Returns the pods whose policies must be looked up in the API, because the feed has not named
    /// them.
    pub(super) fn unresolved(&self) -> Vec<(String, Subject)> {
        let has_old_server = self.is_synced && !self.pods.has_records;
        let pods = self.pods.local.iter();
        let clearances = &self.resolved.clearances;
        pods.filter(|(uid, _)| clearances.get(*uid).is_none_or(|c| c.is_closed))
            .filter(|(_, pod)| !pod.has_started || pod.is_static || has_old_server)
            .filter_map(|(uid, pod)| Some((uid.clone(), pod.subject.clone()?)))
            .collect()
    }

    pub(super) fn checkpoint(&self) -> Option<Checkpoint> {
        let isolated = self.resolved.isolated.keys();
        self.is_guarded.then(|| Checkpoint {
            pod_cidrs: self.pod_cidrs.clone(),
            isolated: isolated.chain(&self.resolved.closed).copied().collect(),
        })
    }
}
