//! From a version of a definition to a row of the table.

use std::sync::Arc;

use kontiki_base::object::Gvk;
use kontiki_registry::columns::custom::CustomColumns;
use kontiki_registry::discovery::storage_version_hash;
use kontiki_registry::row::{Row, Stage, Sub, Verb, VerbSet};
use kontiki_registry::rules::CUSTOM_RULES;
use kontiki_registry::rules::definition::storage_version;
use kontiki_registry::structural::Schema;
use kontiki_registry::val::{list_at, str_at};
use serde_json::Value;

use super::Custom;
use super::convert::Conversion;

/// One row for every version that is served. `names`: those that were accepted. `known`: what a kind had until now.
pub(super) fn rows(definition: &Value, names: &Value, known: impl Fn(&Gvk) -> Option<Arc<Custom>>) -> Vec<(Row, Custom)> {
    let Some(storage) = storage_version(definition) else { return Vec::new() };
    let served = list_at(definition, &["spec", "versions"]).iter().filter(|v| v["served"] == true);
    let mut rows: Vec<_> = served.map(|version| one(definition, names, version, str_at(storage, &["name"]), &known)).collect();
    let before = rows.iter().find_map(|(row, _)| known(&row.gvk())?.conversion.clone());
    let conversion = Conversion::of(definition, stored_row(definition), before);
    for (row, custom) in &mut rows {
        row.converts = conversion.is_some();
        custom.conversion.clone_from(&conversion);
    }
    rows
}

/// The version that objects are stored in, whether it is served or not. Its objects are shown as they lie there.
pub(super) fn stored_row(definition: &Value) -> Option<Arc<Row>> {
    let storage = storage_version(definition)?;
    let (row, _) = one(definition, &definition["spec"]["names"], storage, str_at(storage, &["name"]), &|_| None);
    Some(Arc::new(Row { own: None, ..row }))
}

fn one(definition: &Value, names: &Value, version: &Value, storage: &str, known: &impl Fn(&Gvk) -> Option<Arc<Custom>>) -> (Row, Custom) {
    let group = str_at(definition, &["spec", "group"]).to_owned();
    let gvk = |version: &str| Gvk { group: group.clone(), version: version.into(), kind: str_at(names, &["kind"]).into() };
    let own = gvk(str_at(version, &["name"]));
    let openapi = &version["schema"]["openAPIV3Schema"];
    let same = known(&own).map(|custom| custom.schema.clone()).filter(|schema| schema.hash() == Schema::hash_of(openapi));
    let schema = same.unwrap_or_else(|| Arc::new(Schema::new(openapi)));
    let custom = custom(definition, version, &own, schema.clone());
    let list = |field: &str| list_at(names, &[field]).iter().filter_map(Value::as_str).map(str::to_owned).collect::<Vec<_>>();
    let or = |field: &str, other: String| match str_at(names, &[field]) {
        "" => other,
        given => given.to_owned(),
    };
    let selectable = list_at(version, &["selectableFields"]).iter().filter_map(|f| f["jsonPath"].as_str());
    let plural = str_at(names, &["plural"]).to_owned();
    let row = Row {
        version: own.version.clone(),
        kind: own.kind.clone(),
        list_kind: or("listKind", format!("{}List", own.kind)),
        singular: or("singular", own.kind.to_lowercase()),
        short: list("shortNames"),
        namespaced: definition["spec"]["scope"] == "Namespaced",
        verbs: Verb::ALL.iter().fold(VerbSet::default(), |set, verb| set.with(*verb)),
        subresources: subresources(version, &own),
        categories: list("categories"),
        storage: format!("/registry/{group}/{plural}"),
        storage_version_hash: storage_version_hash(&gvk(storage)),
        stage: Stage::Stable,
        stored_as: gvk(storage),
        rules: &CUSTOM_RULES,
        schema: String::new(),
        selectable: Some(selectable.map(str::to_owned).collect()),
        own: Some(schema),
        converts: false,
        group,
        plural,
    };
    (row, custom)
}

fn subresources(version: &Value, own: &Gvk) -> Vec<Sub> {
    let verbs = VerbSet::default().with(Verb::Get).with(Verb::Patch).with(Verb::Update);
    let scale = Gvk { group: "autoscaling".into(), version: "v1".into(), kind: "Scale".into() };
    let all = [("status", own.clone()), ("scale", scale)];
    let offered = all.into_iter().filter(|(name, _)| version["subresources"][*name].is_object());
    offered.map(|(name, gvk)| Sub { name: name.into(), gvk, verbs }).collect()
}

fn custom(definition: &Value, version: &Value, own: &Gvk, schema: Arc<Schema>) -> Custom {
    let scale = &version["subresources"]["scale"];
    let path = |field: &str| str_at(scale, &[field]).trim_start_matches('.').to_owned();
    let said = || {
        version["deprecationWarning"].as_str().map_or_else(|| format!("{} {} is deprecated", own.api_version(), own.kind), str::to_owned)
    };
    Custom {
        columns: CustomColumns::of_version(version),
        schema,
        scale: scale.is_object().then(|| ["specReplicasPath", "statusReplicasPath", "labelSelectorPath"].map(path)),
        deprecation: (version["deprecated"] == true).then(said),
        conversion: None,
        terminating: definition["metadata"]["deletionTimestamp"].is_string(),
    }
}
