//! Looks up time zones by name.

use jiff::tz::{TimeZone, TimeZoneDatabase};

/// The zone of a name, as the machine has it. Older names, such as `US/Pacific`, are missing on some and are known all the same.
#[must_use]
pub fn find(name: &str) -> Option<TimeZone> {
    TimeZone::get(name).or_else(|_| TimeZoneDatabase::bundled().get(name)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn older_names_are_known_too() {
        for name in ["UTC", "Europe/Berlin", "US/Pacific"] {
            assert_eq!(find(name).as_ref().and_then(TimeZone::iana_name), Some(name));
        }
        assert_eq!(find("Nowhere/At-All"), None);
    }
}
