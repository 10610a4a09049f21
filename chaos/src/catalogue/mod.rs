//! The catalogue of faults: the name, description, targets and modes of each.
//!
//! A mode has its own type for the parameters of its faults, because plans, schedule files and
//! Experiments are released formats. Those formats and recorded histories keep the names that they
//! were released with, and [`canonical_name`] resolves them. A test beside each type compares it
//! with the catalogue.

mod info;
mod machines;
mod others;

use std::collections::BTreeMap;
use std::sync::LazyLock;

pub use info::{Damage, FaultInfo, MODES, Mode, Prerequisite, TargetKind};
pub use machines::MACHINE_FAULTS;

pub fn all() -> impl Iterator<Item = &'static FaultInfo> {
    MACHINE_FAULTS.iter().chain(others::OTHER_FAULTS)
}

/// Returns the fault with this name or alias. `kill` and `delay` give the faults on machines; they
/// have a second meaning only in the flags of `kontiki chaos operator`.
pub fn find(name: &str) -> Option<&'static FaultInfo> {
    // The checkers call this in their inner loops.
    static BY_NAME: LazyLock<BTreeMap<&str, &FaultInfo>> = LazyLock::new(|| {
        let mut by_name = BTreeMap::new();
        for info in all() {
            for name in info.names() {
                by_name.entry(name).or_insert(info);
            }
        }
        by_name
    });
    BY_NAME.get(name).copied()
}

/// Resolves an alias. An unknown name, as in the history of a later version, stays as it is.
pub fn canonical_name(name: &str) -> &str {
    find(name).map_or(name, |info| info.name)
}

/// Asserts that `names` are all known, and cover exactly the faults that support `mode`.
#[cfg(test)]
pub(crate) fn assert_mode_has(mode: Mode, names: impl IntoIterator<Item = impl AsRef<str>>) {
    use std::collections::BTreeSet;

    let listed = all().filter(|info| info.supports(mode));
    let listed: BTreeSet<_> = listed.map(|info| info.name.to_owned()).collect();
    let accepted = names
        .into_iter()
        .map(|name| canonical_name(name.as_ref()).to_owned());
    assert_eq!(accepted.collect::<BTreeSet<_>>(), listed, "{mode:?}");
}

/// Returns the names and aliases of an enum's variants, which serde lists in its error message.
#[cfg(test)]
pub(crate) fn variant_names<T: serde::de::DeserializeOwned + std::fmt::Debug>() -> Vec<String> {
    let error = serde_json::from_str::<T>(r#""?""#).unwrap_err().to_string();
    error
        .split('`')
        .skip(3)
        .step_by(2)
        .map(Into::into)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_unambiguous() {
        let mut seen = std::collections::BTreeSet::new();
        let names = all().flat_map(FaultInfo::names);
        let repeated: Vec<_> = names.filter(|name| !seen.insert(*name)).collect();
        assert_eq!(repeated, ["delay", "kill"]);
    }

    #[test]
    fn faults_on_machines_are_fully_described() {
        for info in MACHINE_FAULTS {
            let [real, sim] = [Mode::Real, Mode::Sim].map(|mode| info.supports(mode));
            let texts = [info.proof, info.injection, info.healing, info.limitation];
            let present = texts.map(|text| !text.is_empty());
            assert_eq!(present, [true, real, real, real != sim], "{}", info.name);
        }
    }

    #[test]
    fn experiments_match_the_catalogue() {
        assert_mode_has(
            Mode::Experiment,
            variant_names::<kontiki_experiment::fault::Fault>(),
        );
    }
}
