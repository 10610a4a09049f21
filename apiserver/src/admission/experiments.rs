//! Validates chaos experiments, with the rules that the controller applies when it runs them.

use kontiki_experiment::validate::{self, Scope};
use kontiki_registry::field::{Errors, Path, Reason};
use kontiki_registry::status::Status;
use serde_json::Value;

use crate::error::Result;
use crate::storage::Target;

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
            if let Err(error) = validate::parse(new["spec"].clone(), &scope) {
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
