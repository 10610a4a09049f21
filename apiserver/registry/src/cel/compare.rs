//! Equality and ordering of CEL values, including the semantics of lists whose
//! `x-kubernetes-list-type` is `set` or `map`.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::sync::Arc;

use kontiki_tree::Value;

use super::value::Val;
use super::{CostBudget, EvalError};
use crate::schema::keywords::list_map_keys;

impl<'v> Val<'v> {
    /// Returns whether two values are equal. Among values of different types, only numbers can be
    /// equal.
    pub(super) fn equals(&self, other: &Self, budget: &mut CostBudget) -> Result<bool, EvalError> {
        budget.charge_ticks(2)?;
        budget.charge_scan(self.byte_len().min(other.byte_len()))?;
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
            (Self::Cidr(a), Self::Cidr(b)) => a == b,
            (Self::Semver(a, a_pre), Self::Semver(b, b_pre)) => a == b && a_pre == b_pre,
            _ => self.compare(other) == Some(Ordering::Equal),
        })
    }

    fn map_equals(&self, other: &Self, budget: &mut CostBudget) -> Result<bool, EvalError> {
        for key in self.keys() {
            match (self.entry(&key, budget)?, other.entry(&key, budget)?) {
                (Some(a), Some(b)) if a.equals(&b, budget)? => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Compares two lists of the same length. The list type of `self` decides whether element order
    /// matters.
    fn list_equals(&self, other: &Self, budget: &mut CostBudget) -> Result<bool, EvalError> {
        let mut index = 0;
        while let (Some(a), Some(b)) = (self.item(index, budget)?, other.item(index, budget)?) {
            if !a.equals(&b, budget)? {
                return self.unordered_schema().map_or(Ok(false), |schema| {
                    self.unordered_equals(other, schema, budget)
                });
            }
            index += 1;
        }
        Ok(true)
    }

    fn unordered_equals(
        &self,
        other: &Self,
        schema: &Value,
        budget: &mut CostBudget,
    ) -> Result<bool, EvalError> {
        let mut unmatched = BTreeMap::new();
        for item in self.items(budget)? {
            unmatched.insert(item.element_key(schema, budget)?, item);
        }
        for item in other.items(budget)? {
            match unmatched.remove(&item.element_key(schema, budget)?) {
                Some(matched) if matched.equals(&item, budget)? => {}
                _ => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Returns the schema of a list whose list type is `set` or `map`, and `None` for any other
    /// value.
    fn unordered_schema(&self) -> Option<&'v Value> {
        match self {
            Self::UnorderedList(_, schema) => Some(schema),
            Self::Json(_, schema)
                if matches!(
                    schema["x-kubernetes-list-type"].as_str(),
                    Some("set" | "map")
                ) =>
            {
                Some(schema)
            }
            _ => None,
        }
    }

    /// Returns the key that identifies an element of an unordered list: its key fields in a map
    /// list, or its value in a set.
    fn element_key(
        &self,
        list_schema: &Value,
        budget: &mut CostBudget,
    ) -> Result<String, EvalError> {
        if list_schema["x-kubernetes-list-type"] == "set" || !self.is_map() {
            return Ok(self.to_json_charged(budget)?.to_string());
        }
        let mut fields = Vec::new();
        for key in list_map_keys(list_schema) {
            fields.push(
                self.entry(&Self::string(key), budget)?
                    .unwrap_or(Self::Null)
                    .to_json_charged(budget)?,
            );
        }
        Ok(Value::Array(fields.into()).to_string())
    }

    /// Evaluates `self + other` for lists. A set gains only new elements. In a map list, an element
    /// replaces the element with the same key.
    pub(super) fn concatenate(
        &self,
        other: &Self,
        budget: &mut CostBudget,
    ) -> Result<Self, EvalError> {
        let mut items = self.items(budget)?;
        let Some(schema) = self.unordered_schema() else {
            items.extend(other.items(budget)?);
            return Ok(Self::list(items));
        };
        let mut positions = BTreeMap::new();
        for (position, item) in items.iter().enumerate() {
            positions.insert(item.element_key(schema, budget)?, position);
        }
        for item in other.items(budget)? {
            let position = *positions
                .entry(item.element_key(schema, budget)?)
                .or_insert(items.len());
            match items.get_mut(position) {
                Some(replaced) => *replaced = item,
                None => items.push(item),
            }
        }
        Ok(Self::UnorderedList(Arc::new(items), schema))
    }

    /// Returns the first of `positions` at which the list has an element equal to `needle`.
    pub(super) fn position(
        &self,
        needle: &Self,
        positions: impl Iterator<Item = usize>,
        budget: &mut CostBudget,
    ) -> Result<Option<usize>, EvalError> {
        for position in positions {
            if let Some(item) = self.item(position, budget)?
                && item.equals(needle, budget)?
            {
                return Ok(Some(position));
            }
        }
        Ok(None)
    }

    pub(super) fn contains_element(
        &self,
        needle: &Self,
        budget: &mut CostBudget,
    ) -> Result<bool, EvalError> {
        Ok(self
            .position(needle, 0..self.size().unwrap_or(0), budget)?
            .is_some())
    }

    /// Compares two values. Returns `None` if they have no ordering.
    pub(super) fn compare(&self, other: &Self) -> Option<Ordering> {
        match (self, other) {
            (Self::Bool(a), Self::Bool(b)) => Some(a.cmp(b)),
            (Self::String(a), Self::String(b)) => Some((**a).cmp(&**b)),
            (Self::Bytes(a), Self::Bytes(b)) => Some(a.cmp(b)),
            (Self::Duration(a), Self::Duration(b)) => Some(a.cmp(b)),
            (Self::Timestamp(a, _), Self::Timestamp(b, _)) => Some(a.cmp(b)),
            _ => match (self.as_integer(), other.as_integer()) {
                (Some(a), Some(b)) => Some(a.cmp(&b)),
                _ => self.as_number()?.partial_cmp(&other.as_number()?),
            },
        }
    }

    pub(super) fn as_integer(&self) -> Option<i128> {
        match self {
            Self::Int(i) => Some(i128::from(*i)),
            Self::Uint(u) => Some(i128::from(*u)),
            _ => None,
        }
    }

    fn as_number(&self) -> Option<f64> {
        match self {
            Self::Double(d) => Some(*d),
            _ => self.as_integer().map(|i| i as f64),
        }
    }
}
