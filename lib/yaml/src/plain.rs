//! Resolves plain (unquoted) scalars as YAML 1.1, as Kubernetes does. The parser implements YAML
//! 1.2, in which `yes` and `0644` are strings. Pure.

use base64::{
    Engine, alphabet,
    engine::{GeneralPurpose, GeneralPurposeConfig},
};
use serde_json::{Number, Value};

/// Base64 as Go decodes it.
const BASE64: GeneralPurpose = GeneralPurpose::new(
    &alphabet::STANDARD,
    GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
);

/// Whether a scalar, which is a slice of the document, has neither quotes nor a verbatim tag
/// (`!<...>`).
#[must_use]
pub fn is_plain(document: &[u8], scalar: &str) -> bool {
    let offset = scalar.as_ptr().addr().checked_sub(document.as_ptr().addr());
    let Some((before, rest)) = offset.and_then(|offset| document.split_at_checked(offset)) else {
        return false;
    };
    !matches!(rest.get(scalar.len()), Some(b'"' | b'\''))
        && !before.trim_ascii_end().ends_with(b":str>")
}

/// Resolves a tagged scalar. A scalar with an unknown tag resolves to a string.
pub fn tagged<E: serde::de::Error>(tag: &str, scalar: String) -> Result<Value, E> {
    let is_of_type = match tag {
        "!null" => Value::is_null,
        "!bool" => Value::is_boolean,
        "!int" => |value: &Value| value.is_i64() || value.is_u64(),
        "!float" => Value::is_number,
        "!binary" => {
            let bytes = BASE64
                .decode(scalar.replace(['\r', '\n'], ""))
                .map_err(|_| E::custom("!!binary value contains invalid base64 data"))?;
            return Ok(String::from_utf8_lossy(&bytes).into());
        }
        _ => return Ok(scalar.into()),
    };
    resolve(&scalar)
        .filter(is_of_type)
        .ok_or_else(|| E::custom(format!("cannot decode `{scalar}` as a !{tag}")))
}

/// A floating-point key as a string: Go's `%g` at single precision.
#[must_use]
pub fn float_key(value: f64) -> String {
    let value = value as f32;
    let scientific = format!("{value:e}");
    match scientific
        .split_once('e')
        .and_then(|(mantissa, exponent)| Some((mantissa, exponent.parse::<i32>().ok()?)))
    {
        Some((_, -4..6)) => value.to_string(),
        Some((mantissa, exponent)) => format!("{mantissa}e{exponent:+03}"),
        None => scientific.to_lowercase().replace("inf", ".inf").replace("nan", ".nan"),
    }
}

/// Resolves a plain scalar to a null, boolean or number by YAML 1.1. Returns `None` for a string.
#[must_use]
pub fn resolve(scalar: &str) -> Option<Value> {
    match scalar {
        "" | "~" | "null" | "Null" | "NULL" => return Some(Value::Null),
        "true" | "True" | "TRUE" | "y" | "Y" | "yes" | "Yes" | "YES" | "on" | "On" | "ON" => {
            return Some(true.into());
        }
        "false" | "False" | "FALSE" | "n" | "N" | "no" | "No" | "NO" | "off" | "Off" | "OFF" => {
            return Some(false.into());
        }
        _ => {}
    }
    if !scalar
        .starts_with(|character: char| character.is_ascii_digit() || matches!(character, '+' | '-'))
        && !is_fraction(scalar)
    {
        return None;
    }
    let digits = scalar.replace('_', "");
    if let Some(integral) = parse_integer(&digits) {
        return i64::try_from(integral)
            .map(Value::from)
            .or_else(|_| u64::try_from(integral).map(Value::from))
            .ok();
    }
    let is_number =
        digits.bytes().all(|character| character.is_ascii_digit() || b".eE+-".contains(&character));
    let number: f64 = digits.parse().ok().filter(|number: &f64| is_number && number.is_finite())?;
    Some(float_to_json(number))
}

fn is_fraction(scalar: &str) -> bool {
    matches!(scalar.as_bytes(), [b'.', b'0'..=b'9', ..])
}

/// Parses an integer with an optional sign and base prefix.
fn parse_integer(digits: &str) -> Option<i128> {
    let (sign, digits) = match digits.strip_prefix('-') {
        Some(digits) => (-1, digits),
        None => (1, digits.strip_prefix('+').unwrap_or(digits)),
    };
    let digits = digits.to_ascii_lowercase();
    let prefixed =
        [("0x", 16), ("0b", 2), ("0o", 8), ("0", 8)].into_iter().find_map(|(prefix, base)| {
            let rest = digits.strip_prefix(prefix).filter(|rest| !rest.is_empty())?;
            Some((rest, base))
        });
    let (digits, base) = prefixed.unwrap_or((digits.as_str(), 10));
    let is_signed = digits.starts_with(['+', '-']);
    i128::from_str_radix(digits, base).ok().filter(|_| !is_signed).map(|number| sign * number)
}

/// Converts a float to JSON. A whole number becomes an integer, as it does when Kubernetes decodes
/// the JSON.
#[must_use]
pub fn float_to_json(value: f64) -> Value {
    let integral = (value.fract() == 0.0).then(|| value.to_string().parse::<i64>().ok());
    integral
        .flatten()
        .map_or_else(|| Number::from_f64(value).map_or(Value::Null, Value::Number), Value::from)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn plain_scalars_resolve_as_in_yaml_1_1() {
        for (scalar, value) in [
            ("yes", json!(true)),
            ("Off", json!(false)),
            ("0644", json!(420)),
            ("-010", json!(-8)),
            ("1_000", json!(1000)),
            ("0x1_0", json!(16)),
            ("08", json!(8)),
            ("1_0.5", json!(10.5)),
            ("18446744073709551615", json!(u64::MAX)),
        ] {
            assert_eq!(resolve(scalar), Some(value), "{scalar}");
        }
        for text in
            ["yEs", "nope", "2026-01-02", "1.2.3", "1Gi", "0x", "-", "+-1", "1e999", "10.0.0.0/8"]
        {
            assert_eq!(resolve(text), None, "{text}");
        }
        assert_eq!((float_to_json(3.0), float_to_json(-0.5)), (json!(3), json!(-0.5)));
    }
}
