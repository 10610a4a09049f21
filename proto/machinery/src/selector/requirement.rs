//! Matches and formats one requirement of a label selector.

use std::collections::BTreeSet;
use std::fmt;

/// One condition on one label.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Requirement {
    pub key: String,
    pub op: Op,
    /// Empty for `Exists` and `DoesNotExist`.
    pub values: BTreeSet<String>,
}

impl Requirement {
    /// Returns whether a set of labels satisfies the requirement. `get_label` returns the value of
    /// a label key.
    pub fn matches<'a>(&self, get_label: impl Fn(&str) -> Option<&'a str>) -> bool {
        self.op.matches(get_label(&self.key), &self.values)
    }
}

impl fmt::Display for Requirement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.op.format(&self.key, &self.values))
    }
}

/// The operator of a requirement.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Op {
    /// The label has one of the values.
    In,
    /// The label is absent or has none of the values.
    NotIn,
    /// The label has the value.
    Equals,
    /// Like `Equals`, but written `==`.
    DoubleEquals,
    /// The label is absent or has a different value.
    NotEquals,
    Exists,
    DoesNotExist,
    /// The label is an integer greater than the value.
    GreaterThan,
    /// The label is an integer less than the value.
    LessThan,
}

impl Op {
    /// Looks up the `operator` of a `LabelSelectorRequirement`.
    #[inline]
    pub fn from_label_operator(name: &str) -> Option<Self> {
        match name {
            "In" => Some(Self::In),
            "NotIn" => Some(Self::NotIn),
            "Exists" => Some(Self::Exists),
            "DoesNotExist" => Some(Self::DoesNotExist),
            _ => None,
        }
    }

    /// Looks up the `operator` of a `NodeSelectorRequirement`, which can also compare integers.
    #[inline]
    pub fn from_node_operator(name: &str) -> Option<Self> {
        match name {
            "Gt" => Some(Self::GreaterThan),
            "Lt" => Some(Self::LessThan),
            _ => Self::from_label_operator(name),
        }
    }

    /// Returns whether a label satisfies a requirement with these values. `label` is the label's
    /// value, or `None` if it is absent.
    pub fn matches(self, label: Option<&str>, values: &(impl Values + ?Sized)) -> bool {
        let is_listed = || label.is_some_and(|label| values.contains(label));
        let integers = || {
            let actual: i64 = label?.parse().ok()?;
            let bound: i64 = values.single()?.parse().ok()?;
            Some((actual, bound))
        };
        match self {
            Self::In | Self::Equals | Self::DoubleEquals => is_listed(),
            Self::NotIn | Self::NotEquals => !is_listed(),
            Self::Exists => label.is_some(),
            Self::DoesNotExist => label.is_none(),
            Self::GreaterThan => integers().is_some_and(|(actual, bound)| actual > bound),
            Self::LessThan => integers().is_some_and(|(actual, bound)| actual < bound),
        }
    }

    /// Formats a requirement as in a selector string, with the values in the given order.
    pub fn format(self, key: &str, values: impl IntoIterator<Item: AsRef<str>>) -> String {
        let values: Vec<_> = values.into_iter().collect();
        let values: Vec<&str> = values.iter().map(AsRef::as_ref).collect();
        let values = values.join(",");
        match self {
            Self::Exists => key.to_owned(),
            Self::DoesNotExist => format!("!{key}"),
            Self::In => format!("{key} in ({values})"),
            Self::NotIn => format!("{key} notin ({values})"),
            Self::Equals => format!("{key}={values}"),
            Self::DoubleEquals => format!("{key}=={values}"),
            Self::NotEquals => format!("{key}!={values}"),
            Self::GreaterThan => format!("{key}>{values}"),
            Self::LessThan => format!("{key}<{values}"),
        }
    }
}

/// The values of a requirement: a list in API objects, and a set in parsed selectors.
pub trait Values {
    fn contains(&self, value: &str) -> bool;

    /// Returns the value if there is exactly one.
    fn single(&self) -> Option<&str>;
}

impl Values for [String] {
    #[inline]
    fn contains(&self, value: &str) -> bool {
        self.iter().any(|listed| listed == value)
    }

    fn single(&self) -> Option<&str> {
        self.first().filter(|_| self.len() == 1).map(String::as_str)
    }
}

impl Values for BTreeSet<String> {
    #[inline]
    fn contains(&self, value: &str) -> bool {
        BTreeSet::contains(self, value)
    }

    fn single(&self) -> Option<&str> {
        self.first().filter(|_| self.len() == 1).map(String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_operator_is_formatted_and_matched() {
        let labels = [None, Some("4"), Some("5"), Some("6"), Some("x")];
        let table: [(Op, &[&str], &str, [bool; 5]); 10] = [
            (
                Op::In,
                &["4", "x"],
                "k in (4,x)",
                [false, true, false, false, true],
            ),
            (
                Op::NotIn,
                &["4", "x"],
                "k notin (4,x)",
                [true, false, true, true, false],
            ),
            (
                Op::Equals,
                &["5"],
                "k=5",
                [false, false, true, false, false],
            ),
            (
                Op::DoubleEquals,
                &["5"],
                "k==5",
                [false, false, true, false, false],
            ),
            (
                Op::NotEquals,
                &["5"],
                "k!=5",
                [true, true, false, true, true],
            ),
            (Op::Exists, &[], "k", [false, true, true, true, true]),
            (
                Op::DoesNotExist,
                &[],
                "!k",
                [true, false, false, false, false],
            ),
            (
                Op::GreaterThan,
                &["5"],
                "k>5",
                [false, false, false, true, false],
            ),
            (
                Op::LessThan,
                &["5"],
                "k<5",
                [false, true, false, false, false],
            ),
            (Op::LessThan, &["5", "6"], "k<5,6", [false; 5]),
        ];
        for (op, values, text, expected) in table {
            let list: Vec<String> = values.iter().map(ToString::to_string).collect();
            let set: BTreeSet<String> = list.iter().cloned().collect();
            assert_eq!(op.format("k", values), text);
            assert_eq!(
                labels.map(|label| op.matches(label, &list[..])),
                expected,
                "{text}"
            );
            assert_eq!(
                labels.map(|label| op.matches(label, &set)),
                expected,
                "{text}"
            );
        }
    }

    #[test]
    fn only_node_selectors_compare_integers() {
        assert_eq!(Op::from_label_operator("Gt"), None);
        assert_eq!(Op::from_node_operator("Gt"), Some(Op::GreaterThan));
        assert_eq!(Op::from_node_operator("NotIn"), Some(Op::NotIn));
        assert_eq!(Op::from_node_operator("Near"), None);
    }
}
