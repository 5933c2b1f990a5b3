//! Looks up time zones by name.

use jiff::tz::{TimeZone, TimeZoneDatabase};

/// Looks up a zone in the system database, then in the bundled one: some systems lack legacy names
/// such as `US/Pacific`.
#[must_use]
pub fn find(name: &str) -> Option<TimeZone> {
    TimeZone::get(name).or_else(|_| TimeZoneDatabase::bundled().get(name)).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn current_and_legacy_zone_names_are_found() {
        for name in ["UTC", "Europe/Berlin", "US/Pacific"] {
            assert_eq!(find(name).as_ref().and_then(TimeZone::iana_name), Some(name));
        }
        assert_eq!(find("Nowhere/At-All"), None);
    }
}
