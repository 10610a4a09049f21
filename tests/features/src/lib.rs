//! Enables every feature of a dependency that any crate of the workspace needs. This crate has no
//! code.
//!
//! Cargo compiles a dependency once for each set of features, and computes that set from the
//! packages that it is asked to build. Because all crates depend on this one, `cargo test -p CRATE`
//! reuses what `cargo test --workspace` has compiled.
