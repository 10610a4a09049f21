//! Mutation testing of the harness: the [`catalogue`] of mutants (deliberate bugs).
//!
//! Each mutant is a bug that a similar system has had, or that Kontiki's design is prone to. Its
//! sites are `mutant!("M14", …)` calls in the product code, which can be enabled only in builds
//! with the `mutants` feature.

pub mod catalogue;

pub use catalogue::{CATALOGUE, Mutant, Needs};

/// The environment variable that enables a mutant in a whole process, for members that run as
/// separate processes.
pub const MUTANT_ENV_VAR: &str = "KONTIKI_MUTANT";

/// Returns the mutant with the given ID.
pub fn find(id: &str) -> Option<&'static Mutant> {
    CATALOGUE.iter().find(|m| m.id == id)
}

/// Enables the mutant named by [`MUTANT_ENV_VAR`], if the variable is set.
///
/// # Errors
/// Fails if no mutant has that ID.
#[cfg(feature = "mutants")]
pub fn enable_from_env() -> anyhow::Result<()> {
    let Ok(id) = std::env::var(MUTANT_ENV_VAR) else {
        return Ok(());
    };
    let mutant = find(&id).ok_or_else(|| {
        anyhow::anyhow!(
            "{MUTANT_ENV_VAR}={id}: unknown mutant; run `kontiki chaos list` to see all mutants"
        )
    })?;
    kontiki_base::mutant::activate(kontiki_base::mutant::parse_id(mutant.id));
    Ok(())
}
