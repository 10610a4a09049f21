//! [`Granted`]: the rules of a role, each with the revision since which the role has had it.

use std::collections::BTreeMap;

use kontiki_base::Revision;
use kontiki_tree::Value;

use super::rule::PolicyRule;
use crate::authz::Target;
use crate::json::str_at;

#[derive(Debug)]
pub(super) struct Granted {
    pub(super) rules: Vec<PolicyRule>,
    /// One for each rule.
    since: Vec<Revision>,
}

impl Granted {
    /// A rule that `old` has too keeps its revision.
    pub(super) fn new(role: &Value, old: Option<&Self>) -> Self {
        let old = old
            .into_iter()
            .flat_map(|old| old.rules.iter().zip(&old.since));
        let old = BTreeMap::from_iter(old);
        let rules = PolicyRule::from_role(role);
        let since = |rule| {
            old.get(rule)
                .map_or_else(|| revision(role), |since| **since)
        };
        Self {
            since: rules.iter().map(since).collect(),
            rules,
        }
    }

    pub(super) fn allowed_since(&self, verb: &str, target: Target<'_>) -> Option<Revision> {
        let rules = self.rules.iter().zip(&self.since);
        let matching = rules.filter(|(rule, _)| rule.allows(verb, target));
        matching.map(|(_, since)| *since).min()
    }
}

/// An object without a resourceVersion grants nothing in the past.
pub(super) fn revision(object: &Value) -> Revision {
    let version = str_at(object, &["metadata", "resourceVersion"]);
    Revision::new(version.parse().unwrap_or(i64::MAX))
}
