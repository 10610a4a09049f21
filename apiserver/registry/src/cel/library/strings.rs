//! CEL functions on strings, regular expressions and named formats.

use super::{CallResult, CostBudget, Result, formatting};
use crate::cel::value::Val;
use crate::cel::{eval_error, fail, overload_error, regex_cache};
use crate::schema::format;
use crate::validation::names::{self, NameRule};

/// Returns the validation errors of a string.
type FormatValidator = fn(&str) -> Vec<String>;

const NAMED_FORMATS: &[(&str, FormatValidator)] = &[
    ("byte", |s| {
        validate_schema_format("byte", s, "invalid base64")
    }),
    ("date", |s| {
        validate_schema_format("date", s, "invalid date")
    }),
    ("datetime", |s| {
        validate_schema_format("datetime", s, "invalid datetime")
    }),
    ("dns1035Label", names::dns1035_label),
    ("dns1035LabelPrefix", |s| NameRule::Label1035.check(s, true)),
    ("dns1123Label", names::dns1123_label),
    ("dns1123LabelPrefix", |s| NameRule::Label.check(s, true)),
    ("dns1123Subdomain", names::dns1123_subdomain),
    ("dns1123SubdomainPrefix", |s| {
        NameRule::Subdomain.check(s, true)
    }),
    ("labelValue", names::label_value),
    ("qualifiedName", names::qualified_name),
    ("uri", |s| {
        validate_schema_format("uri", s, "invalid URI for request")
    }),
    ("uuid", |s| {
        validate_schema_format("uuid", s, "does not match the UUID format")
    }),
];

fn validate_schema_format(format: &str, text: &str, message: &str) -> Vec<String> {
    if format::is_valid(format, text) {
        Vec::new()
    } else {
        vec![message.to_owned()]
    }
}

fn named_format<'v>(format_name: &str) -> Option<Val<'v>> {
    NAMED_FORMATS
        .iter()
        .find(|(name, _)| *name == format_name)
        .map(|(name, _)| Val::Format(name))
}

pub(super) fn call<'v>(name: &str, args: &[Val<'v>], budget: &mut CostBudget) -> CallResult<'v> {
    Ok(Some(match (name, args) {
        (_, []) => return Ok(name.strip_prefix("format.").and_then(named_format)),
        ("format.named", [Val::String(format_name)]) => Val::optional(named_format(format_name)),
        ("validate", [Val::Format(format), Val::String(text)]) => {
            let errors: Vec<String> = NAMED_FORMATS
                .iter()
                .filter(|(name, _)| name == format)
                .flat_map(|(_, validator)| validator(text))
                .collect();
            let list = collect_strings(errors.iter().map(String::as_str), budget)?;
            Val::optional((!errors.is_empty()).then_some(list))
        }
        ("join", [list]) if list.is_list() => join(list, "", budget)?,
        ("join", [list, Val::String(separator)]) if list.is_list() => {
            join(list, separator, budget)?
        }
        ("format", [Val::String(template), values]) if values.is_list() => {
            formatting::format(template, values, budget)?
        }
        ("matches" | "find" | "findAll", [Val::String(text), Val::String(pattern), rest @ ..]) => {
            return call_regex_function(name, text, pattern, rest, budget);
        }
        (_, [Val::String(text), Val::String(needle), rest @ ..]) => {
            return call_search_function(name, text, needle, rest, budget);
        }
        (_, [Val::String(text), rest @ ..]) => return call_transform_function(name, text, rest),
        _ => return Ok(None),
    }))
}

/// Builds a list of strings, charging for each one before it is copied.
fn collect_strings<'v, 't>(
    parts: impl Iterator<Item = &'t str>,
    budget: &mut CostBudget,
) -> Result<Val<'v>> {
    parts
        .map(|part| {
            budget
                .charge_ticks(10 + part.len())
                .map(|()| Val::string(part))
        })
        .collect::<Result<_>>()
        .map(Val::list)
}

/// Reads the optional last argument that limits a count. An absent or negative argument means no
/// limit. Returns `None` if the arguments do not match.
fn limit_argument(args: &[Val<'_>]) -> Option<usize> {
    match args {
        [] => Some(usize::MAX),
        [Val::Int(limit)] => Some(usize::try_from(*limit).unwrap_or(usize::MAX)),
        _ => None,
    }
}

fn call_regex_function<'v>(
    name: &str,
    text: &str,
    pattern: &str,
    rest: &[Val<'v>],
    budget: &mut CostBudget,
) -> CallResult<'v> {
    let pattern = regex_cache::get_or_compile(pattern, budget)?;
    budget.charge_ticks((text.len() + 1).saturating_mul(pattern.ticks_per_byte))?;
    let haystack = pattern.regex.haystack(text);
    Ok(Some(match (name, rest, limit_argument(rest)) {
        ("matches", [], _) => Val::Bool(haystack.is_match()),
        ("find", [], _) => Val::string(&text[haystack.matches().next().unwrap_or_default()]),
        ("findAll", _, Some(limit)) => {
            let mut matches = Vec::new();
            for found in haystack.matches().take(limit) {
                // Each search may scan the rest of the string before it returns a short match.
                budget.charge_ticks(10 + (text.len() - found.end) / 32 * pattern.ticks_per_byte)?;
                matches.push(Val::string(&text[found]));
            }
            Val::list(matches)
        }
        _ => return Ok(None),
    }))
}

fn call_search_function<'v>(
    name: &str,
    text: &str,
    needle: &str,
    rest: &[Val<'v>],
    budget: &mut CostBudget,
) -> CallResult<'v> {
    Ok(Some(match (name, rest) {
        ("contains", []) => Val::Bool(text.contains(needle)),
        ("indexOf", []) => char_index(text, text.find(needle)),
        ("lastIndexOf", []) => char_index(text, text.rfind(needle)),
        ("indexOf" | "lastIndexOf", [Val::Int(offset)]) if needle.is_empty() => Val::Int(*offset),
        ("indexOf" | "lastIndexOf", [Val::Int(offset)])
            if *offset >= text.chars().count() as i64 =>
        {
            Val::Int(-1)
        }
        ("indexOf", [Val::Int(offset)]) => {
            let start = byte_offset(text, *offset)?;
            char_index(text, text[start..].find(needle).map(|found| start + found))
        }
        ("lastIndexOf", [Val::Int(offset)]) => {
            let end = text.floor_char_boundary(byte_offset(text, *offset)? + needle.len());
            char_index(text, text[..end].rfind(needle))
        }
        ("replace", [Val::String(replacement), rest @ ..]) => {
            let Some(limit) = limit_argument(rest) else {
                return Ok(None);
            };
            budget.charge_ticks(
                text.matches(needle)
                    .take(limit)
                    .count()
                    .saturating_mul(replacement.len()),
            )?;
            Val::string(text.replacen(needle, replacement, limit))
        }
        ("split", _) => match limit_argument(rest) {
            Some(limit) if needle.is_empty() => {
                let parts = text.char_indices().take(limit).enumerate();
                collect_strings(
                    parts.map(|(i, (start, c))| {
                        if i + 1 == limit {
                            &text[start..]
                        } else {
                            &text[start..start + c.len_utf8()]
                        }
                    }),
                    budget,
                )?
            }
            Some(limit) => collect_strings(text.splitn(limit, needle), budget)?,
            None => return Ok(None),
        },
        _ => return Ok(None),
    }))
}

/// Converts a byte offset to a character index, and `None` to -1.
fn char_index<'v>(text: &str, offset: Option<usize>) -> Val<'v> {
    Val::Int(offset.map_or(-1, |offset| text[..offset].chars().count() as i64))
}

/// Converts a character index to a byte offset. The index after the last character gives the end of
/// the string.
fn byte_offset(text: &str, index: i64) -> Result<usize> {
    let mut offsets = text
        .char_indices()
        .map(|(offset, _)| offset)
        .chain([text.len()]);
    usize::try_from(index)
        .ok()
        .and_then(|index| offsets.nth(index))
        .ok_or_else(|| eval_error(format!("index out of range: {index}")))
}

fn call_transform_function<'v>(name: &str, text: &str, rest: &[Val<'v>]) -> CallResult<'v> {
    Ok(Some(match (name, rest) {
        ("trim", []) => Val::string(text.trim()),
        ("jsonpatch.escapeKey", []) => Val::string(text.replace('~', "~0").replace('/', "~1")),
        ("lowerAscii", []) => Val::string(text.to_ascii_lowercase()),
        ("upperAscii", []) => Val::string(text.to_ascii_uppercase()),
        ("strings.quote" | "quote", []) => Val::string(quote(text)),
        ("charAt", [Val::Int(index)]) => Val::string(
            text[byte_offset(text, *index)?..]
                .chars()
                .take(1)
                .collect::<String>(),
        ),
        ("substring", [Val::Int(start)]) => Val::string(&text[byte_offset(text, *start)?..]),
        ("substring", [Val::Int(start), Val::Int(end)]) if start > end => {
            return fail(format!(
                "invalid substring range. start: {start}, end: {end}"
            ));
        }
        ("substring", [Val::Int(start), Val::Int(end)]) => {
            Val::string(&text[byte_offset(text, *start)?..byte_offset(text, *end)?])
        }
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

fn join<'v>(list: &Val<'v>, separator: &str, budget: &mut CostBudget) -> Result<Val<'v>> {
    let mut joined = String::new();
    for (index, item) in list.items(budget)?.iter().enumerate() {
        let Val::String(text) = item else {
            return Err(overload_error(format!("join of {}", item.type_name())));
        };
        budget.charge_ticks(separator.len() + text.len())?;
        if index > 0 {
            joined.push_str(separator);
        }
        joined.push_str(text);
    }
    Ok(Val::string(joined))
}
