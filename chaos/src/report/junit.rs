//! JUnit XML, which CI systems read.

use std::fmt;

/// A test suite. It is displayed as an XML document.
pub(crate) struct Suite {
    pub(crate) name: String,
    /// The `classname` of every case.
    pub(crate) class: &'static str,
    pub(crate) seconds: Option<f64>,
    pub(crate) cases: Vec<Case>,
}

pub(crate) struct Case {
    pub(crate) name: String,
    pub(crate) seconds: Option<f64>,
    pub(crate) status: Status,
}

pub(crate) enum Status {
    Passed,
    Failed { message: String, details: String },
    Skipped(String),
}

impl fmt::Display for Suite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let count = |has: fn(&Status) -> bool| self.cases.iter().filter(|c| has(&c.status)).count();
        let time = |seconds: Option<f64>| {
            seconds.map_or_else(String::new, |seconds| format!(r#" time="{seconds:.3}""#))
        };
        writeln!(f, r#"<?xml version="1.0" encoding="UTF-8"?>"#)?;
        writeln!(
            f,
            r#"<testsuite name="{}" tests="{}" failures="{}" skipped="{}"{}>"#,
            escape_xml(&self.name),
            self.cases.len(),
            count(|status| matches!(status, Status::Failed { .. })),
            count(|status| matches!(status, Status::Skipped(_))),
            time(self.seconds)
        )?;
        for case in &self.cases {
            let body = match &case.status {
                Status::Passed => String::new(),
                Status::Failed { message, details } => format!(
                    r#"<failure message="{}">{}</failure>"#,
                    escape_xml(message),
                    escape_xml(details)
                ),
                Status::Skipped(reason) => {
                    format!(r#"<skipped message="{}"/>"#, escape_xml(reason))
                }
            };
            writeln!(
                f,
                r#"  <testcase classname="{}" name="{}"{}>{body}</testcase>"#,
                self.class,
                escape_xml(&case.name),
                time(case.seconds)
            )?;
        }
        writeln!(f, "</testsuite>")
    }
}

fn escape_xml(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for c in text.chars() {
        match c {
            '&' => out.push_str("&amp;"),
            '<' => out.push_str("&lt;"),
            '>' => out.push_str("&gt;"),
            '"' => out.push_str("&quot;"),
            '\t' | '\n' => out.push(c),
            // XML 1.0 cannot represent other control characters.
            c if c.is_control() => out.push('\u{fffd}'),
            c => out.push(c),
        }
    }
    out
}
