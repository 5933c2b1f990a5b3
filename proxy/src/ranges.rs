//! Normalizes CIDR ranges for nftables sets, which accept neither duplicates nor nested ranges.
//! Pure.

use kontiki_api::cidr::Cidr;

/// Removes duplicates and ranges that are contained in another.
#[must_use]
pub fn remove_nested(mut ranges: Vec<Cidr>) -> Vec<Cidr> {
    ranges.sort_by_key(|range| (range.network(), range.prefix_len()));
    let mut kept: Vec<Cidr> = Vec::with_capacity(ranges.len());
    for range in ranges {
        // Because the ranges are sorted, only the last kept range can contain the current range.
        if kept.last().is_none_or(|last| last.offset_of(range.network()).is_none()) {
            kept.push(range);
        }
    }
    kept
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn nested_and_duplicate_ranges_are_removed() {
        for (ranges, expected) in [
            ("", ""),
            ("10.1.2.0/24 10.0.0.0/8 10.1.0.0/16 11.0.0.0/8", "10.0.0.0/8 11.0.0.0/8"),
            ("10.1.2.3/16 10.1.0.0/16 10.2.0.0/16", "10.1.0.0/16 10.2.0.0/16"),
            ("fd00:1::/32 fd00::/16 0.0.0.0/0 10.0.0.0/8", "0.0.0.0/0 fd00::/16"),
        ] {
            let kept = remove_nested(
                ranges.split_whitespace().map(|range| Cidr::parse(range).unwrap()).collect(),
            );
            assert_eq!(
                kept.iter().map(ToString::to_string).collect::<Vec<_>>().join(" "),
                expected
            );
        }
    }
}
