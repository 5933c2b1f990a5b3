//! Leaks: a deleted workload leaves no processes, mounts, interfaces, routes, rules or cgroups.

use std::collections::BTreeMap;

/// Resource counts, keyed by node and resource type.
pub type Footprint = BTreeMap<(String, &'static str), usize>;

/// Reports the counts that have increased.
#[must_use]
pub fn leaked_resources(before: &Footprint, after: &Footprint) -> Vec<String> {
    let increased = after.iter().filter_map(|(key, count)| {
        let previous = before.get(key).copied().unwrap_or(0);
        (*count > previous).then(|| format!("{} has {count} {}, it had {previous}", key.0, key.1))
    });
    increased.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leaked_mount_is_detected() {
        let footprint = |mounts| {
            Footprint::from([
                (("agent-1".into(), "mounts"), mounts),
                (("agent-1".into(), "processes"), 3),
            ])
        };
        assert_eq!(leaked_resources(&footprint(10), &footprint(10)), [""; 0]);
        assert_eq!(leaked_resources(&footprint(10), &footprint(9)), [""; 0]);
        assert_eq!(
            leaked_resources(&footprint(10), &footprint(11)),
            ["agent-1 has 11 mounts, it had 10"]
        );
        assert_eq!(leaked_resources(&Footprint::new(), &footprint(1)).len(), 2);
    }
}
