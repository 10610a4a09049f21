//! Custom resources: a CustomResourceDefinition puts rows into the table, and from there on they take the path of every other kind.
//!
//! | module | what it does |
//! |---|---|
//! | `names` | whose a name is |
//! | `kind` | from a version of a definition to a row |
//! | `convert` | a webhook brings objects from one version to another |
//! | `lifecycle` | a definition is accepted, served, and emptied before it goes |

mod convert;
mod kind;
mod lifecycle;
mod names;

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_base::object::Gvk;
use kontiki_registry::columns::custom::CustomColumns;
use kontiki_registry::field::Errors;
use kontiki_registry::row::Row;
use kontiki_registry::status::Status;
use kontiki_registry::structural::Schema;
use kontiki_registry::table::Registry;
use kontiki_registry::val::str_at;
use serde_json::{Map, Value};

use crate::error::Result;
use crate::openapi::Documents;

use convert::Conversion;

pub(crate) use lifecycle::{empty_namespace, run};

/// A check of an object that takes no more steps, about a millisecond, is done on the spot.
const AT_ONCE: usize = 20_000;

/// What one version of a custom resource brings along besides its row.
#[derive(Debug)]
pub(crate) struct Custom {
    /// Its columns.
    pub(crate) columns: CustomColumns,
    /// Its schema, which the row has as well.
    pub(crate) schema: Arc<Schema>,
    /// Where its scale is: replicas wanted, replicas there, selector. `None` without that subresource.
    pub(crate) scale: Option<[String; 3]>,
    /// Said to everybody who uses the version.
    pub(crate) deprecation: Option<String>,
    /// The webhook that converts between its versions; `None` if they differ in their name alone.
    pub(crate) conversion: Option<Arc<Conversion>>,
    /// Its definition is being deleted: nothing new is created.
    pub(crate) terminating: bool,
}

impl Custom {
    /// Prunes and defaults an object.
    pub(crate) fn shape(&self, object: &mut Value) -> Result<()> {
        self.schema.shape(object).map(drop).map_err(Status::bad_request)
    }

    /// Takes out an empty status: the rules of all kinds may have put one in, and nobody set it.
    #[allow(clippy::unused_self, reason = "it is about custom resources only")]
    pub(crate) fn settle(&self, object: &mut Value) {
        if object["status"].as_object().is_some_and(Map::is_empty) {
            kontiki_registry::val::take(object, &["status"]);
        }
    }

    /// Checks an object against the schema. `old`: the one that it takes the place of.
    pub(crate) async fn validate(&self, row: &Row, object: &Value, old: Option<&Value>) -> Result<()> {
        let mut errors = match self.schema.validate_within(AT_ONCE, object, old) {
            Some(errors) => errors,
            None => self.validate_aside(object.clone(), old.cloned()).await?,
        };
        if let Some(paths) = &self.scale {
            kontiki_registry::validate::scale::check(paths, object, old, &mut errors);
        }
        if errors.is_empty() { Ok(()) } else { Err(Status::invalid(row, str_at(object, &["metadata", "name"]), &errors)) }
    }

    /// A check that takes its time, where it keeps no other request waiting.
    async fn validate_aside(&self, object: Value, old: Option<Value>) -> Result<Errors> {
        let schema = self.schema.clone();
        let check = move || {
            let mut errors = Errors::default();
            schema.validate(&object, old.as_ref(), &mut errors);
            errors
        };
        // A simulation has one thread for everything.
        let Ok(runtime) = tokio::runtime::Handle::try_current() else { return Ok(check()) };
        runtime.spawn_blocking(check).await.map_err(|error| Status::internal(&error.to_string()))
    }
}

/// The kinds that are served: the built-in ones and those that definitions add.
#[derive(Debug)]
pub(crate) struct Kinds {
    /// Their rows.
    pub(crate) registry: Arc<Registry>,
    /// What OpenAPI says of them.
    pub(crate) documents: Documents,
    customs: BTreeMap<Gvk, Arc<Custom>>,
}

impl Kinds {
    /// Only the built-in kinds.
    pub(crate) fn builtin() -> Self {
        Self::of(Registry::builtin(), BTreeMap::new())
    }

    fn of(registry: Registry, customs: BTreeMap<Gvk, Arc<Custom>>) -> Self {
        Self { registry: Arc::new(registry), documents: Documents::default(), customs }
    }

    /// The built-in kinds and those of these definitions, as far as their names are accepted. What was made of a schema `before` is used
    /// again.
    pub(crate) fn with(definitions: &[Value], before: &Self) -> Self {
        let mut registry = Registry::builtin();
        let mut customs = BTreeMap::new();
        for (definition, naming) in definitions.iter().zip(names::decide(definitions)) {
            if !naming.is_served(definition) {
                continue;
            }
            for (row, custom) in kind::rows(definition, &naming.accepted, |gvk| before.customs.get(gvk).cloned()) {
                let gvk = row.gvk();
                if registry.add(row).is_ok() {
                    customs.insert(gvk, Arc::new(custom));
                }
            }
        }
        Self::of(registry, customs)
    }

    /// What a custom resource brings along; `None` for a built-in kind.
    pub(crate) fn custom(&self, row: &Row) -> Option<Arc<Custom>> {
        if self.customs.is_empty() { None } else { self.customs.get(&row.gvk()).cloned() }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn definition(plural: &str, kind: &str) -> Value {
        let version = |name: &str, storage: bool| json!({"name": name, "served": true, "storage": storage, "subresources": {"status": {}}, "schema": {"openAPIV3Schema": {"type": "object"}}});
        let names = json!({"plural": plural, "kind": kind, "listKind": format!("{kind}List")});
        json!({"metadata": {"name": format!("{plural}.ex.com")},
               "spec": {"group": "ex.com", "scope": "Namespaced", "names": names, "versions": [version("v1", true), version("v2", false)]}})
    }

    #[test]
    fn a_definition_is_a_row_per_version() {
        let kinds = Kinds::with(&[definition("foos", "Foo")], &Kinds::builtin());
        for version in ["v1", "v2"] {
            let row = kinds.registry.resource("ex.com", version, "foos").unwrap();
            assert_eq!((row.list_kind.as_str(), row.singular.as_str(), row.storage.as_str()), ("FooList", "foo", "/registry/ex.com/foos"));
            assert_eq!(row.stored_as.version, "v1");
            assert!(row.has_status() && row.subresource("scale").is_none());
            assert!(kinds.custom(&row).is_some());
        }
        let pods = kinds.registry.resource("", "v1", "pods").unwrap();
        assert!(kinds.custom(&pods).is_none());
        let again = Kinds::with(&[definition("foos", "Foo"), definition("bars", "Bar")], &kinds);
        let schema = |kinds: &Kinds| kinds.custom(&kinds.registry.resource("ex.com", "v1", "foos").unwrap()).unwrap().schema.clone();
        assert!(Arc::ptr_eq(&schema(&kinds), &schema(&again)), "what has not changed is not read again");
    }

    #[test]
    fn versions_that_a_webhook_converts_share_what_it_has_done() {
        let mut definition = definition("foos", "Foo");
        definition["spec"]["conversion"] = json!({"strategy": "Webhook"});
        let kinds = Kinds::with(&[definition.clone()], &Kinds::builtin());
        let conversion = |kinds: &Kinds, version: &str| {
            let row = kinds.registry.resource("ex.com", version, "foos").unwrap();
            assert!(row.converts);
            kinds.custom(&row).unwrap().conversion.clone().unwrap()
        };
        let first = conversion(&kinds, "v1");
        assert!(Arc::ptr_eq(&first, &conversion(&kinds, "v2")));
        assert!(Arc::ptr_eq(&first, &conversion(&Kinds::with(&[definition.clone()], &kinds), "v2")), "it stays as long as it is the same");
        definition["spec"]["conversion"]["webhook"] = json!({"clientConfig": {"url": "https://a"}});
        assert!(!Arc::ptr_eq(&first, &conversion(&Kinds::with(&[definition], &kinds), "v2")));
    }
}
