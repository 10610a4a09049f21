//! The output formats of `kontiki snapshot status`.

use kontiki_store::snapshot::file::SnapshotStatus;

use super::args::OutputFormat;

pub(super) fn format_status(status: &SnapshotStatus, output_format: OutputFormat) -> String {
    let SnapshotStatus {
        hash,
        revision,
        compact,
        total_keys,
        total_size,
        version,
    } = status;
    let size = indicatif::HumanBytes(*total_size).to_string();
    match output_format {
        OutputFormat::Text => format!("{hash:x}, {revision}, {total_keys}, {size}, {version}"),
        OutputFormat::Json => serde_json::json!({
            "hash": hash,
            "revision": revision.get(),
            "compactRevision": compact.get(),
            "totalKey": total_keys,
            "totalSize": total_size,
            "version": version,
        })
        .to_string(),
        OutputFormat::Table => {
            let header = [
                "HASH",
                "REVISION",
                "COMPACTED TO",
                "TOTAL KEYS",
                "TOTAL SIZE",
                "STORAGE VERSION",
            ]
            .map(str::to_owned);
            format_boxed(
                &header,
                &[
                    format!("{hash:x}"),
                    revision.to_string(),
                    compact.to_string(),
                    total_keys.to_string(),
                    size,
                    version.clone(),
                ],
            )
        }
    }
}

/// Formats a table with one row, in etcdctl's style.
fn format_boxed(header: &[String], row: &[String]) -> String {
    let widths: Vec<usize> = header
        .iter()
        .zip(row)
        .map(|(a, b)| a.chars().count().max(b.chars().count()) + 2)
        .collect();
    let rule: String = widths
        .iter()
        .map(|width| format!("+{}", "-".repeat(*width)))
        .collect::<String>()
        + "+";
    let line = |cells: &[String]| {
        cells
            .iter()
            .zip(&widths)
            .map(|(cell, width)| format!("|{cell:^width$}"))
            .collect::<String>()
            + "|"
    };
    [rule.clone(), line(header), rule.clone(), line(row), rule].join("\n")
}

#[cfg(test)]
mod tests {
    use kontiki_base::ids::Revision;

    use super::*;

    #[test]
    fn status_is_formatted_as_simple_json_and_table() {
        let snapshot = SnapshotStatus {
            hash: 0xfe01_cf57,
            revision: Revision::new(10),
            compact: Revision::new(3),
            total_keys: 7,
            total_size: 2_141_184,
            version: "3.5.0".into(),
        };
        assert_eq!(
            format_status(&snapshot, OutputFormat::Text),
            "fe01cf57, 10, 7, 2.04 MiB, 3.5.0"
        );
        let json = format_status(&snapshot, OutputFormat::Json);
        for part in [
            "\"hash\":4261531479",
            "\"revision\":10",
            "\"totalKey\":7",
            "\"totalSize\":2141184",
        ] {
            assert!(json.contains(part), "{json}");
        }
        let table = format_status(&snapshot, OutputFormat::Table);
        let lines: Vec<&str> = table.lines().collect();
        assert_eq!(lines.len(), 5);
        assert!(
            lines.iter().all(|line| line.len() == lines[0].len()),
            "{table}"
        );
        assert!(lines[3].contains("| fe01cf57 |"), "{table}");
    }
}
