//! The progress of CA rotations. Each rotation takes three steps, and no member is more than one
//! step behind another.

use serde::{Deserialize, Serialize};

/// Number of rotation steps since the cluster was created.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct RotationStep(pub u64);

/// Which CAs sign and are trusted after a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RotationPhase {
    /// One set of CAs signs, and no other is trusted.
    Settled,
    /// The old CAs sign, and the new ones are also trusted.
    Introduced,
    /// The new CAs sign, and the old ones are still trusted.
    Signing,
}

impl RotationStep {
    pub fn next(self) -> Self {
        Self(self.0 + 1)
    }

    pub fn phase(self) -> RotationPhase {
        match self.0 % 3 {
            0 => RotationPhase::Settled,
            1 => RotationPhase::Introduced,
            _ => RotationPhase::Signing,
        }
    }

    /// Returns the generation of the CAs that sign at this step. The original CAs are generation 0.
    pub(crate) fn generation(self) -> u64 {
        (self.0 + 1) / 3
    }

    /// Returns the last step of the rotation in progress, or of one that would start now.
    pub fn final_step(self) -> Self {
        Self(self.0 - self.0 % 3 + 3)
    }

    /// Returns the first step at which no CA of this step is trusted any longer.
    pub(crate) fn end_of_next_rotation(self) -> Self {
        match self.phase() {
            RotationPhase::Settled => self.final_step(),
            RotationPhase::Introduced | RotationPhase::Signing => self.final_step().final_step(),
        }
    }
}
