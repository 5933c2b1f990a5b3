//! Plots requests and faults over time as SVG. No I/O.
//!
//! Each probe has a row of bars, and each bar shows the fraction of requests started in its
//! interval that failed. The SVG's size does not depend on the number of requests, and the colors
//! are readable on light and dark backgrounds.

use std::{collections::BTreeMap, time::Duration};

use super::{report::escape, results::Injection, scenario::Probe};

const MARGIN: f64 = 20.0;
const WIDTH: f64 = 720.0;
/// Height of the area that holds the legend and the fault markers.
const HEADER_HEIGHT: f64 = 56.0;
const ROW_HEIGHT: f64 = 84.0;
const BAR_HEIGHT: f64 = 60.0;
const BARS_MAX: f64 = 144.0;
const TEXT_COLOR: &str = "#768390";
const SUCCESS_COLOR: &str = "#4c8fd6";
const FAILURE_COLOR: &str = "#e5534b";
const FAULT_COLOR: &str = "#b8860b";
const READY_COLOR: &str = "#2da44e";

pub fn render_svg(probes: &[Probe], injections: &[Injection]) -> String {
    let starts = injections
        .iter()
        .flat_map(|injection| injection.probes.iter().flat_map(|run| &run.requests))
        .map(|request| request.started_at);
    let times = starts.chain(injections.iter().flat_map(|injection| {
        [
            injection.started_at,
            injection.ended_at,
            injection.started_at + injection.pods_ready.unwrap_or_default(),
        ]
    }));
    let first = times.clone().min().unwrap_or_default().as_secs_f64();
    let last = times.max().unwrap_or_default().as_secs_f64();
    let scale = WIDTH / (last - first).max(1.0);
    let x = |time: Duration| (time.as_secs_f64() - first) * scale;
    let bottom = HEADER_HEIGHT + ROW_HEIGHT * probes.len() as f64;
    let width = WIDTH + 2.0 * MARGIN;
    let height = bottom + 26.0;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" \
         viewBox=\"-{MARGIN} 0 {width} {height}\" font-family=\"sans-serif\" font-size=\"13\" \
         role=\"img\">\n\
         <title>Requests and faults over time</title>\n"
    );
    svg += &text(0.0, 14.0, SUCCESS_COLOR, "■ requests that succeeded");
    svg += &text(190.0, 14.0, FAILURE_COLOR, "■ requests that failed");
    if injections.iter().any(|injection| injection.pods_ready.is_some()) {
        svg += &text(350.0, 14.0, READY_COLOR, "| pods Ready on other nodes");
    }
    for (row, probe) in probes.iter().enumerate() {
        let top = HEADER_HEIGHT + ROW_HEIGHT * (row + 1) as f64 - BAR_HEIGHT;
        let requests = injections
            .iter()
            .filter_map(|injection| injection.probes.get(row))
            .flat_map(|run| &run.requests);
        let step = (WIDTH / BARS_MAX).max(5.0 * probe.interval().as_secs_f64() * scale);
        svg += &text(0.0, top - 6.0, TEXT_COLOR, &probe.name());
        svg += &render_bars(
            requests.map(|request| (x(request.started_at), request.outcome.is_err())),
            step,
            top,
        );
    }
    let mut label_end = 0.0;
    for injection in injections {
        let left = x(injection.started_at);
        let band = rectangle(left, 44.0, (x(injection.ended_at) - left).max(2.0), 8.0);
        svg += &format!(
            "<g><title>{}</title>{}</g>\n",
            escape(&injection.name),
            path(FAULT_COLOR, &band)
        );
        // Omit a label that would overlap the previous label. The tooltip still shows the name.
        let label_width = 7.0 * injection.name.len() as f64;
        let start = left.min(WIDTH - label_width);
        if start >= label_end {
            svg += &text(start, 38.0, FAULT_COLOR, &injection.name);
            label_end = start + label_width;
        }
        if let Some(delay) = injection.pods_ready {
            svg += &path(
                READY_COLOR,
                &rectangle(x(injection.started_at + delay), 44.0, 2.0, bottom - 44.0),
            );
        }
    }
    // The time axis has its origin at the start of the first fault.
    let origin = injections.first().map_or(0.0, |injection| x(injection.started_at));
    let mut steps =
        (0..7).flat_map(|power| [1_u32, 2, 5].map(|digit| f64::from(digit * 10_u32.pow(power))));
    let step = steps.find(|step| step * scale >= 60.0).unwrap_or(f64::MAX);
    for seconds in (-12..=12).map(|tick: i32| f64::from(tick) * step) {
        let tick_x = origin + seconds * scale;
        if (0.0..=WIDTH - MARGIN).contains(&tick_x) {
            svg += &path(TEXT_COLOR, &rectangle(tick_x, bottom, 1.0, 5.0));
            svg += &text(tick_x - 4.0, bottom + 19.0, TEXT_COLOR, &format!("{seconds} s"));
        }
    }
    svg + "</svg>\n"
}

/// `requests` yields each request's position and whether it failed. `step` is the distance between
/// bars.
fn render_bars(requests: impl Iterator<Item = (f64, bool)>, step: f64, top: f64) -> String {
    let mut counts = BTreeMap::<u32, (u32, u32)>::new();
    for (position, has_failed) in requests {
        let (total, failed) = counts.entry((position / step) as u32).or_default();
        *total += 1;
        *failed += u32::from(has_failed);
    }
    let mut successes = String::new();
    let mut failures = String::new();
    for (index, (total, failed)) in counts {
        let left = f64::from(index) * step;
        let mut height = 0.0;
        if failed > 0 {
            // Enforce a minimum height so that a single failure is visible.
            height = (BAR_HEIGHT * f64::from(failed) / f64::from(total)).max(3.0);
            failures += &rectangle(left, top, step - 1.0, height);
        }
        successes += &rectangle(left, top + height, step - 1.0, BAR_HEIGHT - height);
    }
    [path(SUCCESS_COLOR, &successes), path(FAILURE_COLOR, &failures)].concat()
}

fn rectangle(x: f64, y: f64, width: f64, height: f64) -> String {
    format!("M{x:.1} {y:.0}h{width:.1}V{:.0}H{x:.1}z", y + height)
}

fn path(color: &str, shape: &str) -> String {
    format!("<path fill=\"{color}\" d=\"{shape}\"/>\n")
}

fn text(x: f64, y: f64, color: &str, content: &str) -> String {
    format!("<text x=\"{x:.0}\" y=\"{y:.0}\" fill=\"{color}\">{}</text>\n", escape(content))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bar_is_split_in_proportion_to_failed_requests() {
        let expected =
            [path(SUCCESS_COLOR, "M0.0 30h4.0V60H0.0z"), path(FAILURE_COLOR, "M0.0 0h4.0V30H0.0z")]
                .concat();
        assert_eq!(render_bars([(1.0, true), (2.0, false)].into_iter(), 5.0, 0.0), expected);
    }
}
