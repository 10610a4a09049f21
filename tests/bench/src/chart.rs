//! Draws time series as an SVG chart, in stacked panels with a common time axis.

const LEFT: f64 = 56.0;
const WIDTH: f64 = 820.0;
const TOP: f64 = 96.0;
const PANEL_HEIGHT: f64 = 100.0;
const PANEL_GAP: f64 = 40.0;
const COLORS: [&str; 2] = ["#1f6feb", "#d9730d"];

/// A name and `(second, value)` points. Each value holds until the next point.
pub(crate) type Series = (&'static str, Vec<(f64, f64)>);

/// Returns the SVG. `marks` are labeled events on the time axis, and `seconds` is the axis's
/// length.
pub(crate) fn draw(
    title: &str,
    panels: &[Vec<Series>],
    marks: &[(f64, &str)],
    seconds: f64,
) -> String {
    let x = |time: f64| (LEFT + time / seconds.max(1.0) * WIDTH).round();
    let right = LEFT + WIDTH;
    let bottom = TOP + panels.len() as f64 * (PANEL_HEIGHT + PANEL_GAP) - PANEL_GAP;
    let width = right + 24.0;
    let height = bottom + 36.0;
    let mut svg = vec![
        format!(
            r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" font-family="sans-serif" font-size="12">"#
        ),
        format!(
            r#"<rect width="{width}" height="{height}" fill="white"/><text x="{LEFT}" y="24" font-size="16">{title}</text>"#
        ),
    ];
    for (index, (time, text)) in marks.iter().enumerate() {
        let x = x(*time);
        let y = 48 + index % 2 * 16;
        svg.push(format!(
            r##"<path d="M{x} {}V{bottom}" stroke="#bbb" stroke-dasharray="3 3"/>"##,
            y + 4
        ));
        svg.push(format!(
            r##"<text x="{x}" y="{y}" text-anchor="middle" fill="#555">{text}</text>"##
        ));
    }
    for (index, series) in panels.iter().enumerate() {
        let top = TOP + index as f64 * (PANEL_HEIGHT + PANEL_GAP);
        let y_max = round_up(
            series
                .iter()
                .flat_map(|(_, points)| points)
                .map(|(_, value)| *value)
                .fold(2.0, f64::max),
        );
        let y = |value: f64| (top + PANEL_HEIGHT * (1.0 - value / y_max)).round();
        for value in [0.0, y_max / 2.0, y_max] {
            svg.push(format!(
                r##"<path d="M{LEFT} {}H{right}" stroke="#e3e3e3"/>"##,
                y(value)
            ));
            svg.push(format!(
                r#"<text x="{}" y="{}" text-anchor="end">{value}</text>"#,
                LEFT - 8.0,
                y(value) + 4.0
            ));
        }
        for (position, ((name, points), color)) in series.iter().zip(COLORS).enumerate().rev() {
            let mut points: Vec<(f64, f64)> = points
                .iter()
                .map(|(time, value)| (x(*time), y(*value)))
                .collect();
            points.dedup_by(|next, last| next.1 == last.1);
            let steps: String = points.iter().map(|(x, y)| format!("H{x}V{y}")).collect();
            let start = points.first().map_or(y(0.0), |first| first.1);
            let label_x = right - 150.0 * position as f64;
            svg.push(format!(r#"<path d="M{LEFT} {start}{steps}H{right}" fill="none" stroke="{color}" stroke-width="2"/>"#));
            svg.push(format!(
                r#"<text x="{label_x}" y="{}" text-anchor="end" fill="{color}">{name}</text>"#,
                top - 8.0
            ));
        }
    }
    for second in (0..=seconds as u32).step_by(round_up(seconds.max(10.0) / 10.0) as usize) {
        svg.push(format!(
            r#"<text x="{}" y="{}" text-anchor="middle">{second} s</text>"#,
            x(second.into()),
            bottom + 20.0
        ));
    }
    svg.join("\n") + "\n</svg>\n"
}

/// Rounds up to one significant digit.
fn round_up(value: f64) -> f64 {
    let unit = 10_f64.powf(value.log10().floor());
    (value / unit).ceil() * unit
}
