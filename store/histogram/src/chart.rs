//! Renders several histograms side by side as text.

use std::fmt;

use crate::Histogram;

/// Named histograms, each printed as one line of bucket bounds and counts.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct AsciiChart {
    rows: Vec<(String, Histogram)>,
}

impl AsciiChart {
    #[must_use]
    pub const fn new() -> Self {
        Self { rows: Vec::new() }
    }

    /// Appends a histogram.
    #[must_use]
    pub fn add(mut self, name: impl Into<String>, histogram: Histogram) -> Self {
        self.rows.push((name.into(), histogram));
        self
    }
}

impl fmt::Display for AsciiChart {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, histogram) in &self.rows {
            write!(formatter, "{name}:")?;
            for (lower_bound, count) in histogram.sizes().filter(|(_, count)| *count > 0) {
                write!(formatter, " {lower_bound}+ {count}")?;
            }
            writeln!(formatter)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn chart_prints_one_line_per_histogram() {
        let mut histogram = Histogram::<()>::new();
        [0, 3, 3, 9].into_iter().for_each(|value| histogram.record(value));
        let chart = AsciiChart::new().add("sent", histogram).add("idle", Histogram::new());
        assert_eq!(chart.to_string(), "sent: 0+ 1 2+ 2 8+ 1\nidle:\n");
    }
}
