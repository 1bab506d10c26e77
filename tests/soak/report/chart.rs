//! Charts over the time of a run. They all have the same time axis, and mark the actions.

use std::ops::Range;
use std::time::Duration;

use super::group_by;
use super::svg::{BOLD, CENTERED, LogScale, MARGIN, Svg, WIDTH, linear_ticks};
use crate::timeline::{ActionKind, Records};

/// The edges of the plot. The legend, or the names of the actions, are to its left.
const LEFT: f64 = 200.0;
const RIGHT: f64 = WIDTH - MARGIN;
const TOP: f64 = 46.0;
const PLOT_HEIGHT: f64 = 160.0;
const ROW_HEIGHT: f64 = 16.0;
/// The Okabe-Ito palette, which is distinguishable with color blindness.
const COLORS: [&str; 7] =
    ["#0072b2", "#d55e00", "#009e73", "#cc79a7", "#1f2328", "#e69f00", "#56b4e9"];

pub(super) enum Scale {
    Linear,
    Logarithmic,
}

/// A line, with a value or a gap for each interval of the run.
pub(super) struct Series {
    pub(super) name: String,
    pub(super) values: Vec<Option<f64>>,
}

pub(super) struct Chart {
    /// The distinctive part of the file name.
    pub(super) name: &'static str,
    pub(super) title: &'static str,
    pub(super) scale: Scale,
    pub(super) series: Vec<Series>,
}

impl Chart {
    /// Returns the SVG document.
    pub(super) fn draw(&self, records: &Records, duration: Duration) -> String {
        let mut plot = Plot { svg: Svg::default(), duration };
        let height = PLOT_HEIGHT.max(self.series.len() as f64 * ROW_HEIGHT);
        let bottom = TOP + height;
        for action in &records.actions {
            let style = format!(r#"{} opacity="0.2""#, bar_style(action.kind, height));
            plot.bar(&action.period, TOP + height / 2.0, &style);
        }

        let values = self.series.iter().flat_map(|series| series.values.iter().flatten().copied());
        let max = values.clone().fold(1.0, f64::max) * 1.05;
        let logarithmic =
            LogScale::with_whole_powers(values.filter(|value| *value > 0.0), bottom, TOP);
        let y = |value| match self.scale {
            Scale::Linear => bottom - value / max * height,
            Scale::Logarithmic => logarithmic.at(value),
        };
        let ticks = match self.scale {
            Scale::Linear => linear_ticks(max),
            Scale::Logarithmic => logarithmic.ticks(),
        };
        for tick in ticks {
            plot.svg.grid_line(LEFT, RIGHT, y(tick), &tick.to_string());
        }

        for (index, series) in self.series.iter().enumerate() {
            let color = COLORS[index % COLORS.len()];
            let step = (RIGHT - LEFT) / series.values.len() as f64;
            let xs = (0..).map(|interval| LEFT + (f64::from(interval) + 0.5) * step);
            let points: Vec<_> =
                xs.zip(&series.values).map(|(x, value)| value.map(|value| (x, y(value)))).collect();
            let style = format!(
                r#"fill="none" stroke="{color}" stroke-width="1.5" stroke-linecap="round""#
            );
            plot.svg.polyline(&points, &style);
            let row = TOP + (index as f64 + 0.5) * ROW_HEIGHT;
            plot.svg.dot((MARGIN + 3.0, row), &format!(r#"fill="{color}""#));
            plot.svg.text(MARGIN + 12.0, row + 4.0, "", &series.name);
        }
        plot.finish(self.title, bottom)
    }
}

/// Returns an SVG document with a row for each action, and one for the cluster's status.
pub(super) fn draw_actions(records: &Records, duration: Duration) -> String {
    let mut plot = Plot { svg: Svg::default(), duration };
    let mut y = TOP + ROW_HEIGHT / 2.0;
    let rows = group_by(&records.actions, |action| (action.kind == ActionKind::Fault, action.name));
    for ((_, name), actions) in rows {
        plot.svg.grid_line(LEFT, RIGHT, y, name);
        for action in actions {
            plot.bar(&action.period, y, &bar_style(action.kind, 10.0));
        }
        y += ROW_HEIGHT;
    }
    plot.svg.grid_line(LEFT, RIGHT, y, "Status is not OK");
    for samples in records.health.split(|sample| sample.problem.is_none()) {
        if let Some((first, last)) = samples.first().zip(samples.last()) {
            plot.bar(&(first.at..last.at), y, r##"stroke="#59636e" stroke-width="10""##);
        }
    }
    plot.finish("Actions", y + ROW_HEIGHT / 2.0)
}

fn bar_style(kind: ActionKind, height: f64) -> String {
    let color = match kind {
        ActionKind::Procedure => "#56b4e9",
        ActionKind::Fault => "#e69f00",
    };
    format!(r#"stroke="{color}" stroke-width="{height}""#)
}

/// A drawing with a time axis.
struct Plot {
    svg: Svg,
    duration: Duration,
}

impl Plot {
    fn x(&self, time: Duration) -> f64 {
        LEFT + time.div_duration_f64(self.duration).min(1.0) * (RIGHT - LEFT)
    }

    /// Draws a horizontal bar that is at least one pixel long.
    fn bar(&mut self, period: &Range<Duration>, y: f64, style: &str) {
        let start = self.x(period.start);
        self.svg.line((start, y), (self.x(period.end).max(start + 1.0), y), style);
    }

    /// Adds the title, the legend of the actions, and the time axis below `bottom`.
    fn finish(mut self, title: &str, bottom: f64) -> String {
        self.svg.text(MARGIN, 28.0, BOLD, title);
        for (x, kind, name) in [
            (RIGHT - 150.0, ActionKind::Procedure, "Procedure"),
            (RIGHT - 50.0, ActionKind::Fault, "Fault"),
        ] {
            self.svg.line((x, 24.0), (x + 12.0, 24.0), &bar_style(kind, 10.0));
            self.svg.text(x + 17.0, 28.0, "", name);
        }
        for minute in linear_ticks(self.duration.as_secs_f64() / 60.0) {
            let x = self.x(Duration::from_secs_f64(minute * 60.0));
            self.svg.text(x, bottom + 17.0, CENTERED, &minute.to_string());
        }
        self.svg.text(f64::midpoint(LEFT, RIGHT), bottom + 34.0, CENTERED, "Minutes");
        self.svg.finish(bottom + 46.0, title)
    }
}
