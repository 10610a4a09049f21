//! Content negotiation for metrics endpoints.
//!
//! Every component encodes its metrics as OpenMetrics. Parsers of the older Prometheus text format
//! reject parts of that, so an endpoint converts its page unless the client asks for OpenMetrics.

use std::collections::BTreeMap;

/// An exposition format for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Format {
    /// The Prometheus text format, version 0.0.4.
    Text,
    /// OpenMetrics, version 1.0.0.
    OpenMetrics,
}

impl Format {
    /// Chooses the format for a request, given the value of its `Accept` header.
    pub fn negotiate(accept: Option<impl AsRef<[u8]>>) -> Self {
        let Some(accept) = accept else {
            return Self::Text;
        };
        let accept = String::from_utf8_lossy(accept.as_ref());
        let open_metrics = quality(&accept, "application/openmetrics-text");
        if open_metrics > 0.0 && open_metrics >= quality(&accept, "text/plain") {
            Self::OpenMetrics
        } else {
            Self::Text
        }
    }

    /// Returns the `Content-Type` of the response.
    pub const fn content_type(self) -> &'static str {
        match self {
            Self::Text => "text/plain; version=0.0.4; charset=utf-8",
            Self::OpenMetrics => "application/openmetrics-text; version=1.0.0; charset=utf-8",
        }
    }

    /// Converts an OpenMetrics page without exemplars to this format.
    pub fn render(self, open_metrics: String) -> String {
        match self {
            Self::Text => to_text(&open_metrics),
            Self::OpenMetrics => open_metrics,
        }
    }
}

/// Returns the highest `q` value that an `Accept` header gives to a media type, or 0 if the header
/// does not list it.
fn quality(accept: &str, media_type: &str) -> f32 {
    let clause_quality = |clause: &str| {
        let mut parts = clause.split(';').map(str::trim);
        let matches = parts.next()?.eq_ignore_ascii_case(media_type);
        matches.then(|| {
            parts
                .find_map(|part| part.strip_prefix("q=")?.parse::<f32>().ok())
                .unwrap_or(1.0)
        })
    };
    accept
        .split(',')
        .filter_map(clause_quality)
        .fold(0.0, f32::max)
}

/// Maps an OpenMetrics type to the suffix that its samples add to the family name, and to the
/// type's name in the text format.
fn text_type(open_metrics_type: &str) -> (&'static str, &str) {
    match open_metrics_type {
        "counter" => ("_total", "counter"),
        "info" => ("_info", "gauge"),
        "gauge" | "histogram" | "summary" => ("", open_metrics_type),
        _ => ("", "untyped"),
    }
}

/// Converts an OpenMetrics page to the Prometheus text format.
///
/// Samples are the same in both formats. The text format names a family after its samples, and has
/// no `UNIT` or `EOF` lines.
fn to_text(page: &str) -> String {
    let types: BTreeMap<&str, &str> = page
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
        .collect();
    let mut out = String::with_capacity(page.len());
    for line in page.lines() {
        if let Some((name, help)) = line
            .strip_prefix("# HELP ")
            .and_then(|rest| rest.split_once(' '))
        {
            let (suffix, _) = text_type(types.get(name).copied().unwrap_or_default());
            out.extend(["# HELP ", name, suffix, " ", help, "\n"]);
        } else if let Some((name, kind)) = line
            .strip_prefix("# TYPE ")
            .and_then(|rest| rest.split_once(' '))
        {
            let (suffix, kind) = text_type(kind);
            out.extend(["# TYPE ", name, suffix, " ", kind, "\n"]);
        } else if !line.starts_with('#') {
            out.extend([line, "\n"]);
        }
    }
    out
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn format_is_text_unless_open_metrics_is_preferred() {
        let prometheus = "application/openmetrics-text;version=1.0.0;q=0.5,\
            text/plain;version=0.0.4;q=0.3,*/*;q=0.2";
        for (accept, format) in [
            (None, Format::Text),
            (Some("application/json, */*"), Format::Text),
            (Some("application/openmetrics-text;q=0"), Format::Text),
            (
                Some("application/openmetrics-text;q=0.5, text/plain"),
                Format::Text,
            ),
            (Some("application/openmetrics-text"), Format::OpenMetrics),
            (Some(prometheus), Format::OpenMetrics),
        ] {
            assert_eq!(Format::negotiate(accept), format, "{accept:?}");
        }
    }

    #[test]
    fn text_format_names_families_after_their_samples() {
        let page = "# HELP calls Calls.\n# TYPE calls counter\ncalls_total{a=\"#\"} 1\n\
                    # HELP build Build.\n# TYPE build info\nbuild_info{v=\"1\"} 1\n\
                    # TYPE size_bytes gauge\n# UNIT size_bytes bytes\nsize_bytes 2\n# TYPE odd \
                    unknown\nodd 3\n# EOF\n";
        let text = "# HELP calls_total Calls.\n# TYPE calls_total counter\ncalls_total{a=\"#\"} \
                    1\n\
                    # HELP build_info Build.\n# TYPE build_info gauge\nbuild_info{v=\"1\"} 1\n\
                    # TYPE size_bytes gauge\nsize_bytes 2\n# TYPE odd untyped\nodd 3\n";
        assert_eq!(Format::Text.render(page.into()), text);
        assert_eq!(Format::OpenMetrics.render(page.into()), page);
    }
}
