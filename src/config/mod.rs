//! `config.yaml`: the flags of `kontiki server` and `kontiki agent` in a file. Nothing here knows a flag: the command line's own table says what there is.
//!
//! | file | what it does |
//! |---|---|
//! | `args.rs` | `--config`, `install`, `kontiki config` |
//! | `file.rs` | reads and writes the file |
//! | `flags.rs` | settings as flags, and back |
//! | `parse.rs` | a command line with its file |
//! | `check.rs` | `kontiki config check` |

pub(crate) mod args;
pub(crate) mod check;
pub(crate) mod file;
mod flags;
pub(crate) mod parse;
