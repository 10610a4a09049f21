//! Records the authors of chaos experiments, and validates experiments with the rules that the
//! controller applies when it runs them.

use kontiki_experiment::author::{self, Author};
use kontiki_experiment::validate::{self, Scope};
use kontiki_registry::authz::User;
use kontiki_registry::field::{Errors, Path, Reason};
use kontiki_registry::json::{copy_at, set_at};
use kontiki_registry::status::Status;
use kontiki_tree::{ToValue as _, Value};

use crate::error::Result;
use crate::storage::Target;

/// Sets the author of a new experiment. No update can change, add or remove one.
pub(super) fn record_author(user: &User, new: &mut Value, old: Option<&Value>) {
    if let Some(old) = old {
        return copy_at(new, old, &author::FIELD_PATH);
    }
    let creator = Author {
        username: user.name.clone(),
        uid: user.uid.clone(),
        groups: user.groups.clone(),
        extra: user.extra.clone(),
    };
    set_at(
        new,
        &author::FIELD_PATH,
        serde_json::json!(creator).to_value(),
    );
}

pub(super) fn validate(
    is_enabled: bool,
    target: &Target,
    new: &Value,
    old: Option<&Value>,
) -> Result<()> {
    let resource_type = &target.resource_type;
    let mut errors = Errors::default();
    match old {
        Some(old) if old["spec"] != new["spec"] => errors.forbidden(
            &Path::new("spec"),
            "cannot be changed; delete the experiment and create a new one",
        ),
        Some(_) => {}
        None if !is_enabled => {
            let cause = "this server was not started with --enable-experiments";
            return Err(Status::forbidden(resource_type, &target.name, cause));
        }
        None => {
            let scope = if resource_type.namespaced {
                Scope::Namespace(target.namespace.clone())
            } else {
                Scope::Cluster
            };
            if let Err(error) = validate::parse(serde_json::json!(new["spec"]), &scope) {
                let error = error.within("spec");
                let path = Path::new(&error.field);
                errors.push(Reason::InvalidOmitValue, &path, Value::Null, error.reason);
            }
        }
    }
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid(resource_type, &target.name, &errors))
    }
}
