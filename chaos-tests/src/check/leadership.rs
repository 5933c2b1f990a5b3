//! Leader election: a Lease changes its holder only after it expired or was released, so two
//! leaders never write at once.

use serde_json::Value;

use crate::history::Event;

/// The spec of a Lease at one version.
#[derive(Debug, PartialEq)]
struct LeaseSpec {
    holder: String,
    renew_time: f64,
    seconds: f64,
}

fn parse_lease(lease: &Value) -> LeaseSpec {
    let spec = &lease["spec"];
    let seconds = spec["leaseDurationSeconds"].as_f64().unwrap_or(0.0);
    let renew_time = spec["renewTime"].as_str().and_then(parse_timestamp).unwrap_or(0.0);
    LeaseSpec {
        holder: spec["holderIdentity"].as_str().unwrap_or_default().into(),
        renew_time,
        seconds,
    }
}

/// Parses a timestamp such as `2026-01-31T10:20:30.123456Z` into seconds since the epoch.
fn parse_timestamp(text: &str) -> Option<f64> {
    let (date, time) = text.strip_suffix('Z')?.split_once('T')?;
    let date: Vec<i64> = date.split('-').filter_map(|part| part.parse().ok()).collect();
    let time: Vec<f64> = time.split(':').filter_map(|part| part.parse().ok()).collect();
    let [year, month, day] = date.as_slice() else { return None };
    let [hours, minutes, seconds] = time.as_slice() else { return None };
    // Days since the epoch in the proleptic Gregorian calendar. Years start in March, so that the
    // leap day comes last.
    let (year, month) = if *month > 2 { (*year, month - 3) } else { (year - 1, month + 9) };
    let days = 365 * year + year.div_euclid(4) - year.div_euclid(100)
        + year.div_euclid(400)
        + (153 * month + 2) / 5
        + day
        - 719_469;
    Some(days as f64 * 86_400.0 + hours * 3600.0 + minutes * 60.0 + seconds)
}

/// Reports takeovers before the previous holder's lease expired. `events` must belong to one Lease.
#[must_use]
pub fn early_takeovers(events: &[Event]) -> Vec<String> {
    let specs: Vec<LeaseSpec> = events
        .iter()
        .filter(|event| event.event_type != "ERROR")
        .map(|event| parse_lease(&event.object))
        .collect();
    let mut findings = Vec::new();
    for pair in specs.windows(2) {
        let before = &pair[0];
        let after = &pair[1];
        let changed =
            before.holder != after.holder && !before.holder.is_empty() && !after.holder.is_empty();
        let expiry = before.renew_time + before.seconds;
        if changed && after.renew_time < expiry {
            findings.push(format!(
                "{} claims {:.3} s before {}'s claim ends",
                after.holder,
                expiry - after.renew_time,
                before.holder
            ));
        }
    }
    findings
}

/// Counts leader changes.
#[must_use]
pub fn leader_changes(events: &[Event]) -> usize {
    let holders: Vec<String> = events
        .iter()
        .map(|event| parse_lease(&event.object).holder)
        .filter(|holder| !holder.is_empty())
        .collect();
    holders.windows(2).filter(|pair| pair[0] != pair[1]).count()
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn event(holder: &str, second: &str) -> Event {
        let spec = json!({
            "holderIdentity": holder,
            "leaseDurationSeconds": 4,
            "renewTime": format!("2026-02-28T23:59:{second}Z"),
        });
        Event {
            event_type: "MODIFIED".into(),
            name: "lease".into(),
            version: 0,
            object: json!({ "spec": spec }),
        }
    }

    #[test]
    fn takeover_before_lease_expiry_is_detected() {
        let orderly = [
            event("a", "10.000000"),
            event("a", "12.000000"),
            event("b", "16.100000"),
            event("", "17.0"),
            event("c", "17.1"),
        ];
        assert_eq!(early_takeovers(&orderly), [""; 0]);
        assert_eq!(leader_changes(&orderly), 2);
        let faulty = [event("a", "10.000000"), event("b", "12.000000")];
        assert_eq!(early_takeovers(&faulty), ["b claims 2.000 s before a's claim ends"]);
    }

    #[test]
    fn timestamps_are_parsed() {
        assert_eq!(parse_timestamp("1970-01-01T00:00:01.500000Z"), Some(1.5));
        assert_eq!(parse_timestamp("2000-03-01T00:00:00Z"), Some(951_868_800.0));
        assert_eq!(parse_timestamp("yesterday"), None);
    }
}
