//! The Rust example from docs/reference/grpc-examples.md, exactly as shown there. `build.rs`
//! extracts it from the page, and a test runs it.

include!(concat!(env!("OUT_DIR"), "/hello.rs"));
