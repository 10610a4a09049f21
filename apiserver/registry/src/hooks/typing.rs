//! `status.typeChecking` of a ValidatingAdmissionPolicy: its expressions against every kind that it names without a star.

use kontiki_base::object::Gvk;
use serde_json::{Value, json};

use crate::cel::Program;
use crate::cel::types::{self, Type};
use crate::row::Row;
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

/// What the status says about this spec.
pub fn type_checking(spec: &Value, kinds: &Registry) -> Value {
    let params = kinds.kind(&Gvk::from_api_version(str_at(spec, &["paramKind", "apiVersion"]), str_at(spec, &["paramKind", "kind"])));
    let rules = list_at(spec, &["matchConstraints", "resourceRules"]);
    let mut scopes = Vec::new();
    for row in kinds.rows().filter(|row| rules.iter().any(|rule| is_named(rule, row))).take(KINDS) {
        let mut names = vec![("object".to_owned(), Type::of(row)), ("oldObject".to_owned(), Type::of(row))];
        names.extend(params.as_deref().map(|row| ("params".to_owned(), Type::of(row))));
        scopes.push((row, names));
    }
    let mut warnings = Vec::new();
    for (list, fields) in EXPRESSIONS {
        for ((number, item), field) in
            list_at(spec, &[list]).iter().enumerate().flat_map(|item| fields.iter().map(move |field| (item, field)))
        {
            let Some(Ok(program)) = item[field].as_str().map(Program::new) else { continue };
            let mut lines = Vec::new();
            for (row, names) in &mut scopes {
                let (of, wrong) = types::check(&program, names);
                lines.extend(wrong.iter().map(|what| format!("{}, Kind={}: ERROR: {what}", row.api_version(), row.kind)));
                if list == "variables" {
                    names.push((format!("variables.{}", str_at(item, &["name"])), of));
                }
            }
            if !lines.is_empty() {
                warnings.push(json!({"fieldRef": format!("spec.{list}[{number}].{field}"), "warning": lines.join("\n")}));
            }
        }
    }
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
            let warning =
                json!({"fieldRef": "spec.validations[0].expression", "warning": format!("apps/v1, Kind=Deployment: ERROR: {fault}")});
            let expected = if fault.is_empty() { json!({}) } else { json!({"expressionWarnings": [warning]}) };
            assert_eq!(type_checking(&spec, &kinds), expected, "{expression}");
        }
    }
}
