//! Removes credentials, and the output of containers, from text.

use std::sync::LazyLock;

use regex::Regex;
use serde_json::Value;

pub(super) const REDACTED: &str = "[redacted]";

/// A match is replaced, except for its first group.
const PATTERNS: [&str; 10] = [
    // A private key, also if it has lost its end or its beginning, or is encoded once more.
    r"(?s)-----BEGIN [A-Z ]*PRIVATE KEY-----.*?(?:-----END [A-Z ]*-----|\z)",
    r"(?:[A-Za-z0-9+/=]+\r?\n)+-----END [A-Z ]*PRIVATE KEY-----",
    r"LS0tLS1CRUdJT[A-Za-z0-9+/=]+",
    // A JWT, and a join token.
    r"eyJ[A-Za-z0-9_-]+\.[A-Za-z0-9_-]+\.[A-Za-z0-9_-]*",
    r"((?:server|agent|admin|user)\.)[A-Za-z0-9_-]{64,}",
    // The user and password in a URL or a MySQL DSN, and an Authorization header.
    r#"(://)(?:[^/\s":]+:[^\s"]*|[^/\s"]+)@"#,
    r"(:)\S+@tcp",
    r"(?i)((?:bearer|basic) )[a-z0-9._~+/=-]{8,}",
    // A value whose name gives it away.
    r#"(?ix)((?:passw(?:or)?d|pwd|secret|token|credentials?|signature|"auth
        |(?:(?-u:\b)|_)(?:pass|passphrase|sig)|(?:api|access|account|private|secret).?key)
        \\?"?\ *[=:]\ *
        |--[a-z-]*(?:password|token)\ +|authorization:\ token\ +)
        (?:\\".*?\\"|"(?:\\.|[^"\\])*"|'[^']*'|\S+)"#,
    // The rest of a message that quotes a program's output, a command, a variable or a field.
    r"(?sx)(probe\ (?:failed|warning|errored)|\ output=|PostStartHookError|exec:|Invalid\ value:
        |environment\ variable|credential\ provider) .*[^\n]",
];

static REGEXES: LazyLock<[Regex; PATTERNS.len()]> =
    LazyLock::new(|| PATTERNS.map(|pattern| Regex::new(pattern).expect("the patterns are valid")));

/// The timestamp at the start of a log record, which can have several lines.
static RECORD_START: LazyLock<Regex> =
    LazyLock::new(|| Regex::new(r"(?m)^[0-9-]{10}T[0-9:]{8}").expect("the pattern is valid"));

pub(super) fn redact_message(message: &str) -> String {
    let replacement = format!("${{1}}{REDACTED}");
    REGEXES.iter().fold(message.to_owned(), |text, regex| {
        regex.replace_all(&text, &replacement).into_owned()
    })
}

/// Redacts a file. JSON stays valid.
pub(super) fn redact_file(name: &str, text: &str) -> String {
    let documents = serde_json::Deserializer::from_str(text).into_iter::<Value>();
    let Ok(mut documents) = documents.collect::<Result<Vec<_>, _>>() else {
        return redact_log(text);
    };
    documents.iter_mut().for_each(redact_json);
    let format = |document: &Value| match name.ends_with(".json") {
        true => format!("{document:#}\n"),
        false => format!("{document}\n"),
    };
    documents.iter().map(format).collect()
}

/// Drops the start of a log's tail up to its first whole record. The rest of a record lacks the
/// words by which it would be redacted.
pub(super) fn skip_partial_record(tail: &str) -> &str {
    match RECORD_START.find(tail) {
        Some(record) => &tail[record.start()..],
        // A service that fails to start again and again logs only errors without timestamps.
        None => tail.split_once('\n').map_or("", |(_, rest)| rest),
    }
}

fn redact_log(text: &str) -> String {
    let mut bounds = vec![0];
    bounds.extend(RECORD_START.find_iter(text).map(|start| start.start()));
    bounds.push(text.len());
    bounds
        .windows(2)
        .map(|record| redact_message(&text[record[0]..record[1]]))
        .collect()
}

fn redact_json(value: &mut Value) {
    match value {
        Value::String(text) => *text = redact_message(text),
        Value::Array(items) => items.iter_mut().for_each(redact_json),
        Value::Object(fields) => fields.values_mut().for_each(redact_json),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn credentials_are_removed_from_logs_and_json() {
        for message in [
            "-----BEGIN EC PRIVATE KEY-----\nPLANTED",
            "PLANTED\nAA==\n-----END PRIVATE KEY-----",
            "client-key-data: LS0tLS1CRUdJTiBPLANTED",
            "rejected eyJhbGci.eyJzdWIi.PLANTED",
            &format!("--token agent.{}", "PLANTED".repeat(15)),
            "cannot reach https://jane:a@PLANTED@example.com/",
            "https://jane:PLANTED/x@example.com",
            "mount -o user=a,pass=PLANTED",
            "https://example.com/?sv=1&sig=PLANTED",
            r#"environment variable value can't contain null(\x00): "A=PLANTED""#,
            "credential provider /bin/a: exit status 1: PLANTED",
            "Authorization: Bearer PLANTED12",
            "Authorization: token PLANTED",
            "dial app:PLANTED@tcp(db:3306)/shop",
            "mysql --password PLANTED",
            "password:  PLANTED",
            "credentials: PLANTED",
            "DB_PASS=PLANTED",
            "Server=db;Pwd=PLANTED;",
            "AccountKey=PLANTED==",
            r#"config {"auth":"PLANTED"}"#,
            "AWS_SECRET_ACCESS_KEY=PLANTED",
            r#"{"password": "a \" PLANTED"}"#,
            r#"error="{\"token\":\"a PLANTED\"}""#,
            "Liveness probe failed: HOME=/\nDB=PLANTED",
            r#"a lifecycle hook failed output="PLANTED""#,
            "step failed reason=PostStartHookError error=exit 1\nPLANTED",
            r#"env[0].value: Invalid value: "PLANTED""#,
        ] {
            let next = "2027-01-01T09:30:01Z INFO secret \"db\" not found at https://a:1/\n";
            let log = redact_file("a.log", &format!("2027-01-01T09:30:00Z {message}\n{next}"));
            assert!(!log.contains("PLANTED") && log.ends_with(next), "{log}");
            let json = redact_file("a.json", &json!([{ "message": message }]).to_string());
            assert!(!json.contains("PLANTED"), "{json}");
            serde_json::from_str::<Value>(&json).unwrap();
        }
    }
}
