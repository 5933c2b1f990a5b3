//! Cost and result size estimates for function calls, from the sizes of their arguments. They match
//! the estimates of cel-go and the Kubernetes libraries.

use super::{CONSTRUCTION_COSTS, Extent, NodeEstimate, Place, Size};
use crate::types::Type;

/// Cost per character of traversing a string, in tenths of a cost unit. `PATTERN_HUNDREDTHS` is the
/// cost per character of a regular expression, in hundredths.
const CHAR_COST_TENTHS: u64 = 1;
const PATTERN_HUNDREDTHS: u64 = 25;
/// Maximum size of an IP address, for the cost of CIDR comparisons.
const ADDRESS_BYTES: u64 = 16;
/// Assumed length of a named format's regular expression. `FORMAT_SIZE` is the assumed size of a
/// format value in comparisons.
const FORMAT_REGEX_LENGTH: u64 = 128;
const FORMAT_SIZE: u64 = 64;

/// Cost of traversing a string of this many characters.
pub fn read(letters: u64) -> u64 {
    tenths(letters, CHAR_COST_TENTHS)
}

fn tenths(size: u64, factor: u64) -> u64 {
    u64::try_from((u128::from(size) * u128::from(factor)).div_ceil(10)).unwrap_or(u64::MAX)
}

/// Cost factor of a regular expression of this many characters. It multiplies the cost of
/// traversing the input.
pub fn pattern(letters: u64) -> u64 {
    u64::try_from((u128::from(letters) * u128::from(PATTERN_HUNDREDTHS)).div_ceil(100))
        .unwrap_or(u64::MAX)
}

fn is_text(type_: &Type) -> bool {
    matches!(type_, Type::String | Type::Bytes | Type::Dyn)
}

/// Returns the cost, excluding arguments, and the result size of an operator or global function.
pub(super) fn bare(
    function: &str,
    types: &[&Type],
    found: &[NodeEstimate<'_>],
) -> (u64, Option<Size>) {
    if let ("_==_", [Type::Opaque(one), Type::Opaque(other)]) = (function, types)
        && one == other
    {
        let cost = match one.as_ref() {
            "kubernetes.URL" => read(found[1].size.map_or(1, |size| size.most)),
            "kubernetes.NamedFormat" => read(FORMAT_SIZE),
            _ => 1,
        };
        return (cost, None);
    }
    let sizes: Vec<Size> = found.iter().map(NodeEstimate::size).collect();
    match (function, sizes.as_slice()) {
        ("_&&_" | "_||_", _) => (0, None),
        ("_==_" | "_!=_", [left, right]) => (read(left.most.min(right.most)), None),
        ("_<_" | "_<=_" | "_>_" | "_>=_", [left, right])
            if types.iter().all(|type_| is_text(type_)) =>
        {
            (read(left.most.min(right.most)), None)
        }
        ("_+_", [left, right]) if types.iter().all(|type_| is_text(type_)) => {
            let size = left.and(*right);
            (read(size.most), Some(size))
        }
        ("@in", [_, right]) if !matches!(types[1], Type::Map(..) | Type::Object(_)) => {
            (right.most, None)
        }
        ("string", [size]) if matches!(types[0], Type::Bytes | Type::Dyn) => {
            (read(size.most), Some(Size { least: size.least / 4, ..*size }))
        }
        ("bytes", [size]) if matches!(types[0], Type::String | Type::Dyn) => {
            (read(size.most), Some(Size { least: size.least, most: size.most.saturating_mul(4) }))
        }
        ("strings.quote", [size]) => (
            read(size.most),
            Some(Size {
                least: size.least + 2,
                most: size.most.saturating_mul(2).saturating_add(2),
            }),
        ),
        ("url" | "jsonpatch.escapeKey", [size]) => (read(size.most), Some(*size)),
        (
            "ip" | "cidr" | "isIP" | "isCIDR" | "quantity" | "isQuantity" | "semver" | "isSemver",
            [size, ..],
        ) => (read(size.most), None),
        ("ip.isCanonical", [size]) => (tenths(size.most, 2), None),
        ("sets.contains" | "sets.intersects", [left, right]) => {
            (left.most.saturating_mul(right.most).saturating_add(1), None)
        }
        ("sets.equivalent", [left, right]) => {
            (left.most.saturating_mul(right.most).saturating_mul(2).saturating_add(1), None)
        }
        _ => (1, None),
    }
}

/// Returns the cost, excluding receiver and arguments, and the result size of a member function.
pub(super) fn member(
    function: &str,
    types: &[&Type],
    found: &[NodeEstimate<'_>],
    numbers: &[Option<i64>],
) -> (u64, Option<Size>) {
    let sizes: Vec<Size> = found.iter().map(NodeEstimate::size).collect();
    let on = sizes[0];
    let arguments = &sizes[1..];
    match (function, arguments) {
        ("startsWith" | "endsWith", [size]) => (read(size.most), None),
        ("contains", [size]) => (read(on.most).saturating_mul(read(size.most)), None),
        // Add 1 so that the pattern is charged even for an empty string.
        ("matches", [size]) => {
            (read(on.most.saturating_add(1)).saturating_mul(pattern(size.most)), None)
        }
        ("find" | "findAll", [size, ..]) => (
            read(on.most.saturating_add(1)).saturating_mul(pattern(size.most)),
            Some(Size { least: 0, ..on }),
        ),
        ("lowerAscii" | "upperAscii" | "substring" | "trim", _) => (read(on.most), Some(on)),
        ("format", _) if *types[0] == Type::String => (read(on.most), None),
        ("replace", [old, new, ..]) => (tenths(on.most, 2), Some(replaced(on, *old, *new))),
        ("split", _) => {
            // A negative limit means unlimited, and the cast turns it into a very large number.
            let limit = numbers.get(1).copied().flatten().map(i64::cast_unsigned);
            (tenths(on.most, 2), Some(Size { least: 0, most: limit.unwrap_or(on.most) }))
        }
        ("join", _) => {
            let items =
                if matches!(types[0], Type::List(..)) { found[0].size_of_items() } else { 0 };
            let between = arguments
                .first()
                .map_or(0, |size| size.most.saturating_mul(on.most.saturating_sub(1)));
            let most = on.most.saturating_mul(items).saturating_add(between);
            (read(most), Some(Size { least: 0, most }))
        }
        ("isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf", _) => match types[0] {
            Type::List(item, _) if matches!(**item, Type::String | Type::Bytes) => {
                let item = read(found[0].size_of_items());
                (on.most.saturating_mul(item.saturating_add(1)), None)
            }
            Type::List(..) => (on.most, None),
            _ => (read(on.most), None),
        },
        ("containsIP" | "containsCIDR", [size]) => {
            let compared = read(2 * ADDRESS_BYTES)
                + if function == "containsIP" { 0 } else { read(ADDRESS_BYTES) + 1 };
            (
                compared.saturating_add(if *types[1] == Type::String {
                    read(size.most)
                } else {
                    0
                }),
                None,
            )
        }
        ("validate", [size]) => {
            (read(size.most).saturating_mul(pattern(FORMAT_REGEX_LENGTH)), None)
        }
        _ => (1, None),
    }
}

impl NodeEstimate<'_> {
    /// Returns the declared size of a list's items, or `u64::MAX` for a computed list.
    fn size_of_items(&self) -> u64 {
        match self.place {
            Place::At(Extent { items: Some(items), .. }) => items.size,
            _ => u64::MAX,
        }
    }
}

/// Returns the cost, excluding arguments, and the result size of a list extension function; `None`
/// for other functions.
pub(super) fn lists(
    function: &str,
    on: Option<&Type>,
    found: &[NodeEstimate<'_>],
    numbers: &[Option<i64>],
) -> Option<(u64, Option<Size>)> {
    let size = found.first()?.size();
    let number = |at: usize, other: u64| match numbers.get(at).copied().flatten() {
        Some(number) => u64::try_from(number).unwrap_or(0),
        None => other,
    };
    let (cost, size) = match function {
        "lists.range" => (number(0, u64::MAX), Size::count(number(0, u64::MAX))),
        "slice" => {
            let length = number(1, size.most).wrapping_sub(number(0, 0));
            (length, Size::count(length))
        }
        "reverse" => (size.most, size),
        "flatten" if numbers.is_empty() => (size.most, size),
        "flatten" => (size.most.saturating_mul(number(0, u64::MAX)), size),
        "distinct" => (size.squared().most.saturating_mul(2), size.squared()),
        "sort" => {
            let item = if let Some(Type::List(item, _)) = on { item } else { &Type::Dyn };
            let (cost, size) = sorting(size, item);
            return Some((cost, Some(size)));
        }
        _ => return None,
    };
    Some((cost.saturating_add(CONSTRUCTION_COSTS[0] + 1), Some(size)))
}

/// Returns the cost and result size of sorting a list by keys of type `by`.
pub(super) fn sorting(size: Size, by: &Type) -> (u64, Size) {
    let cost = tenths(size.squared().most, if is_text(by) { 21 } else { 20 });
    (cost.saturating_add(CONSTRUCTION_COSTS[0] + 1), size.squared())
}

/// Worst-case result size of `replace`. Assumes that the string is filled with matches of minimum
/// length, and that each replacement has the maximum length.
fn replaced(text: Size, old: Size, new: Size) -> Size {
    let most = if old.least == 0 {
        text.most.saturating_add(1).saturating_mul(new.most).saturating_add(text.most)
    } else if new.most <= old.least {
        text.most
    } else {
        text.most.div_ceil(old.least).saturating_mul(new.most)
    };
    Size { least: 0, most }
}
