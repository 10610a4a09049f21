//! Rewrites the booleans and numbers of YAML 1.1 in the notation of YAML 1.2.
//!
//! Kubernetes reads YAML 1.1, in which `defaultMode: 0400` is the number 256 and `readOnly: yes` is
//! a boolean. Our parser reads both as strings, and does not say whether a string had quotes.

use std::borrow::Cow;

use super::scan::plain_words;

/// No 64-bit number is longer, even in binary with an underscore after each digit.
const MAX_NUMBER_BYTES: usize = 132;

/// Returns a YAML stream that a YAML 1.2 parser reads as Kubernetes reads `text`. Line numbers do
/// not change.
///
/// ```
/// use kontiki_base::yaml::resolve_yaml_1_1;
///
/// let resolved = resolve_yaml_1_1("{mode: 0400, a: yes, b: 'yes'}");
/// assert_eq!(resolved, "{mode: 256, a: true, b: 'yes'}");
/// ```
pub fn resolve_yaml_1_1(text: &str) -> Cow<'_, str> {
    let mut resolved = String::new();
    let mut copied = 0;
    for range in plain_words(text.as_bytes()) {
        if let Some(replacement) = text.get(range.clone()).and_then(resolve) {
            resolved += &text[copied..range.start];
            resolved += &replacement;
            copied = range.end;
        }
    }
    match copied {
        0 => Cow::Borrowed(text),
        _ => Cow::Owned(resolved + &text[copied..]),
    }
}

/// Returns the YAML 1.2 notation of a plain scalar, or `None` if both versions agree on it.
fn resolve(scalar: &str) -> Option<Cow<'static, str>> {
    match scalar {
        "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => Some("true".into()),
        "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => Some("false".into()),
        _ => resolve_number(scalar).map(Cow::Owned),
    }
}

/// Resolves a number with a leading zero, a base prefix or underscores.
fn resolve_number(scalar: &str) -> Option<String> {
    let unsigned = scalar.strip_prefix(['+', '-']).unwrap_or(scalar);
    let is_candidate = match unsigned.as_bytes() {
        [b'0', _, ..] => true,
        [b'1'..=b'9', rest @ ..] => rest.contains(&b'_'),
        _ => false,
    };
    if !is_candidate || scalar.len() > MAX_NUMBER_BYTES {
        return None;
    }
    let sign = if scalar.starts_with('-') { "-" } else { "" };
    let digits = unsigned.replace('_', "").to_ascii_lowercase();
    let (radix, integer) = match digits.split_at_checked(2) {
        Some(("0x", rest)) => (16, rest),
        Some(("0o", rest)) => (8, rest),
        Some(("0b", rest)) => (2, rest),
        _ if digits.starts_with('0') => (8, digits.as_str()),
        _ => (10, digits.as_str()),
    };
    if let Ok(value) = u64::from_str_radix(integer, radix)
        && !integer.starts_with('+')
    {
        return Some(format!("{sign}{value}"));
    }
    // Kubernetes reads an invalid octal number, such as 089, as a decimal one.
    let is_misread = scalar.contains('_') || digits.bytes().all(|byte| byte.is_ascii_digit());
    let value: f64 = digits.parse().ok().filter(|_| is_misread)?;
    value.is_finite().then(|| format!("{sign}{value}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plain_scalars_of_yaml_1_1_are_rewritten() {
        for (text, expected) in [
            ("a: 0400 # c\r\nb: no\r\n", "a: 256 # c\r\nb: false\r\n"),
            ("[Yes, OFF, -0644, 089, 00]", "[true, false, -420, 89, 0]"),
            ("- 1_000\n- 0X1f\n- 1_0.5", "- 1000\n- 31\n- 10.5"),
            ("on: &é\n  a: &x 0755", "true: &é\n  a: &x 493"),
            ("a: y\n---\nb: n", "a: true\n---\nb: false"),
        ] {
            assert_eq!(resolve_yaml_1_1(text), expected);
        }
    }

    #[test]
    fn other_scalars_are_unchanged() {
        for text in [
            "a: 'yes'\nb: \"0400\"\nc: !!str no\nd: !!str &x 0400",
            "a: no way\nb: say\n  yes\nc: yes\n  sir\n# no",
            "a: |\n  yes\n  b: 0400\n",
            "[0, 10, 0.5, 0.10, 0.1.2, 010m, 0x, 0x+1, 1_a, _1, yEs, 0é, 01:30]",
        ] {
            assert!(matches!(resolve_yaml_1_1(text), Cow::Borrowed(_)), "{text}");
        }
    }
}
