//! Reports of a run: a self-contained HTML page, JSON and JUnit XML.
//!
//! - [`data`]: the contents of a report.
//! - [`files`]: renders and writes the files.
//! - `html`: the style and the timeline, which the report of an operator test also uses.

pub mod data;
pub mod files;
pub(crate) mod html;
pub(crate) mod junit;
pub mod lanes;
pub mod usage;
