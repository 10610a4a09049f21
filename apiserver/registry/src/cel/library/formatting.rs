//! The CEL `format` function, as in `'%s has %d'.format([a, b])`. It matches version 2 of cel-go's
//! strings extension in the locale `en_US`.

use super::{CostBudget, Result, convert};
use crate::cel::value::Val;
use crate::cel::{EvalError, eval_error, fail};
use crate::json::go_quote;

const DEFAULT_PRECISION: usize = 6;
const MAX_PRECISION: usize = 1_000;

/// A part of a format string.
pub(in crate::cel) enum Segment<'t> {
    Literal(&'t str),
    Clause { verb: char, precision: usize },
}

/// Removes and returns the first segment of a non-empty format string.
pub(in crate::cel) fn next_segment<'t>(template: &mut &'t str) -> Result<Segment<'t>> {
    let Some(clause) = template.strip_prefix('%') else {
        let (literal, rest) = template.split_at(template.find('%').unwrap_or(template.len()));
        *template = rest;
        return Ok(Segment::Literal(literal));
    };
    if let Some(rest) = clause.strip_prefix('%') {
        *template = rest;
        return Ok(Segment::Literal("%"));
    }
    let (precision, clause) = match clause.strip_prefix('.') {
        None => (DEFAULT_PRECISION, clause),
        Some(digits) => {
            let (digits, rest) = digits.split_at(
                digits
                    .find(|c: char| !c.is_ascii_digit())
                    .unwrap_or(digits.len()),
            );
            let precision = digits
                .parse()
                .ok()
                .filter(|precision| *precision <= MAX_PRECISION);
            let invalid = || {
                eval_error(format!(
                    "could not parse formatting clause: the precision must be a number up to \
                     {MAX_PRECISION}"
                ))
            };
            (precision.ok_or_else(invalid)?, rest)
        }
    };
    match clause.chars().next() {
        Some(verb @ ('s' | 'd' | 'f' | 'e' | 'b' | 'x' | 'X' | 'o')) => {
            *template = &clause[1..];
            Ok(Segment::Clause { verb, precision })
        }
        Some(other) => fail(format!(
            "could not parse formatting clause: unrecognized formatting clause \"{other}\""
        )),
        None => fail("unexpected end of string"),
    }
}

/// Returns whether a clause with this verb can format values of the named type.
pub(in crate::cel) fn verb_accepts(verb: char, type_name: &str) -> bool {
    match verb {
        'd' | 'o' => matches!(type_name, "int" | "uint"),
        'f' | 'e' => matches!(type_name, "double" | "string"),
        'b' => matches!(type_name, "int" | "uint" | "bool"),
        'x' | 'X' => matches!(type_name, "int" | "uint" | "string" | "bytes"),
        _ => type_name != "optional_type",
    }
}

pub(in crate::cel) fn wrong_type_error(verb: char, type_name: &str) -> EvalError {
    let rule = match verb {
        'd' => "decimal clause can only be used on integers",
        'o' => "octal clause can only be used on integers",
        'f' => "fixed-point clause can only be used on doubles",
        'e' => "scientific clause can only be used on doubles",
        'b' => "only integers and bools can be formatted as binary",
        'x' | 'X' => "only integers, byte buffers, and strings can be formatted as hex",
        _ => {
            "string clause can only be used on strings, bools, bytes, ints, doubles, maps, lists, \
             types, durations, and timestamps"
        }
    };
    eval_error(format!(
        "error during formatting: {rule}, was given {type_name}"
    ))
}

pub(super) fn format<'v>(
    mut template: &str,
    values: &Val<'v>,
    budget: &mut CostBudget,
) -> Result<Val<'v>> {
    let mut out = String::new();
    let mut index = 0;
    while !template.is_empty() {
        match next_segment(&mut template)? {
            Segment::Literal(text) => out.push_str(text),
            Segment::Clause { verb, precision } => {
                let value = values
                    .item(index, budget)?
                    .ok_or_else(|| eval_error(format!("index {index} out of range")))?;
                index += 1;
                if verb == 's' && value.size().is_some() {
                    write_nested(&mut out, &value, budget)?;
                } else {
                    push_charged(
                        &mut out,
                        &format_scalar(verb, precision, &value)
                            .ok_or_else(|| wrong_type_error(verb, value.type_name()))?,
                        budget,
                    )?;
                }
            }
        }
    }
    Ok(Val::string(out))
}

fn push_charged(out: &mut String, text: &str, budget: &mut CostBudget) -> Result<()> {
    budget.charge_ticks(5 + text.len())?;
    out.push_str(text);
    Ok(())
}

fn format_scalar(verb: char, precision: usize, value: &Val<'_>) -> Option<String> {
    Some(match (verb, value) {
        ('s', _) => convert::to_string(value)?,
        ('X', _) => format_scalar('x', precision, value)?.to_ascii_uppercase(),
        ('x', Val::String(text)) => hex::encode(text.as_bytes()),
        ('x', Val::Bytes(bytes)) => hex::encode(&**bytes),
        ('b', Val::Bool(b)) => u8::from(*b).to_string(),
        ('f' | 'e', Val::Double(number)) => format_double(verb, precision, *number)?,
        ('f' | 'e', Val::String(text)) if matches!(&**text, "NaN" | "Infinity" | "-Infinity") => {
            format_double(verb, precision, text.parse().ok()?)?
        }
        _ => {
            let integer = value.as_integer()?;
            let sign = if integer < 0 { "-" } else { "" };
            match verb {
                'd' => integer.to_string(),
                'b' => format!("{sign}{:b}", integer.unsigned_abs()),
                'o' => format!("{sign}{:o}", integer.unsigned_abs()),
                'x' => format!("{sign}{:x}", integer.unsigned_abs()),
                _ => return None,
            }
        }
    })
}

fn format_double(verb: char, precision: usize, number: f64) -> Option<String> {
    const SUPERSCRIPTS: [char; 10] = ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'];
    let mut out = String::from(if number < 0.0 { "-" } else { "" });
    if !number.is_finite() {
        return Some(out + if number.is_nan() { "NaN" } else { "∞" });
    }
    if verb == 'e' {
        // cel-go passes the precision as a width, so the mantissa always has six decimals.
        let text = format!("{:.6e}", number.abs());
        let (mantissa, exponent) = text.split_once('e')?;
        out.extend([
            mantissa,
            "×10",
            if exponent.starts_with('-') { "⁻" } else { "" },
        ]);
        let digits = format!("{:0>2}", exponent.trim_start_matches('-'));
        out.extend(
            digits
                .bytes()
                .map(|digit| SUPERSCRIPTS[usize::from(digit - b'0')]),
        );
        return Some(out);
    }
    let text = format!("{:.precision$}", number.abs());
    let whole_digits = text.find('.').unwrap_or(text.len());
    for (i, c) in text.char_indices() {
        if 0 < i && i < whole_digits && (whole_digits - i).is_multiple_of(3) {
            out.push(',');
        }
        out.push(c);
    }
    Some(out)
}

/// Writes a list or a map, or a value within one, in the syntax of CEL.
fn write_nested(out: &mut String, value: &Val<'_>, budget: &mut CostBudget) -> Result<()> {
    if value.is_list() {
        push_charged(out, "[", budget)?;
        for (index, item) in value.items(budget)?.iter().enumerate() {
            push_charged(out, if index == 0 { "" } else { ", " }, budget)?;
            write_nested(out, item, budget)?;
        }
        return push_charged(out, "]", budget);
    }
    if value.is_map() {
        let mut entries = Vec::new();
        for key in value.keys() {
            let mut key_text = String::new();
            write_nested(&mut key_text, &key, budget)?;
            entries.push((key_text, value.entry(&key, budget)?.unwrap_or(Val::Null)));
        }
        entries.sort_by(|(a, _), (b, _)| a.cmp(b));
        push_charged(out, "{", budget)?;
        for (index, (key_text, entry)) in entries.iter().enumerate() {
            push_charged(
                out,
                &format!("{}{key_text}:", if index == 0 { "" } else { ", " }),
                budget,
            )?;
            write_nested(out, entry, budget)?;
        }
        return push_charged(out, "}", budget);
    }
    let plain =
        convert::to_string(value).ok_or_else(|| wrong_type_error('s', value.type_name()))?;
    let text = match value {
        Val::Double(number) if number.is_finite() => format!("{number:.6}"),
        Val::Double(_) | Val::String(_) => go_quote(&plain),
        Val::Bytes(_) => format!("b{}", go_quote(&plain)),
        Val::Timestamp(..) => format!("timestamp(\"{plain}\")"),
        Val::Duration(_) => format!("duration(\"{plain}\")"),
        _ => plain,
    };
    push_charged(out, &text, budget)
}
