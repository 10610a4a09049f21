//! Formats the tables that commands print.

/// Spaces between two columns, as in kubectl's tables.
const COLUMN_GAP: usize = 3;

/// Formats a header and rows as left-aligned columns. A row may have fewer cells than the header.
///
/// Control characters are escaped, because a cell can come from any client of the cluster and must
/// not inject escape sequences into the terminal.
pub fn format_table(
    header: impl IntoIterator<Item: AsRef<str>>,
    rows: impl IntoIterator<Item: IntoIterator<Item: AsRef<str>>>,
) -> String {
    let mut lines = vec![escape_row(header)];
    lines.extend(rows.into_iter().map(escape_row));
    let width = |column: usize| {
        let cells = lines.iter().filter_map(|row| row.get(column));
        cells.map(|cell| cell.chars().count()).max()
    };
    let widths: Vec<usize> = (0..).map_while(width).collect();
    let format_row = |row: &Vec<String>| {
        let pad = |(cell, width): (&String, &usize)| {
            cell.clone() + &" ".repeat(width + COLUMN_GAP - cell.chars().count())
        };
        let line: String = row.iter().zip(&widths).map(pad).collect();
        format!("{}\n", line.trim_end())
    };
    lines.iter().map(format_row).collect()
}

fn escape_row(row: impl IntoIterator<Item: AsRef<str>>) -> Vec<String> {
    let escape = |c: char| match c.is_control() {
        true => c.escape_default().to_string(),
        false => c.to_string(),
    };
    row.into_iter()
        .map(|cell| cell.as_ref().chars().map(escape).collect())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_aligned_by_characters_after_escaping() {
        let rows = [vec!["äöü", "1"], vec!["a\nb", "2"], vec!["c"]];
        assert_eq!(
            format_table(["A", "B"], rows),
            "A      B\näöü    1\na\\nb   2\nc\n"
        );
    }
}
