//! Deterministic name generation, so that executing a plan twice creates each object only once.

use kontiki_machinery::hash::fnv64;
use kontiki_machinery::splitmix::mix;

/// The alphabet of generated names, without vowels and easily confused characters (Kubernetes
/// `util/rand`).
pub const ALPHABET: &[u8; 27] = b"bcdfghjklmnpqrstvwxz2456789";

/// Maximum length of the `generateName` prefix that Kubernetes keeps before a five-character
/// suffix.
pub const MAX_BASE_LEN: usize = 63 - 5;

/// Derives a five-character name suffix from `seed` and `attempt`.
pub fn suffix(seed: &[&str], attempt: u64) -> String {
    let mut bytes = Vec::new();
    for part in seed {
        bytes.extend_from_slice(part.as_bytes());
        bytes.push(0);
    }
    bytes.extend_from_slice(&attempt.to_le_bytes());
    // FNV's high bits are weak.
    let mut hash = mix(fnv64(&bytes));
    let base = ALPHABET.len() as u64;
    (0..5)
        .map(|_| {
            let letter = ALPHABET[(hash % base) as usize];
            hash /= base;
            char::from(letter)
        })
        .collect()
}

/// Appends `suffix` to `base`. As in Kubernetes, a long base is truncated and the suffix is kept
/// whole.
pub fn generate(base: &str, suffix: &str) -> String {
    let mut end = base.len().min(MAX_BASE_LEN);
    while !base.is_char_boundary(end) {
        end -= 1;
    }
    format!("{}{suffix}", &base[..end])
}

/// Encodes a number for use in a name by mapping each decimal digit through [`ALPHABET`]
/// (Kubernetes `rand.SafeEncodeString`).
pub fn safe_encode(number: u32) -> String {
    number
        .to_string()
        .bytes()
        .map(|b| char::from(ALPHABET[usize::from(b) % ALPHABET.len()]))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suffixes_are_stable_distinct_and_valid() {
        let mut seen = std::collections::BTreeSet::new();
        for attempt in 0..2_000 {
            let s = suffix(&["uid-1"], attempt);
            assert!(s.len() == 5 && s.bytes().all(|b| ALPHABET.contains(&b)));
            assert_eq!(s, suffix(&["uid-1"], attempt));
            seen.insert(s);
        }
        // 27^5 is 14 million: 2000 draws give 0.14 collisions on average.
        assert!(seen.len() >= 1_997, "{}", seen.len());
        assert_ne!(suffix(&["a", "b"], 0), suffix(&["ab", ""], 0));
    }

    #[test]
    fn generate_truncates_long_base() {
        assert_eq!(generate("web-", "abcde"), "web-abcde");
        assert_eq!(generate(&"x".repeat(80), "abcde").len(), 63);
    }

    #[test]
    fn safe_encode_maps_digit_by_digit() {
        // '0' is ASCII 48, 48 mod 27 is 21, and `ALPHABET[21]` is '4'. Digits map to the end of the
        // alphabet, as in Kubernetes' hashes.
        assert_eq!(safe_encode(0), "4");
        assert_eq!(safe_encode(10), "54");
    }
}
