//! The flags and output formats that all commands share. Their notation for durations is in
//! [`kontiki_machinery::duration_flags`].
//!
//! - `moment`: times and ages.
//! - `output`: the flag `-o json`.
//! - `table`: aligned columns.

mod moment;
mod output;
mod table;

pub use moment::Moment;
pub use output::{OutputArgs, print_json, write_out_alias};
pub use table::format_table;
