//! Extracts the Rust examples from the manual, so that the tests run exactly the code that it
//! shows.

use std::path::Path;

const PAGE: &str = "../docs/reference/grpc-examples.md";
/// The file name in the first line of each example.
const EXAMPLES: [&str; 2] = ["hello.rs", "controller.rs"];

fn main() -> Result<(), Box<dyn std::error::Error>> {
    println!("cargo:rerun-if-changed={PAGE}");
    let text = std::fs::read_to_string(PAGE)?;
    for file in EXAMPLES {
        let example = text
            .split(&format!("```rust\n// {file}\n"))
            .nth(1)
            .and_then(|rest| rest.split("```").next())
            .ok_or_else(|| format!("{PAGE} has no Rust code block named {file}"))?;
        std::fs::write(Path::new(&std::env::var("OUT_DIR")?).join(file), example)?;
    }
    Ok(())
}
