//! CEL expressions and match conditions of admission webhooks and policies. They are parsed once
//! and evaluated for every matching request.

use kontiki_base::limits;
use kontiki_tree::Value;

use crate::cel::{CostBudget, EvalError, ParseError, Program, Val};
use crate::json::{NULL, list_at, str_at};

/// A CEL expression with its parse result. An expression that does not parse, because it was stored
/// when validation was less strict, fails at every evaluation.
#[derive(Debug)]
pub struct Expression {
    /// The source text, without surrounding whitespace.
    pub source: String,
    program: Result<Program, ParseError>,
}

impl Expression {
    /// Parses `source`. A parse error is returned later, by [`Expression::eval`].
    pub fn new(source: &str) -> Self {
        Self {
            source: source.trim().into(),
            program: Program::new(source),
        }
    }

    /// Evaluates the expression within the per-call cost limit.
    pub fn eval<'v>(
        &'v self,
        variables: &[(&str, Val<'v>)],
        budget: &mut CostBudget,
    ) -> Result<Val<'v>, EvalError> {
        let program = self
            .program
            .as_ref()
            .map_err(|error| EvalError::Failed(format!("compilation error: {error}")))?;
        budget.with_per_call_limit(|budget| program.eval(variables, budget))
    }

    /// Evaluates the expression, which must yield a `bool`.
    pub fn eval_bool<'v>(
        &'v self,
        variables: &[(&str, Val<'v>)],
        budget: &mut CostBudget,
    ) -> Result<bool, EvalError> {
        match self.eval(variables, budget)? {
            Val::Bool(result) => Ok(result),
            other => Err(EvalError::Failed(format!(
                "expression {:?} must evaluate to bool, but got {}",
                self.source,
                other.type_name()
            ))),
        }
    }
}

/// Converts an object to a CEL value. `None` becomes `null`.
pub fn to_cel_value(value: Option<&Value>) -> Val<'_> {
    // The conversion cannot fail without a schema.
    value
        .and_then(|value| Val::from_json(value, &NULL).ok())
        .unwrap_or(Val::Null)
}

/// The errors of the match conditions that could not be evaluated.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{}", .0.join("; "))]
pub struct MatchConditionError(Vec<String>);

/// Named match conditions, which must all be true for a request to match.
#[derive(Debug, Default)]
pub struct MatchConditions(Vec<(String, Expression)>);

impl MatchConditions {
    /// Parses the `matchConditions` of a webhook or of a policy's `spec`.
    pub fn from_spec(spec: &Value) -> Self {
        let conditions = list_at(spec, &["matchConditions"]).iter();
        Self(
            conditions
                .map(|condition| {
                    (
                        str_at(condition, &["name"]).into(),
                        Expression::new(str_at(condition, &["expression"])),
                    )
                })
                .collect(),
        )
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns whether all conditions are true. A false condition gives `Ok(false)` even if other
    /// conditions fail to evaluate.
    ///
    /// # Errors
    /// Returns the evaluation errors if no condition is false.
    pub fn evaluate(&self, variables: &[(&str, Val<'_>)]) -> Result<bool, MatchConditionError> {
        let mut budget = CostBudget::new(limits::MAX_CEL_STEPS as u64);
        let mut errors = Vec::new();
        for (name, condition) in &self.0 {
            match condition.eval_bool(variables, &mut budget) {
                Ok(true) => {}
                Ok(false) => return Ok(false),
                Err(error) => errors.push(format!("match condition {name:?}: {error}")),
            }
        }
        if errors.is_empty() {
            Ok(true)
        } else {
            Err(MatchConditionError(errors))
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn false_match_condition_takes_precedence_over_errors() {
        let run_conditions = |sources: &[&str]| {
            let list: Vec<Value> = sources
                .iter()
                .map(|s| json!({"name": "c", "expression": s}))
                .collect();
            let pod = json!({"metadata": {"name": "a"}});
            MatchConditions::from_spec(&json!({"matchConditions": list})).evaluate(&[
                ("object", to_cel_value(Some(&pod))),
                ("oldObject", to_cel_value(None)),
            ])
        };
        assert_eq!(run_conditions(&[]), Ok(true));
        assert_eq!(
            run_conditions(&["object.metadata.name == 'a'", "oldObject == null"]),
            Ok(true)
        );
        assert_eq!(
            run_conditions(&["object.nope == 1", "object.metadata.name == 'b'"]),
            Ok(false)
        );
        assert_eq!(
            run_conditions(&["object.nope == 1"]).map_err(|e| e.to_string()),
            Err("match condition \"c\": no such key: nope".into())
        );
        assert!(
            run_conditions(&["1 +"])
                .unwrap_err()
                .to_string()
                .contains("compilation error")
        );
        assert!(
            run_conditions(&["'a'"])
                .unwrap_err()
                .to_string()
                .contains("must evaluate to bool")
        );
    }
}
