//! Draws the results of a part as an SVG chart: bars for a closed loop, and lines for an open loop
//! or a sustained run.

use std::collections::BTreeSet;

use crate::compare::plan::{Case, Engine, Part, Product, System, format_number};
use crate::compare::results::{Metric, Results, Series};
use crate::compare::sustained::{Second, SustainedRun};
use crate::compare::svg::{
    BOLD, CENTERED, GRID_STYLE, LogScale, MARGIN, Point, RIGHT_ALIGNED, Svg, WIDTH, linear_ticks,
};

/// A chart is a grid of panels, with two in each row.
const PANEL_WIDTH: f64 = (WIDTH - 2.0 * MARGIN) / 2.0;
/// The height of the title and the subtitle.
pub(super) const HEADER_HEIGHT: f64 = 72.0;
const ROW_HEIGHT: f64 = 22.0;
const LINE_PANEL_HEIGHT: f64 = 250.0;
/// The horizontal range and the height of a plot over time.
pub(super) const TIME_LEFT: f64 = MARGIN + 58.0;
pub(super) const TIME_RIGHT: f64 = WIDTH - 2.0 * MARGIN;
pub(super) const TIME_PLOT_HEIGHT: f64 = 160.0;

/// Returns the SVG document of a part that has results.
pub(super) fn draw(results: &Results, part: Part) -> String {
    let mut svg = Svg::default();
    svg.text(MARGIN, 30.0, r#"font-size="16" font-weight="bold""#, part.title());
    let cases = results.cases(part);
    let height = match part {
        Part::Latency => draw_latencies(&mut svg, results, &cases),
        Part::Sustained => draw_timelines(&mut svg, &results.sustained),
        _ => draw_bars(&mut svg, results, &cases),
    };
    svg.finish(height, part.title())
}

/// Returns a color of the Okabe-Ito palette, which is distinguishable with color blindness.
fn color(system: System) -> &'static str {
    match system.product {
        Product::Coterie | Product::Regions | Product::Baseline => "#0072b2",
        Product::Etcd => "#e69f00",
        Product::Valkey => "#cc79a7",
        Product::Minimal => "#009e73",
    }
}

/// Draws a row of two panels for each case: throughput and CPU time. Returns the chart's height.
fn draw_bars(svg: &mut Svg, results: &Results, cases: &[&Case]) -> f64 {
    const LABEL_WIDTH: f64 = 210.0;
    const COLUMN_WIDTH: f64 = (WIDTH - 2.0 * MARGIN - LABEL_WIDTH) / 2.0;
    const MAX_BAR_WIDTH: f64 = COLUMN_WIDTH - 85.0;
    svg.text(MARGIN, 50.0, "", "Median and range of the rounds. Each group has its own scale.");
    let columns = [
        (Metric::Throughput, "Operations per second (higher is better)"),
        (Metric::Cpu, "Server CPU, µs per operation (lower is better)"),
    ];
    let mut bottom = HEADER_HEIGHT;
    for (column, (metric, heading)) in (0..).zip(columns) {
        let left = MARGIN + LABEL_WIDTH + f64::from(column) * COLUMN_WIDTH;
        let mut y = HEADER_HEIGHT + 6.0;
        svg.text(left, y, "", heading);
        for case in cases {
            let all = results.series_of(case);
            let spreads = all.iter().filter_map(|series| series.spread(metric));
            let max = spreads.fold(f64::MIN_POSITIVE, |max, spread| max.max(spread.max));
            let x = |value: f64| left + value / max * MAX_BAR_WIDTH;
            y += ROW_HEIGHT + 6.0;
            if column == 0 {
                svg.line((MARGIN, y - 18.0), (WIDTH - MARGIN, y - 18.0), GRID_STYLE);
                svg.text(MARGIN, y, BOLD, &case.name);
            }
            for series in all {
                y += ROW_HEIGHT;
                if column == 0 {
                    svg.text(MARGIN, y, "", &series.system.name());
                }
                let Some(spread) = series.spread(metric) else {
                    svg.text(left, y, "", "failed");
                    continue;
                };
                let middle = y - 4.0;
                let opacity = if series.system.product == Product::Baseline { 0.4 } else { 1.0 };
                let color = color(series.system);
                let bar = format!(r#"stroke="{color}" stroke-width="15" opacity="{opacity}""#);
                svg.line((left, middle), (x(spread.median), middle), &bar);
                svg.line((x(spread.min), middle), (x(spread.max), middle), r##"stroke="#1f2328""##);
                svg.text(x(spread.max) + 6.0, y, "", &format_number(spread.median));
            }
        }
        bottom = y;
    }
    bottom + MARGIN
}

/// Draws a legend and a panel for each percentile. Returns the chart's height.
fn draw_latencies(svg: &mut Svg, results: &Results, cases: &[&Case]) -> f64 {
    let subtitle = "Median of the rounds, on logarithmic axes. Lower is better.";
    svg.text(MARGIN, 50.0, "", subtitle);
    let all: Vec<&Series> = cases.iter().flat_map(|case| results.series_of(case)).collect();
    let systems: BTreeSet<System> = all.iter().map(|series| series.system).collect();
    for (index, &system) in (0..).zip(&systems) {
        let x = MARGIN + f64::from(index / 2) * 240.0;
        let y = HEADER_HEIGHT + 4.0 + f64::from(index % 2) * 18.0;
        svg.line((x, y - 4.0), (x + 28.0, y - 4.0), &line_style(system));
        svg.text(x + 34.0, y, "", &system.name());
    }
    let top = HEADER_HEIGHT + 36.0;
    let metrics = [Metric::ReadP50, Metric::WriteP50, Metric::ReadP99, Metric::WriteP99];
    for (index, metric) in (0..).zip(metrics) {
        let left = MARGIN + f64::from(index % 2) * PANEL_WIDTH;
        let top = top + f64::from(index / 2) * LINE_PANEL_HEIGHT;
        draw_latency_panel(svg, (left, top), metric, &all, &systems);
    }
    top + 2.0 * LINE_PANEL_HEIGHT + 4.0
}

fn draw_latency_panel(
    svg: &mut Svg,
    (left, top): Point,
    metric: Metric,
    all: &[&Series],
    systems: &BTreeSet<System>,
) {
    let rate = |series: &Series| f64::from(series.case.rate.unwrap_or(1));
    let latency = |series: &Series| {
        series.spread(metric).filter(|_| !series.is_overloaded()).map(|spread| spread.median)
    };
    let axis_left = left + 78.0;
    let right = left + PANEL_WIDTH - 8.0;
    let overload_y = top + 36.0;
    let bottom = top + LINE_PANEL_HEIGHT - 50.0;
    let x = LogScale::new(all.iter().map(|series| rate(series)), axis_left + 24.0, right - 30.0);
    let latencies = all.iter().filter_map(|series| latency(series));
    let y = LogScale::with_whole_powers(latencies, bottom, overload_y + 22.0);

    svg.text(axis_left, top + 16.0, BOLD, &format!("{} ({})", metric.name(), metric.unit()));
    svg.text(axis_left - 6.0, overload_y + 4.0, RIGHT_ALIGNED, "overloaded");
    svg.line(
        (axis_left, overload_y),
        (right, overload_y),
        r##"stroke="#eef1f4" stroke-width="18""##,
    );
    for tick in y.ticks() {
        svg.grid_line(axis_left, right, y.at(tick), &tick.to_string());
    }
    let rates: BTreeSet<u32> = all.iter().filter_map(|series| series.case.rate).collect();
    for rate in rates.into_iter().map(f64::from) {
        svg.text(x.at(rate), bottom + 17.0, CENTERED, &format_number(rate));
    }
    let center = f64::midpoint(axis_left, right);
    svg.text(center, bottom + 34.0, CENTERED, "Offered operations per second");

    for (index, &system) in (0..).zip(systems) {
        let style = line_style(system);
        let mut previous = None;
        for series in all.iter().filter(|series| series.system == system) {
            let point = latency(series).map(|latency| (x.at(rate(series)), y.at(latency)));
            if let Some((from, to)) = previous.zip(point) {
                svg.line(from, to, &style);
            }
            previous = point;
            // Place the markers of overloaded systems side by side.
            let shift = 9.0 * (f64::from(index) - (systems.len() - 1) as f64 / 2.0);
            let overload = (x.at(rate(series)) + shift, overload_y);
            if let Some(point) = point.or(series.is_overloaded().then_some(overload)) {
                svg.dot(point, &marker_style(system));
            }
        }
    }
}

/// Draws the throughput above the p99 latency, with a line for each run. Returns the chart's height.
fn draw_timelines(svg: &mut Svg, runs: &[SustainedRun]) -> f64 {
    for (index, run) in (0..).zip(runs) {
        let x = MARGIN + f64::from(index) * 100.0;
        svg.line((x, 50.0), (x + 28.0, 50.0), &engine_style(run.engine));
        svg.text(x + 34.0, 54.0, "", run.engine.name());
    }
    let all: Vec<Second> = runs.iter().flat_map(|run| &run.timeline.seconds).copied().collect();
    let duration = runs.iter().map(|run| run.timeline.seconds.len()).fold(1, usize::max) as f64;

    let top = HEADER_HEIGHT + 28.0;
    let bottom = top + TIME_PLOT_HEIGHT;
    svg.text(TIME_LEFT, top - 14.0, BOLD, "Successful writes per second");
    let fastest = all.iter().map(|second| second.successes).fold(1, u64::max) as f64;
    let y = |writes: f64| bottom - writes / fastest * TIME_PLOT_HEIGHT;
    for tick in linear_ticks(fastest) {
        let label = if tick < 100.0 { tick.to_string() } else { format_number(tick) };
        svg.grid_line(TIME_LEFT, TIME_RIGHT, y(tick), &label);
    }
    plot_over_time(svg, runs, duration, |second| Some(y(second.successes as f64)));

    let top = bottom + 50.0;
    let bottom = top + TIME_PLOT_HEIGHT;
    svg.text(TIME_LEFT, top - 14.0, BOLD, "p99 latency of each second (ms, logarithmic)");
    let y = LogScale::with_whole_powers(all.iter().filter_map(|second| second.p99_ms), bottom, top);
    for tick in y.ticks() {
        svg.grid_line(TIME_LEFT, TIME_RIGHT, y.at(tick), &tick.to_string());
    }
    plot_over_time(svg, runs, duration, |second| second.p99_ms.map(|p99_ms| y.at(p99_ms)));

    for tick in linear_ticks(duration) {
        svg.text(time_to_x(tick, duration), bottom + 17.0, CENTERED, &tick.to_string());
    }
    svg.text(f64::midpoint(TIME_LEFT, TIME_RIGHT), bottom + 34.0, CENTERED, "Seconds");
    bottom + 34.0 + MARGIN
}

/// Draws a line for each run. It is interrupted in the seconds for which `y` has no coordinate.
fn plot_over_time(
    svg: &mut Svg,
    runs: &[SustainedRun],
    duration: f64,
    y: impl Fn(&Second) -> Option<f64>,
) {
    for run in runs {
        let mut points: Vec<Option<Point>> = Vec::new();
        for (index, second) in run.timeline.seconds.iter().enumerate() {
            let x = time_to_x(index as f64 + 0.5, duration);
            points.push(y(second).map(|y| (x, y)));
        }
        svg.polyline(&points, &engine_style(run.engine));
    }
}

pub(super) fn time_to_x(seconds: f64, duration: f64) -> f64 {
    TIME_LEFT + seconds / duration * (TIME_RIGHT - TIME_LEFT)
}

fn engine_style(engine: Engine) -> String {
    let color = match engine {
        Engine::Sled => "#0072b2",
        Engine::Lsm => "#d55e00",
    };
    format!(r#"fill="none" stroke="{color}" stroke-width="1.5" stroke-linecap="round""#)
}

fn line_style(system: System) -> String {
    let dashes = if system.product == Product::Baseline { "4 4" } else { "none" };
    format!(r#"stroke="{}" stroke-width="2" stroke-dasharray="{dashes}""#, color(system))
}

/// Returns the style of a dot in the color of a system. It is hollow for the baseline.
fn marker_style(system: System) -> String {
    let color = color(system);
    let fill = if system.product == Product::Baseline { "#fff" } else { color };
    format!(r#"fill="{fill}" stroke="{color}" stroke-width="1.5""#)
}
