//! The functions of CEL and of the libraries that Kubernetes adds. Their signatures are in `overloads`.
//!
//! | module | what it has |
//! |---|---|
//! | `operators` | operators, and the functions that do not read all of a string |
//! | `convert` | type conversions |
//! | `strings`, `formatting` | strings, regular expressions and named formats; `format()` |
//! | `lists` | lists, sets and optionals |
//! | `time` | timestamps and durations |
//! | `net` | IP addresses, CIDRs and URLs |
//! | `units` | quantities and semantic versions |

mod convert;
pub(super) mod formatting;
mod lists;
mod net;
pub(super) mod operators;
mod strings;
pub(super) mod time;
pub(super) mod units;

use super::value::Val;
use super::{Budget, Fault, authorizer, failed};

type Result<T> = std::result::Result<T, Fault>;

/// The result of a call; `None` if the module has no such function for these arguments.
pub(super) type Outcome<'v> = Result<Option<Val<'v>>>;

type Library = for<'v> fn(&str, &[Val<'v>], &mut Budget) -> Outcome<'v>;

/// Libraries whose functions pay for what they read.
const SELF_ACCOUNTING: [Library; 2] = [operators::call, lists::call];
/// Libraries whose functions are charged one tick for each byte of their arguments. They pay for any work beyond that.
const LINEAR: [Library; 6] = [strings::call, convert::call, time::call, net::call, units::call, authorizer::call];

/// Calls a function. A member's receiver is its first argument.
pub(super) fn call<'v>(name: &str, args: &[Val<'v>], budget: &mut Budget) -> Result<Val<'v>> {
    budget.spend(1)?;
    if let Some(value) = call_any(&SELF_ACCOUNTING, name, args, budget)? {
        return Ok(value);
    }
    budget.spend_ticks(args.iter().map(Val::byte_len).sum())?;
    if let Some(value) = call_any(&LINEAR, name, args, budget)? {
        return Ok(value);
    }
    let types: Vec<&str> = args.iter().map(Val::type_name).collect();
    failed(format!("no such overload: {name}({})", types.join(", ")))
}

fn call_any<'v>(libraries: &[Library], name: &str, args: &[Val<'v>], budget: &mut Budget) -> Outcome<'v> {
    libraries.iter().find_map(|library| library(name, args, budget).transpose()).transpose()
}
