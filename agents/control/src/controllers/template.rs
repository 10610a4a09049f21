//! Builds pods from a controller's pod template, and generates their names.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::{Pod, PodTemplateSpec};
use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use kontiki_base::Uid;
use kontiki_base::object::ObjectKey;

use crate::cluster_state::ClusterState;
use crate::kind::Kind;
use crate::{decoded_size, meta, name};

/// Returns how many objects one plan may create from a template: `limit`, or fewer if it is large.
/// A plan holds all of its objects, decoded, until it has been executed.
pub(crate) fn burst_size(template: &impl serde::Serialize, limit: usize) -> usize {
    const MAX_PLAN_BYTES: usize = 8 << 20;
    // A plan has each object as a JSON tree, which is about twice as large as its struct.
    let json = meta::to_json(template).to_string();
    let bytes = 2 * (size_of::<Pod>() + decoded_size::of_json(json.as_bytes()));
    (MAX_PLAN_BYTES / bytes).max(1).min(limit)
}

/// Builds a pod from a template, with `owner` as its controller (upstream's `GetPodFromTemplate`).
pub fn pod_from_template(
    template: &PodTemplateSpec,
    kind: Kind,
    owner: &ObjectMeta,
    pod_name: &str,
) -> Pod {
    let meta = template.metadata.clone().unwrap_or_default();
    let mut pod = Pod {
        spec: template.spec.clone(),
        ..Pod::default()
    };
    pod.metadata.name = Some(pod_name.to_owned());
    pod.metadata.generate_name = Some(format!("{}-", meta::name(owner)));
    pod.metadata.namespace = owner.namespace.clone();
    pod.metadata.labels = meta.labels;
    pod.metadata.annotations = meta.annotations;
    pod.metadata.finalizers = meta.finalizers;
    pod.metadata.owner_references = Some(vec![meta::owner_ref(kind, owner)]);
    pod
}

/// Generates unused pod names deterministically.
///
/// The sequence stays the same until a pod created with one of the names has been observed. A plan
/// that is executed twice, by two leaders or after a lost response, therefore creates each pod
/// once.
///
/// The seed includes the UID of the owner's newest pod or, if it has no pods, the owner's
/// `resourceVersion`. This keeps a name from being reused right after its pod is deleted, when a
/// client that waits for the deletion would mistake the new pod for the old one.
pub struct PodNameGenerator<'a> {
    namespace: &'a str,
    uid: Uid,
    seed: Uid,
    state: &'a ClusterState,
    attempt: u64,
    taken: BTreeSet<String>,
}

impl<'a> PodNameGenerator<'a> {
    pub fn new(owner: &'a ObjectMeta, state: &'a ClusterState) -> Self {
        let uid = meta::uid(owner);
        let creation_order = |pod: &Pod| {
            (
                pod.metadata.creation_timestamp.as_ref().map(meta::millis),
                meta::uid(&pod.metadata),
            )
        };
        let seed = state
            .pods
            .owned_by(&uid)
            .map(|pod| creation_order(pod))
            .max()
            .map(|(_, uid)| uid);
        let seed = seed.unwrap_or_else(|| Uid(owner.resource_version.clone().unwrap_or_default()));
        Self {
            namespace: meta::namespace(owner),
            uid,
            seed,
            state,
            attempt: 0,
            taken: BTreeSet::new(),
        }
    }

    /// Returns the next unused name that starts with `base`.
    pub fn next(&mut self, base: &str) -> String {
        loop {
            let candidate = name::generate(
                base,
                &name::suffix(&[&self.uid.0, &self.seed.0], self.attempt),
            );
            self.attempt += 1;
            let is_free = self
                .state
                .pods
                .get(&ObjectKey::new(self.namespace, candidate.clone()))
                .is_none();
            if is_free && self.taken.insert(candidate.clone()) {
                return candidate;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster_state::Settings;

    #[test]
    fn name_generator_does_not_reuse_names_of_deleted_pods() {
        let state = ClusterState::new(Settings::default());
        let first_name = |version: &str| {
            let owner = ObjectMeta {
                uid: Some("u".into()),
                resource_version: Some(version.into()),
                ..ObjectMeta::default()
            };
            PodNameGenerator::new(&owner, &state).next("job-0-")
        };
        assert_eq!(
            first_name("7"),
            first_name("7"),
            "a plan that is executed twice must use the same name"
        );
        assert_ne!(
            first_name("7"),
            first_name("9"),
            "the name must change after all pods were deleted and the owner's status was updated"
        );
    }
}
