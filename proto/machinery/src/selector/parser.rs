//! Lexer and parser for label selector strings, following apimachinery `pkg/labels`.

use std::collections::BTreeSet;

use super::requirement::{Op, Requirement};

/// An invalid label selector. The message is the same as in Kubernetes.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LabelSyntaxError(pub String);

/// Validates the parts of a selector as they are parsed, so that the first mistake is reported.
#[derive(Clone, Copy)]
pub struct Validator {
    pub key: fn(&str) -> Result<(), LabelSyntaxError>,
    pub requirement: fn(&Requirement) -> Result<(), LabelSyntaxError>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum TokenKind {
    Identifier,
    In,
    NotIn,
    Symbol(&'static str),
    Invalid,
    End,
}

#[derive(Clone, Copy, Debug)]
struct Token<'a> {
    kind: TokenKind,
    text: &'a str,
}

const SYMBOLS: [&str; 9] = ["==", "!=", "=", "!", "(", ")", ",", ">", "<"];

fn is_symbol(c: char) -> bool {
    matches!(c, '=' | '!' | '(' | ')' | ',' | '>' | '<')
}

fn tokenize(text: &str) -> Vec<Token<'_>> {
    let mut out = Vec::new();
    let mut rest = text;
    loop {
        rest = rest.trim_start_matches([' ', '\t', '\r', '\n']);
        let Some(first) = rest.chars().next() else {
            break;
        };
        let (kind, len) = if is_symbol(first) {
            match SYMBOLS.iter().find(|s| rest.starts_with(**s)) {
                Some(s) => (TokenKind::Symbol(s), s.len()),
                None => (TokenKind::Invalid, first.len_utf8()),
            }
        } else {
            let len = rest
                .find(|c: char| is_symbol(c) || matches!(c, ' ' | '\t' | '\r' | '\n'))
                .unwrap_or(rest.len());
            let kind = match &rest[..len] {
                "in" => TokenKind::In,
                "notin" => TokenKind::NotIn,
                _ => TokenKind::Identifier,
            };
            (kind, len)
        };
        out.push(Token {
            kind,
            text: &rest[..len],
        });
        rest = &rest[len..];
    }
    out.push(Token {
        kind: TokenKind::End,
        text: "",
    });
    out
}

struct Parser<'a> {
    tokens: Vec<Token<'a>>,
    position: usize,
    validator: Validator,
}

/// Parses a selector such as `a=b,c in (d,e),!f`.
///
/// # Errors
/// Fails if the syntax is invalid, or `validator` rejects a part.
pub fn parse(text: &str, validator: Validator) -> Result<Vec<Requirement>, LabelSyntaxError> {
    let mut parser = Parser {
        tokens: tokenize(text),
        position: 0,
        validator,
    };
    let mut requirements = Vec::new();
    loop {
        let token = parser.peek();
        match token.kind {
            TokenKind::Identifier | TokenKind::Symbol("!") => {}
            TokenKind::End => return Ok(requirements),
            _ => {
                return Err(LabelSyntaxError(format!(
                    "found '{}', expected: !, identifier, or 'end of string'",
                    token.text
                )));
            }
        }
        requirements.push(
            parser
                .parse_requirement()
                .map_err(|e| LabelSyntaxError(format!("unable to parse requirement: {e}")))?,
        );
        let token = parser.next();
        match token.kind {
            TokenKind::End => return Ok(requirements),
            TokenKind::Symbol(",") => {
                let token = parser.peek();
                if !matches!(token.kind, TokenKind::Identifier | TokenKind::Symbol("!")) {
                    return Err(LabelSyntaxError(format!(
                        "found '{}', expected: identifier after ','",
                        token.text
                    )));
                }
            }
            _ => {
                return Err(LabelSyntaxError(format!(
                    "found '{}', expected: ',' or 'end of string'",
                    token.text
                )));
            }
        }
    }
}

impl<'a> Parser<'a> {
    /// Returns the next token in a key or value position, where `in` and `notin` are ordinary
    /// identifiers.
    fn peek(&self) -> Token<'a> {
        let mut token = self.tokens[self.position.min(self.tokens.len() - 1)];
        if matches!(token.kind, TokenKind::In | TokenKind::NotIn) {
            token.kind = TokenKind::Identifier;
        }
        token
    }

    fn next(&mut self) -> Token<'a> {
        let token = self.peek();
        self.position += 1;
        token
    }

    fn parse_requirement(&mut self) -> Result<Requirement, LabelSyntaxError> {
        let mut token = self.next();
        let negated = token.kind == TokenKind::Symbol("!");
        if negated {
            token = self.next();
        }
        if token.kind != TokenKind::Identifier {
            return Err(LabelSyntaxError(format!(
                "found '{}', expected: identifier",
                token.text
            )));
        }
        let key = token.text;
        (self.validator.key)(key)?;
        let op = match self.peek().kind {
            _ if negated => Op::DoesNotExist,
            TokenKind::End | TokenKind::Symbol(",") => Op::Exists,
            _ => self.parse_operator()?,
        };
        let values = match op {
            Op::Exists | Op::DoesNotExist => BTreeSet::new(),
            Op::In | Op::NotIn => self.parse_value_list()?,
            _ => self.parse_exact_value()?,
        };
        let requirement = Requirement {
            key: key.into(),
            op,
            values,
        };
        (self.validator.requirement)(&requirement)?;
        Ok(requirement)
    }

    fn parse_operator(&mut self) -> Result<Op, LabelSyntaxError> {
        let token = self.tokens[self.position.min(self.tokens.len() - 1)];
        self.position += 1;
        Ok(match token.kind {
            TokenKind::In => Op::In,
            TokenKind::NotIn => Op::NotIn,
            TokenKind::Symbol("=") => Op::Equals,
            TokenKind::Symbol("==") => Op::DoubleEquals,
            TokenKind::Symbol("!=") => Op::NotEquals,
            TokenKind::Symbol(">") => Op::GreaterThan,
            TokenKind::Symbol("<") => Op::LessThan,
            _ => {
                return Err(LabelSyntaxError(format!(
                    "found '{}', expected: in, notin, =, ==, !=, gt, lt",
                    token.text
                )));
            }
        })
    }

    fn parse_exact_value(&mut self) -> Result<BTreeSet<String>, LabelSyntaxError> {
        if matches!(self.peek().kind, TokenKind::End | TokenKind::Symbol(",")) {
            return Ok(BTreeSet::from([String::new()]));
        }
        let token = self.next();
        match token.kind {
            TokenKind::Identifier => Ok(BTreeSet::from([token.text.to_string()])),
            _ => Err(LabelSyntaxError(format!(
                "found '{}', expected: identifier",
                token.text
            ))),
        }
    }

    fn parse_value_list(&mut self) -> Result<BTreeSet<String>, LabelSyntaxError> {
        let token = self.next();
        if token.kind != TokenKind::Symbol("(") {
            return Err(LabelSyntaxError(format!(
                "found '{}' expected: '('",
                token.text
            )));
        }
        let mut values = BTreeSet::new();
        // A missing value between commas or parentheses is the empty string.
        let mut expecting_value = true;
        loop {
            let token = self.next();
            match token.kind {
                TokenKind::Identifier if expecting_value => {
                    values.insert(token.text.to_string());
                    expecting_value = false;
                }
                TokenKind::Symbol(",") => {
                    if expecting_value {
                        values.insert(String::new());
                    }
                    expecting_value = true;
                }
                TokenKind::Symbol(")") => {
                    if expecting_value {
                        values.insert(String::new());
                    }
                    return Ok(values);
                }
                _ if expecting_value => {
                    return Err(LabelSyntaxError(format!(
                        "found '{}', expected: ',', or identifier",
                        token.text
                    )));
                }
                _ => {
                    return Err(LabelSyntaxError(format!(
                        "found '{}', expected: ',' or ')'",
                        token.text
                    )));
                }
            }
        }
    }
}
