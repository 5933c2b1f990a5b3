//! Histogram families, and the bucket bounds that Kubernetes and etcd components commonly use.

use std::hash::Hash;

use prometheus_client::metrics::{
    family::Family,
    histogram::{Histogram, exponential_buckets},
};

/// Histograms that labels tell apart; `new` makes one when its labels are first seen.
#[must_use]
pub fn histograms<L: Clone + Eq + Hash>(new: fn() -> Histogram) -> Family<L, Histogram> {
    Family::new_with_constructor(new)
}

/// Upper bounds of which each is twice the one before: `first`, and as many in all as `count` says.
#[must_use]
pub fn doubling(first: f64, count: u16) -> Histogram {
    Histogram::new(exponential_buckets(first, 2.0, count))
}

/// The upper bounds of Prometheus' Go client, in seconds: what a histogram has where its program names none.
#[must_use]
pub fn usual() -> Histogram {
    Histogram::new([0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0])
}

#[cfg(test)]
mod tests {
    use prometheus_client::registry::Registry;

    use super::*;

    /// The upper bounds as a page tells them.
    fn bounds(histogram: Histogram) -> Vec<String> {
        let mut registry = Registry::default();
        registry.register("seconds", "Seconds", histogram);
        let page = crate::text(&registry).unwrap_or_default();
        let bound = |line: &str| Some(line.strip_prefix("seconds_bucket{le=\"")?.split_once('"')?.0.to_owned());
        page.lines().filter_map(bound).collect()
    }

    #[test]
    fn bounds_are_written_as_go_writes_them() {
        assert_eq!(bounds(doubling(0.001, 5)), ["0.001", "0.002", "0.004", "0.008", "0.016", "+Inf"]);
        assert_eq!(bounds(usual())[..3], ["0.005", "0.01", "0.025"]);
        assert_eq!(bounds(usual())[8..], ["2.5", "5.0", "10.0", "+Inf"]);
    }
}
