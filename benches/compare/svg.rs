//! SVG elements and scales for charts. The soak test includes this file for its report.
//!
//! A chart has its own background, because an embedded image cannot know the theme of the page.

pub(super) const WIDTH: f64 = 800.0;
pub(super) const MARGIN: f64 = 20.0;

pub(super) const GRID_STYLE: &str = r##"stroke="#d8dee4""##;
pub(super) const BOLD: &str = r#"font-weight="bold""#;
pub(super) const CENTERED: &str = r#"text-anchor="middle""#;
pub(super) const RIGHT_ALIGNED: &str = r#"text-anchor="end""#;

/// Returns at most seven round numbers from zero to `max`.
pub(super) fn linear_ticks(max: f64) -> Vec<f64> {
    let unit = 10_f64.powf((max / 6.0).log10().floor()).max(1.0);
    let steps = [unit, 2.0 * unit, 5.0 * unit];
    let step = steps.into_iter().find(|step| max <= 6.0 * step).unwrap_or(10.0 * unit);
    (0..=(max / step) as u32).map(|index| f64::from(index) * step).collect()
}

/// Maps a range of values logarithmically to a range of coordinates.
pub(super) struct LogScale {
    /// The decimal logarithms of the smallest and the largest value.
    min: f64,
    max: f64,
    start: f64,
    end: f64,
}

impl LogScale {
    pub(super) fn new(values: impl Iterator<Item = f64>, start: f64, end: f64) -> LogScale {
        let logarithms: Vec<f64> = values.map(f64::log10).collect();
        let min = logarithms.iter().copied().reduce(f64::min).unwrap_or_default();
        let max = logarithms.into_iter().fold(min, f64::max);
        LogScale { min, max: if max > min { max } else { min + 1.0 }, start, end }
    }

    /// Creates a scale that extends to the powers of ten around `values`.
    pub(super) fn with_whole_powers(
        values: impl Iterator<Item = f64>,
        start: f64,
        end: f64,
    ) -> LogScale {
        let exponents = values.map(|value| value.log10().floor());
        let powers = exponents.flat_map(|exponent| [exponent, exponent + 1.0]);
        LogScale::new(powers.map(|exponent| 10_f64.powf(exponent)), start, end)
    }

    /// Returns the powers of ten on the scale.
    pub(super) fn ticks(&self) -> Vec<f64> {
        let exponents = self.min.round() as i32..=self.max.round() as i32;
        exponents.map(|exponent| 10_f64.powi(exponent)).collect()
    }

    pub(super) fn at(&self, value: f64) -> f64 {
        self.start + (value.log10() - self.min) / (self.max - self.min) * (self.end - self.start)
    }
}

/// Coordinates from the top left corner.
pub(super) type Point = (f64, f64);

/// The elements of an SVG document.
#[derive(Default)]
pub(super) struct Svg(Vec<String>);

impl Svg {
    pub(super) fn text(&mut self, x: f64, y: f64, style: &str, text: &str) {
        let text = text.replace('&', "&amp;").replace('<', "&lt;");
        self.0.push(format!(r#"<text x="{x:.1}" y="{y:.1}" {style}>{text}</text>"#));
    }

    pub(super) fn line(&mut self, (x1, y1): Point, (x2, y2): Point, style: &str) {
        self.0.push(format!(r#"<path d="M{x1:.1} {y1:.1}L{x2:.1} {y2:.1}" {style}/>"#));
    }

    /// Draws a horizontal line with a label to its left.
    pub(super) fn grid_line(&mut self, left: f64, right: f64, y: f64, label: &str) {
        self.line((left, y), (right, y), GRID_STYLE);
        self.text(left - 6.0, y + 4.0, RIGHT_ALIGNED, label);
    }

    /// Connects the points, with a gap for each `None`.
    pub(super) fn polyline(&mut self, points: &[Option<Point>], style: &str) {
        let mut path = String::new();
        for segment in points.split(Option::is_none) {
            for (index, (x, y)) in segment.iter().flatten().enumerate() {
                // A line of length zero makes an isolated point visible.
                path += &match index {
                    0 => format!("M{x:.1} {y:.1}h0"),
                    _ => format!("L{x:.1} {y:.1}"),
                };
            }
        }
        self.0.push(format!(r#"<path d="{path}" {style}/>"#));
    }

    pub(super) fn dot(&mut self, (x, y): Point, style: &str) {
        self.0.push(format!(r#"<circle cx="{x:.1}" cy="{y:.1}" r="3" {style}/>"#));
    }

    pub(super) fn finish(self, height: f64, title: &str) -> String {
        let elements = self.0.join("\n");
        format!(
            r##"<svg xmlns="http://www.w3.org/2000/svg" width="{WIDTH}" height="{height}"
 viewBox="0 0 {WIDTH} {height}" font-family="Helvetica, Arial, sans-serif" font-size="12.5"
 fill="#1f2328" role="img">
<title>{title}</title>
<rect width="{WIDTH}" height="{height}" rx="8" fill="#fff" {GRID_STYLE}/>
{elements}
</svg>
"##
        )
    }
}
