//! Equality and order of values, and the semantics of lists whose list type is `set` or `map`.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use serde_json::Value;

use super::value::Val;
use super::{Budget, Fault};
use crate::structural::identity_keys;

impl<'v> Val<'v> {
    /// Whether two values are equal. Numbers of different types can be equal; other values of different types are not.
    pub(super) fn equals(&self, other: &Self, budget: &mut Budget) -> Result<bool, Fault> {
        budget.spend_ticks(2)?;
        budget.spend_scan(self.byte_len().min(other.byte_len()))?;
        Ok(match (self, other) {
            _ if self.size() != other.size() => false,
            _ if self.is_list() && other.is_list() => self.list_equals(other, budget)?,
            _ if self.is_map() && other.is_map() => self.map_equals(other, budget)?,
            (Self::Null, Self::Null) | (Self::Optional(None), Self::Optional(None)) => true,
            (Self::Optional(Some(a)), Self::Optional(Some(b))) => a.equals(b, budget)?,
            (Self::Url(a), Self::Url(b)) => **a == **b,
            (Self::Type(a), Self::Type(b)) | (Self::Format(a), Self::Format(b)) => a == b,
            (Self::Quantity(a), Self::Quantity(b)) => a.nanos() == b.nanos(),
            (Self::Ip(a), Self::Ip(b)) => a == b,
            (Self::Cidr(a, a_length), Self::Cidr(b, b_length)) => a == b && a_length == b_length,
            (Self::Version(a, a_pre), Self::Version(b, b_pre)) => a == b && a_pre == b_pre,
            _ => self.order(other) == Some(Ordering::Equal),
        })
    }

    fn map_equals(&self, other: &Self, budget: &mut Budget) -> Result<bool, Fault> {
        for key in self.keys() {
            match (self.entry(&key, budget)?, other.entry(&key, budget)?) {
                (Some(a), Some(b)) if a.equals(&b, budget)? => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Compares two lists of the same length. The list type of the left one decides whether their order matters.
    fn list_equals(&self, other: &Self, budget: &mut Budget) -> Result<bool, Fault> {
        let mut index = 0;
        while let (Some(a), Some(b)) = (self.item(index, budget)?, other.item(index, budget)?) {
            if !a.equals(&b, budget)? {
                return self.unordered_schema().map_or(Ok(false), |node| self.unordered_equals(other, node, budget));
            }
            index += 1;
        }
        Ok(true)
    }

    fn unordered_equals(&self, other: &Self, node: &Value, budget: &mut Budget) -> Result<bool, Fault> {
        let mut unmatched = BTreeMap::new();
        for item in self.items(budget)? {
            unmatched.insert(item.identity(node, budget)?, item);
        }
        for item in other.items(budget)? {
            match unmatched.remove(&item.identity(node, budget)?) {
                Some(own) if own.equals(&item, budget)? => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// The schema of a list whose list type is `set` or `map`.
    fn unordered_schema(&self) -> Option<&'v Value> {
        match self {
            Self::Unordered(_, node) => Some(node),
            Self::Data(_, node) if matches!(node["x-kubernetes-list-type"].as_str(), Some("set" | "map")) => Some(node),
            _ => None,
        }
    }

    /// What distinguishes an element of an unordered list from the others: its key fields, or in a set its value.
    fn identity(&self, list_node: &Value, budget: &mut Budget) -> Result<String, Fault> {
        if list_node["x-kubernetes-list-type"] == "set" || !self.is_map() {
            return Ok(self.json(budget)?.to_string());
        }
        let mut fields = Vec::new();
        for key in identity_keys(list_node) {
            fields.push(self.entry(&Self::text(key), budget)?.unwrap_or(Self::Null).json(budget)?);
        }
        Ok(Value::Array(fields).to_string())
    }

    /// `self + other` for lists. A set gains only new elements, and in a map list an element replaces the one with its key.
    pub(super) fn concatenate(&self, other: &Self, budget: &mut Budget) -> Result<Self, Fault> {
        let mut items = self.items(budget)?;
        let Some(node) = self.unordered_schema() else {
            items.extend(other.items(budget)?);
            return Ok(Self::list(items));
        };
        let mut positions = BTreeMap::new();
        for (position, item) in items.iter().enumerate() {
            positions.insert(item.identity(node, budget)?, position);
        }
        for item in other.items(budget)? {
            let position = *positions.entry(item.identity(node, budget)?).or_insert(items.len());
            match items.get_mut(position) {
                Some(replaced) => *replaced = item,
                None => items.push(item),
            }
        }
        Ok(Self::Unordered(Arc::new(items), node))
    }

    /// The position of the first element of a list, among those at `positions`, that equals `wanted`.
    pub(super) fn position(
        &self,
        wanted: &Self,
        positions: impl Iterator<Item = usize>,
        budget: &mut Budget,
    ) -> Result<Option<usize>, Fault> {
        for position in positions {
            if let Some(item) = self.item(position, budget)?
                && item.equals(wanted, budget)?
            {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }

    /// Whether a list has an element that equals `wanted`.
    pub(super) fn has_element(&self, wanted: &Self, budget: &mut Budget) -> Result<bool, Fault> {
        Ok(self.position(wanted, 0..self.size().unwrap_or(0), budget)?.is_some())
    }

    /// The order of two values that have one.
    pub(super) fn order(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => Some(a.cmp(b)),
            (Self::Text(a), Self::Text(b)) => Some((**a).cmp(&**b)),
            (Self::Bytes(a), Self::Bytes(b)) => Some(a.cmp(b)),
            (Self::Duration(a), Self::Duration(b)) => Some(a.cmp(b)),
            (Self::Time(a, _), Self::Time(b, _)) => Some(a.cmp(b)),
            _ => match (self.integer(), other.integer()) {
                (Some(a), Some(b)) => Some(a.cmp(&b)),
                _ => self.number()?.partial_cmp(&other.number()?),
            },
        }
    }

    pub(super) fn integer(&self) -> Option<i128> {
        match self {
            Self::Int(i) => Some(i128::from(*i)),
            Self::Uint(u) => Some(i128::from(*u)),
            _ => None,
        }
    }

    fn number(&self) -> Option<f64> {
        match self {
            Self::Double(d) => Some(*d),
            _ => self.integer().map(|i| i as f64),
        }
    }
}
