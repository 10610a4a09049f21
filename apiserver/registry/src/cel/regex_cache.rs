//! Caches of compiled regular expressions for CEL, and the cost of compiling and matching them.

use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_base::limits;
use parking_lot::RwLock;

use super::{CostBudget, EvalError, fail};
use crate::schema::pattern::{self, Pattern};

/// The size classes of a compiled regular expression. Each has a maximum size in bytes and a
/// minimum cost of matching one byte, in ticks. A short pattern such as `\pL{50}` compiles to a
/// large automaton, so pattern length alone does not bound the work.
const SIZE_CLASSES: [(usize, usize); 4] = [
    (4 << 10, 1),
    (32 << 10, 8),
    (256 << 10, 64),
    (limits::MAX_PATTERN_BYTES, 256),
];
/// The cost of case-folding one large character class.
const CASE_FOLDING_STEPS: usize = 10_000;
const MAX_ENTRIES_PER_BUDGET: usize = 64;
const MAX_SHARED_ENTRIES: usize = 256;

/// Compiled regular expressions by pattern.
pub(super) type RegexCache = BTreeMap<String, Arc<CompiledRegex>>;

/// The process-wide cache of recently compiled patterns. It exists because the same rules run on
/// every write.
static SHARED_CACHE: RwLock<RegexCache> = RwLock::new(RegexCache::new());

#[derive(Debug)]
pub(super) struct CompiledRegex {
    pub(super) regex: Pattern,
    max_bytes: usize,
    /// The cost of matching one byte, in ticks.
    pub(super) ticks_per_byte: usize,
}

/// Returns the compiled form of a pattern. Each budget is charged for the compilation once, even on
/// a hit in the shared cache, because whether an object is accepted must not depend on earlier
/// requests.
pub(super) fn get_or_compile(
    text: &str,
    budget: &mut CostBudget,
) -> Result<Arc<CompiledRegex>, EvalError> {
    if let Some(cached) = budget.regex_cache.get(text) {
        return Ok(cached.clone());
    }
    budget.charge_steps(10 * text.len() + CASE_FOLDING_STEPS * count_case_folded_classes(text))?;
    let shared = SHARED_CACHE.read().get(text).cloned();
    let compiled = match shared {
        Some(compiled) => compiled,
        None => {
            let compiled = Arc::new(compile(text, budget)?);
            insert(
                &mut SHARED_CACHE.write(),
                MAX_SHARED_ENTRIES,
                text,
                &compiled,
            );
            compiled
        }
    };
    budget.charge_ticks(compiled.max_bytes / 4)?;
    insert(
        &mut budget.regex_cache,
        MAX_ENTRIES_PER_BUDGET,
        text,
        &compiled,
    );
    Ok(compiled)
}

/// Returns an upper bound on the number of large character classes in a case-insensitive pattern,
/// and 0 for a case-sensitive one.
fn count_case_folded_classes(text: &str) -> usize {
    let sets_flag = |group: &str| {
        group
            .chars()
            .take_while(char::is_ascii_alphabetic)
            .any(|flag| flag == 'i')
    };
    if !text.split("(?").skip(1).any(sets_flag) {
        return 0;
    }
    let escapes = text
        .split('\\')
        .skip(1)
        .filter(|escape| escape.starts_with(['p', 'P', 'x', 'u', 'U', 'D', 'S', 'W']))
        .count();
    let ranges = text
        .split('-')
        .skip(1)
        .filter(|end| end.starts_with(|c: char| !c.is_ascii()))
        .count();
    escapes + ranges + text.matches("[:^").count()
}

fn compile(text: &str, budget: &mut CostBudget) -> Result<CompiledRegex, EvalError> {
    for (max_bytes, min_ticks) in SIZE_CLASSES {
        match pattern::compile_within(text, max_bytes) {
            Ok(Some(regex)) => {
                return Ok(CompiledRegex {
                    regex,
                    max_bytes,
                    ticks_per_byte: min_ticks.max(text.len().div_ceil(4)),
                });
            }
            Ok(None) => {}
            Err(error) => return fail(format!("error parsing regexp: {error}")),
        }
    }
    budget.charge_ticks(limits::MAX_PATTERN_BYTES / 4)?;
    fail(format!(
        "error parsing regexp: it compiles to more than {} bytes",
        limits::MAX_PATTERN_BYTES
    ))
}

/// Adds a compiled pattern to a cache. A full cache is cleared first.
fn insert(cache: &mut RegexCache, max_len: usize, text: &str, compiled: &Arc<CompiledRegex>) {
    if cache.len() >= max_len {
        cache.clear();
    }
    cache.insert(text.to_owned(), compiled.clone());
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pattern_is_charged_equally_and_once_per_budget() {
        const TEXT: &str = "^only-in-this-test[0-9]+$";
        let mut first = CostBudget::new(10_000);
        let mut second = CostBudget::new(10_000);
        let compiled = get_or_compile(TEXT, &mut first).unwrap();
        get_or_compile(TEXT, &mut second).unwrap();
        assert!(Arc::ptr_eq(
            &compiled,
            &get_or_compile(TEXT, &mut first).unwrap()
        ));
        assert_eq!(first.remaining_steps(), second.remaining_steps());
        let mut cache = RegexCache::new();
        (0..100).for_each(|i| insert(&mut cache, 10, &i.to_string(), &compiled));
        assert_eq!(cache.len(), 10);
    }

    #[test]
    fn short_patterns_that_are_slow_to_compile_are_expensive() {
        for text in [r"\pL{10}", r"(?i)[\x00-\x{10FFFF}]"] {
            assert_eq!(
                get_or_compile(text, &mut CostBudget::new(5_000)).unwrap_err(),
                EvalError::CostLimitExceeded,
                "{text}"
            );
        }
    }
}
