//! The Common Expression Language (CEL) with the Kubernetes libraries, as used by CRD validation
//! rules, admission policies, webhook match conditions, OIDC claim mappings and device selectors.
//!
//! # Why Kontiki has its own evaluator
//!
//! Kontiki uses only the parser of the `cel` crate. Type checking, cost estimation and evaluation
//! are implemented here, for these reasons:
//!
//! - Expressions and the objects that they read are user input, so all work on them must be
//!   counted. The evaluator charges every node and every library function to a [`CostBudget`] and
//!   stops when the budget is exhausted. This bounds both CPU time and allocated memory.
//! - Kubernetes accepts or rejects a CRD by the types and the estimated cost of its rules.
//!   [`check`] follows cel-go's rules and messages, and [`cost`] uses Kubernetes' formulas, so that
//!   a CRD that Kubernetes accepts is accepted here too.
//! - In Kubernetes, a value's meaning depends on its schema: a `format` turns a string into a
//!   timestamp, a duration or bytes, and `x-kubernetes-list-type` changes list equality and
//!   concatenation. A [`Val`] therefore borrows the object's JSON together with its schema.
//!
//! # Modules
//!
//! - `ast`, `macros`, `parse_error`: syntax tree helpers, the macros that Kubernetes adds, and the
//!   errors of parsing.
//! - `type_names`, `escaping`: the names of the library types, and escaped field names.
//! - [`types`], [`schema`], `overloads`: static types, the types that a schema declares, and the
//!   signatures of all functions.
//! - `typed`, [`check`], `literals`: the typed syntax tree, type checking, and validation of
//!   literal arguments.
//! - [`cost`]: static cost estimation.
//! - [`value`], `compare`, `time`: run-time values, their equality and ordering, and the syntax of
//!   timestamps and durations.
//! - `eval`, `library`, `regex_cache`: the evaluator, the library functions, and the cache of
//!   compiled regular expressions.
//! - [`authorizer`]: the `authorizer` variable.
//! - [`policy`]: the variables of admission policies.
//! - [`device`]: device selectors for dynamic resource allocation (DRA).

mod ast;
pub mod authorizer;
pub mod check;
mod compare;
pub mod cost;
pub mod device;
mod escaping;
mod eval;
mod library;
mod literals;
mod macros;
mod overloads;
mod parse_error;
pub mod policy;
mod regex_cache;
pub mod schema;
mod time;
mod type_names;
mod typed;
pub mod types;
pub mod value;

use cel::common::ast::{Expr, IdedExpr, SourceInfo};
use kontiki_base::limits;
pub use parse_error::ParseError;
pub use value::Val;

/// The cost limit for one evaluation of one expression, in steps (upstream's `PerCallLimit`).
pub const MAX_STEPS_PER_CALL: u64 = limits::MAX_CEL_STEPS as u64 / 10;

/// Cost is counted in two units. A step is what Kubernetes charges for a variable, a field or a
/// call. A tick is what Kubernetes charges for one byte of a string.
const TICKS_PER_STEP: u64 = 10;
/// Bytes that can be compared or counted in one tick.
const SCANNED_BYTES_PER_TICK: usize = 16;
/// Maximum length of an evaluation error, which may quote its input.
const MAX_ERROR_BYTES: usize = 512;

/// The remaining run-time cost budget of one or more evaluations. CPU time and allocated memory are
/// both proportional to the cost charged.
#[derive(Debug)]
pub struct CostBudget {
    ticks: u64,
    /// The regular expressions whose compilation has already been charged to this budget.
    regex_cache: regex_cache::RegexCache,
}

impl CostBudget {
    pub const fn new(steps: u64) -> Self {
        Self {
            ticks: steps.saturating_mul(TICKS_PER_STEP),
            regex_cache: regex_cache::RegexCache::new(),
        }
    }

    /// Returns the remaining budget in whole steps.
    pub const fn remaining_steps(&self) -> u64 {
        self.ticks / TICKS_PER_STEP
    }

    /// Runs one evaluation, which may use at most [`MAX_STEPS_PER_CALL`] of this budget.
    pub fn with_per_call_limit<T>(&mut self, run: impl FnOnce(&mut Self) -> T) -> T {
        let reserved = self
            .ticks
            .saturating_sub(MAX_STEPS_PER_CALL * TICKS_PER_STEP);
        self.ticks -= reserved;
        let result = run(self);
        self.ticks += reserved;
        result
    }

    fn charge_steps(&mut self, steps: usize) -> Result<(), EvalError> {
        self.charge_ticks(steps.saturating_mul(TICKS_PER_STEP as usize))
    }

    /// Charges for comparing or counting `bytes` bytes.
    pub(crate) fn charge_scan(&mut self, bytes: usize) -> Result<(), EvalError> {
        self.charge_ticks(bytes / SCANNED_BYTES_PER_TICK)
    }

    fn charge_ticks(&mut self, ticks: usize) -> Result<(), EvalError> {
        let remaining = self.ticks.checked_sub(ticks as u64);
        self.ticks = remaining.unwrap_or(0);
        remaining.map(drop).ok_or(EvalError::CostLimitExceeded)
    }
}

/// An error from evaluating an expression.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum EvalError {
    /// The evaluation exhausted its cost budget.
    #[error("operation cancelled: actual cost limit exceeded")]
    CostLimitExceeded,
    /// An operator, function or macro does not take the types of its arguments.
    #[error("no such overload: {0}")]
    NoSuchOverload(String),
    /// Any other run-time error, such as a missing field or an overflow.
    #[error("{0}")]
    Failed(String),
}

fn truncate_message(message: &str) -> String {
    message[..message.floor_char_boundary(MAX_ERROR_BYTES)].to_owned()
}

fn eval_error(message: impl AsRef<str>) -> EvalError {
    EvalError::Failed(truncate_message(message.as_ref()))
}

fn overload_error(detail: String) -> EvalError {
    EvalError::NoSuchOverload(truncate_message(&detail))
}

fn fail<T>(message: impl AsRef<str>) -> Result<T, EvalError> {
    Err(eval_error(message))
}

/// Stack size of the parser thread. It fits the deepest tree that an expression of
/// [`limits::MAX_CEL_BYTES`] can produce, in a debug build. Most of it is never touched.
const PARSER_STACK_BYTES: usize = 256 << 20;
/// Maximum number of errors that are reported for one expression.
const MAX_ISSUES: usize = 10;
/// Maximum length of a source line that is quoted below an error. Longer lines are omitted.
const MAX_QUOTED_LINE_BYTES: usize = 256;

/// Parses an expression on the parser thread. The threads that walk the tree later have smaller
/// stacks, so a tree that is too deep is rejected and dropped here.
fn parse(source: &str) -> Result<Program, ParseError> {
    let max_bracket_depth = u16::try_from(limits::MAX_CEL_BRACKET_DEPTH).unwrap_or(u16::MAX);
    let parser = macros::environment()?
        .parser()
        .enable_ident_escape_syntax(true)
        .max_recursion_depth(max_bracket_depth);
    let (mut expr, source) = parser.parse_with_source_info(source).map_err(|errors| {
        if errors
            .errors
            .iter()
            .any(|error| error.msg.contains("Recursion limit"))
        {
            return ParseError::TooDeep;
        }
        let format_parse_error = |error: &cel::ParseError| {
            format!(
                "ERROR: <input>:{}:{}: {}",
                error.pos.0, error.pos.1, error.msg
            )
        };
        let reported = errors.errors.iter().take(MAX_ISSUES);
        ParseError::Syntax(reported.map(format_parse_error).collect())
    })?;
    if exceeds_depth(&expr, limits::MAX_CEL_DEPTH) {
        return Err(ParseError::TooDeep);
    }
    macros::resolve_qualified_names(&mut expr);
    Ok(Program { expr, source })
}

fn exceeds_depth(expr: &IdedExpr, levels: usize) -> bool {
    levels == 0
        || ast::children(expr)
            .into_iter()
            .any(|child| exceeds_depth(child, levels - 1))
}

/// A parsed expression.
#[derive(Debug)]
pub struct Program {
    expr: IdedExpr,
    source: SourceInfo,
}

impl Program {
    /// Parses an expression. A syntax error includes its position in the source.
    pub fn new(source: &str) -> Result<Self, ParseError> {
        if source.len() > limits::MAX_CEL_BYTES {
            return Err(ParseError::TooLong);
        }
        // With only a few nested brackets, the parser needs more stack than a server thread has.
        // This is the only thread that a pure crate starts. It only computes, it is joined at once,
        // and its result does not depend on scheduling.
        std::thread::scope(|scope| {
            let builder = std::thread::Builder::new()
                .name("cel-parser".into())
                .stack_size(PARSER_STACK_BYTES);
            let handle = builder
                .spawn_scoped(scope, || parse(source))
                .map_err(|e| ParseError::Thread(e.to_string()))?;
            handle.join().map_err(|_| ParseError::Panicked)?
        })
    }

    /// Returns whether the expression refers to the variable `name`. A comprehension variable that
    /// shadows it does not count.
    pub fn uses_variable(&self, name: &str) -> bool {
        ast::in_scope_of(&self.expr, name).any(|expr| ast::is_variable(expr, name))
    }

    /// Returns the fields that the expression selects directly from the variable `name`.
    pub(crate) fn selected_fields<'a>(&'a self, name: &'a str) -> impl Iterator<Item = &'a str> {
        ast::in_scope_of(&self.expr, name).filter_map(move |expr| match &expr.expr {
            Expr::Select(select) if ast::is_variable(&select.operand, name) => Some(&*select.field),
            _ => None,
        })
    }

    /// Evaluates the expression with the given variable bindings.
    pub fn eval<'v>(
        &'v self,
        variables: &[(&str, Val<'v>)],
        budget: &mut CostBudget,
    ) -> Result<Val<'v>, EvalError> {
        eval::eval(&self.expr, variables, budget)
    }

    /// Formats an error with the position of the node `id`, as cel-go does.
    fn format_error(&self, id: u64, message: &str) -> String {
        let source = &self.source.source;
        let offset = source.floor_char_boundary(
            self.source
                .offset_for(id)
                .map_or(0, |(start, _)| start as usize),
        );
        let line_start = source[..offset]
            .rfind('\n')
            .map_or(0, |newline| newline + 1);
        let line_number = source[..offset].matches('\n').count() + 1;
        let column = source[line_start..offset].chars().count();
        let error = format!("ERROR: <input>:{line_number}:{}: {message}", column + 1);
        match source[line_start..].lines().next() {
            Some(line) if line.len() <= MAX_QUOTED_LINE_BYTES => {
                format!("{error}\n | {line}\n | {}^", ".".repeat(column))
            }
            _ => error,
        }
    }
}

#[cfg(test)]
mod fuzz;
#[cfg(test)]
mod tests;
