//! Numbers with their nouns, for messages.

/// Returns `1 server` or `3 servers`. The noun must have a regular plural.
pub(crate) fn counted(count: impl std::fmt::Display, noun: &str) -> String {
    let count = count.to_string();
    let suffix = if count == "1" { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}
