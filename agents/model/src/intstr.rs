//! Resolves `IntOrString` fields that hold a count or a percentage.

use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;

/// Returns the count, or the percentage of `total` (upstream's `GetScaledValueFromIntOrPercent`). A
/// negative or malformed value counts as zero.
pub fn scaled_value(value: &IntOrString, total: i32, round_up: bool) -> i32 {
    match value {
        IntOrString::Int(n) => (*n).max(0),
        IntOrString::String(text) => {
            let percent: i64 = text
                .strip_suffix('%')
                .and_then(|p| p.parse().ok())
                .unwrap_or(0)
                .max(0);
            let product = percent.saturating_mul(i64::from(total));
            let rounded = if round_up {
                product.saturating_add(99) / 100
            } else {
                product / 100
            };
            i32::try_from(rounded).unwrap_or(i32::MAX)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_percentage_saturates() {
        let huge = IntOrString::String(format!("{}%", i64::MAX));
        for (total, round_up) in [(1, true), (2, true), (2, false)] {
            assert_eq!(scaled_value(&huge, total, round_up), i32::MAX);
        }
    }
}
