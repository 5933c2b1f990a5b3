//! `string.format`: `%s`, `%d`, `%f`, `%e`, `%b`, `%x`, `%X`, `%o`. Numbers are formatted for the
//! English locale.

use super::Result;
use crate::{
    error::EvalError,
    types::Type,
    value::{Key, Value},
};

/// Maximum number of decimal places.
const PRECISION_MAX: usize = 100;
/// Default number of decimal places.
const DEFAULT_PRECISION: usize = 6;

/// A formatting clause, such as `%.2f`.
#[derive(Clone, Copy, Debug)]
pub struct Clause {
    /// The conversion character, such as `s`.
    pub verb: char,
    precision: Option<usize>,
}

/// An invalid formatting clause, with cel-go's message.
#[derive(Debug, thiserror::Error)]
pub enum ClauseError {
    #[error("unexpected end of string")]
    UnexpectedEnd,
    #[error(
        "could not parse formatting clause: error while parsing precision: could not find end of \
         precision specifier"
    )]
    UnterminatedPrecision,
    #[error(
        "could not parse formatting clause: error while parsing precision: error while converting \
         precision to integer: strconv.Atoi: parsing {0:?}: invalid syntax"
    )]
    InvalidPrecision(String),
    #[error("could not parse formatting clause: unrecognized formatting clause \"{0}\"")]
    Unrecognized(char),
}

/// A segment of a format string: literal text, or a clause or its parse error.
enum Segment<'a> {
    Text(&'a str),
    Clause(std::result::Result<Clause, ClauseError>),
}

fn segments(template: &str) -> impl Iterator<Item = Segment<'_>> {
    let mut rest = template;
    std::iter::from_fn(move || {
        let (text, after) = match rest.strip_prefix('%') {
            None if rest.is_empty() => return None,
            None => rest.split_at(rest.find('%').unwrap_or(rest.len())),
            Some(after) if after.starts_with('%') => after.split_at(1),
            Some(after) => {
                let parsed = parse_clause(after);
                rest = parsed.as_ref().map_or("", |(_, after)| after);
                return Some(Segment::Clause(parsed.map(|(clause, _)| clause)));
            }
        };
        rest = after;
        Some(Segment::Text(text))
    })
}

/// Returns the clauses of a format string, ending at the first parse error.
pub fn clauses(template: &str) -> impl Iterator<Item = std::result::Result<Clause, ClauseError>> {
    segments(template).filter_map(|segment| {
        if let Segment::Clause(parsed) = segment { Some(parsed) } else { None }
    })
}

/// Parses the clause that follows a `%`, and also returns the remaining input.
fn parse_clause(text: &str) -> std::result::Result<(Clause, &str), ClauseError> {
    let mut rest = text;
    let mut precision = None;
    if let Some(after) = text.strip_prefix('.') {
        let end = after
            .find(|character: char| !character.is_ascii_digit())
            .ok_or(ClauseError::UnterminatedPrecision)?;
        let (digits, after) = after.split_at(end);
        precision = digits.parse().ok().filter(|digits| *digits <= PRECISION_MAX);
        if precision.is_none() {
            return Err(ClauseError::InvalidPrecision(digits.to_owned()));
        }
        rest = after;
    }
    let mut characters = rest.chars();
    match characters.next().ok_or(ClauseError::UnexpectedEnd)? {
        verb @ ('s' | 'd' | 'f' | 'e' | 'b' | 'x' | 'X' | 'o') => {
            Ok((Clause { verb, precision }, characters.as_str()))
        }
        verb => Err(ClauseError::Unrecognized(verb)),
    }
}

/// Whether a clause can format values of a type.
pub fn supports_type(verb: char, type_: &Type) -> bool {
    match type_ {
        Type::Dyn | Type::Parameter(_) => true,
        Type::Int | Type::Uint => !matches!(verb, 'f' | 'e'),
        Type::Double => matches!(verb, 's' | 'f' | 'e'),
        Type::Bool => matches!(verb, 's' | 'b'),
        Type::String => matches!(verb, 's' | 'f' | 'e' | 'x' | 'X'),
        Type::Bytes => matches!(verb, 's' | 'x' | 'X'),
        Type::List(..)
        | Type::Map(..)
        | Type::Timestamp
        | Type::Duration
        | Type::Type
        | Type::Null => verb == 's',
        Type::Object(_) | Type::Optional(_) | Type::Opaque(_) => false,
    }
}

/// Returns the error message for a type that the clause cannot format.
pub fn unsupported_type_message(verb: char, type_: &str) -> String {
    let rule = match verb {
        'd' => "decimal clause can only be used on integers",
        'f' => "fixed-point clause can only be used on doubles",
        'e' => "scientific clause can only be used on doubles",
        'b' => "only integers and bools can be formatted as binary",
        'x' | 'X' => "only integers, byte buffers, and strings can be formatted as hex",
        'o' => "octal clause can only be used on integers",
        _ => {
            "string clause can only be used on strings, bools, bytes, ints, doubles, maps, lists, \
             types, durations, and timestamps"
        }
    };
    format!("error during formatting: {rule}, was given {type_}")
}

/// Substitutes `values` into a format string.
pub fn format(template: &str, values: &[Value]) -> Result {
    let mut text = String::new();
    let mut values = values.iter().enumerate();
    let count = values.len();
    for segment in segments(template) {
        let parsed = match segment {
            Segment::Text(plain) => {
                text.push_str(plain);
                continue;
            }
            Segment::Clause(parsed) => parsed,
        };
        let (_, value) =
            values.next().ok_or_else(|| EvalError::new(format!("index {count} out of range")))?;
        let clause = parsed.map_err(|error| EvalError::new(error.to_string()))?;
        let formatted = format_clause(clause, value).ok_or_else(|| {
            EvalError::new(unsupported_type_message(clause.verb, value.type_name()))
        })?;
        text.push_str(&formatted);
    }
    Ok(Value::string(&text))
}

fn format_clause(clause: Clause, value: &Value) -> Option<String> {
    let precision = clause.precision.unwrap_or(DEFAULT_PRECISION);
    let number = || match value {
        Value::Double(number) => Some(*number),
        Value::String(text) => match text.as_ref() {
            "NaN" => Some(f64::NAN),
            "Infinity" => Some(f64::INFINITY),
            "-Infinity" => Some(f64::NEG_INFINITY),
            _ => None,
        },
        _ => None,
    };
    Some(match (clause.verb, value) {
        (
            's',
            Value::String(_)
            | Value::Bytes(_)
            | Value::Timestamp(..)
            | Value::Duration(_)
            | Value::Double(_),
        ) => value.to_string(),
        ('s', value) => format_literal(value)?,
        ('d', Value::Int(_) | Value::Uint(_)) => value.to_string(),
        ('f', _) => format_non_finite(number()?).unwrap_or_else(|| {
            group_thousands(&format!("{:.precision$}", number().unwrap_or_default()))
        }),
        ('e', _) => format_non_finite(number()?).unwrap_or_else(|| {
            format!("{:>precision$}", format_scientific(number().unwrap_or_default()))
        }),
        ('b', Value::Int(number)) => format_signed(*number, |number| format!("{number:b}")),
        ('b', Value::Uint(number)) => format!("{number:b}"),
        ('b', Value::Bool(value)) => u8::from(*value).to_string(),
        ('x', Value::Int(number)) => format_signed(*number, |number| format!("{number:x}")),
        ('X', Value::Int(number)) => format_signed(*number, |number| format!("{number:X}")),
        ('x', Value::Uint(number)) => format!("{number:x}"),
        ('X', Value::Uint(number)) => format!("{number:X}"),
        ('x', Value::String(text)) => text.bytes().map(|byte| format!("{byte:02x}")).collect(),
        ('X', Value::String(text)) => text.bytes().map(|byte| format!("{byte:02X}")).collect(),
        ('x', Value::Bytes(bytes)) => bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
        ('X', Value::Bytes(bytes)) => bytes.iter().map(|byte| format!("{byte:02X}")).collect(),
        ('o', Value::Int(number)) => format_signed(*number, |number| format!("{number:o}")),
        ('o', Value::Uint(number)) => format!("{number:o}"),
        _ => return None,
    })
}

/// Formats a value as a CEL literal, as used for list and map items. Returns `None` if it has no
/// literal form.
fn format_literal(value: &Value) -> Option<String> {
    Some(match value {
        Value::String(text) => format!("{text:?}"),
        Value::Bytes(_) => format!("b{:?}", value.to_string()),
        Value::Timestamp(..) => format!("timestamp({:?})", value.to_string()),
        Value::Duration(_) => format!("duration({:?})", value.to_string()),
        Value::Double(number) if number.is_finite() => format!("{number:.6}"),
        Value::Double(_) => format!("{:?}", value.to_string()),
        Value::List(items) => {
            format!(
                "[{}]",
                items.iter().map(format_literal).collect::<Option<Vec<_>>>()?.join(", ")
            )
        }
        Value::Map(entries) => {
            let entry = |(key, value): (&Key, &Value)| {
                Some(format!("{}:{}", format_literal(&key.to_value())?, format_literal(value)?))
            };
            format!("{{{}}}", entries.iter().map(entry).collect::<Option<Vec<_>>>()?.join(", "))
        }
        Value::Null | Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::Type(_) => {
            value.to_string()
        }
        _ => return None,
    })
}

fn format_signed(number: i64, digits: impl Fn(u64) -> String) -> String {
    format!("{}{}", if number < 0 { "-" } else { "" }, digits(number.unsigned_abs()))
}

/// Formats NaN or infinity. Returns `None` for a finite number.
fn format_non_finite(number: f64) -> Option<String> {
    let sign = if number < 0.0 { "-" } else { "" };
    if number.is_nan() {
        Some("NaN".to_owned())
    } else {
        number.is_infinite().then(|| format!("{sign}∞"))
    }
}

/// Inserts thousands separators into the integer part.
fn group_thousands(number: &str) -> String {
    let integer_length = number.find('.').unwrap_or(number.len());
    let is_start = |index: usize| {
        index < integer_length
            && (integer_length - index).is_multiple_of(3)
            && number[..index].ends_with(|character: char| character.is_ascii_digit())
    };
    number
        .char_indices()
        .flat_map(|(index, character)| {
            is_start(index).then_some(',').into_iter().chain([character])
        })
        .collect()
}

/// Formats in scientific notation, with a superscript exponent of at least two digits. The
/// precision is fixed, because Kubernetes treats the clause's precision as a width.
fn format_scientific(number: f64) -> String {
    const SUPERSCRIPTS: [char; 10] = ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'];
    let text = format!("{number:.DEFAULT_PRECISION$e}");
    let Some((mantissa, exponent)) = text.split_once('e') else { return text };
    let (sign, digits) = exponent.strip_prefix('-').map_or(("", exponent), |digits| ("⁻", digits));
    let superscript = format!("{digits:0>2}");
    let superscript =
        superscript.chars().filter_map(|digit| SUPERSCRIPTS.get(digit.to_digit(10)? as usize));
    format!("{mantissa}×10{sign}{}", superscript.collect::<String>())
}
