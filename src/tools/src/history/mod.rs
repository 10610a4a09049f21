//! The commands that use the object history.
//!
//! - `object`: names of resources and objects, and their URLs.
//! - `client`: reads the history.
//! - `args`: the flags that the commands share.
//! - `render`: prints objects, diffs and tables.
//! - `log`, `diff`, `get`: `kontiki history`, `kontiki diff` and `kontiki get`.
//! - `undo`: `kontiki undo`.

mod args;
mod client;
pub mod diff;
pub mod get;
pub mod log;
mod object;
mod render;
pub mod undo;
