//! Counts in messages.

use std::fmt::Display;

/// Formats a count with a noun whose plural adds an `s`: `1 node`, `2 nodes`.
pub fn counted<N: Display + PartialEq + From<u8>>(count: N, noun: &str) -> String {
    let suffix = if count == N::from(1) { "" } else { "s" };
    format!("{count} {noun}{suffix}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_one_is_singular() {
        let texts = [0_u64, 1, 21].map(|count| counted(count, "node"));
        assert_eq!(texts, ["0 nodes", "1 node", "21 nodes"]);
    }
}
