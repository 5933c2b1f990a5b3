//! Cost and result size estimates for function calls, from the sizes of their arguments. They match
//! the estimates of cel-go and the Kubernetes libraries.

use super::{DeclaredSize, LIST_CREATE_COST, NodeEstimate, Size, SizePath};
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
pub fn traversal_cost(characters: u64) -> u64 {
    scale_by_tenths(characters, CHAR_COST_TENTHS)
}

fn scale_by_tenths(size: u64, factor: u64) -> u64 {
    u64::try_from((u128::from(size) * u128::from(factor)).div_ceil(10)).unwrap_or(u64::MAX)
}

/// Cost factor of a regular expression of this many characters. It multiplies the cost of
/// traversing the input.
pub fn pattern_cost(characters: u64) -> u64 {
    u64::try_from((u128::from(characters) * u128::from(PATTERN_HUNDREDTHS)).div_ceil(100))
        .unwrap_or(u64::MAX)
}

fn is_text(type_: &Type) -> bool {
    matches!(type_, Type::String | Type::Bytes | Type::Dyn)
}

/// Returns the cost, excluding arguments, and the result size of an operator or global function.
pub(super) fn global_call(
    function: &str,
    types: &[&Type],
    estimates: &[NodeEstimate<'_>],
) -> (u64, Option<Size>) {
    if let ("_==_", [Type::Opaque(name), Type::Opaque(other)]) = (function, types)
        && name == other
    {
        let cost = match name.as_ref() {
            "kubernetes.URL" => traversal_cost(estimates[1].size.map_or(1, |size| size.max)),
            "kubernetes.NamedFormat" => traversal_cost(FORMAT_SIZE),
            _ => 1,
        };
        return (cost, None);
    }
    let sizes: Vec<Size> = estimates.iter().map(NodeEstimate::size).collect();
    match (function, sizes.as_slice()) {
        ("_&&_" | "_||_", _) => (0, None),
        ("_==_" | "_!=_", [left, right]) => (traversal_cost(left.max.min(right.max)), None),
        ("_<_" | "_<=_" | "_>_" | "_>=_", [left, right])
            if types.iter().all(|type_| is_text(type_)) =>
        {
            (traversal_cost(left.max.min(right.max)), None)
        }
        ("_+_", [left, right]) if types.iter().all(|type_| is_text(type_)) => {
            let size = left.saturating_add(*right);
            (traversal_cost(size.max), Some(size))
        }
        ("@in", [_, right]) if !matches!(types[1], Type::Map(..) | Type::Object(_)) => {
            (right.max, None)
        }
        ("string", [size]) if matches!(types[0], Type::Bytes | Type::Dyn) => {
            (traversal_cost(size.max), Some(Size { min: size.min / 4, ..*size }))
        }
        ("bytes", [size]) if matches!(types[0], Type::String | Type::Dyn) => (
            traversal_cost(size.max),
            Some(Size { min: size.min, max: size.max.saturating_mul(4) }),
        ),
        ("strings.quote", [size]) => (
            traversal_cost(size.max),
            Some(Size { min: size.min + 2, max: size.max.saturating_mul(2).saturating_add(2) }),
        ),
        ("url" | "jsonpatch.escapeKey", [size]) => (traversal_cost(size.max), Some(*size)),
        (
            "ip" | "cidr" | "isIP" | "isCIDR" | "quantity" | "isQuantity" | "semver" | "isSemver",
            [size, ..],
        ) => (traversal_cost(size.max), None),
        ("ip.isCanonical", [size]) => (scale_by_tenths(size.max, 2), None),
        ("sets.contains" | "sets.intersects", [left, right]) => {
            (left.max.saturating_mul(right.max).saturating_add(1), None)
        }
        ("sets.equivalent", [left, right]) => {
            (left.max.saturating_mul(right.max).saturating_mul(2).saturating_add(1), None)
        }
        _ => (1, None),
    }
}

/// Returns the cost, excluding receiver and arguments, and the result size of a member function.
pub(super) fn member_call(
    function: &str,
    types: &[&Type],
    estimates: &[NodeEstimate<'_>],
    int_arguments: &[Option<i64>],
) -> (u64, Option<Size>) {
    let sizes: Vec<Size> = estimates.iter().map(NodeEstimate::size).collect();
    let receiver = sizes[0];
    let arguments = &sizes[1..];
    match (function, arguments) {
        ("startsWith" | "endsWith", [size]) => (traversal_cost(size.max), None),
        ("contains", [size]) => {
            (traversal_cost(receiver.max).saturating_mul(traversal_cost(size.max)), None)
        }
        // Add 1 so that the pattern is charged even for an empty string.
        ("matches", [size]) => (
            traversal_cost(receiver.max.saturating_add(1)).saturating_mul(pattern_cost(size.max)),
            None,
        ),
        ("find" | "findAll", [size, ..]) => (
            traversal_cost(receiver.max.saturating_add(1)).saturating_mul(pattern_cost(size.max)),
            Some(Size { min: 0, ..receiver }),
        ),
        ("lowerAscii" | "upperAscii" | "substring" | "trim", _) => {
            (traversal_cost(receiver.max), Some(receiver))
        }
        ("format", _) if *types[0] == Type::String => (traversal_cost(receiver.max), None),
        ("replace", [old, new, ..]) => {
            (scale_by_tenths(receiver.max, 2), Some(replace_size(receiver, *old, *new)))
        }
        ("split", _) => {
            // A negative limit means unlimited, and the cast turns it into a very large number.
            let limit = int_arguments.get(1).copied().flatten().map(i64::cast_unsigned);
            (
                scale_by_tenths(receiver.max, 2),
                Some(Size { min: 0, max: limit.unwrap_or(receiver.max) }),
            )
        }
        ("join", _) => {
            let items =
                if matches!(types[0], Type::List(..)) { estimates[0].size_of_items() } else { 0 };
            let separators = arguments
                .first()
                .map_or(0, |size| size.max.saturating_mul(receiver.max.saturating_sub(1)));
            let max = receiver.max.saturating_mul(items).saturating_add(separators);
            (traversal_cost(max), Some(Size { min: 0, max }))
        }
        ("isSorted" | "sum" | "max" | "min" | "indexOf" | "lastIndexOf", _) => match types[0] {
            Type::List(item, _) if matches!(**item, Type::String | Type::Bytes) => {
                let item = traversal_cost(estimates[0].size_of_items());
                (receiver.max.saturating_mul(item.saturating_add(1)), None)
            }
            Type::List(..) => (receiver.max, None),
            _ => (traversal_cost(receiver.max), None),
        },
        ("containsIP" | "containsCIDR", [size]) => {
            let compared = traversal_cost(2 * ADDRESS_BYTES)
                + if function == "containsIP" { 0 } else { traversal_cost(ADDRESS_BYTES) + 1 };
            (
                compared.saturating_add(if *types[1] == Type::String {
                    traversal_cost(size.max)
                } else {
                    0
                }),
                None,
            )
        }
        ("validate", [size]) => {
            (traversal_cost(size.max).saturating_mul(pattern_cost(FORMAT_REGEX_LENGTH)), None)
        }
        _ => (1, None),
    }
}

impl NodeEstimate<'_> {
    /// Returns the declared size of a list's items, or `u64::MAX` for a computed list.
    fn size_of_items(&self) -> u64 {
        match self.path {
            SizePath::Declared(DeclaredSize { items: Some(items), .. }) => items.size,
            _ => u64::MAX,
        }
    }
}

/// Returns the cost, excluding arguments, and the result size of a list extension function; `None`
/// for other functions.
pub(super) fn list_extension_call(
    function: &str,
    receiver: Option<&Type>,
    estimates: &[NodeEstimate<'_>],
    int_arguments: &[Option<i64>],
) -> Option<(u64, Option<Size>)> {
    let size = estimates.first()?.size();
    let int_argument =
        |index: usize, default: u64| match int_arguments.get(index).copied().flatten() {
            Some(int_argument) => u64::try_from(int_argument).unwrap_or(0),
            None => default,
        };
    let (cost, size) = match function {
        "lists.range" => (int_argument(0, u64::MAX), Size::fixed(int_argument(0, u64::MAX))),
        "slice" => {
            let length = int_argument(1, size.max).wrapping_sub(int_argument(0, 0));
            (length, Size::fixed(length))
        }
        "reverse" => (size.max, size),
        "flatten" if int_arguments.is_empty() => (size.max, size),
        "flatten" => (size.max.saturating_mul(int_argument(0, u64::MAX)), size),
        "distinct" => (size.squared().max.saturating_mul(2), size.squared()),
        "sort" => {
            let item = if let Some(Type::List(item, _)) = receiver { item } else { &Type::Dyn };
            let (cost, size) = sort_estimate(size, item);
            return Some((cost, Some(size)));
        }
        _ => return None,
    };
    Some((cost.saturating_add(LIST_CREATE_COST + 1), Some(size)))
}

/// Returns the cost and result size of sorting a list by keys of type `key_type`.
pub(super) fn sort_estimate(size: Size, key_type: &Type) -> (u64, Size) {
    let cost = scale_by_tenths(size.squared().max, if is_text(key_type) { 21 } else { 20 });
    (cost.saturating_add(LIST_CREATE_COST + 1), size.squared())
}

/// Worst-case result size of `replace`. Assumes that the string is filled with matches of minimum
/// length, and that each replacement has the maximum length.
fn replace_size(text: Size, old: Size, new: Size) -> Size {
    let max = if old.min == 0 {
        text.max.saturating_add(1).saturating_mul(new.max).saturating_add(text.max)
    } else if new.max <= old.min {
        text.max
    } else {
        text.max.div_ceil(old.min).saturating_mul(new.max)
    };
    Size { min: 0, max }
}
