//! The Prometheus text format, which every scraper reads. prometheus-client writes OpenMetrics,
//! which differs in a few lines.
//! <https://prometheus.io/docs/instrumenting/exposition_formats/#text-based-format>

use std::fmt::Error;

use prometheus_client::{encoding, registry::Registry};

/// `Content-Type` of a metrics response.
pub const MEDIA_TYPE: &str = "text/plain; version=0.0.4; charset=utf-8";

/// Encodes a registry in the Prometheus text format.
pub fn encode_registry(registry: &Registry) -> Result<String, Error> {
    let mut open_metrics = String::new();
    encoding::text::encode(&mut open_metrics, registry)?;
    Ok(from_open_metrics(&open_metrics))
}

/// Converts OpenMetrics to the Prometheus text format. In OpenMetrics, a counter's `HELP` and
/// `TYPE` lines omit the `_total` suffix that its samples have. In the output, these lines use the
/// same name as the samples, which has no suffix only for a [`BareCounter`](crate::BareCounter).
fn from_open_metrics(open_metrics: &str) -> String {
    let mut text = String::with_capacity(open_metrics.len());
    let mut help = None;
    let mut lines = open_metrics.lines().peekable();
    while let Some(line) = lines.next() {
        if let Some(rest) = line.strip_prefix("# HELP ") {
            help = rest.split_once(' ');
        } else if let Some((name, kind)) =
            line.strip_prefix("# TYPE ").and_then(|rest| rest.split_once(' '))
        {
            let is_bare = |sample: &&str| {
                sample.strip_prefix(name).is_some_and(|rest| rest.starts_with(['{', ' ']))
            };
            let (suffix, kind) = match kind {
                "counter" => {
                    (if lines.peek().is_some_and(is_bare) { "" } else { "_total" }, "counter")
                }
                "info" => ("_info", "gauge"),
                "unknown" => ("", "untyped"),
                kind => ("", kind),
            };
            if let Some((_, help_text)) = help.take().filter(|(help_name, _)| *help_name == name) {
                text.extend(["# HELP ", name, suffix, " ", help_text, "\n"]);
            }
            text.extend(["# TYPE ", name, suffix, " ", kind, "\n"]);
        } else if line != "# EOF" && !line.starts_with("# UNIT ") {
            text.extend([line, "\n"]);
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use prometheus_client::metrics::{counter::Counter, family::Family, gauge::Gauge};

    use super::*;
    use crate::BareCounter;

    #[test]
    fn counter_metadata_uses_the_sample_name() {
        let mut registry = Registry::default();
        let counter: Counter = Counter::default();
        counter.inc();
        registry.register("requests", "Requests", counter);
        let changes = Family::<[(&str, &str); 1], BareCounter>::default();
        changes.get_or_create(&[("operation", "create")]).inc();
        registry.register("changes", "Changes", changes);
        registry.register("depth", "Depth", Gauge::<i64>::default());
        let output = "# HELP requests_total Requests.\n\
                    # TYPE requests_total counter\n\
                    requests_total 1\n\
                    # HELP changes Changes.\n\
                    # TYPE changes counter\n\
                    changes{operation=\"create\"} 1\n\
                    # HELP depth Depth.\n\
                    # TYPE depth gauge\n\
                    depth 0\n";
        assert_eq!(encode_registry(&registry).as_deref(), Ok(output));
    }
}
