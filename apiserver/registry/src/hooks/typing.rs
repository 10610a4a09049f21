//! `status.typeChecking` of a ValidatingAdmissionPolicy: its expressions against every kind that it names without a star.

use kontiki_base::limits;
use kontiki_base::object::Gvk;
use serde_json::{Value, json};

use super::expression::NAMES;
use crate::cel::check::{Mode, check};
use crate::cel::schema::Decl;
use crate::cel::types::Type;
use crate::cel::{Budget, Program};
use crate::row::Row;
use crate::schema::schema_of;
use crate::table::Registry;
use crate::val::{list_at, str_at};

/// No more kinds are looked at, as in Kubernetes.
const KINDS: usize = 10;
/// Lists of the spec, and the fields of their elements that are expressions. Variables come first: the others use them.
const EXPRESSIONS: [(&str, &[&str]); 4] = [
    ("variables", &["expression"]),
    ("matchConditions", &["expression"]),
    ("validations", &["expression", "messageExpression"]),
    ("auditAnnotations", &["valueExpression"]),
];

fn is_named(rule: &Value, row: &Row) -> bool {
    let parts = [("apiGroups", &row.group), ("apiVersions", &row.version), ("resources", &row.plural)];
    parts.into_iter().all(|(field, word)| list_at(rule, &[field]).iter().any(|one| one == word))
}

/// One expression of a policy.
struct Field {
    path: String,
    program: Program,
    /// `variables.NAME`, if the expression defines a variable.
    defines: Option<String>,
    warnings: Vec<String>,
}

fn fields(spec: &Value) -> Vec<Field> {
    let mut fields = Vec::new();
    for (list, names) in EXPRESSIONS {
        for (index, item) in list_at(spec, &[list]).iter().enumerate() {
            for name in names {
                let Some(Ok(program)) = item[name].as_str().map(Program::new) else { continue };
                let defines = (list == "variables").then(|| format!("variables.{}", str_at(item, &["name"])));
                fields.push(Field { path: format!("spec.{list}[{index}].{name}"), program, defines, warnings: Vec::new() });
            }
        }
    }
    fields
}

/// The declaration of a custom resource; `None` for a built-in kind.
fn decl_of(row: &Row) -> Option<Decl> {
    row.own.as_ref().map(|own| Decl::for_policy(own.node(), true))
}

fn type_of<'s>(row: &Row, decl: Option<&'s Decl>) -> Type<'s> {
    decl.map_or_else(|| Type::of_built_in(schema_of(&row.gvk())), Type::of)
}

/// What the status says about this spec.
pub fn type_checking(spec: &Value, kinds: &Registry) -> Value {
    let params = kinds.kind(&Gvk::from_api_version(str_at(spec, &["paramKind", "apiVersion"]), str_at(spec, &["paramKind", "kind"])));
    let params_decl = params.as_deref().and_then(decl_of);
    let rules = list_at(spec, &["matchConstraints", "resourceRules"]);
    let mut fields = fields(spec);
    let mut budget = Budget::new(limits::CEL_STEPS as u64);
    for row in kinds.rows().filter(|row| rules.iter().any(|rule| is_named(rule, row))).take(KINDS) {
        let decl = decl_of(row);
        let mut variables: Vec<(&str, Type<'_>)> = NAMES.iter().map(|name| (*name, Type::Dyn)).collect();
        variables.extend(["object", "oldObject"].map(|name| (name, type_of(row, decl.as_ref()))));
        variables.extend(params.as_deref().map(|row| ("params", type_of(row, params_decl.as_ref()))));
        for Field { program, defines, warnings, .. } in &mut fields {
            let checked = check(program, &variables, Mode::Strict, &mut budget);
            warnings.extend(checked.errors.iter().map(|error| format!("{}, Kind={}: {error}", row.api_version(), row.kind)));
            variables.extend(defines.as_deref().map(|name| (name, checked.result_type().clone())));
        }
    }
    let warned = fields.iter().filter(|field| !field.warnings.is_empty());
    let warnings: Vec<Value> = warned.map(|field| json!({"fieldRef": field.path, "warning": field.warnings.join("\n")})).collect();
    if warnings.is_empty() { json!({}) } else { json!({"expressionWarnings": warnings}) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_cannot_work_is_named_and_nothing_else() {
        let kinds = Registry::builtin();
        for (expression, fault) in [
            ("object.spec.replicas > 1 && object.metadata.labels.app == 'a' && object.kind != request.name", ""),
            ("has(object.spec.paused) && object.spec.replicas <= int(params.data['most']) && oldObject != null", ""),
            ("object.spec.template.spec.containers.exists_one(c, c.image.endsWith(':1') && size(c.args) + 1 > 2.5)", ""),
            ("object.spec.strategy.rollingUpdate.maxSurge == '25%' || object.metadata.labels.all(k, k != 'a')", ""),
            ("object.metadata.name.lowerAscii() + 1 == ''", "found no matching overload for '_+_' applied to '(string, int)'"),
            ("object.replicas > 1", "undefined field 'replicas'"),
            ("object.spec.template.spec.containers.all(c, has(c.imgae))", "undefined field 'imgae'"),
            ("variables.n <= params.data.most", "found no matching overload for '_<=_' applied to '(int, string)'"),
            ("'has ' + object.spec.replicas == ''", "found no matching overload for '_+_' applied to '(string, int)'"),
        ] {
            let spec = json!({
                "paramKind": {"apiVersion": "v1", "kind": "ConfigMap"},
                "matchConstraints": {"resourceRules": [{"apiGroups": ["apps"], "apiVersions": ["v1"], "resources": ["deployments"]}]},
                "variables": [{"name": "n", "expression": "object.spec.replicas"}],
                "validations": [{"expression": expression}],
            });
            let status = type_checking(&spec, &kinds);
            assert_eq!(status == json!({}), fault.is_empty(), "{expression}: {status}");
            for warning in list_at(&status, &["expressionWarnings"]) {
                assert_eq!(warning["fieldRef"], "spec.validations[0].expression");
                let text = str_at(warning, &["warning"]);
                assert!(text.starts_with("apps/v1, Kind=Deployment: ERROR: <input>:1:") && text.contains(fault), "{text}");
            }
        }
    }
}
