//! Field paths and field validation errors, with the same messages as Kubernetes' `field.Error`
//! (apimachinery `pkg/util/validation/field`).

use std::fmt;

use kontiki_base::limits;
use kontiki_tree::Value;

use crate::json::{abbreviate, go_json, go_quote};

/// Maximum length of a field path. Validation builds a path for every value that it visits, so a
/// long map key must not be copied for each value below it.
pub(crate) const MAX_PATH_BYTES: usize = 1_024;

/// The path of a field within an object, such as `spec.containers[0].name`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Path(String);

impl Path {
    /// Returns the path of the object itself, which prints as `<nil>`.
    pub fn root() -> Self {
        Self::default()
    }

    pub fn new(text: &str) -> Self {
        Self::from_parts(&[text])
    }

    /// Concatenates parts, up to [`MAX_PATH_BYTES`].
    fn from_parts(parts: &[&str]) -> Self {
        let length = parts.iter().map(|part| part.len()).sum();
        if length <= MAX_PATH_BYTES {
            // Validating a pod builds hundreds of paths, and `concat` is slower for so few parts.
            let mut text = String::with_capacity(length);
            parts.iter().for_each(|part| text.push_str(part));
            return Self(text);
        }
        let text: String = parts
            .iter()
            .map(|part| abbreviate(part, MAX_PATH_BYTES))
            .collect();
        Self(abbreviate(&text, MAX_PATH_BYTES).into_owned())
    }

    /// Returns the path of the child field `name`.
    #[must_use]
    pub fn child(&self, name: &str) -> Self {
        if self.0.is_empty() {
            Self::new(name)
        } else {
            Self::from_parts(&[&self.0, ".", name])
        }
    }

    /// Returns the path of the list element at index `i`.
    #[must_use]
    pub fn index(&self, i: usize) -> Self {
        self.key(&i.to_string())
    }

    /// Returns the parts of the path, without its list indexes.
    fn without_indexes(&self) -> impl Iterator<Item = &str> {
        self.0
            .split(['[', ']'])
            .filter(|part| part.parse::<usize>().is_err())
    }

    /// Appends a path that is relative to this one.
    #[must_use]
    pub fn join(&self, relative: &Self) -> Self {
        match relative.0.as_str() {
            "" => self.clone(),
            item if item.starts_with('[') => Self::from_parts(&[&self.0, item]),
            field => self.child(field),
        }
    }

    /// Returns the path of the map entry `key`.
    #[must_use]
    pub fn key(&self, key: &str) -> Self {
        Self::from_parts(&[&self.0, "[", key, "]"])
    }
}

impl fmt::Display for Path {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.0.is_empty() { "<nil>" } else { &self.0 })
    }
}

/// The type of a field error (upstream's `field.ErrorType`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// The value refers to something that does not exist.
    NotFound,
    /// A required field is missing.
    Required,
    /// The value must be unique but occurs more than once.
    Duplicate,
    /// The value fails validation.
    Invalid,
    /// Like `Invalid`, but the message omits the value because it is too large to print.
    InvalidOmitValue,
    /// The value has the wrong type.
    TypeInvalid,
    /// The value is not one of the supported values.
    NotSupported,
    /// The field may not be set or changed.
    Forbidden,
    TooLong,
    TooShort,
    /// The list or map has too many elements.
    TooMany,
    /// The list or map has too few elements.
    TooFew,
    /// The validation itself failed.
    Internal,
}

impl Reason {
    /// Returns the `reason` of the corresponding cause in a Status.
    pub const fn cause_type(self) -> &'static str {
        match self {
            Self::NotFound => "FieldValueNotFound",
            Self::Required => "FieldValueRequired",
            Self::Duplicate => "FieldValueDuplicate",
            Self::Invalid | Self::InvalidOmitValue => "FieldValueInvalid",
            Self::TypeInvalid => "FieldValueTypeInvalid",
            Self::NotSupported => "FieldValueNotSupported",
            Self::Forbidden => "FieldValueForbidden",
            Self::TooLong => "FieldValueTooLong",
            Self::TooShort => "FieldValueTooShort",
            Self::TooMany => "FieldValueTooMany",
            Self::TooFew => "FieldValueTooFew",
            Self::Internal => "InternalError",
        }
    }

    const fn label(self) -> &'static str {
        match self {
            Self::NotFound => "Not found",
            Self::Required => "Required value",
            Self::Duplicate => "Duplicate value",
            Self::Invalid | Self::InvalidOmitValue | Self::TypeInvalid => "Invalid value",
            Self::NotSupported => "Unsupported value",
            Self::Forbidden => "Forbidden",
            Self::TooLong => "Too long",
            Self::TooShort => "Too short",
            Self::TooMany => "Too many",
            Self::TooFew => "Too few",
            Self::Internal => "Internal error",
        }
    }

    const fn prints_value(self) -> bool {
        !matches!(
            self,
            Self::InvalidOmitValue
                | Self::Required
                | Self::Forbidden
                | Self::TooLong
                | Self::TooShort
                | Self::Internal
        )
    }
}

/// A validation error for one field.
#[derive(Clone, Debug, PartialEq)]
pub struct FieldError {
    pub reason: Reason,
    pub path: Path,
    /// The offending value, or `Null` if the message does not include it.
    pub value: Value,
    /// Explanation that is appended to the message. May be empty.
    pub detail: String,
}

impl FieldError {
    fn eq_ignoring_indexes(&self, other: &Self) -> bool {
        self.reason == other.reason
            && self.detail == other.detail
            && self.value == other.value
            && self.path.without_indexes().eq(other.path.without_indexes())
    }

    /// Returns the message without the field path, as used in a Status cause.
    pub fn body(&self) -> String {
        let mut out = String::from(self.reason.label());
        if self.reason.prints_value() {
            out.push_str(": ");
            match &self.value {
                Value::String(s) => out.push_str(&go_quote(s)),
                other => out.push_str(&go_json(other)),
            }
        }
        if !self.detail.is_empty() {
            out.push_str(": ");
            out.push_str(&self.detail);
        }
        out
    }
}

impl fmt::Display for FieldError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.path, self.body())
    }
}

/// Copies a value for an error message. A value longer than [`limits::MAX_FIELD_ERROR_BYTES`]
/// becomes the start of its JSON text.
pub fn excerpt(value: &Value) -> Value {
    match value {
        Value::String(text) => abbreviate(text, limits::MAX_FIELD_ERROR_BYTES).into(),
        Value::Array(_) | Value::Object(_) => {
            let mut buffer = [0; limits::MAX_FIELD_ERROR_BYTES + 1];
            match serde_json::to_writer(&mut buffer[..], value) {
                Ok(()) => value.clone(),
                Err(_buffer_full) => abbreviate(
                    &String::from_utf8_lossy(&buffer),
                    limits::MAX_FIELD_ERROR_BYTES,
                )
                .into(),
            }
        }
        _ => value.clone(),
    }
}

/// The validation errors of an object, in the order in which they were found (upstream's
/// `field.ErrorList`).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Errors(pub Vec<FieldError>);

impl Errors {
    /// Adds an error, unless the list is full. Long values and details are truncated.
    pub fn push(
        &mut self,
        reason: Reason,
        path: &Path,
        value: impl Into<Value>,
        detail: impl Into<String>,
    ) {
        if !self.is_full() {
            let detail = abbreviate(&detail.into(), limits::MAX_FIELD_ERROR_BYTES).into_owned();
            self.0.push(FieldError {
                reason,
                path: path.clone(),
                value: excerpt(&value.into()),
                detail,
            });
        }
    }

    /// Whether the list has more errors than a Status reports. Further errors are dropped, so a
    /// full list may be incomplete.
    pub fn is_full(&self) -> bool {
        self.0.len() > limits::MAX_FIELD_ERRORS
    }

    /// Reports that a required field is missing.
    pub fn required(&mut self, path: &Path, detail: &str) {
        self.push(Reason::Required, path, Value::Null, detail);
    }

    /// Reports an invalid value.
    pub fn invalid(&mut self, path: &Path, value: impl Into<Value>, detail: impl Into<String>) {
        self.push(Reason::Invalid, path, value, detail);
    }

    /// Reports a field that may not be set or changed.
    pub fn forbidden(&mut self, path: &Path, detail: impl Into<String>) {
        self.push(Reason::Forbidden, path, Value::Null, detail);
    }

    /// Reports a duplicate value.
    pub fn duplicate(&mut self, path: &Path, value: impl Into<Value>) {
        self.push(Reason::Duplicate, path, value, "");
    }

    /// Reports a value that is not in `allowed`.
    pub fn unsupported(&mut self, path: &Path, value: impl Into<Value>, allowed: &[&str]) {
        let allowed: Vec<String> = allowed.iter().map(|a| go_quote(a)).collect();
        self.push(
            Reason::NotSupported,
            path,
            value,
            format!("supported values: {}", allowed.join(", ")),
        );
    }

    /// Reports a reference to something that does not exist.
    pub fn not_found(&mut self, path: &Path, value: impl Into<Value>) {
        self.push(Reason::NotFound, path, value, "");
    }

    /// Reports a value that is longer than `max` bytes.
    pub fn too_long(&mut self, path: &Path, max: usize) {
        let unit = if max == 1 { "byte" } else { "bytes" };
        let detail = format!("may not be more than {max} {unit}");
        self.push(Reason::TooLong, path, Value::Null, detail);
    }

    /// Reports a list or map that has more than `max` items.
    pub fn too_many(&mut self, path: &Path, count: usize, max: u64) {
        let unit = if max == 1 { "item" } else { "items" };
        let detail = format!("must have at most {max} {unit}");
        self.push(Reason::TooMany, path, count, detail);
    }

    /// Reports an error if `new` differs from `old`.
    pub fn immutable(&mut self, path: &Path, new: &Value, old: &Value) {
        if !crate::json::semantic_eq(new, old) {
            self.invalid(path, excerpt(new), "field is immutable");
        }
    }

    /// Removes one error for each error of `known`, even if its item has moved within a list.
    pub(crate) fn subtract(&mut self, mut known: Self) {
        // Exact matches go first, so that the remaining errors name the new items.
        for is_same in [FieldError::eq, FieldError::eq_ignoring_indexes] {
            self.0.retain(|error| {
                let index = known.0.iter().position(|other| is_same(error, other));
                index.map(|index| known.0.swap_remove(index)).is_none()
            });
        }
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use kontiki_tree::json;

    use super::*;

    #[test]
    fn error_messages_match_upstream_format() {
        let path = Path::new("spec")
            .child("containers")
            .index(0)
            .child("image");
        let mut errors = Errors::default();
        errors.required(&path, "");
        errors.invalid(&path, "C!", "bad");
        errors.invalid(&Path::root(), json!({"a": 1}), "no");
        errors.unsupported(&Path::new("t"), "x", &["A", "B"]);
        errors.duplicate(&Path::new("data").key("k"), "x");
        errors.too_long(&path, 3);
        errors.push(Reason::TooMany, &path, 5, "must have at most 3 items");
        let messages: Vec<String> = errors.0.iter().map(ToString::to_string).collect();
        assert_eq!(
            messages,
            [
                "spec.containers[0].image: Required value",
                "spec.containers[0].image: Invalid value: \"C!\": bad",
                "<nil>: Invalid value: {\"a\":1}: no",
                "t: Unsupported value: \"x\": supported values: \"A\", \"B\"",
                "data[k]: Duplicate value: \"x\"",
                "spec.containers[0].image: Too long: may not be more than 3 bytes",
                "spec.containers[0].image: Too many: 5: must have at most 3 items",
            ]
        );
    }
}
