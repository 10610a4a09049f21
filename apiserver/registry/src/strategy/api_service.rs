//! The strategy and validation for APIServices, which register aggregated APIs.

use kontiki_tree::Value;

use super::{STATUS_WRITES_METADATA, Strategy};
use crate::field::{Errors, Path};
use crate::json::{at_mut, set_default, str_at};
use crate::validation::field_value::FieldValue;
use crate::validation::names::{self, NameRule};

pub const STRATEGY: Strategy = Strategy {
    name_rule: NameRule::PathSegment,
    defaults: |object| {
        if let Some(Value::Object(service)) = at_mut(object, &["spec", "service"]) {
            set_default(service, "port", 443);
        }
    },
    validate: validate_api_service,
    ..STATUS_WRITES_METADATA
};

fn validate_api_service(object: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(object, "spec");
    let group = spec.get("group");
    let version = spec.get("version");
    let name = str_at(object, &["metadata", "name"]);
    let expected_name = format!("{}.{}", version.text(), group.text());
    if name != expected_name {
        let detail = format!("must be `spec.version+\".\"+spec.group`: {expected_name:?}");
        errors.invalid(&Path::new("metadata.name"), name, detail);
    }
    group.check_format_if_set(errors, names::dns1123_subdomain);
    version.check_format(errors, names::dns1035_label);
    for (field, max) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
        let setting = spec.get(field);
        if !setting.int().is_some_and(|n| (1..=max).contains(&n)) {
            errors.invalid(
                &setting.path,
                setting.int().unwrap_or(0),
                format!("must be positive and less than {max}"),
            );
        }
    }
    let service = spec.get("service");
    let ca_bundle = spec.get("caBundle");
    let skip_verify = spec.get("insecureSkipTLSVerify");
    if !service.is_set() {
        for (setting, name) in [
            (&ca_bundle, "caBundle"),
            (&skip_verify, "insecureSkipTLSVerify"),
        ] {
            if setting.is_true() || !setting.text().is_empty() {
                setting.invalid(errors, format!("local APIServices may not have {name}"));
            }
        }
        return;
    }
    for field in ["namespace", "name"] {
        service.get(field).check_required(errors);
    }
    service.get("port").check_range(errors, 1, 65535);
    if skip_verify.is_true() && !ca_bundle.text().is_empty() {
        skip_verify.invalid(errors, "may not be true if caBundle is present");
    }
}
