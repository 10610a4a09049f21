//! Converts the deprecated AppArmor annotations of a new pod to `appArmorProfile` fields.

use kontiki_tree::{Value, json};

use crate::field::{Errors, Path};
use crate::json::{at, list_at, set_at, str_at};
use crate::validation::field_value::FieldValue;
use crate::validation::pod::security::{APP_ARMOR_ANNOTATION_PREFIX, validate_app_armor_profile};

const PROFILE: &[&str] = &["securityContext", "appArmorProfile"];

/// Gives each container without a profile that of its annotation, unless the pod has the same.
pub(super) fn copy_annotations_to_fields(pod: &mut Value) {
    if pod["spec"]["os"]["name"] == "windows" {
        return;
    }
    for list in ["initContainers", "containers"] {
        for i in 0..list_at(pod, &["spec", list]).len() {
            let container = &pod["spec"][list][i];
            let key = [APP_ARMOR_ANNOTATION_PREFIX, str_at(container, &["name"])].concat();
            if let Some(profile) = parse_profile(str_at(pod, &["metadata", "annotations", &key]))
                && at(container, PROFILE).is_null()
                && *at(&pod["spec"], PROFILE) != profile
            {
                set_at(&mut pod["spec"][list][i], PROFILE, profile);
            }
        }
    }
}

/// Returns `None` for an annotation that the field cannot express.
fn parse_profile(annotation: &str) -> Option<Value> {
    let profile = match annotation {
        "unconfined" => json!({"type": "Unconfined"}),
        "runtime/default" => json!({"type": "RuntimeDefault"}),
        path => json!({"type": "Localhost", "localhostProfile": path.strip_prefix("localhost/")?}),
    };
    let mut errors = Errors::default();
    validate_app_armor_profile(&FieldValue::new(&profile, Path::root()), &mut errors);
    errors.is_empty().then_some(profile)
}
