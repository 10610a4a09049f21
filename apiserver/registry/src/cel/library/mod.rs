//! The functions of the CEL standard library and of the libraries that Kubernetes adds. Their
//! signatures are declared in `overloads`.

mod authorizer;
mod convert;
pub(super) mod formatting;
mod lists;
mod net;
pub(super) mod operators;
pub(super) mod quantity_semver;
mod strings;
pub(super) mod time;

use super::value::Val;
use super::{CostBudget, EvalError, overload_error};

type Result<T> = std::result::Result<T, EvalError>;

/// The result of a call. `Ok(None)` means that the library has no such function for these
/// arguments.
pub(super) type CallResult<'v> = Result<Option<Val<'v>>>;

type Library = for<'v> fn(&str, &[Val<'v>], &mut CostBudget) -> CallResult<'v>;

/// Libraries whose functions charge the budget themselves for what they read.
const SELF_CHARGING_LIBRARIES: [Library; 2] = [operators::call, lists::call];
/// Libraries whose functions are charged up front, at one tick per byte of their arguments. They
/// charge for any further work themselves.
const LINEAR_COST_LIBRARIES: [Library; 6] = [
    strings::call,
    convert::call,
    time::call,
    net::call,
    quantity_semver::call,
    authorizer::call,
];

/// Calls a function. The receiver of a member call is the first argument.
pub(super) fn call<'v>(name: &str, args: &[Val<'v>], budget: &mut CostBudget) -> Result<Val<'v>> {
    budget.charge_steps(1)?;
    if let Some(value) = call_any(&SELF_CHARGING_LIBRARIES, name, args, budget)? {
        return Ok(value);
    }
    budget.charge_ticks(args.iter().map(Val::byte_len).sum())?;
    if let Some(value) = call_any(&LINEAR_COST_LIBRARIES, name, args, budget)? {
        return Ok(value);
    }
    let types: Vec<&str> = args.iter().map(Val::type_name).collect();
    Err(overload_error(format!("{name}({})", types.join(", "))))
}

fn call_any<'v>(
    libraries: &[Library],
    name: &str,
    args: &[Val<'v>],
    budget: &mut CostBudget,
) -> CallResult<'v> {
    libraries
        .iter()
        .find_map(|library| library(name, args, budget).transpose())
        .transpose()
}
