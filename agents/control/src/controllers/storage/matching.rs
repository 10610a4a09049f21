//! Which volume a claim gets of those that there are.

use std::sync::Arc;

use k8s_openapi::api::core::v1::{Node, PersistentVolume, PersistentVolumeClaim, TopologySelectorTerm};
use k8s_openapi::api::storage::v1::StorageClass;

use super::words::{asked, class_of, class_of_volume, is_for, reference, size};
use crate::meta;
use crate::selector;

/// Among which volumes to look.
#[derive(Clone, Copy, Debug)]
pub enum Among<'a> {
    /// All.
    All,
    /// Only those that somebody has meant for the claim: the scheduler chooses among the others once a pod wants it.
    Meant,
    /// Those that a node can reach.
    On(&'a Node),
}

/// What a volume is: a file system, unless somebody says otherwise.
fn mode(mode: Option<&String>) -> &str {
    mode.map_or("Filesystem", String::as_str)
}

/// Why a volume does not do for a claim that wants this very one.
pub fn mismatch(volume: &PersistentVolume, claim: &PersistentVolumeClaim) -> Option<&'static str> {
    let (Some(has), Some(wants)) = (&volume.spec, &claim.spec) else { return Some("it has no spec") };
    let modes = has.access_modes.as_deref().unwrap_or_default();
    if size(volume) < asked(claim) {
        Some("requested PV is too small")
    } else if class_of(claim) != class_of_volume(volume) {
        Some("storageClassName does not match")
    } else if has.volume_attributes_class_name.as_deref().unwrap_or_default()
        != wants.volume_attributes_class_name.as_deref().unwrap_or_default()
    {
        Some("volumeAttributesClassName does not match")
    } else if mode(has.volume_mode.as_ref()) != mode(wants.volume_mode.as_ref()) {
        Some("incompatible volumeMode")
    } else if !wants.access_modes.iter().flatten().all(|mode| modes.contains(mode)) {
        Some("incompatible accessMode")
    } else {
        None
    }
}

/// Whether a node can reach a volume.
pub fn reaches(node: &Node, volume: &PersistentVolume) -> bool {
    let affinity = volume.spec.as_ref().and_then(|s| s.node_affinity.as_ref()?.required.as_ref());
    affinity.is_none_or(|required| selector::node_selector(required, node))
}

/// Whether a class allows volumes where a node is.
pub fn allows(class: &StorageClass, node: &Node) -> bool {
    let terms = class.allowed_topologies.as_deref().unwrap_or_default();
    let fits = |term: &TopologySelectorTerm| {
        let mut wanted = term.match_label_expressions.iter().flatten();
        wanted.all(|r| meta::label(&node.metadata, &r.key).is_some_and(|value| r.values.iter().any(|v| v == value)))
    };
    terms.is_empty() || terms.iter().any(fits)
}

/// The volume for a claim: the one that is meant for it, or else the smallest that will do. `taken`: others get these.
pub fn find<'a>(
    claim: &PersistentVolumeClaim,
    volumes: impl Iterator<Item = &'a Arc<PersistentVolume>>,
    among: Among<'_>,
    taken: &[&str],
) -> Option<&'a Arc<PersistentVolume>> {
    let wanted = claim.spec.as_ref()?;
    let reached = |volume: &PersistentVolume| if let Among::On(node) = among { reaches(node, volume) } else { true };
    let mut best: Option<(i64, &'a Arc<PersistentVolume>)> = None;
    for volume in volumes {
        let free = reference(volume).is_none();
        if meta::deleting(&volume.metadata) || taken.contains(&meta::name(&volume.metadata)) || !(free || is_for(volume, claim)) {
            continue;
        }
        let same_mode = mode(volume.spec.as_ref().and_then(|s| s.volume_mode.as_ref())) == mode(wanted.volume_mode.as_ref());
        if !free {
            // Whoever has meant it for the claim has not asked for its class or its labels.
            if same_mode && size(volume) >= asked(claim) {
                return reached(volume).then_some(volume);
            }
            continue;
        }
        let selected = wanted.selector.as_ref().is_none_or(|s| selector::matches(s, volume.metadata.labels.as_ref()));
        let may = !matches!(among, Among::Meant) && selected && mismatch(volume, claim).is_none() && reached(volume);
        if may && best.is_none_or(|(least, _)| size(volume) < least) {
            best = Some((size(volume), volume));
        }
    }
    best.map(|(_, volume)| volume)
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::{Value, json};

    fn claim(spec: Value) -> PersistentVolumeClaim {
        let mut all =
            json!({ "accessModes": ["ReadWriteOnce"], "storageClassName": "a", "resources": { "requests": { "storage": "5Gi" } } });
        all.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        serde_json::from_value(json!({ "metadata": { "name": "c", "namespace": "d", "uid": "u" }, "spec": all })).unwrap()
    }

    fn volume(name: &str, size: &str, spec: Value) -> Arc<PersistentVolume> {
        let mut all = json!({ "accessModes": ["ReadWriteOnce", "ReadOnlyMany"], "storageClassName": "a", "capacity": { "storage": size } });
        all.as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
        Arc::new(serde_json::from_value(json!({ "metadata": { "name": name, "labels": { "disk": name } }, "spec": all })).unwrap())
    }

    #[test]
    fn the_smallest_volume_that_fits_is_found() {
        let on = |host: &str| {
            let term = json!({ "matchExpressions": [{ "key": "host", "operator": "In", "values": [host] }] });
            json!({ "nodeAffinity": { "required": { "nodeSelectorTerms": [term] } } })
        };
        let volumes = [
            volume("small", "4Gi", json!({})),
            volume("large", "50Gi", json!({})),
            volume("fits", "6Gi", on("n1")),
            volume("block", "5Gi", json!({ "volumeMode": "Block" })),
            volume("other", "5Gi", json!({ "storageClassName": "b" })),
            volume("theirs", "5Gi", json!({ "claimRef": { "namespace": "d", "name": "x" } })),
            volume("old", "5Gi", json!({ "claimRef": { "namespace": "d", "name": "c", "uid": "earlier" } })),
            volume("meant", "40Gi", json!({ "storageClassName": "", "claimRef": { "namespace": "d", "name": "mine" } })),
        ];
        let node =
            |host: &str| serde_json::from_value::<Node>(json!({ "metadata": { "name": host, "labels": { "host": host } } })).unwrap();
        let (n1, n2) = (node("n1"), node("n2"));
        let mut mine = claim(json!({}));
        mine.metadata.name = Some("mine".into());
        let table = [
            (claim(json!({})), Among::All, vec![], Some("fits")),
            (claim(json!({})), Among::All, vec!["fits"], Some("large")),
            (claim(json!({})), Among::On(&n1), vec![], Some("fits")),
            (claim(json!({})), Among::On(&n2), vec![], Some("large")),
            (claim(json!({})), Among::Meant, vec![], None),
            (claim(json!({ "volumeMode": "Block" })), Among::All, vec![], Some("block")),
            (claim(json!({ "accessModes": ["ReadWriteMany"] })), Among::All, vec![], None),
            (claim(json!({ "selector": { "matchLabels": { "disk": "large" } } })), Among::All, vec![], Some("large")),
            (claim(json!({ "storageClassName": "b" })), Among::All, vec![], Some("other")),
            (claim(json!({ "storageClassName": null })), Among::All, vec![], None),
            (mine.clone(), Among::All, vec![], Some("meant")),
            (mine, Among::Meant, vec![], Some("meant")),
        ];
        for (i, (claim, among, taken, want)) in table.into_iter().enumerate() {
            let found = find(&claim, volumes.iter(), among, &taken).map(|volume| meta::name(&volume.metadata));
            assert_eq!(found, want, "row {i}");
        }
    }
}
