//! The expressions of webhooks and policies: read once, run for every request that is meant.

use kontiki_base::limits;
use serde_json::Value;

use crate::cel::{Budget, Fault, Program, Val};
use crate::val::{NULL, list_at, str_at};

/// What the expressions of policies may speak of.
pub const NAMES: &[&str] = &["object", "oldObject", "request", "params", "namespaceObject", "variables", "authorizer"];

/// An expression. One that cannot be read fails whenever it is used: it was stored when less was checked.
#[derive(Debug)]
pub struct Expression {
    /// Its text.
    pub source: String,
    program: Result<Program, String>,
}

impl Expression {
    /// Reads one.
    pub fn new(source: &str) -> Self {
        Self { source: source.trim().into(), program: Program::new(source) }
    }

    /// Its value.
    pub fn eval<'v>(&'v self, names: &[(&str, Val<'v>)], budget: &mut Budget) -> Result<Val<'v>, Fault> {
        let program = self.program.as_ref().map_err(|why| Fault::Failed(format!("compilation error: {why}")))?;
        budget.per_call(|budget| program.eval(names, budget))
    }

    /// Whether it is true.
    pub fn holds<'v>(&'v self, names: &[(&str, Val<'v>)], budget: &mut Budget) -> Result<bool, Fault> {
        match self.eval(names, budget)? {
            Val::Bool(holds) => Ok(holds),
            other => Err(Fault::Failed(format!("expression {:?} is of type {} and no bool", self.source, other.type_name()))),
        }
    }
}

/// What an expression is told of an object. Nothing is null.
pub fn object(value: Option<&Value>) -> Val<'_> {
    // Without a schema every value can be taken as it is.
    value.and_then(|value| Val::of(value, &NULL).ok()).unwrap_or(Val::Null)
}

/// Conditions that must all hold.
#[derive(Debug, Default)]
pub struct Conditions(Vec<(String, Expression)>);

impl Conditions {
    /// `matchConditions` of a webhook or of the spec of a policy.
    pub fn of(holder: &Value) -> Self {
        let all = list_at(holder, &["matchConditions"]).iter();
        Self(all.map(|c| (str_at(c, &["name"]).into(), Expression::new(str_at(c, &["expression"])))).collect())
    }

    /// Whether there are none.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether all hold. One that does not decides, whatever is wrong with the others.
    ///
    /// # Errors
    /// What is wrong, if none decides.
    pub fn hold(&self, names: &[(&str, Val<'_>)]) -> Result<bool, String> {
        let mut budget = Budget::new(limits::CEL_STEPS as u64);
        let mut wrong = Vec::new();
        for (name, condition) in &self.0 {
            match condition.holds(names, &mut budget) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(fault) => wrong.push(format!("match condition {name:?}: {fault}")),
            }
        }
        if wrong.is_empty() { Ok(true) } else { Err(wrong.join("; ")) }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn one_condition_that_does_not_hold_decides() {
        let of = |sources: &[&str]| {
            let list: Vec<Value> = sources.iter().map(|s| json!({"name": "c", "expression": s})).collect();
            let pod = json!({"metadata": {"name": "a"}});
            Conditions::of(&json!({"matchConditions": list})).hold(&[("object", object(Some(&pod))), ("oldObject", object(None))])
        };
        assert_eq!(of(&[]), Ok(true));
        assert_eq!(of(&["object.metadata.name == 'a'", "oldObject == null"]), Ok(true));
        assert_eq!(of(&["object.nope == 1", "object.metadata.name == 'b'"]), Ok(false));
        assert_eq!(of(&["object.nope == 1"]), Err("match condition \"c\": no such key: nope".into()));
        assert!(of(&["1 +"]).unwrap_err().contains("compilation error"));
        assert!(of(&["'a'"]).unwrap_err().contains("no bool"));
    }
}
