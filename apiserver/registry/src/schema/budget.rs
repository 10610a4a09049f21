//! Limits on what one request body may decode to.
//!
//! The size of a body does not bound its memory: five bytes of JSON make a map that takes 600 bytes, and a YAML alias of two bytes can stand
//! for megabytes. Decoders therefore charge everything that they build to a [`Budget`].

use std::cell::Cell;

use kontiki_base::limits;

/// Maximum total length of the number literals that the aliases of one YAML body may have parsed again.
const MAX_ALIASED_NUMBER_BYTES: usize = 16 << 20;

/// The limit that a body exceeds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Exceeded {
    /// [`limits::BODY_VALUES`].
    #[error("document contains more than {} values", limits::BODY_VALUES)]
    Values,
    /// [`limits::BODY_OBJECTS`].
    #[error("document contains more than {} objects", limits::BODY_OBJECTS)]
    Objects,
    /// Aliases expand to too much text.
    #[error("document contains excessive aliasing")]
    Aliasing,
}

/// What a decoder may still build.
#[derive(Debug)]
pub struct Budget {
    values: Cell<usize>,
    objects: Cell<usize>,
    string_bytes: Cell<usize>,
    numbers: Cell<usize>,
}

impl Default for Budget {
    /// The budget of a body without aliases.
    fn default() -> Self {
        Self {
            values: limits::BODY_VALUES.into(),
            objects: limits::BODY_OBJECTS.into(),
            string_bytes: usize::MAX.into(),
            numbers: usize::MAX.into(),
        }
    }
}

impl Budget {
    /// The budget of a YAML body with aliases. The parser does not report how long the literal of a number was, so every number is charged
    /// as `longest_number` bytes.
    pub(super) fn with_aliases(longest_number: usize) -> Self {
        let numbers = MAX_ALIASED_NUMBER_BYTES / longest_number.max(1);
        Self { string_bytes: limits::YAML_BYTES.into(), numbers: numbers.into(), ..Self::default() }
    }

    pub(crate) fn charge_value(&self) -> Result<(), Exceeded> {
        charge(&self.values, 1, Exceeded::Values)
    }

    pub(crate) fn charge_objects(&self, count: usize) -> Result<(), Exceeded> {
        charge(&self.objects, count, Exceeded::Objects)
    }

    pub(super) fn charge_string(&self, text: &str) -> Result<(), Exceeded> {
        charge(&self.string_bytes, text.len(), Exceeded::Aliasing)
    }

    pub(super) fn charge_number(&self) -> Result<(), Exceeded> {
        charge(&self.numbers, 1, Exceeded::Aliasing)
    }
}

fn charge(left: &Cell<usize>, amount: usize, exceeded: Exceeded) -> Result<(), Exceeded> {
    left.set(left.get().checked_sub(amount).ok_or(exceeded)?);
    Ok(())
}
