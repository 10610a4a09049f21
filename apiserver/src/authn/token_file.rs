//! Parses a static token file in the format of kube-apiserver's `--token-auth-file`:
//! `token,user,uid,"group1,group2"` on each line.

use std::collections::BTreeSet;

use super::credentials::StaticToken;

/// An invalid line in a token file.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("line {line}: {reason}; expected token,user,uid,\"group1,group2\"")]
pub struct TokenFileError {
    /// Line number, starting at 1.
    pub line: usize,
    pub reason: &'static str,
}

impl StaticToken {
    /// Parses the contents of a token file. The UID and groups are optional. Comments that start
    /// with `#`, empty rows and a header are skipped, and so is the space around a field.
    ///
    /// # Errors
    /// Fails at the first invalid line, because its user would not be able to authenticate.
    pub fn parse_file(text: &str) -> Result<Vec<Self>, TokenFileError> {
        let mut seen_tokens = BTreeSet::new();
        let mut tokens = Vec::new();
        for (index, line) in text.lines().enumerate().filter(|(_, line)| {
            !line.trim_start().starts_with('#')
                && line.contains(|c: char| c != ',' && !c.is_whitespace())
        }) {
            let invalid = |reason| TokenFileError {
                line: index + 1,
                reason,
            };
            let mut fields = parse_csv_line(line)
                .ok_or_else(|| invalid("misplaced or unclosed quotation mark"))?
                .into_iter();
            let mut next = || fields.next().unwrap_or_default();
            let token = next();
            let user = next();
            let uid = next();
            let groups = next();
            if token.eq_ignore_ascii_case("token") && user.eq_ignore_ascii_case("user") {
                continue;
            }
            if token.is_empty() || user.is_empty() {
                return Err(invalid("token or user is missing"));
            }
            if !seen_tokens.insert(token.clone()) {
                return Err(invalid("duplicate token"));
            }
            let groups = groups
                .split(',')
                .map(str::trim)
                .filter(|group| !group.is_empty())
                .map(str::to_owned)
                .collect();
            tokens.push(Self {
                token,
                user,
                uid,
                groups,
            });
        }
        Ok(tokens)
    }
}

/// Splits a CSV line into fields. Inside quotation marks, a comma is literal and a doubled
/// quotation mark is an escaped one. `None` if the quoting is invalid.
fn parse_csv_line(line: &str) -> Option<Vec<String>> {
    let mut fields = Vec::new();
    let mut rest = line;
    loop {
        let mut field = String::new();
        if let Some(mut quoted) = rest.trim_start().strip_prefix('"') {
            loop {
                let (text, after) = quoted.split_once('"')?;
                field.push_str(text);
                match after.strip_prefix('"') {
                    Some(remainder) => {
                        field.push('"');
                        quoted = remainder;
                    }
                    None => {
                        rest = after.trim_start();
                        break;
                    }
                }
            }
        } else {
            let end = rest.find(',').unwrap_or(rest.len());
            field.push_str(rest[..end].trim());
            rest = &rest[end..];
            if field.contains('"') {
                return None;
            }
        }
        fields.push(field);
        if rest.is_empty() {
            return Some(fields);
        }
        rest = rest.strip_prefix(',')?;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_line_gives_token_and_user() {
        let tokens = StaticToken::parse_file(
            "t1,alice,7,\"devs, ops\"\r\n\nt2,bob,\n\"t\"\"3\",carol,9,x\n",
        )
        .unwrap();
        let actual: Vec<_> = tokens
            .iter()
            .map(|t| {
                (
                    t.token.as_str(),
                    t.user.as_str(),
                    t.uid.as_str(),
                    t.groups.join("+"),
                )
            })
            .collect();
        let expected = [
            ("t1", "alice", "7", "devs+ops"),
            ("t2", "bob", "", ""),
            ("t\"3", "carol", "9", "x"),
        ];
        assert_eq!(
            actual,
            expected.map(|(token, user, uid, groups)| (token, user, uid, groups.to_owned()))
        );
    }

    #[test]
    fn comments_and_header_are_not_tokens() {
        let text = "Token,User,UID,Groups\n# Jane left\n#t0,jane,1\n,,,\n t1, bob, 2, \"a, b\" \n";
        let [token] = &StaticToken::parse_file(text).unwrap()[..] else {
            panic!("expected one token");
        };
        assert_eq!([&token.token, &token.user, &token.uid], ["t1", "bob", "2"]);
        assert_eq!(token.groups, ["a", "b"]);
    }

    #[test]
    fn invalid_line_is_reported_with_its_number() {
        for (text, line, reason) in [
            ("t,a\n,b,1", 2, "token or user"),
            ("t", 1, "token or user"),
            ("t,a\n\nt,b", 3, "duplicate token"),
            ("t,a,1,\"g", 1, "quotation mark"),
            ("t,a,1,\"g\"h", 1, "quotation mark"),
            ("t,a,1,g\"h\"", 1, "quotation mark"),
        ] {
            let error = StaticToken::parse_file(text).err().unwrap();
            assert!(
                error.line == line && error.reason.contains(reason),
                "{text}: {error}"
            );
        }
    }
}
