//! `cargo schemagen`: generates the schema of the built-in API from a Kubernetes checkout.

fn main() -> anyhow::Result<()> {
    anyhow::bail!("the generator is not written yet")
}
