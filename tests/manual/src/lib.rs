//! Runs the commands of a page of the manual, and compares their output with what the page shows.
//!
//! - [`page`]: what the test reads from a page. Start here to write one.
//! - `output`: which differences from the shown output are tolerated.
//! - `machine`: the machines on which the commands run. They need root.
//! - `runner`: runs the steps of a page.

mod machine;
mod output;
pub mod page;
mod runner;

pub use machine::{Machines, Outcome};
pub use runner::run_page;
