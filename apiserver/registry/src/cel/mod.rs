//! CEL, the language of rules that users write, with what Kubernetes adds to it. The parser is the `cel` crate's; expressions are
//! evaluated here, because every step must be counted: rules and objects are users' data.
//!
//! | module | what it does |
//! |---|---|
//! | [`value`] | values: those of an object are looked at where they are, and typed by its schema |
//! | `eval` | expressions |
//! | `library` | functions |
//! | [`authorizer`] | what the author of a request may do besides |
//! | [`device`] | selectors of devices |
//! | [`check`] | names that an expression may use, without running it |
//! | [`types`] | whether it fits the kinds that it speaks of |

pub mod authorizer;
pub mod check;
pub mod device;
mod eval;
mod library;
pub mod types;
pub mod value;

use kontiki_base::limits;

use cel::common::ast::{Expr, IdedExpr};

pub use value::Val;

/// What an expression may cost, in steps.
#[derive(Debug)]
pub struct Budget {
    left: u64,
}

impl Budget {
    /// So many steps.
    pub const fn new(steps: u64) -> Self {
        Self { left: steps }
    }

    /// How many are left.
    pub const fn left(&self) -> u64 {
        self.left
    }

    fn spend(&mut self, steps: usize) -> Result<(), Fault> {
        match self.left.checked_sub(steps as u64) {
            Some(left) => {
                self.left = left;
                Ok(())
            }
            None => {
                self.left = 0;
                Err(Fault::Cost)
            }
        }
    }
}

/// Why an expression has no value.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum Fault {
    /// It takes too many steps.
    #[error("operation cancelled: actual cost limit exceeded")]
    Cost,
    /// A field is not there, a number is too large, a function does not take such values.
    #[error("{0}")]
    Failed(String),
}

fn failed<T>(why: impl Into<String>) -> Result<T, Fault> {
    Err(Fault::Failed(why.into()))
}

/// Room for the deepest tree that [`limits::CEL_BYTES`] can make, in a debug build: most of it is never touched.
const PARSER_STACK: usize = 256 << 20;

fn too_deep() -> String {
    format!("the expression nests deeper than {} brackets or {} levels", limits::CEL_BRACKETS, limits::CEL_DEPTH)
}

/// Reads an expression. Whoever walks its tree later has less room than this thread: one that is too deep does not leave it.
fn parse(source: &str) -> Result<Program, String> {
    let brackets = u16::try_from(limits::CEL_BRACKETS).unwrap_or(u16::MAX);
    let parser = cel::Env::stdlib().parser().enable_ident_escape_syntax(true).max_recursion_depth(brackets);
    let expr = parser.parse(source).map_err(|errors| {
        let stopped = |e: &cel::ParseError| e.msg.contains("Recursion limit");
        let one = |e: &cel::ParseError| format!("ERROR: <input>:{}:{}: {}", e.pos.0, e.pos.1, e.msg);
        if errors.errors.iter().any(stopped) { too_deep() } else { errors.errors.iter().map(one).collect::<Vec<_>>().join("\n") }
    })?;
    if is_deeper(&expr, limits::CEL_DEPTH) { Err(too_deep()) } else { Ok(Program { expr }) }
}

fn is_deeper(expr: &IdedExpr, levels: usize) -> bool {
    levels == 0 || check::below(expr).into_iter().any(|below| is_deeper(below, levels - 1))
}

/// An expression that was read.
#[derive(Debug)]
pub struct Program {
    expr: IdedExpr,
}

impl Program {
    /// Reads an expression; an error says what is wrong with it, and where.
    pub fn new(source: &str) -> Result<Self, String> {
        if source.len() > limits::CEL_BYTES {
            return Err(format!("the expression is longer than {} bytes", limits::CEL_BYTES));
        }
        // The parser needs more room for a few brackets than a thread of the server has. This is the one thread that a pure crate starts: it
        // computes, it is waited for, and its result does not depend on when it runs.
        std::thread::scope(|scope| {
            let thread = std::thread::Builder::new().name("cel-parser".into()).stack_size(PARSER_STACK);
            let parsed = thread.spawn_scoped(scope, || parse(source)).map_err(|e| format!("the expression cannot be read now: {e}"))?;
            parsed.join().map_err(|_| "the expression cannot be read".to_owned())?
        })
    }

    /// Whether the expression uses a name that is not bound in it.
    pub fn uses(&self, name: &str) -> bool {
        fn within(expr: &IdedExpr, name: &str) -> bool {
            matches!(&expr.expr, Expr::Ident(ident) if ident == name) || check::below(expr).into_iter().any(|below| within(below, name))
        }
        within(&self.expr, name)
    }

    /// Evaluates it with these names.
    pub fn eval<'v>(&'v self, names: &[(&str, Val<'v>)], budget: &mut Budget) -> Result<Val<'v>, Fault> {
        eval::eval(&self.expr, names, budget)
    }
}

#[cfg(test)]
mod tests;
