//! A part of an object together with its path: what checks are written on. An absent part is null, and may be asked for its parts.

use serde_json::{Map, Value};

use super::names;
use crate::field::{Errors, Path, Reason, excerpt};
use crate::quantity::Quantity;
use crate::val::NULL;

const NEGATIVE: &str = "must be greater than or equal to 0";

/// A value and where it stands.
#[derive(Clone, Debug)]
pub struct Part<'a> {
    /// The value; `Null` when absent.
    pub v: &'a Value,
    /// Its path.
    pub path: Path,
}

impl<'a> Part<'a> {
    /// A value at a path.
    pub fn new(v: &'a Value, path: Path) -> Self {
        Self { v, path }
    }

    /// A field of a whole object.
    pub fn of(obj: &'a Value, field: &str) -> Self {
        Self::new(obj.get(field).unwrap_or(&NULL), Path::new(field))
    }

    /// A field.
    #[must_use]
    pub fn get(&self, field: &str) -> Self {
        Self::new(self.v.get(field).unwrap_or(&NULL), self.path.child(field))
    }

    /// The elements of a list.
    pub fn items(&self) -> impl Iterator<Item = Self> + use<'a> {
        let path = self.path.clone();
        self.list().iter().enumerate().map(move |(i, v)| Self::new(v, path.index(i)))
    }

    /// The entries of a map.
    pub fn entries(&self) -> impl Iterator<Item = (&'a str, Self)> + use<'a> {
        let path = self.path.clone();
        self.map().into_iter().flatten().map(move |(k, v)| (k.as_str(), Self::new(v, path.key(k))))
    }

    /// The list that it is; empty when it is none.
    pub fn list(&self) -> &'a [Value] {
        self.v.as_array().map_or(&[], Vec::as_slice)
    }

    /// The map that it is.
    pub fn map(&self) -> Option<&'a Map<String, Value>> {
        self.v.as_object()
    }

    /// The text that it is; empty when it is none.
    pub fn text(&self) -> &'a str {
        self.v.as_str().unwrap_or("")
    }

    /// The number that it is.
    pub fn int(&self) -> Option<i64> {
        self.v.as_i64()
    }

    /// The quantity that it is.
    pub fn quantity(&self) -> Option<Quantity> {
        Quantity::parse(self.v.as_str()?).ok()
    }

    /// Whether it is there.
    pub fn is_set(&self) -> bool {
        !self.v.is_null()
    }

    /// Whether it is `true`.
    pub fn is_true(&self) -> bool {
        *self.v == Value::Bool(true)
    }

    /// The value for an error. Checks may report one list once per item, so nothing is copied for an error that is dropped.
    fn shown(&self, e: &Errors) -> Value {
        if e.is_full() { Value::Null } else { excerpt(self.v) }
    }

    /// It is wrong.
    pub fn invalid(&self, e: &mut Errors, why: impl Into<String>) {
        e.invalid(&self.path, self.shown(e), why);
    }

    /// It is missing.
    pub fn required(&self, e: &mut Errors, why: &str) {
        e.required(&self.path, why);
    }

    /// It may not be set.
    pub fn forbidden(&self, e: &mut Errors, why: &str) {
        e.forbidden(&self.path, why);
    }

    /// It is there twice.
    pub fn duplicate(&self, e: &mut Errors) {
        e.duplicate(&self.path, self.shown(e));
    }

    /// It is none of the values that are allowed.
    pub fn unsupported(&self, e: &mut Errors, allowed: &[&str]) {
        e.unsupported(&self.path, self.shown(e), allowed);
    }

    /// A text that must be there. Returns whether it is.
    pub fn need(&self, e: &mut Errors) -> bool {
        let there = !self.text().is_empty();
        if !there {
            self.required(e, "");
        }
        there
    }

    /// A text of a certain form, if there is one.
    pub fn form(&self, e: &mut Errors, check: fn(&str) -> Vec<String>) {
        if !self.text().is_empty() {
            self.must(e, check);
        }
    }

    /// A text of a certain form, even where it is empty.
    pub fn must(&self, e: &mut Errors, check: fn(&str) -> Vec<String>) {
        for why in check(self.text()) {
            e.invalid(&self.path, self.text(), why);
        }
    }

    /// A text that must be there, and of a certain form.
    pub fn need_form(&self, e: &mut Errors, check: fn(&str) -> Vec<String>) {
        if self.need(e) {
            self.must(e, check);
        }
    }

    /// A text that must be one of these.
    pub fn one_of(&self, e: &mut Errors, allowed: &[&str]) {
        if self.need(e) {
            self.one_of_if_set(e, allowed);
        }
    }

    /// A text that must be one of these where it is set, be it to nothing.
    pub fn one_of_if_set(&self, e: &mut Errors, allowed: &[&str]) {
        if self.is_set() && !allowed.contains(&self.text()) {
            self.unsupported(e, allowed);
        }
    }

    /// A list or a map that is not too long.
    pub fn at_most(&self, e: &mut Errors, most: usize) {
        let count = self.map().map_or(self.list().len(), Map::len);
        if count > most {
            e.push(Reason::TooMany, &self.path, count, format!("must have at most {most} items"));
        }
    }

    /// A number that must not be below zero.
    pub fn non_negative(&self, e: &mut Errors) {
        if self.int().is_some_and(|n| n < 0) {
            self.invalid(e, NEGATIVE);
        }
    }

    /// A number between two others, both included.
    pub fn within(&self, e: &mut Errors, low: i64, high: i64) {
        if self.int().is_some_and(|n| !(low..=high).contains(&n)) {
            self.invalid(e, format!("must be between {low} and {high}, inclusive"));
        }
    }

    /// The number of a port; an absent one is 0.
    pub fn port(&self, e: &mut Errors) {
        let n = self.int().unwrap_or(0);
        if let Some(why) = names::port_number(n) {
            e.invalid(&self.path, n, why);
        }
    }

    /// A quantity that is not negative.
    pub fn non_negative_quantity(&self, e: &mut Errors) {
        if self.quantity().is_some_and(|q| q.nanos() < 0) {
            self.invalid(e, NEGATIVE);
        }
    }

    /// A map that may not have changed since `old`.
    pub fn immutable(&self, e: &mut Errors, old: &Value) {
        e.immutable(&self.path, self.v, old);
    }
}
