//! [`FieldValue`]: a JSON value paired with its field path, with helpers for common validation
//! checks.
//!
//! An absent field is represented as `Null`, and its children can still be accessed, so validation
//! code does not need to check each parent.

use kontiki_tree::{Map, Value};

use super::names;
use crate::field::{Errors, Path, excerpt};
use crate::json::NULL;
use crate::quantity::Quantity;

const NON_NEGATIVE_MSG: &str = "must be greater than or equal to 0";

/// A value in an object, and its field path.
#[derive(Clone, Debug)]
pub struct FieldValue<'a> {
    /// `Null` if the field is absent.
    pub value: &'a Value,
    pub path: Path,
}

impl<'a> FieldValue<'a> {
    pub fn new(value: &'a Value, path: Path) -> Self {
        Self { value, path }
    }

    /// Returns the top-level field `field` of an object.
    pub fn from_field(obj: &'a Value, field: &str) -> Self {
        Self::new(obj.get(field).unwrap_or(&NULL), Path::new(field))
    }

    /// Returns a child field.
    #[must_use]
    pub fn get(&self, field: &str) -> Self {
        Self::new(
            self.value.get(field).unwrap_or(&NULL),
            self.path.child(field),
        )
    }

    /// Iterates over the elements of a list.
    pub fn items(&self) -> impl Iterator<Item = Self> + use<'a> {
        let path = self.path.clone();
        self.list()
            .iter()
            .enumerate()
            .map(move |(i, v)| Self::new(v, path.index(i)))
    }

    /// Iterates over the entries of a map.
    pub fn entries(&self) -> impl Iterator<Item = (&'a str, Self)> + use<'a> {
        let path = self.path.clone();
        self.map()
            .into_iter()
            .flatten()
            .map(move |(k, v)| (k.as_str(), Self::new(v, path.key(k))))
    }

    /// Returns the value as a list, or an empty slice if it is not one.
    pub fn list(&self) -> &'a [Value] {
        self.value.as_array().map_or(&[], Vec::as_slice)
    }

    /// Returns the value as a map.
    pub fn map(&self) -> Option<&'a Map> {
        self.value.as_object()
    }

    /// Returns the value as a string, or `""` if it is not one.
    pub fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or("")
    }

    /// Returns the value as an integer.
    pub fn int(&self) -> Option<i64> {
        self.value.as_i64()
    }

    /// Parses the value as a quantity.
    pub fn quantity(&self) -> Option<Quantity> {
        Quantity::parse(self.value.as_str()?).ok()
    }

    /// Returns whether the field is present and not null.
    pub fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    pub fn is_true(&self) -> bool {
        *self.value == Value::Bool(true)
    }

    /// Returns the value to include in an error. Checks may report one list once per item, so
    /// nothing is copied for an error that will be dropped.
    fn error_value(&self, errors: &Errors) -> Value {
        if errors.is_full() {
            Value::Null
        } else {
            excerpt(self.value)
        }
    }

    /// Reports that the value is invalid.
    pub fn invalid(&self, errors: &mut Errors, detail: impl Into<String>) {
        errors.invalid(&self.path, self.error_value(errors), detail);
    }

    /// Reports that the field is required.
    pub fn required(&self, errors: &mut Errors, detail: &str) {
        errors.required(&self.path, detail);
    }

    /// Reports that the field may not be set.
    pub fn forbidden(&self, errors: &mut Errors, detail: &str) {
        errors.forbidden(&self.path, detail);
    }

    /// Reports that the value is a duplicate.
    pub fn duplicate(&self, errors: &mut Errors) {
        errors.duplicate(&self.path, self.error_value(errors));
    }

    /// Reports that the value is not in `allowed`.
    pub fn unsupported(&self, errors: &mut Errors, allowed: &[&str]) {
        errors.unsupported(&self.path, self.error_value(errors), allowed);
    }

    /// Checks that the value is a non-empty string, and returns whether it is.
    pub fn check_required(&self, errors: &mut Errors) -> bool {
        let is_present = !self.text().is_empty();
        if !is_present {
            self.required(errors, "");
        }
        is_present
    }

    /// Runs `validator` on the string unless it is absent or empty.
    pub fn check_format_if_set(&self, errors: &mut Errors, validator: fn(&str) -> Vec<String>) {
        if !self.text().is_empty() {
            self.check_format(errors, validator);
        }
    }

    /// Runs `validator` on the string, even if it is absent or empty.
    pub fn check_format(&self, errors: &mut Errors, validator: fn(&str) -> Vec<String>) {
        for detail in validator(self.text()) {
            errors.invalid(&self.path, self.text(), detail);
        }
    }

    /// Checks that the value is a non-empty string that passes `validator`.
    pub fn check_required_format(&self, errors: &mut Errors, validator: fn(&str) -> Vec<String>) {
        if self.check_required(errors) {
            self.check_format(errors, validator);
        }
    }

    /// Checks that the value is a non-empty string in `allowed`.
    pub fn check_one_of(&self, errors: &mut Errors, allowed: &[&str]) {
        if self.check_required(errors) {
            self.check_one_of_if_set(errors, allowed);
        }
    }

    /// Checks that the value is in `allowed` if the field is set. An empty string counts as set.
    pub fn check_one_of_if_set(&self, errors: &mut Errors, allowed: &[&str]) {
        if self.is_set() && !allowed.contains(&self.text()) {
            self.unsupported(errors, allowed);
        }
    }

    /// Checks that a list or map has at most `max` items.
    pub fn check_max_items(&self, errors: &mut Errors, max: usize) {
        let count = self.map().map_or(self.list().len(), Map::len);
        if count > max {
            errors.too_many(&self.path, count, max as u64);
        }
    }

    /// Checks that the integer, if set, is not negative.
    pub fn check_non_negative(&self, errors: &mut Errors) {
        if self.int().is_some_and(|n| n < 0) {
            self.invalid(errors, NON_NEGATIVE_MSG);
        }
    }

    /// Checks that the integer, if set, is in `min..=max`.
    pub fn check_range(&self, errors: &mut Errors, min: i64, max: i64) {
        if self.int().is_some_and(|n| !(min..=max).contains(&n)) {
            self.invalid(
                errors,
                format!("must be between {min} and {max}, inclusive"),
            );
        }
    }

    /// Checks that the value is a valid port number. An absent value is treated as 0, which is
    /// invalid.
    pub fn check_port(&self, errors: &mut Errors) {
        let n = self.int().unwrap_or(0);
        if let Some(detail) = names::port_number(n) {
            errors.invalid(&self.path, n, detail);
        }
    }

    /// Checks that the quantity, if set, is not negative.
    pub fn check_non_negative_quantity(&self, errors: &mut Errors) {
        if self.quantity().is_some_and(|q| q.nanos() < 0) {
            self.invalid(errors, NON_NEGATIVE_MSG);
        }
    }

    /// Checks that the value has not changed from `old`.
    pub fn check_immutable(&self, errors: &mut Errors, old: &Value) {
        errors.immutable(&self.path, self.value, old);
    }
}
