//! Markdown tables whose rows select numbers from a JSON result.

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;
use serde_json::Value;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Table {
    /// The first column holds the labels. A last column `Ratio` divides the two before it.
    columns: Vec<String>,
    /// The label of each row, and the path that selects its numbers.
    rows: yaml_serde::Mapping,
}

impl Table {
    pub(crate) fn render(&self, result: &Value) -> Result<String> {
        let width = self.columns.len();
        let mut text = format!(
            "| {} |\n|---|{}\n",
            self.columns.join(" | "),
            "--:|".repeat(width - 1)
        );
        for (label, path) in &self.rows {
            let (label, path) = label
                .as_str()
                .zip(path.as_str())
                .context("a row must be `LABEL: PATH`")?;
            let mut numbers = select(result, path)?;
            if let ("Ratio", &[ours, theirs]) = (self.columns[width - 1].as_str(), &numbers[..]) {
                numbers.push(ours / theirs);
            }
            ensure!(
                numbers.len() == width - 1 && numbers.iter().all(|number| number.is_finite()),
                "{path} gives {numbers:?}, not a number for each column"
            );
            let cells: Vec<_> = numbers.into_iter().map(format_number).collect();
            text += &format!("| {label} | {} |\n", cells.join(" | "));
        }
        Ok(text)
    }
}

/// Returns the numbers at a path. The header of `performance.yaml` gives the syntax.
pub(crate) fn select(result: &Value, path: &str) -> Result<Vec<f64>> {
    let mut values = vec![result.clone()];
    for step in path.split('.') {
        values = values.iter().flat_map(|value| apply(step, value)).collect();
    }
    let numbers: Option<Vec<_>> = values.iter().map(Value::as_f64).collect();
    let numbers = numbers.filter(|numbers| !numbers.is_empty());
    numbers.with_context(|| format!("the result has no number at {path}"))
}

fn apply(step: &str, value: &Value) -> Vec<Value> {
    match (value, step, step.split_once('=')) {
        (Value::Array(items), "length", _) => vec![items.len().into()],
        (Value::Array(items), "*", _) => items.clone(),
        (Value::Array(items), ..) => items.iter().flat_map(|item| apply(step, item)).collect(),
        (_, "MB", _) => vec![value.as_f64().map(|bytes| bytes / 1e6).into()],
        (_, _, Some((key, wanted))) => {
            let matches = value[key].to_string().trim_matches('"') == wanted;
            Vec::from_iter(matches.then(|| value.clone()))
        }
        _ => step.split('|').map(|key| value[key].clone()).collect(),
    }
}

/// Rounds to two significant digits below 100 and to three above, because runs differ by more.
fn format_number(number: f64) -> String {
    let magnitude = number.log10().floor();
    if number < 100.0 {
        let decimals = if number.fract() == 0.0 {
            0
        } else {
            (1.0 - magnitude) as usize
        };
        return format!("{number:.decimals$}");
    }
    let unit = 10_f64.powf(magnitude - 2.0);
    let mut text = format!("{:.0}", (number / unit).round() * unit);
    for index in (1..text.len() - 2).rev().step_by(3) {
        text.insert(index, ',');
    }
    text
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn paths_select_numbers_or_fail() {
        let result =
            json!([{"name": "a", "n": 1, "bytes": [2e6, 3e6]}, {"name": "b", "n": 4, "m": 5}]);
        assert_eq!(select(&result, "n").unwrap(), [1.0, 4.0]);
        assert_eq!(select(&result, "name=b.m|n").unwrap(), [5.0, 4.0]);
        assert_eq!(select(&result, "n=1.bytes.MB").unwrap(), [2.0, 3.0]);
        assert_eq!(select(&result, "length").unwrap(), [2.0]);
        for path in ["m", "name", "name=c.n"] {
            assert!(select(&result, path).is_err(), "{path}");
        }
    }

    #[test]
    fn numbers_are_rounded_and_grouped() {
        let numbers = [0.0, 0.0374, 2.64, 5.0, 41.3, 356.2, 999.7, 1_234_567.0];
        assert_eq!(
            numbers.map(format_number).join(" "),
            "0 0.037 2.6 5 41 356 1,000 1,230,000"
        );
    }
}
