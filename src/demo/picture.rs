//! Curves over a common time, one panel below the other, as SVG.

const LEFT: f64 = 56.0;
const WIDTH: f64 = 820.0;
const TOP: f64 = 96.0;
/// The height of a panel, and the room above it.
const PANEL: f64 = 100.0;
const GAP: f64 = 40.0;
const COLOURS: [&str; 2] = ["#1f6feb", "#d9730d"];

/// A name, and values that hold from their second until the next.
pub(super) type Curve = (&'static str, Vec<(f64, f64)>);

/// Draws. `marks`: what happened when.
pub(super) fn draw(title: &str, panels: &[Vec<Curve>], marks: &[(f64, &str)], seconds: f64) -> String {
    let x = |at: f64| (LEFT + at / seconds.max(1.0) * WIDTH).round();
    let (right, bottom) = (LEFT + WIDTH, TOP + panels.len() as f64 * (PANEL + GAP) - GAP);
    let (width, height) = (right + 24.0, bottom + 36.0);
    let mut svg = vec![
        format!(r#"<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" font-family="sans-serif" font-size="12">"#),
        format!(r#"<rect width="{width}" height="{height}" fill="white"/><text x="{LEFT}" y="24" font-size="16">{title}</text>"#),
    ];
    for (index, (at, what)) in marks.iter().enumerate() {
        let (x, y) = (x(*at), 48 + index % 2 * 16);
        svg.push(format!(r##"<path d="M{x} {}V{bottom}" stroke="#bbb" stroke-dasharray="3 3"/>"##, y + 4));
        svg.push(format!(r##"<text x="{x}" y="{y}" text-anchor="middle" fill="#555">{what}</text>"##));
    }
    for (index, curves) in panels.iter().enumerate() {
        let top = TOP + index as f64 * (PANEL + GAP);
        let most = round_up(curves.iter().flat_map(|(_, points)| points).map(|(_, value)| *value).fold(2.0, f64::max));
        let y = |value: f64| (top + PANEL * (1.0 - value / most)).round();
        for value in [0.0, most / 2.0, most] {
            svg.push(format!(r##"<path d="M{LEFT} {}H{right}" stroke="#e3e3e3"/>"##, y(value)));
            svg.push(format!(r#"<text x="{}" y="{}" text-anchor="end">{value}</text>"#, LEFT - 8.0, y(value) + 4.0));
        }
        for (place, ((name, points), colour)) in curves.iter().zip(COLOURS).enumerate().rev() {
            let mut points: Vec<(f64, f64)> = points.iter().map(|(at, value)| (x(*at), y(*value))).collect();
            points.dedup_by(|next, last| next.1 == last.1);
            let steps: String = points.iter().map(|(x, y)| format!("H{x}V{y}")).collect();
            let (start, label) = (points.first().map_or(y(0.0), |first| first.1), right - 150.0 * place as f64);
            svg.push(format!(r#"<path d="M{LEFT} {start}{steps}H{right}" fill="none" stroke="{colour}" stroke-width="2"/>"#));
            svg.push(format!(r#"<text x="{label}" y="{}" text-anchor="end" fill="{colour}">{name}</text>"#, top - 8.0));
        }
    }
    for second in (0..=seconds as u32).step_by(round_up(seconds.max(10.0) / 10.0) as usize) {
        svg.push(format!(r#"<text x="{}" y="{}" text-anchor="middle">{second} s</text>"#, x(second.into()), bottom + 20.0));
    }
    svg.join("\n") + "\n</svg>\n"
}

/// The next number with one significant digit.
fn round_up(value: f64) -> f64 {
    let unit = 10_f64.powf(value.log10().floor());
    (value / unit).ceil() * unit
}
