//! Durability: every acknowledged write is present.

use std::collections::BTreeMap;

use crate::history::Write;

/// Reports acknowledged creates whose object is missing or changed. `current` maps each existing
/// object to its version.
#[must_use]
pub fn lost_creates(created: &[Write], current: &BTreeMap<String, u64>) -> Vec<String> {
    let missing = created.iter().filter(|write| current.get(&write.name) != Some(&write.version));
    missing
        .map(|write| {
            format!(
                "{} was acknowledged at {}, there is {:?}",
                write.name,
                write.version,
                current.get(&write.name)
            )
        })
        .collect()
}

/// Reports counters that are missing or lower than their last acknowledged update. `current` maps
/// each counter to its current value.
#[must_use]
pub fn reverted_updates(updated: &[Write], current: &BTreeMap<String, u64>) -> Vec<String> {
    let mut last: BTreeMap<&str, u64> = BTreeMap::new();
    for write in updated {
        let sequence = last.entry(&write.name).or_default();
        *sequence = write.sequence.max(*sequence);
    }
    let reverted = last
        .into_iter()
        .filter(|(name, sequence)| current.get(*name).is_none_or(|value| value < sequence));
    reverted
        .map(|(name, sequence)| {
            format!("{name} was acknowledged with {sequence}, it has {:?}", current.get(name))
        })
        .collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn write(name: &str, version: u64, sequence: u64) -> Write {
        Write { name: name.into(), version, sequence, acknowledged_at: Duration::ZERO }
    }

    #[test]
    fn lost_write_is_detected() {
        let created = [write("a", 1, 0), write("b", 2, 0), write("c", 3, 0)];
        let complete = BTreeMap::from([
            ("a".into(), 1),
            ("b".into(), 2),
            ("c".into(), 3),
            ("unanswered".into(), 4),
        ]);
        assert_eq!(lost_creates(&created, &complete), [""; 0]);
        let faulty = BTreeMap::from([("a".into(), 1), ("c".into(), 7)]);
        assert_eq!(
            lost_creates(&created, &faulty),
            ["b was acknowledged at 2, there is None", "c was acknowledged at 3, there is Some(7)"]
        );
    }

    #[test]
    fn reverted_update_is_detected() {
        let updated = [write("r", 1, 1), write("r", 2, 2)];
        assert_eq!(reverted_updates(&updated, &BTreeMap::from([("r".into(), 3)])), [""; 0]);
        assert_eq!(
            reverted_updates(&updated, &BTreeMap::from([("r".into(), 1)])),
            ["r was acknowledged with 2, it has Some(1)"]
        );
        assert_eq!(reverted_updates(&updated, &BTreeMap::new()).len(), 1);
    }
}
