//! The output formats that all commands share. Their notation for durations is in
//! [`kontiki_machinery::duration_flags`].
//!
//! - `output`: the flag `-o json`.
//! - `table`: aligned columns.

mod output;
mod table;

pub use output::{OutputArgs, print_json, write_out_alias};
pub use table::format_table;
