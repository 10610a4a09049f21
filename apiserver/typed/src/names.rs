//! The protobuf names of API groups, resources and fields.

use kontiki_registry::resource_type::ResourceType;

/// The package of the types that all groups share, such as `ObjectMeta`.
pub(crate) const META_PACKAGE: &str = "kontiki.meta.v1";

/// Returns the package of a resource type: `kontiki.rbac.v1` for a built-in group, and
/// `kontiki.example.com.v1` for a custom resource. The group of a CRD always has a dot, so the two
/// forms cannot collide.
pub(crate) fn package(resource_type: &ResourceType) -> String {
    let group = match resource_type.group.split_once('.') {
        _ if resource_type.group.is_empty() => "core",
        Some((first, _)) if resource_type.custom_schema.is_none() => first,
        _ => &resource_type.group,
    };
    let segments = group.split('.').chain([resource_type.version.as_str()]);
    let segments: Vec<String> = segments.map(package_segment).collect();
    format!("kontiki.{}", segments.join("."))
}

/// Turns a DNS label into an identifier. Different labels give different identifiers.
pub(crate) fn package_segment(label: &str) -> String {
    let starts_with_digit = label.starts_with(|c: char| c.is_ascii_digit());
    let prefix = if starts_with_digit { "_" } else { "" };
    format!("{prefix}{}", label.replace('-', "_"))
}

/// Returns the path of a `.proto` file in a package.
pub(crate) fn file(package: &str, stem: &str) -> String {
    format!("{}/{stem}.proto", package.replace('.', "/"))
}

/// Returns the name of a resource type's service: its plural, capitalized like its kind.
pub(crate) fn service(kind: &str, plural: &str) -> String {
    let pairs = kind.bytes().zip(plural.bytes());
    let shared = pairs.take_while(|(a, b)| a.eq_ignore_ascii_case(b)).count();
    let name = type_name(&format!("{}{}", &kind[..shared], &plural[shared..]));
    // A service cannot have the name of a message.
    if name == type_name(kind) {
        name + "Service"
    } else {
        name
    }
}

/// Returns an identifier in upper camel case.
pub(crate) fn type_name(text: &str) -> String {
    let mut name = String::new();
    for word in text.split(|c: char| !c.is_ascii_alphanumeric()) {
        let (first, rest) = word.split_at(word.len().min(1));
        name += &first.to_ascii_uppercase();
        name += rest;
    }
    if !name.starts_with(|c: char| c.is_ascii_alphabetic()) {
        name.insert(0, 'X');
    }
    name
}

/// Returns an identifier in lower camel case.
pub(crate) fn field_name(json_name: &str) -> String {
    let mut name = type_name(json_name);
    name[..1].make_ascii_lowercase();
    name
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn service_is_the_plural_capitalized_like_the_kind() {
        for (kind, plural, expected) in [
            ("NetworkPolicy", "networkpolicies", "NetworkPolicies"),
            ("CSIDriver", "csidrivers", "CSIDrivers"),
            ("Endpoints", "endpoints", "EndpointsService"),
            ("PodMetrics", "pods", "Pods"),
            ("Cow", "live-stock", "LiveStock"),
        ] {
            assert_eq!(service(kind, plural), expected);
        }
    }

    #[test]
    fn any_json_name_becomes_an_identifier() {
        for (json_name, expected) in [
            ("podIP", "podIP"),
            ("$ref", "ref"),
            ("x-kubernetes-list-type", "xKubernetesListType"),
            ("2fa", "x2fa"),
            ("größe", "grE"),
            ("", "x"),
        ] {
            assert_eq!(field_name(json_name), expected);
        }
    }
}
