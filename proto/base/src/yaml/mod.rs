//! YAML as Kubernetes reads it, around a parser that implements YAML 1.2.
//!
//! - `scan`: finds tokens in one pass, to enforce limits before parsing.
//! - `scalars`: rewrites the scalars that mean something else in YAML 1.1.
//! - `write`: writes YAML that means the same in both versions.

mod scalars;
mod scan;
mod write;

pub use scalars::resolve_yaml_1_1;
pub use scan::{ScanError, Summary, scan};
pub use write::to_string;
