//! Computes `status.typeChecking` of a ValidatingAdmissionPolicy, by type-checking its expressions
//! against every kind that its rules name without wildcards.

use kontiki_base::limits;
use kontiki_base::object::Gvk;
use kontiki_tree::{Value, json};

use crate::cel::check::{Mode, check};
use crate::cel::policy::POLICY_VARIABLES;
use crate::cel::schema::DeclType;
use crate::cel::types::Type;
use crate::cel::{CostBudget, Program};
use crate::json::{list_at, str_at};
use crate::resource_table::Registry;
use crate::resource_type::ResourceType;
use crate::schema::schema_of;

/// Maximum number of kinds that a policy is checked against, as in Kubernetes.
const MAX_CHECKED_KINDS: usize = 10;
/// The lists in the spec, each with the fields of its elements that hold expressions. Variables
/// come first because the other expressions use them.
const EXPRESSION_FIELDS: [(&str, &[&str]); 4] = [
    ("variables", &["expression"]),
    ("matchConditions", &["expression"]),
    ("validations", &["expression", "messageExpression"]),
    ("auditAnnotations", &["valueExpression"]),
];

fn rule_names_resource(rule: &Value, resource_type: &ResourceType) -> bool {
    let parts = [
        ("apiGroups", &resource_type.group),
        ("apiVersions", &resource_type.version),
        ("resources", &resource_type.plural),
    ];
    parts
        .into_iter()
        .all(|(field, value)| list_at(rule, &[field]).iter().any(|entry| entry == value))
}

/// One expression of a policy.
struct ExpressionField {
    path: String,
    program: Program,
    /// `variables.NAME`, if the expression defines a variable.
    variable_name: Option<String>,
    warnings: Vec<String>,
}

fn collect_expressions(spec: &Value) -> Vec<ExpressionField> {
    let mut fields = Vec::new();
    for (list, field_names) in EXPRESSION_FIELDS {
        for (index, item) in list_at(spec, &[list]).iter().enumerate() {
            for name in field_names {
                let Some(Ok(program)) = item[name].as_str().map(Program::new) else {
                    continue;
                };
                let variable_name =
                    (list == "variables").then(|| format!("variables.{}", str_at(item, &["name"])));
                fields.push(ExpressionField {
                    path: format!("spec.{list}[{index}].{name}"),
                    program,
                    variable_name,
                    warnings: Vec::new(),
                });
            }
        }
    }
    fields
}

/// Returns the type declaration of a custom resource, or `None` for a built-in kind.
fn custom_resource_decl(resource_type: &ResourceType) -> Option<DeclType> {
    resource_type
        .custom_schema
        .as_ref()
        .map(|schema| DeclType::for_policy(schema.root(), true))
}

fn object_type<'s>(resource_type: &ResourceType, decl: Option<&'s DeclType>) -> Type<'s> {
    decl.map_or_else(
        || Type::from_struct_schema(schema_of(&resource_type.gvk())),
        Type::from_decl,
    )
}

/// Returns the value of `status.typeChecking` for a policy's `spec`.
pub fn type_checking_status(spec: &Value, registry: &Registry) -> Value {
    let params = registry.kind(&Gvk::from_api_version(
        str_at(spec, &["paramKind", "apiVersion"]),
        str_at(spec, &["paramKind", "kind"]),
    ));
    let params_decl = params.as_deref().and_then(custom_resource_decl);
    let rules = list_at(spec, &["matchConstraints", "resourceRules"]);
    let mut fields = collect_expressions(spec);
    let mut budget = CostBudget::new(limits::MAX_CEL_STEPS as u64);
    for resource_type in registry
        .resource_types()
        .filter(|resource_type| {
            rules
                .iter()
                .any(|rule| rule_names_resource(rule, resource_type))
        })
        .take(MAX_CHECKED_KINDS)
    {
        let decl = custom_resource_decl(resource_type);
        let mut variables: Vec<(&str, Type<'_>)> = POLICY_VARIABLES
            .iter()
            .map(|name| (*name, Type::Dyn))
            .collect();
        variables.extend(
            ["object", "oldObject"].map(|name| (name, object_type(resource_type, decl.as_ref()))),
        );
        variables.extend(
            params
                .as_deref()
                .map(|resource_type| ("params", object_type(resource_type, params_decl.as_ref()))),
        );
        for ExpressionField {
            program,
            variable_name,
            warnings,
            ..
        } in &mut fields
        {
            let checked = check(program, &variables, Mode::Strict, &mut budget);
            warnings.extend(checked.errors.iter().map(|error| {
                format!(
                    "{}, Kind={}: {error}",
                    resource_type.api_version(),
                    resource_type.kind
                )
            }));
            variables.extend(
                variable_name
                    .as_deref()
                    .map(|name| (name, checked.result_type().clone())),
            );
        }
    }
    let with_warnings = fields.iter().filter(|field| !field.warnings.is_empty());
    let warnings: Vec<Value> = with_warnings
        .map(|field| json!({"fieldRef": field.path, "warning": field.warnings.join("\n")}))
        .collect();
    if warnings.is_empty() {
        json!({})
    } else {
        json!({"expressionWarnings": warnings})
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn type_checking_warns_only_about_ill_typed_expressions() {
        let registry = Registry::builtin();
        for (expression, expected) in [
            (
                "object.spec.replicas > 1 && object.metadata.labels.app == 'a' && object.kind != \
                 request.name",
                "",
            ),
            (
                "has(object.spec.paused) && object.spec.replicas <= int(params.data['most']) && \
                 oldObject != null",
                "",
            ),
            (
                "object.spec.template.spec.containers.exists_one(c, c.image.endsWith(':1') && \
                 size(c.args) + 1 > 2.5)",
                "",
            ),
            (
                "object.spec.strategy.rollingUpdate.maxSurge == '25%' || \
                 object.metadata.labels.all(k, k != 'a')",
                "",
            ),
            (
                "object.metadata.name.lowerAscii() + 1 == ''",
                "found no matching overload for '_+_' applied to '(string, int)'",
            ),
            ("object.replicas > 1", "undefined field 'replicas'"),
            (
                "object.spec.template.spec.containers.all(c, has(c.imgae))",
                "undefined field 'imgae'",
            ),
            (
                "variables.n <= params.data.most",
                "found no matching overload for '_<=_' applied to '(int, string)'",
            ),
            (
                "'has ' + object.spec.replicas == ''",
                "found no matching overload for '_+_' applied to '(string, int)'",
            ),
        ] {
            let spec = json!({
                "paramKind": { "apiVersion": "v1", "kind": "ConfigMap" },
                "matchConstraints": {
                    "resourceRules": [{
                        "apiGroups": ["apps"],
                        "apiVersions": ["v1"],
                        "resources": ["deployments"],
                    }],
                },
                "variables": [{ "name": "n", "expression": "object.spec.replicas" }],
                "validations": [{ "expression": expression }],
            });
            let status = type_checking_status(&spec, &registry);
            assert_eq!(
                status == json!({}),
                expected.is_empty(),
                "{expression}: {status}"
            );
            for warning in list_at(&status, &["expressionWarnings"]) {
                assert_eq!(warning["fieldRef"], "spec.validations[0].expression");
                let text = str_at(warning, &["warning"]);
                assert!(
                    text.starts_with("apps/v1, Kind=Deployment: ERROR: <input>:1:")
                        && text.contains(expected),
                    "{text}"
                );
            }
        }
    }
}
