//! Extracts the Rust examples from the manual, so that the tests run exactly the code that its
//! pages show.

use std::path::Path;

/// Each example's page, and the file name in its first line.
const EXAMPLES: [(&str, &str); 2] = [
    ("../docs/how-to/grpc.md", "hello.rs"),
    ("../docs/how-to/grpc-clients.md", "controller.rs"),
];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    for (page, file) in EXAMPLES {
        println!("cargo:rerun-if-changed={page}");
        let text = std::fs::read_to_string(page)?;
        let example = text
            .split(&format!("```rust\n// {file}\n"))
            .nth(1)
            .and_then(|rest| rest.split("```").next())
            .ok_or_else(|| format!("{page} has no Rust code block named {file}"))?;
        std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join(file), example)?;
    }
    Ok(())
}
