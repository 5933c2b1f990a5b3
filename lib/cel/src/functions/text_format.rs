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
const PRECISION: usize = 6;

/// A formatting clause, such as `%.2f`.
#[derive(Clone, Copy, Debug)]
pub struct Clause {
    /// The conversion character, such as `s`.
    pub letter: char,
    precision: Option<usize>,
}

/// A segment of a format string: literal text, or a clause or its parse error.
enum Piece<'a> {
    Text(&'a str),
    Place(std::result::Result<Clause, String>),
}

fn pieces(template: &str) -> impl Iterator<Item = Piece<'_>> {
    let mut rest = template;
    std::iter::from_fn(move || {
        let (text, after) = match rest.strip_prefix('%') {
            None if rest.is_empty() => return None,
            None => rest.split_at(rest.find('%').unwrap_or(rest.len())),
            Some(after) if after.starts_with('%') => after.split_at(1),
            Some(after) => {
                let (place, after) = clause(after);
                rest = after;
                return Some(Piece::Place(place));
            }
        };
        rest = after;
        Some(Piece::Text(text))
    })
}

/// Returns the clauses of a format string, ending at the first parse error.
pub fn clauses(template: &str) -> impl Iterator<Item = std::result::Result<Clause, String>> {
    pieces(template)
        .filter_map(|part| if let Piece::Place(place) = part { Some(place) } else { None })
}

/// Parses the clause that follows a `%`, and also returns the remaining input.
fn clause(text: &str) -> (std::result::Result<Clause, String>, &str) {
    let wrong = |why: String| (Err(format!("could not parse formatting clause: {why}")), "");
    let mut rest = text;
    let mut precision = None;
    if let Some(after) = text.strip_prefix('.') {
        let Some(end) = after.find(|letter: char| !letter.is_ascii_digit()) else {
            return wrong(
                "error while parsing precision: could not find end of precision specifier"
                    .to_owned(),
            );
        };
        let (digits, after) = after.split_at(end);
        precision = digits.parse().ok().filter(|digits| *digits <= PRECISION_MAX);
        if precision.is_none() {
            let why = format!("strconv.Atoi: parsing {digits:?}: invalid syntax");
            return wrong(format!(
                "error while parsing precision: error while converting precision to integer: {why}"
            ));
        }
        rest = after;
    }
    let mut letters = rest.chars();
    match letters.next() {
        None => (Err("unexpected end of string".to_owned()), ""),
        Some(letter @ ('s' | 'd' | 'f' | 'e' | 'b' | 'x' | 'X' | 'o')) => {
            (Ok(Clause { letter, precision }), letters.as_str())
        }
        Some(letter) => wrong(format!("unrecognized formatting clause \"{letter}\"")),
    }
}

/// Whether a clause can format values of a type.
pub fn supports_type(clause: char, type_: &Type) -> bool {
    match type_ {
        Type::Dyn | Type::Parameter(_) => true,
        Type::Int | Type::Uint => !matches!(clause, 'f' | 'e'),
        Type::Double => matches!(clause, 's' | 'f' | 'e'),
        Type::Bool => matches!(clause, 's' | 'b'),
        Type::String => matches!(clause, 's' | 'f' | 'e' | 'x' | 'X'),
        Type::Bytes => matches!(clause, 's' | 'x' | 'X'),
        Type::List(..)
        | Type::Map(..)
        | Type::Timestamp
        | Type::Duration
        | Type::Type
        | Type::Null => clause == 's',
        Type::Object(_) | Type::Optional(_) | Type::Opaque(_) => false,
    }
}

/// Returns the error message for a type that the clause cannot format.
pub fn refusal(clause: char, type_: &str) -> String {
    let rule = match clause {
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
    for part in pieces(template) {
        let place = match part {
            Piece::Text(plain) => {
                text.push_str(plain);
                continue;
            }
            Piece::Place(place) => place,
        };
        let (_, value) =
            values.next().ok_or_else(|| EvalError::new(format!("index {count} out of range")))?;
        let clause = place.map_err(EvalError::new)?;
        let shown = clause_text(clause, value)
            .ok_or_else(|| EvalError::new(refusal(clause.letter, value.type_name())))?;
        text.push_str(&shown);
    }
    Ok(Value::text(&text))
}

fn clause_text(clause: Clause, value: &Value) -> Option<String> {
    let precision = clause.precision.unwrap_or(PRECISION);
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
    Some(match (clause.letter, value) {
        (
            's',
            Value::String(_)
            | Value::Bytes(_)
            | Value::Timestamp(..)
            | Value::Duration(_)
            | Value::Double(_),
        ) => value.to_string(),
        ('s', value) => literal(value)?,
        ('d', Value::Int(_) | Value::Uint(_)) => value.to_string(),
        ('f', _) => special(number()?)
            .unwrap_or_else(|| grouped(&format!("{:.precision$}", number().unwrap_or_default()))),
        ('e', _) => special(number()?)
            .unwrap_or_else(|| format!("{:>precision$}", scientific(number().unwrap_or_default()))),
        ('b', Value::Int(number)) => signed(*number, |number| format!("{number:b}")),
        ('b', Value::Uint(number)) => format!("{number:b}"),
        ('b', Value::Bool(value)) => u8::from(*value).to_string(),
        ('x', Value::Int(number)) => signed(*number, |number| format!("{number:x}")),
        ('X', Value::Int(number)) => signed(*number, |number| format!("{number:X}")),
        ('x', Value::Uint(number)) => format!("{number:x}"),
        ('X', Value::Uint(number)) => format!("{number:X}"),
        ('x', Value::String(text)) => text.bytes().map(|byte| format!("{byte:02x}")).collect(),
        ('X', Value::String(text)) => text.bytes().map(|byte| format!("{byte:02X}")).collect(),
        ('x', Value::Bytes(bytes)) => bytes.iter().map(|byte| format!("{byte:02x}")).collect(),
        ('X', Value::Bytes(bytes)) => bytes.iter().map(|byte| format!("{byte:02X}")).collect(),
        ('o', Value::Int(number)) => signed(*number, |number| format!("{number:o}")),
        ('o', Value::Uint(number)) => format!("{number:o}"),
        _ => return None,
    })
}

/// Formats a value as a CEL literal, as used for list and map items. Returns `None` if it has no
/// literal form.
fn literal(value: &Value) -> Option<String> {
    Some(match value {
        Value::String(text) => format!("{text:?}"),
        Value::Bytes(_) => format!("b{:?}", value.to_string()),
        Value::Timestamp(..) => format!("timestamp({:?})", value.to_string()),
        Value::Duration(_) => format!("duration({:?})", value.to_string()),
        Value::Double(number) if number.is_finite() => format!("{number:.6}"),
        Value::Double(_) => format!("{:?}", value.to_string()),
        Value::List(items) => {
            format!("[{}]", items.iter().map(literal).collect::<Option<Vec<_>>>()?.join(", "))
        }
        Value::Map(entries) => {
            let entry = |(key, value): (&Key, &Value)| {
                Some(format!("{}:{}", literal(&key.to_value())?, literal(value)?))
            };
            format!("{{{}}}", entries.iter().map(entry).collect::<Option<Vec<_>>>()?.join(", "))
        }
        Value::Null | Value::Bool(_) | Value::Int(_) | Value::Uint(_) | Value::Type(_) => {
            value.to_string()
        }
        _ => return None,
    })
}

fn signed(number: i64, digits: impl Fn(u64) -> String) -> String {
    format!("{}{}", if number < 0 { "-" } else { "" }, digits(number.unsigned_abs()))
}

/// Formats NaN or infinity. Returns `None` for a finite number.
fn special(number: f64) -> Option<String> {
    let sign = if number < 0.0 { "-" } else { "" };
    if number.is_nan() {
        Some("NaN".to_owned())
    } else {
        number.is_infinite().then(|| format!("{sign}∞"))
    }
}

/// Inserts thousands separators into the integer part.
fn grouped(number: &str) -> String {
    let whole = number.find('.').unwrap_or(number.len());
    let is_start = |at: usize| {
        at < whole
            && (whole - at).is_multiple_of(3)
            && number[..at].ends_with(|letter: char| letter.is_ascii_digit())
    };
    number
        .char_indices()
        .flat_map(|(at, letter)| is_start(at).then_some(',').into_iter().chain([letter]))
        .collect()
}

/// Formats in scientific notation, with a superscript exponent of at least two digits. The
/// precision is fixed, because Kubernetes treats the clause's precision as a width.
fn scientific(number: f64) -> String {
    const RAISED: [char; 10] = ['⁰', '¹', '²', '³', '⁴', '⁵', '⁶', '⁷', '⁸', '⁹'];
    let text = format!("{number:.PRECISION$e}");
    let Some((mantissa, exponent)) = text.split_once('e') else { return text };
    let (sign, digits) = exponent.strip_prefix('-').map_or(("", exponent), |digits| ("⁻", digits));
    let raised = format!("{digits:0>2}");
    let raised = raised.chars().filter_map(|digit| RAISED.get(digit.to_digit(10)? as usize));
    format!("{mantissa}×10{sign}{}", raised.collect::<String>())
}
