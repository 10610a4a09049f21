//! The OpenAPI string formats that Kubernetes validates. Any other `format` is only documentation.

use std::net::{Ipv4Addr, Ipv6Addr};

use kontiki_machinery::cidr;
use kontiki_machinery::duration::{self, DurationError};

use crate::time;
use crate::validation::names;

type FormatValidator = fn(&str) -> bool;

/// Each format's name without dashes, and its validator.
static FORMATS: &[(&str, FormatValidator)] = &[
    ("bsonobjectid", |s| s.len() == 24 && is_hex(s)),
    ("byte", |s| {
        use base64::Engine as _;
        base64::engine::general_purpose::STANDARD.decode(s).is_ok()
    }),
    ("cidr", |s| cidr::parse(s).is_ok()),
    ("creditcard", is_credit_card),
    ("date", is_date),
    ("datetime", |s| {
        time::parse_instant(&s.to_ascii_uppercase()).is_some()
    }),
    ("duration", is_duration),
    ("email", is_email),
    ("hexcolor", |s| {
        let digits = s.strip_prefix('#').unwrap_or(s);
        matches!(digits.len(), 3 | 6) && is_hex(digits)
    }),
    ("hostname", is_hostname),
    ("ipv4", |s| s.parse::<Ipv4Addr>().is_ok()),
    ("ipv6", |s| s.parse::<Ipv6Addr>().is_ok()),
    ("isbn", |s| is_isbn10(s) || is_isbn13(s)),
    ("isbn10", is_isbn10),
    ("isbn13", is_isbn13),
    ("k8slongname", |s| names::dns1123_subdomain(s).is_empty()),
    ("k8sshortname", |s| names::dns1123_label(s).is_empty()),
    ("mac", is_mac),
    ("password", |_| true),
    ("rgbcolor", is_rgb_color),
    ("ssn", |s| has_digit_groups(s, &[3, 2, 4], &['-', ' '])),
    ("uri", super::uri::is_uri),
    ("uuid", |s| is_uuid(s, "", "")),
    ("uuid3", |s| is_uuid(s, "3", "")),
    ("uuid4", |s| is_uuid(s, "4", "89ab")),
    ("uuid5", |s| is_uuid(s, "5", "89ab")),
];

fn find_validator(format: &str) -> Option<FormatValidator> {
    let name = format.replace('-', "");
    FORMATS
        .iter()
        .find(|(known, _)| *known == name)
        .map(|(_, validator)| *validator)
}

/// Returns whether strings of this format are validated.
pub fn is_known(format: &str) -> bool {
    find_validator(format).is_some()
}

/// Returns whether `text` has the format. An unknown format accepts every string.
pub fn is_valid(format: &str, text: &str) -> bool {
    find_validator(format).is_none_or(|validator| validator(text))
}

fn is_hex(s: &str) -> bool {
    s.bytes().all(|b| b.is_ascii_hexdigit())
}

fn is_digits(s: &str) -> bool {
    !s.is_empty() && s.bytes().all(|b| b.is_ascii_digit())
}

/// Returns whether `s` consists of digit groups of the given lengths, with at most one separator
/// between two groups.
fn has_digit_groups(s: &str, groups: &[usize], separators: &[char]) -> bool {
    let mut rest = s;
    for (i, len) in groups.iter().enumerate() {
        if i > 0 {
            rest = rest.strip_prefix(separators).unwrap_or(rest);
        }
        let Some((group, after)) = rest
            .split_at_checked(*len)
            .filter(|(group, _)| is_digits(group))
        else {
            return false;
        };
        debug_assert_eq!(group.len(), *len);
        rest = after;
    }
    rest.is_empty()
}

fn passes_luhn_check(number: &str) -> bool {
    let sum: u32 = number
        .bytes()
        .rev()
        .enumerate()
        .map(|(i, b)| {
            let digit = u32::from(b - b'0') * if i % 2 == 1 { 2 } else { 1 };
            if digit > 9 { digit - 9 } else { digit }
        })
        .sum();
    sum.is_multiple_of(10)
}

/// Accepts a number in the range of a major issuer with a valid Luhn check digit. Non-digits are
/// ignored.
fn is_credit_card(s: &str) -> bool {
    let number: String = s.chars().filter(char::is_ascii_digit).collect();
    let prefix = |n: usize| {
        number
            .get(..n)
            .and_then(|t| t.parse::<u32>().ok())
            .unwrap_or(0)
    };
    let has_known_issuer = match number.len() {
        13 => prefix(1) == 4,
        14 => matches!(prefix(3), 300..=305) || matches!(prefix(2), 36 | 38),
        15 => matches!(prefix(2), 34 | 37) || matches!(prefix(4), 2131 | 1800),
        16 => {
            prefix(1) == 4
                || matches!(prefix(2), 51..=55 | 35 | 65)
                || matches!(prefix(4), 6011 | 2221..=2720)
        }
        _ => false,
    };
    has_known_issuer && passes_luhn_check(&number)
}

fn is_date(s: &str) -> bool {
    let bytes = s.as_bytes();
    bytes.len() == 10
        && bytes[4] == b'-'
        && bytes[7] == b'-'
        && s.parse::<jiff::civil::Date>().is_ok()
}

/// Accepts Go's notation (`1h30m`, `-1.5s`), and a number with one of Scala's unit names
/// (`2 days`).
fn is_duration(s: &str) -> bool {
    let unsigned = s.strip_prefix(['+', '-']).unwrap_or(s);
    let unit = unsigned.trim_start_matches(|c: char| c.is_ascii_digit());
    let is_number_with_unit = unit != unsigned && duration::openapi_unit(unit).is_some();
    // The format does not limit the value.
    is_number_with_unit || duration::parse(s) != Err(DurationError::Syntax)
}

/// Accepts an address as in a mail header: `a@b.c` or `Name <a@b.c>`.
fn is_email(s: &str) -> bool {
    let address = match s.trim().strip_suffix('>').and_then(|s| s.rsplit_once('<')) {
        Some((_, address)) => address,
        None => s.trim(),
    };
    let is_atom = |part: &str| {
        !part.is_empty()
            && part.chars().all(|c| {
                !c.is_ascii() || c.is_ascii_alphanumeric() || "!#$%&'*+-/=?^_`{|}~".contains(c)
            })
    };
    let Some((local, domain)) = address.rsplit_once('@') else {
        return false;
    };
    let quoted = local.len() > 2 && local.starts_with('"') && local.ends_with('"');
    (quoted || local.split('.').all(is_atom)) && domain.split('.').all(is_atom)
}

fn is_hostname(s: &str) -> bool {
    let is_label_char = |c: char| c.is_alphanumeric() || c == '-';
    let is_label = |l: &str| {
        !l.is_empty()
            && l.len() < 64
            && l.chars().all(is_label_char)
            && !l.starts_with('-')
            && !l.ends_with('-')
    };
    let labels: Vec<&str> = s.split('.').collect();
    let has_valid_tld = labels.last().is_some_and(|l| {
        labels.len() == 1 || l.chars().count() > 1 && l.chars().all(char::is_alphabetic)
    });
    s.len() <= 255 && labels.iter().all(|l| is_label(l)) && has_valid_tld
}

fn is_isbn10(s: &str) -> bool {
    let digits: Vec<u32> = s
        .chars()
        .filter(|c| !matches!(c, '-' | ' '))
        .map(|c| if c == 'X' { Some(10) } else { c.to_digit(10) })
        .map(|d| d.unwrap_or(99))
        .collect();
    let sum: u32 = digits
        .iter()
        .zip((1..=10).rev())
        .map(|(d, weight)| d * weight)
        .sum();
    digits.len() == 10
        && digits
            .iter()
            .enumerate()
            .all(|(i, d)| *d < 10 || *d == 10 && i == 9)
        && sum.is_multiple_of(11)
}

fn is_isbn13(s: &str) -> bool {
    let digits: Vec<u32> = s
        .chars()
        .filter(|c| !matches!(c, '-' | ' '))
        .map(|c| c.to_digit(10).unwrap_or(99))
        .collect();
    let sum: u32 = digits
        .iter()
        .enumerate()
        .map(|(i, d)| d * if i % 2 == 0 { 1 } else { 3 })
        .sum();
    digits.len() == 13 && digits.iter().all(|d| *d < 10) && sum.is_multiple_of(10)
}

/// Accepts 6, 8 or 20 bytes, separated by colons (`00:00:5e:00:53:01`) or dashes, or in
/// dot-separated groups of four digits.
fn is_mac(s: &str) -> bool {
    let groups = |separator: char, digits: usize, counts: &[usize]| {
        let parts: Vec<&str> = s.split(separator).collect();
        counts.contains(&parts.len()) && parts.iter().all(|p| p.len() == digits && is_hex(p))
    };
    groups(':', 2, &[6, 8, 20]) || groups('-', 2, &[6, 8, 20]) || groups('.', 4, &[3, 4, 10])
}

fn is_rgb_color(s: &str) -> bool {
    let inner = s
        .strip_prefix("rgb(")
        .and_then(|s| s.strip_suffix(')'))
        .unwrap_or_default();
    let parts: Vec<&str> = inner.split(',').map(str::trim).collect();
    parts.len() == 3
        && parts
            .iter()
            .all(|p| is_digits(p) && p.parse::<u8>().is_ok())
}

fn is_uuid(s: &str, version: &str, variant: &str) -> bool {
    let mut rest = s;
    let mut groups = Vec::new();
    for (i, len) in [8, 4, 4, 4, 12].into_iter().enumerate() {
        if i > 0 {
            rest = rest.strip_prefix('-').unwrap_or(rest);
        }
        let Some((group, after)) = rest.split_at_checked(len).filter(|(g, _)| is_hex(g)) else {
            return false;
        };
        groups.push(group.to_ascii_lowercase());
        rest = after;
    }
    rest.is_empty()
        && groups[2].starts_with(version)
        && (variant.is_empty() || groups[3].starts_with(|c| variant.contains(c)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_accept_valid_and_reject_invalid_strings() {
        let table: &[(&str, &[&str], &[&str])] = &[
            ("ipv4", &["10.0.0.1"], &["10.0.0", "::1", "010.0.0.1"]),
            ("ipv6", &["::1", "2001:db8::"], &["1.2.3.4", "g::"]),
            (
                "cidr",
                &["10.0.0.0/8", "::/0"],
                &["10.0.0.0", "10.0.0.0/33", "10.0.0.0/08"],
            ),
            (
                "mac",
                &["00:00:5e:00:53:01", "0000.5e00.5301"],
                &["00:00:5e:00:53", "0:0:0:0:0:0"],
            ),
            (
                "date-time",
                &["2014-12-15T19:30:20.000Z", "2014-12-15t19:30:20+02:00"],
                &["2014-12-15", "now"],
            ),
            ("date", &["2006-01-02"], &["2006-1-2", "2006-13-01"]),
            (
                "duration",
                &[
                    "1h30m",
                    "-1.5s",
                    "22 ns",
                    "2 days",
                    "0s",
                    "0",
                    "-0",
                    "9999999h1s",
                ],
                &["", "1", "h", "1x", "1h x", "--1s", "+-2 days"],
            ),
            (
                "uri",
                &["https://a.b/c?d", "/path", "mailto:a@b"],
                &["a.b/c", "http://a b/", "http://a:b/", "%zz:"],
            ),
            (
                "email",
                &["a@b.c", "A B <a@b>"],
                &["a", "@b", "a b@c", "a@"],
            ),
            (
                "hostname",
                &["a.example.com", "localhost"],
                &["-a", "a..b", "a_b", ""],
            ),
            (
                "uuid",
                &["ABCDEF01-2345-6789-abcd-ef0123456789"],
                &["abc", "xbcdef01-2345-6789-abcd-ef0123456789"],
            ),
            (
                "uuid4",
                &["8e2c1c3e-63a2-4b3c-9d4b-0c5a6a5f0c11"],
                &["8e2c1c3e-63a2-1b3c-9d4b-0c5a6a5f0c11"],
            ),
            ("byte", &["aGk=", ""], &["aGk", "?"]),
            (
                "isbn",
                &["0321751043", "978-0321751041"],
                &["0321751044", "978"],
            ),
            (
                "creditcard",
                &["4111 1111 1111 1111"],
                &["4111 1111 1111 1112", "1"],
            ),
            ("ssn", &["111-22-3333", "111223333"], &["11-22-3333"]),
            ("hexcolor", &["#FFFFFF", "abc"], &["#FFFF", "#ggg"]),
            ("rgbcolor", &["rgb(255, 0,1)"], &["rgb(256,0,0)", "255,0,0"]),
            ("bsonobjectid", &["507f1f77bcf86cd799439011"], &["507f"]),
            ("k8s-short-name", &["a-b"], &["A", "a.b"]),
            ("int32", &["anything"], &[]),
        ];
        for (format, valid, invalid) in table {
            valid
                .iter()
                .for_each(|text| assert!(is_valid(format, text), "{format}: {text:?}"));
            invalid
                .iter()
                .for_each(|text| assert!(!is_valid(format, text), "{format}: {text:?}"));
        }
        assert!(is_known("date-time") && !is_known("int32"));
    }
}
