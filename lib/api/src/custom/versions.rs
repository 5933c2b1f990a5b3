//! Version priority: stable before beta before alpha, newer before older, and all other names last
//! in alphabetical order.

use std::cmp::Reverse;

/// The sort key of a version. Preferred versions sort first.
#[must_use]
pub fn version_sort_key(version: &str) -> (u8, Reverse<u64>, Reverse<u64>, String) {
    let digits = |text: &str| text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len());
    let other = || (3, Reverse(0), Reverse(0), version.to_owned());
    let Some(rest) = version.strip_prefix('v') else { return other() };
    let (major, rest) = rest.split_at(digits(rest));
    let Ok(major) = major.parse() else { return other() };
    let (stage, minor) = match (rest, rest.strip_prefix("beta"), rest.strip_prefix("alpha")) {
        ("", ..) => (0, "0"),
        (_, Some(minor), _) => (1, minor),
        (_, _, Some(minor)) => (2, minor),
        _ => return other(),
    };
    minor
        .parse()
        .map_or_else(|_| other(), |minor| (stage, Reverse(major), Reverse(minor), String::new()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_sort_in_kubernetes_priority_order() {
        let sorted = [
            "v10",
            "v2",
            "v1",
            "v11beta2",
            "v10beta3",
            "v3beta1",
            "v12alpha1",
            "v11alpha2",
            "foo1",
            "foo10",
            "v2beta",
        ];
        let mut versions = sorted;
        versions.sort_unstable();
        versions.sort_by_key(|version| version_sort_key(version));
        assert_eq!(versions, sorted);
    }
}
