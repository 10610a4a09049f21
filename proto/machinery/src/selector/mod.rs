//! Parses, matches and formats label selectors, like apimachinery `pkg/labels`.
//!
//! A selector arrives as a query string, as JSON or as a typed struct. Callers keep their own
//! representation and pass one requirement at a time, so that matching never allocates.
//!
//! ```
//! use kontiki_machinery::selector::Op;
//!
//! let values = ["back".to_owned(), "front".to_owned()];
//! assert!(Op::In.matches(Some("front"), values.as_slice()));
//! assert_eq!(Op::In.format("tier", &values), "tier in (back,front)");
//! ```

mod parser;
mod requirement;

pub use parser::{LabelSyntaxError, Validator, parse};
pub use requirement::{Op, Requirement, Values};
