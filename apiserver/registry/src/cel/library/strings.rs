//! Strings, regular expressions and named formats.

use super::{Budget, Outcome, Result, formatting};
use crate::cel::value::Val;
use crate::cel::{failed, fault, patterns};
use crate::structural::format;
use crate::validate::names::{self, NameRule};

/// Returns what is wrong with a string.
type Check = fn(&str) -> Vec<String>;

const FORMATS: &[(&str, Check)] = &[
    ("byte", |s| schema_format("byte", s, "invalid base64")),
    ("date", |s| schema_format("date", s, "invalid date")),
    ("datetime", |s| schema_format("datetime", s, "invalid datetime")),
    ("dns1035Label", names::dns1035_label),
    ("dns1035LabelPrefix", |s| NameRule::Label1035.check(s, true)),
    ("dns1123Label", names::dns1123_label),
    ("dns1123LabelPrefix", |s| NameRule::Label.check(s, true)),
    ("dns1123Subdomain", names::dns1123_subdomain),
    ("dns1123SubdomainPrefix", |s| NameRule::Subdomain.check(s, true)),
    ("labelValue", names::label_value),
    ("qualifiedName", names::qualified_name),
    ("uri", |s| schema_format("uri", s, "invalid URI for request")),
    ("uuid", |s| schema_format("uuid", s, "does not match the UUID format")),
];

fn schema_format(format: &str, text: &str, problem: &str) -> Vec<String> {
    if format::fits(format, text) { Vec::new() } else { vec![problem.to_owned()] }
}

fn named_format<'v>(wanted: &str) -> Option<Val<'v>> {
    FORMATS.iter().find(|(name, _)| *name == wanted).map(|(name, _)| Val::Format(name))
}

pub(super) fn call<'v>(name: &str, args: &[Val<'v>], budget: &mut Budget) -> Outcome<'v> {
    Ok(Some(match (name, args) {
        (_, []) => return Ok(name.strip_prefix("format.").and_then(named_format)),
        ("format.named", [Val::Text(wanted)]) => Val::optional(named_format(wanted)),
        ("validate", [Val::Format(format), Val::Text(text)]) => {
            let problems: Vec<String> = FORMATS.iter().filter(|(name, _)| name == format).flat_map(|(_, check)| check(text)).collect();
            let list = collect(problems.iter().map(String::as_str), budget)?;
            Val::optional((!problems.is_empty()).then_some(list))
        }
        ("join", [list]) if list.is_list() => join(list, "", budget)?,
        ("join", [list, Val::Text(separator)]) if list.is_list() => join(list, separator, budget)?,
        ("format", [Val::Text(template), values]) if values.is_list() => formatting::format(template, values, budget)?,
        ("matches" | "find" | "findAll", [Val::Text(text), Val::Text(pattern), rest @ ..]) => {
            return regex(name, text, pattern, rest, budget);
        }
        (_, [Val::Text(text), Val::Text(needle), rest @ ..]) => return search(name, text, needle, rest, budget),
        (_, [Val::Text(text), rest @ ..]) => return transform(name, text, rest),
        _ => return Ok(None),
    }))
}

/// Builds a list of strings, and pays for each one before it is copied.
fn collect<'v, 't>(parts: impl Iterator<Item = &'t str>, budget: &mut Budget) -> Result<Val<'v>> {
    parts.map(|part| budget.spend_ticks(10 + part.len()).map(|()| Val::text(part))).collect::<Result<_>>().map(Val::list)
}

/// An optional last argument that limits a count. A negative one is no limit.
fn limit(args: &[Val<'_>]) -> Option<usize> {
    match args {
        [] => Some(usize::MAX),
        [Val::Int(limit)] => Some(usize::try_from(*limit).unwrap_or(usize::MAX)),
        _ => None,
    }
}

fn regex<'v>(name: &str, text: &str, pattern: &str, rest: &[Val<'v>], budget: &mut Budget) -> Outcome<'v> {
    let pattern = patterns::get(pattern, budget)?;
    budget.spend_ticks((text.len() + 1).saturating_mul(pattern.ticks_per_byte))?;
    Ok(Some(match (name, rest, limit(rest)) {
        ("matches", [], _) => Val::Bool(pattern.regex.is_match(text)),
        ("find", [], _) => Val::text(pattern.regex.find(text).map_or("", |found| found.as_str())),
        ("findAll", _, Some(limit)) => {
            let mut matches = Vec::new();
            for found in pattern.regex.find_iter(text).take(limit) {
                // Each search may read the rest of the string before it settles for a short match.
                budget.spend_ticks(10 + (text.len() - found.end()) / 32 * pattern.ticks_per_byte)?;
                matches.push(Val::text(found.as_str()));
            }
            Val::list(matches)
        }
        _ => return Ok(None),
    }))
}

fn search<'v>(name: &str, text: &str, needle: &str, rest: &[Val<'v>], budget: &mut Budget) -> Outcome<'v> {
    Ok(Some(match (name, rest) {
        ("contains", []) => Val::Bool(text.contains(needle)),
        ("indexOf", []) => char_index(text, text.find(needle)),
        ("lastIndexOf", []) => char_index(text, text.rfind(needle)),
        ("indexOf" | "lastIndexOf", [Val::Int(offset)]) if needle.is_empty() => Val::Int(*offset),
        ("indexOf" | "lastIndexOf", [Val::Int(offset)]) if *offset >= text.chars().count() as i64 => Val::Int(-1),
        ("indexOf", [Val::Int(offset)]) => {
            let start = byte_offset(text, *offset)?;
            char_index(text, text[start..].find(needle).map(|found| start + found))
        }
        ("lastIndexOf", [Val::Int(offset)]) => {
            let end = text.floor_char_boundary(byte_offset(text, *offset)? + needle.len());
            char_index(text, text[..end].rfind(needle))
        }
        ("replace", [Val::Text(replacement), rest @ ..]) => {
            let Some(limit) = limit(rest) else { return Ok(None) };
            budget.spend_ticks(text.matches(needle).take(limit).count().saturating_mul(replacement.len()))?;
            Val::text(text.replacen(needle, replacement, limit))
        }
        ("split", _) => match limit(rest) {
            Some(limit) if needle.is_empty() => {
                let parts = text.char_indices().take(limit).enumerate();
                collect(
                    parts.map(|(i, (start, c))| if i + 1 == limit { &text[start..] } else { &text[start..start + c.len_utf8()] }),
                    budget,
                )?
            }
            Some(limit) => collect(text.splitn(limit, needle), budget)?,
            None => return Ok(None),
        },
        _ => return Ok(None),
    }))
}

/// A byte offset as a count of characters; -1 for none.
fn char_index<'v>(text: &str, offset: Option<usize>) -> Val<'v> {
    Val::Int(offset.map_or(-1, |offset| text[..offset].chars().count() as i64))
}

/// The offset at which a character begins. The index after the last character gives the end of the string.
fn byte_offset(text: &str, index: i64) -> Result<usize> {
    let mut offsets = text.char_indices().map(|(offset, _)| offset).chain([text.len()]);
    usize::try_from(index).ok().and_then(|index| offsets.nth(index)).ok_or_else(|| fault(format!("index out of range: {index}")))
}

fn transform<'v>(name: &str, text: &str, rest: &[Val<'v>]) -> Outcome<'v> {
    Ok(Some(match (name, rest) {
        ("trim", []) => Val::text(text.trim()),
        ("jsonpatch.escapeKey", []) => Val::text(text.replace('~', "~0").replace('/', "~1")),
        ("lowerAscii", []) => Val::text(text.to_ascii_lowercase()),
        ("upperAscii", []) => Val::text(text.to_ascii_uppercase()),
        ("strings.quote" | "quote", []) => Val::text(quote(text)),
        ("charAt", [Val::Int(index)]) => Val::text(text[byte_offset(text, *index)?..].chars().take(1).collect::<String>()),
        ("substring", [Val::Int(start)]) => Val::text(&text[byte_offset(text, *start)?..]),
        ("substring", [Val::Int(start), Val::Int(end)]) if start > end => {
            return failed(format!("invalid substring range. start: {start}, end: {end}"));
        }
        ("substring", [Val::Int(start), Val::Int(end)]) => Val::text(&text[byte_offset(text, *start)?..byte_offset(text, *end)?]),
        _ => return Ok(None),
    }))
}

fn quote(text: &str) -> String {
    let mut quoted = String::from('"');
    for c in text.chars() {
        match c {
            '\x07' => quoted.push_str("\\a"),
            '\x08' => quoted.push_str("\\b"),
            '\x0b' => quoted.push_str("\\v"),
            '\x0c' => quoted.push_str("\\f"),
            '\n' | '\r' | '\t' | '\\' | '"' => quoted.extend(c.escape_default()),
            _ => quoted.push(c),
        }
    }
    quoted + "\""
}

fn join<'v>(list: &Val<'v>, separator: &str, budget: &mut Budget) -> Result<Val<'v>> {
    let mut joined = String::new();
    for (index, item) in list.items(budget)?.iter().enumerate() {
        let Val::Text(text) = item else { return failed(format!("no such overload: join of {}", item.type_name())) };
        budget.spend_ticks(separator.len() + text.len())?;
        if index > 0 {
            joined.push_str(separator);
        }
        joined.push_str(text);
    }
    Ok(Val::text(joined))
}
