//! Reads the key of a JSON object, borrowing it from the input unless it has escapes.

use std::borrow::Cow;

use serde::Deserialize;

#[derive(Deserialize)]
#[serde(transparent)]
pub(crate) struct Key<'a>(#[serde(borrow)] pub(crate) Cow<'a, str>);
