//! Regular expressions in CEL: their caches, and the cost of compiling and matching them.

use std::collections::BTreeMap;
use std::sync::{Arc, PoisonError, RwLock};

use kontiki_base::limits;
use regex::Regex;

use super::{Budget, Fault, failed};
use crate::structural::pattern;

/// Size classes of a compiled expression: its maximum size in bytes, and the minimum cost of matching one byte, in ticks. A short
/// expression such as `\pL{50}` compiles to a large automaton, so its length alone does not bound the work.
const SIZE_CLASSES: [(usize, usize); 4] = [(4 << 10, 1), (32 << 10, 8), (256 << 10, 64), (limits::PATTERN_BYTES, 256)];
/// The cost of case-folding one large character class.
const CASE_FOLDING_STEPS: usize = 10_000;
const MAX_PER_BUDGET: usize = 64;
const MAX_SHARED: usize = 256;

/// Compiled expressions by their text.
pub(super) type Cache = BTreeMap<String, Arc<Pattern>>;

/// What any evaluation has compiled lately: the same rules run at every write.
static SHARED: RwLock<Cache> = RwLock::new(Cache::new());

#[derive(Debug)]
pub(super) struct Pattern {
    pub(super) regex: Regex,
    max_bytes: usize,
    /// The cost of matching one byte, in ticks.
    pub(super) ticks_per_byte: usize,
}

/// Returns a compiled expression. A budget pays for it once, even if the shared cache has it: whether an object is accepted must not
/// depend on earlier requests.
pub(super) fn get(text: &str, budget: &mut Budget) -> Result<Arc<Pattern>, Fault> {
    if let Some(known) = budget.patterns.get(text) {
        return Ok(known.clone());
    }
    budget.spend(10 * text.len() + CASE_FOLDING_STEPS * folded_classes(text))?;
    let shared = SHARED.read().unwrap_or_else(PoisonError::into_inner).get(text).cloned();
    let compiled = match shared {
        Some(compiled) => compiled,
        None => {
            let compiled = Arc::new(compile(text, budget)?);
            insert(&mut SHARED.write().unwrap_or_else(PoisonError::into_inner), MAX_SHARED, text, &compiled);
            compiled
        }
    };
    budget.spend_ticks(compiled.max_bytes / 4)?;
    insert(&mut budget.patterns, MAX_PER_BUDGET, text, &compiled);
    Ok(compiled)
}

/// An upper bound of the number of large character classes in an expression that ignores case.
fn folded_classes(text: &str) -> usize {
    let sets_flag = |group: &str| group.chars().take_while(char::is_ascii_alphabetic).any(|flag| flag == 'i');
    if !text.split("(?").skip(1).any(sets_flag) {
        return 0;
    }
    let escapes = text.split('\\').skip(1).filter(|escape| escape.starts_with(['p', 'P', 'x', 'u', 'U', 'D', 'S', 'W'])).count();
    let ranges = text.split('-').skip(1).filter(|end| end.starts_with(|c: char| !c.is_ascii())).count();
    escapes + ranges + text.matches("[:^").count()
}

fn compile(text: &str, budget: &mut Budget) -> Result<Pattern, Fault> {
    for (max_bytes, min_ticks) in SIZE_CLASSES {
        match pattern::compile_within(text, max_bytes) {
            Ok(Some(regex)) => return Ok(Pattern { regex, max_bytes, ticks_per_byte: min_ticks.max(text.len().div_ceil(4)) }),
            Ok(None) => {}
            Err(why) => return failed(format!("error parsing regexp: {why}")),
        }
    }
    budget.spend_ticks(limits::PATTERN_BYTES / 4)?;
    failed(format!("error parsing regexp: it compiles to more than {} bytes", limits::PATTERN_BYTES))
}

/// Adds an expression to a cache. A full cache is emptied first.
fn insert(cache: &mut Cache, max_len: usize, text: &str, compiled: &Arc<Pattern>) {
    if cache.len() >= max_len {
        cache.clear();
    }
    cache.insert(text.to_owned(), compiled.clone());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_costs_each_budget_the_same_and_only_once() {
        const TEXT: &str = "^only-in-this-test[0-9]+$";
        let mut first = Budget::new(10_000);
        let mut second = Budget::new(10_000);
        let compiled = get(TEXT, &mut first).unwrap();
        get(TEXT, &mut second).unwrap();
        assert!(Arc::ptr_eq(&compiled, &get(TEXT, &mut first).unwrap()));
        assert_eq!(first.left(), second.left());
        let mut cache = Cache::new();
        (0..100).for_each(|i| insert(&mut cache, 10, &i.to_string(), &compiled));
        assert_eq!(cache.len(), 10);
    }

    #[test]
    fn short_patterns_that_are_slow_to_compile_are_expensive() {
        for text in [r"\pL{10}", r"(?i)[\x00-\x{10FFFF}]"] {
            assert_eq!(get(text, &mut Budget::new(5_000)).unwrap_err(), Fault::Cost, "{text}");
        }
    }
}
