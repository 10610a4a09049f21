//! The Rust example from docs/how-to/grpc.md, exactly as shown there. `build.rs` extracts it from the
//! page, and a test runs it.

include!(concat!(env!("OUT_DIR"), "/hello.rs"));
