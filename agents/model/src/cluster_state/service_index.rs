//! Indexes from a pod's labels to the Services that select it, and from a Service to its
//! EndpointSlices.

use std::collections::BTreeMap;

use k8s_openapi::api::core::v1::Service;
use k8s_openapi::api::discovery::v1::EndpointSlice;
use kontiki_base::object::ObjectKey;

use super::delta::Delta;
use crate::index::Index;
use crate::meta::{self, Labels};

/// The label that names a slice's Service.
pub const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";

/// The Services of one namespace, by the keys and then the values of their selectors. A namespace
/// has few distinct sets of keys, and each needs one lookup per pod.
type Selectors = BTreeMap<Vec<String>, Index<Vec<String>, String>>;

#[derive(Clone, Debug, Default)]
pub struct ServiceIndex {
    selectors: BTreeMap<String, Selectors>,
    slice_names: Index<ObjectKey, String>,
}

/// Returns the keys and the values of a Service's selector, unless it is empty.
fn selector_of(service: &Service) -> Option<(Vec<String>, Vec<String>)> {
    let selector = service.spec.as_ref()?.selector.clone()?;
    (!selector.is_empty()).then(|| selector.into_iter().unzip())
}

fn values_of(keys: &[String], labels: Option<&Labels>) -> Option<Vec<String>> {
    keys.iter().map(|key| labels?.get(key).cloned()).collect()
}

fn service_of(slice: &EndpointSlice) -> Option<ObjectKey> {
    let name = meta::label(&slice.metadata, SERVICE_NAME_LABEL)?;
    Some(ObjectKey::new(meta::namespace(&slice.metadata), name))
}

impl ServiceIndex {
    pub fn observe(&mut self, delta: &Delta) {
        match delta {
            Delta::Service(pair) => {
                pair.old
                    .iter()
                    .for_each(|service| self.remove_service(service));
                pair.new
                    .iter()
                    .for_each(|service| self.add_service(service));
            }
            Delta::EndpointSlice(pair) if pair.changed(service_of) => {
                if let Some(slice) = &pair.old
                    && let Some(service) = service_of(slice)
                {
                    self.slice_names
                        .remove(&service, meta::name(&slice.metadata));
                }
                if let Some(slice) = &pair.new
                    && let Some(service) = service_of(slice)
                {
                    self.slice_names
                        .insert(service, meta::name(&slice.metadata).to_owned());
                }
            }
            _ => {}
        }
    }

    fn add_service(&mut self, service: &Service) {
        if let Some((keys, values)) = selector_of(service) {
            let ObjectKey { namespace, name } = meta::key(&service.metadata);
            let selectors = self.selectors.entry(namespace).or_default();
            selectors.entry(keys).or_default().insert(values, name);
        }
    }

    fn remove_service(&mut self, service: &Service) {
        let namespace = meta::namespace(&service.metadata);
        if let Some((keys, values)) = selector_of(service)
            && let Some(selectors) = self.selectors.get_mut(namespace)
            && let Some(names) = selectors.get_mut(&keys)
        {
            names.remove(&values, meta::name(&service.metadata));
            if names.is_empty() {
                selectors.remove(&keys);
            }
            if selectors.is_empty() {
                self.selectors.remove(namespace);
            }
        }
    }

    /// Returns the Services in a namespace whose selectors match `labels`.
    pub fn selecting(&self, namespace: &str, labels: Option<&Labels>) -> Vec<ObjectKey> {
        let mut services = Vec::new();
        for (keys, names) in self.selectors.get(namespace).into_iter().flatten() {
            if let Some(values) = values_of(keys, labels) {
                services.extend(
                    names
                        .get(&values)
                        .map(|name| ObjectKey::new(namespace, name)),
                );
            }
        }
        services
    }

    /// Returns those of `labels` by which any Service in a namespace selects them.
    pub fn selected_labels(&self, namespace: &str, labels: Option<&Labels>) -> Labels {
        let mut selected = Labels::new();
        for (keys, names) in self.selectors.get(namespace).into_iter().flatten() {
            if let Some(values) = values_of(keys, labels).filter(|values| names.count(values) > 0) {
                selected.extend(keys.iter().cloned().zip(values));
            }
        }
        selected
    }

    /// Returns the EndpointSlices that are labeled with a Service's name, in order.
    pub fn slices_of<'a>(&'a self, service: &'a ObjectKey) -> impl Iterator<Item = ObjectKey> {
        self.slice_names
            .get(service)
            .map(|name| ObjectKey::new(&service.namespace, name))
    }

    /// Returns the Services that EndpointSlices name, whether they exist or not.
    pub fn services_with_slices(&self) -> impl Iterator<Item = &ObjectKey> {
        self.slice_names.keys()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::cluster_state::{Change, ClusterState};
    use crate::kind::Kind;

    #[test]
    fn services_are_found_by_their_current_selectors() {
        let mut state = ClusterState::default();
        let mut put = |name: &str, selector: Value| {
            let service = json!({"metadata": {"namespace": "ns", "name": name}, "spec": {"selector": selector}});
            state
                .apply(
                    Kind::Service,
                    Change::Upsert(service.to_string().as_bytes()),
                )
                .unwrap();
        };
        put("app", json!({"app": "web"}));
        put("both", json!({"app": "web", "tier": "front"}));
        put("changed", json!({"app": "web"}));
        put("changed", json!({"app": "db"}));
        put("deleted", json!({"tier": "front"}));
        put("manual", json!({}));
        put("narrower", json!({"app": "web", "track": "canary"}));
        state
            .apply(
                Kind::Service,
                Change::Remove(&ObjectKey::new("ns", "deleted")),
            )
            .unwrap();

        let labels = Labels::from([
            ("app".into(), "web".into()),
            ("tier".into(), "front".into()),
        ]);
        let index = &state.service_index;
        assert_eq!(
            index.selecting("ns", Some(&labels)),
            ["app", "both"].map(|name| ObjectKey::new("ns", name))
        );
        assert_eq!(index.selecting("other", Some(&labels)), []);
        assert_eq!(index.selecting("ns", None), []);
    }
}
