//! Functions: those of the language, and those that Kubernetes adds.
//!
//! | module | what it has |
//! |---|---|
//! | `operators` | `+`, `<`, `in`, `[]` and their kin |
//! | `convert` | from one type to another |
//! | `strings` | texts and regular expressions |
//! | `lists` | lists, sets, optional values |
//! | [`time`] | times and durations |
//! | `net` | addresses, networks, URLs |
//! | `units` | quantities and versions |

mod convert;
mod lists;
mod net;
mod operators;
mod strings;
pub(super) mod time;
pub(super) mod units;

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use regex::Regex;

use super::value::Val;
use super::{Budget, Fault, authorizer, failed};
use crate::structural::pattern;

type Result<T> = std::result::Result<T, Fault>;

/// Regular expressions by their text.
type Known = BTreeMap<String, Arc<Regex>>;

/// Adds one. When there are as many as may be kept, all others are forgotten: they are compiled anew when they are met again.
fn keep(known: &mut Known, most: usize, text: &str, compiled: &Arc<Regex>) {
    if known.len() >= most {
        known.clear();
    }
    known.insert(text.to_owned(), compiled.clone());
}

/// What any evaluation has compiled lately: the same rules run at every write.
static COMPILED: RwLock<Known> = RwLock::new(Known::new());
const COMPILED_MOST: usize = 256;

/// The regular expressions that an evaluation has met.
#[derive(Debug, Default)]
pub(super) struct Patterns(Known);

impl Patterns {
    const MOST: usize = 64;

    fn get(&mut self, text: &str, budget: &mut Budget) -> Result<Arc<Regex>> {
        if let Some(known) = self.0.get(text) {
            return Ok(known.clone());
        }
        // To compile one is a lot more work than to use it. The price is the same if that was done before: an object must not be accepted
        // today and refused tomorrow.
        budget.spend(100 + 10 * text.len())?;
        let compiled = compiled(text)?;
        keep(&mut self.0, Self::MOST, text, &compiled);
        Ok(compiled)
    }
}

fn compiled(text: &str) -> Result<Arc<Regex>> {
    if let Some(known) = COMPILED.read().unwrap_or_else(PoisonError::into_inner).get(text) {
        return Ok(known.clone());
    }
    let new = pattern::compile(text).map_err(|why| Fault::Failed(format!("error parsing regexp: {why}")))?;
    let new = Arc::new(new);
    keep(&mut COMPILED.write().unwrap_or_else(PoisonError::into_inner), COMPILED_MOST, text, &new);
    Ok(new)
}

/// Words that stand before a function and are no value.
const NAMESPACES: &[&str] = &["optional", "sets", "lists", "ip", "format", "jsonpatch"];

pub(super) fn is_namespace(name: &str) -> bool {
    NAMESPACES.contains(&name)
}

/// Every function by its name, for those who look at an expression without running it.
pub(super) const NAMES: &[&[&str]] =
    &[operators::NAMES, convert::NAMES, strings::NAMES, lists::NAMES, time::NAMES, net::NAMES, units::NAMES, authorizer::NAMES];

/// Calls a function. A member's receiver is its first argument.
pub(super) fn call<'v>(name: &str, args: &[Val<'v>], budget: &mut Budget, patterns: &mut Patterns) -> Result<Val<'v>> {
    budget.spend(1)?;
    let found = operators::call(name, args, budget)
        .or_else(|| convert::call(name, args))
        .or_else(|| strings::call(name, args, budget, patterns))
        .or_else(|| lists::call(name, args, budget))
        .or_else(|| time::call(name, args))
        .or_else(|| net::call(name, args))
        .or_else(|| units::call(name, args))
        .or_else(|| authorizer::call(name, args));
    found.unwrap_or_else(|| {
        let types: Vec<&str> = args.iter().map(Val::type_name).collect();
        failed(format!("no such overload: {name}({})", types.join(", ")))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pattern_is_compiled_once_for_all_evaluations() {
        let get = |budget: &mut Budget| Patterns::default().get("^only-in-this-test[0-9]+$", budget).unwrap();
        let (mut first, mut second) = (Budget::new(1_000), Budget::new(1_000));
        let one = get(&mut first);
        assert!(Arc::ptr_eq(&one, &get(&mut second)));
        assert_eq!(first.left(), second.left(), "and costs each the same");
        let mut known = Known::new();
        (0..100).for_each(|i| keep(&mut known, 10, &i.to_string(), &one));
        assert_eq!(known.len(), 10);
    }
}
