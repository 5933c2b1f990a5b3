//! Computes resource usage between two readings. Performs no I/O.

use std::collections::{BTreeMap, HashMap};

use super::readings::{Counters, Reading};

/// CPU and memory usage of a node or container.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    pub cpu_nanocores: u64,
    /// Working set size.
    pub memory_bytes: u64,
}

/// Usage measured over a time window.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Measurement<T> {
    /// End of the window, in milliseconds since the epoch.
    pub timestamp_ms: i64,
    pub window_ms: i64,
    pub usage: T,
}

/// Containers of a pod by name.
pub type Containers = BTreeMap<String, Usage>;

/// Resource usage of a node and its pods.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeUsage {
    /// `None` until the node appears in two readings.
    pub node: Option<Measurement<Usage>>,
    /// Keyed by namespace and name.
    pub pods: HashMap<(String, String), Measurement<Containers>>,
}

/// Computes the usage between two readings. A container that started in between is measured from
/// its start time.
#[must_use]
pub fn usage_between(older: &Reading, newer: &Reading) -> NodeUsage {
    let node = newer.node.as_ref().and_then(|after| measure(older.node.as_ref(), after));
    let mut pods: HashMap<(String, String), Measurement<Containers>> = HashMap::new();
    for ((namespace, pod, container), after) in &newer.containers {
        let before = older.containers.get(&(namespace.clone(), pod.clone(), container.clone()));
        let Some(measurement) = measure(before, after) else { continue };
        let entry = pods.entry((namespace.clone(), pod.clone())).or_default();
        // A pod gets the oldest timestamp and the longest window of its containers.
        entry.timestamp_ms = if entry.timestamp_ms == 0 {
            measurement.timestamp_ms
        } else {
            entry.timestamp_ms.min(measurement.timestamp_ms)
        };
        entry.window_ms = entry.window_ms.max(measurement.window_ms);
        entry.usage.insert(container.clone(), measurement.usage);
    }
    NodeUsage { node, pods }
}

fn measure(before: Option<&Counters>, after: &Counters) -> Option<Measurement<Usage>> {
    // A restart resets the counter to zero.
    let same_instance = before.filter(|before| {
        before.started_at == after.started_at && before.cpu_seconds <= after.cpu_seconds
    });
    let (cpu, since) = match same_instance {
        Some(before) => (before.cpu_seconds, before.timestamp_ms),
        #[allow(clippy::cast_possible_truncation, reason = "a Unix time in milliseconds fits")]
        None if after.started_at > 0.0 => (0.0, (after.started_at * 1e3) as i64),
        None => return None,
    };
    let window_ms = after.timestamp_ms - since;
    if window_ms <= 0 {
        return None;
    }
    #[allow(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "usage is not negative"
    )]
    let usage = Usage {
        cpu_nanocores: ((after.cpu_seconds - cpu) / (window_ms as f64 / 1e3) * 1e9) as u64,
        memory_bytes: after.memory_bytes as u64,
    };
    Some(Measurement { timestamp_ms: after.timestamp_ms, window_ms, usage })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn counters(cpu_seconds: f64, started_at: f64, timestamp_ms: i64) -> Counters {
        Counters { cpu_seconds, memory_bytes: 4096.0, started_at, timestamp_ms }
    }

    fn reading(node: Counters, containers: &[(&str, Counters)]) -> Reading {
        let key = |name: &str| ("n".to_owned(), "p".to_owned(), name.to_owned());
        Reading {
            node: Some(node),
            containers: containers.iter().map(|(name, counters)| (key(name), *counters)).collect(),
        }
    }

    #[test]
    fn rates_cover_the_window_between_readings() {
        let older = reading(
            counters(10.0, 0.0, 20_000),
            &[("a", counters(1.0, 5.0, 20_000)), ("b", counters(9.0, 5.0, 20_000))],
        );
        let newer = reading(
            counters(15.0, 0.0, 30_000),
            // `b` restarted at 28 s, `c` first started at 25 s, and `d` reports no start time.
            &[
                ("a", counters(6.0, 5.0, 30_000)),
                ("b", counters(1.0, 28.0, 30_000)),
                ("c", counters(1.0, 25.0, 30_000)),
                ("d", counters(1.0, 0.0, 30_000)),
            ],
        );
        let result = usage_between(&older, &newer);
        let usage = |cpu_nanocores| Usage { cpu_nanocores, memory_bytes: 4096 };
        assert_eq!(
            result.node,
            Some(Measurement {
                timestamp_ms: 30_000,
                window_ms: 10_000,
                usage: usage(500_000_000)
            })
        );
        let pod = &result.pods[&("n".to_owned(), "p".to_owned())];
        assert_eq!((pod.timestamp_ms, pod.window_ms), (30_000, 10_000));
        let expected = [("a", 500_000_000), ("b", 500_000_000), ("c", 200_000_000)];
        assert_eq!(
            pod.usage,
            expected.into_iter().map(|(name, cpu)| (name.to_owned(), usage(cpu))).collect()
        );
        assert_eq!(usage_between(&newer, &newer).node, None, "no time has passed");
    }
}
