//! Who is believed in an installed cluster.
//!
//! | file | what it holds |
//! |---|---|
//! | `authorities.rs` | the four authorities, and what they sign |
//! | `certificate.rs` | keys, requests, and when a certificate is due |
//! | `pin.rs` | an authority known by its hash alone |
//! | `step.rs` | how far their rotations have come |
//! | `token.rs` | what lets a newcomer in |

pub(crate) mod authorities;
pub(crate) mod certificate;
pub(crate) mod pin;
pub(crate) mod step;
pub(crate) mod token;
