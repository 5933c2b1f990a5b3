//! Histogram families, and the bucket bounds that Kubernetes and etcd components commonly use.

use std::hash::Hash;

use prometheus_client::metrics::{
    family::Family,
    histogram::{Histogram, exponential_buckets},
};

/// Creates a labeled histogram family. `new` is called on the first use of each label set.
#[must_use]
pub fn histogram_family<L: Clone + Eq + Hash>(new: fn() -> Histogram) -> Family<L, Histogram> {
    Family::new_with_constructor(new)
}

/// Creates a histogram with `count` exponential buckets, starting at `first` with a factor of 2.
#[must_use]
pub fn doubling_histogram(first: f64, count: u16) -> Histogram {
    Histogram::new(exponential_buckets(first, 2.0, count))
}

/// Creates a histogram with the default buckets of the Prometheus Go client, in seconds.
#[must_use]
pub fn default_histogram() -> Histogram {
    Histogram::new([0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0])
}

#[cfg(test)]
mod tests {
    use prometheus_client::registry::Registry;

    use super::*;

    /// Returns the `le` label values in the encoded output.
    fn bounds(histogram: Histogram) -> Vec<String> {
        let mut registry = Registry::default();
        registry.register("seconds", "Seconds", histogram);
        let output = crate::encode_registry(&registry).unwrap_or_default();
        let bound = |line: &str| {
            Some(line.strip_prefix("seconds_bucket{le=\"")?.split_once('"')?.0.to_owned())
        };
        output.lines().filter_map(bound).collect()
    }

    #[test]
    fn bucket_bounds_are_encoded_as_decimals() {
        assert_eq!(
            bounds(doubling_histogram(0.001, 5)),
            ["0.001", "0.002", "0.004", "0.008", "0.016", "+Inf"]
        );
        assert_eq!(bounds(default_histogram())[..3], ["0.005", "0.01", "0.025"]);
        assert_eq!(bounds(default_histogram())[8..], ["2.5", "5.0", "10.0", "+Inf"]);
    }
}
