//! What makes a pod the one of its ordinal: its name, its labels, its host name and its volumes.

use k8s_openapi::api::core::v1::{PersistentVolumeClaim, PersistentVolumeClaimVolumeSource, Pod, Volume};
use serde_json::{Map, Value, json};

use super::view::{Template, View};
use crate::controllers::revisions::POD_LABEL;
use crate::controllers::template;
use crate::kind::Kind;
use crate::meta;
use crate::plan::{Action, PatchType, Plan};

/// The pod's own name, so that a Service can select one pod.
const NAME_LABEL: &str = "statefulset.kubernetes.io/pod-name";
/// Its ordinal.
const INDEX_LABEL: &str = "apps.kubernetes.io/pod-index";

/// The volumes of a pod that are claims of its own, and the names of the claims.
pub(super) fn claims<'a>(view: &'a View<'_>, pod: &'a str) -> impl Iterator<Item = (&'a str, String)> {
    templates(view).map(move |template| (meta::name(&template.metadata), claim_name(template, pod)))
}

pub(super) fn templates<'a>(view: &View<'a>) -> impl Iterator<Item = &'a PersistentVolumeClaim> + use<'a> {
    view.spec.volume_claim_templates.iter().flatten()
}

pub(super) fn claim_name(template: &PersistentVolumeClaim, pod: &str) -> String {
    format!("{}-{pod}", meta::name(&template.metadata))
}

/// The ordinal in the name of a pod, if it is a name that the StatefulSet `set` gives.
pub(super) fn ordinal(set: &str, pod: &str) -> Option<i64> {
    let digits = pod.strip_prefix(set)?.strip_prefix('-')?;
    let canonical = digits == "0" || !digits.starts_with(['0', '+', '-']);
    digits.parse::<u32>().ok().filter(|_| canonical).map(i64::from)
}

/// The name of the pod of an ordinal.
pub(super) fn pod_name(view: &View<'_>, ordinal: i64) -> String {
    format!("{}-{ordinal}", meta::name(&view.set.metadata))
}

fn labels(name: &str, ordinal: i64) -> [(&'static str, String); 2] {
    [(NAME_LABEL, name.to_owned()), (INDEX_LABEL, ordinal.to_string())]
}

/// The pod of an ordinal, as a template says.
pub(super) fn pod(view: &View<'_>, from: &Template, ordinal: i64) -> Pod {
    let name = pod_name(view, ordinal);
    let mut pod = template::pod(&from.template, Kind::StatefulSet, &view.set.metadata, &name);
    let all = pod.metadata.labels.get_or_insert_default();
    all.extend(labels(&name, ordinal).map(|(label, value)| (label.to_owned(), value)));
    all.insert(POD_LABEL.to_owned(), from.name.clone());
    let spec = pod.spec.get_or_insert_default();
    spec.subdomain = view.spec.service_name.clone().filter(|name| !name.is_empty());
    // A volume of the same name gives way to the claim.
    let mut volumes: Vec<Volume> = claims(view, &name)
        .map(|(volume, claim_name)| Volume {
            name: volume.to_owned(),
            persistent_volume_claim: Some(PersistentVolumeClaimVolumeSource { claim_name, read_only: None }),
            ..Volume::default()
        })
        .collect();
    let others = spec.volumes.take().unwrap_or_default();
    let others: Vec<Volume> = others.into_iter().filter(|other| volumes.iter().all(|v| v.name != other.name)).collect();
    volumes.extend(others);
    spec.volumes = Some(volumes).filter(|list| !list.is_empty());
    spec.hostname = Some(name);
    pod
}

/// Gives a pod the labels of its ordinal back if somebody took them.
pub(super) fn mend(pod: &Pod, ordinal: i64, plan: &mut Plan) {
    let lost = labels(meta::name(&pod.metadata), ordinal).into_iter().filter(|(l, value)| meta::label(&pod.metadata, l) != Some(value));
    let lost: Map<String, Value> = lost.map(|(label, value)| (label.to_owned(), json!(value))).collect();
    if !lost.is_empty() {
        // Whatever else happens to the pod meanwhile, this remains right.
        let patch = json!({ "metadata": { "uid": pod.metadata.uid, "labels": lost } });
        let key = meta::key(&pod.metadata);
        plan.push(Action::Patch { kind: Kind::Pod, key, patch_type: PatchType::Merge, patch, subresource: "", guards: Vec::new() });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_one_spelling() {
        let table = [
            ("web", "web-0", Some(0)),
            ("web", "web-10", Some(10)),
            ("web", "web-01", None),
            ("web", "web-+1", None),
            ("web", "web-", None),
            ("web", "web-a-1", None),
            ("web-a", "web-a-1", Some(1)),
            ("web", "web1", None),
            ("web", "web-99999999999", None),
        ];
        for (set, pod, want) in table {
            assert_eq!(ordinal(set, pod), want, "{pod} of {set}");
        }
    }
}
