//! The strategy for ClusterTrustBundles. The API server checks the certificates in a bundle,
//! because this crate has no X.509 parser.

use kontiki_tree::Value;

use super::{DEFAULT_STRATEGY, SelectableField, Strategy};
use crate::field::Errors;
use crate::json::str_at;
use crate::validation::field_value::FieldValue;
use crate::validation::names::NameRule;
use crate::validation::signer::{trust_bundle_name, validate_signer_name};

/// The plural resource name.
pub const RESOURCE: &str = "clustertrustbundles";
const MAX_BUNDLE_BYTES: usize = 1 << 20;

pub const STRATEGY: Strategy = Strategy {
    // The full rule depends on the signer name.
    name_rule: NameRule::PathSegment,
    validate,
    validate_update: |new, old, errors| {
        let signer = FieldValue::from_field(new, "spec").get("signerName");
        signer.check_immutable(errors, &old["spec"]["signerName"]);
    },
    allow_unconditional_update: false,
    selectable_fields: SELECTABLE_FIELDS,
    ..DEFAULT_STRATEGY
};

const SELECTABLE_FIELDS: &[SelectableField] = &[("spec.signerName", |bundle| {
    str_at(bundle, &["spec", "signerName"]).into()
})];

fn validate(bundle: &Value, errors: &mut Errors) {
    let spec = FieldValue::from_field(bundle, "spec");
    let signer = spec.get("signerName");
    for (field, is_prefix) in [("generateName", true), ("name", false)] {
        let name = FieldValue::from_field(bundle, "metadata").get(field);
        if !name.text().is_empty() {
            for detail in trust_bundle_name(signer.text(), name.text(), is_prefix) {
                name.invalid(errors, detail);
            }
        }
    }
    if !signer.text().is_empty() {
        validate_signer_name(&signer, errors);
    }
    let pem = spec.get("trustBundle");
    if pem.text().len() > MAX_BUNDLE_BYTES {
        errors.too_long(&pem.path, MAX_BUNDLE_BYTES);
    }
}
