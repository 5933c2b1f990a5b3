//! Values of expressions.

use std::{collections::BTreeMap, fmt, net::IpAddr, sync::Arc};

use jiff::{SignedDuration, tz::Offset};

use crate::{
    error::EvalError,
    instant::Instant,
    list::{List, ListType},
    quantity::QuantityValue,
    semver::Semver,
    url::Url,
};

#[derive(Clone, Debug)]
pub enum Value {
    Null,
    Bool(bool),
    Int(i64),
    Uint(u64),
    Double(f64),
    String(Arc<str>),
    Bytes(Arc<[u8]>),
    List(Arc<List>),
    /// A map or an object.
    Map(Arc<BTreeMap<Key, Value>>),
    /// `google.protobuf.Timestamp`, and the UTC offset used to format it.
    Timestamp(Instant, Offset),
    /// `google.protobuf.Duration`.
    Duration(SignedDuration),
    /// A value that may be absent.
    Optional(Option<Box<Value>>),
    /// A type value, by name.
    Type(Arc<str>),
    /// `kubernetes.Quantity`.
    Quantity(QuantityValue),
    /// `net.IP`.
    Ip(IpAddr),
    /// `net.CIDR`: address and length of the prefix.
    Cidr(IpAddr, u8),
    /// `kubernetes.URL`.
    Url(Arc<Url>),
    /// `kubernetes.NamedFormat`.
    Format(&'static str),
    /// `kubernetes.Semver`.
    Semver(Arc<Semver>),
    /// A value whose methods the host application implements.
    HostValue(Arc<dyn HostValue>),
}

/// Key of a map.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Key {
    Bool(bool),
    /// An `int`, or a `uint` within the range of `int`.
    Int(i64),
    String(Arc<str>),
}

/// A value implemented by the host application, such as an authorizer.
pub trait HostValue: fmt::Debug + Send + Sync {
    fn type_name(&self) -> &'static str;

    /// Calls a method on the value.
    ///
    /// # Errors
    /// The method does not exist, or it failed.
    fn call(&self, function: &str, arguments: &[Value]) -> Result<Value, EvalError>;

    /// Implements `value[key]` for map-like values.
    fn entry(&self, _key: &Key) -> Option<Value> {
        None
    }

    /// Implements `key in value`.
    fn contains(&self, _key: &Key) -> bool {
        false
    }
}

impl Value {
    #[must_use]
    pub fn string(text: &str) -> Self {
        Self::String(Arc::from(text))
    }

    /// Parses a quantity, such as `1Gi`.
    #[must_use]
    pub fn quantity(text: &str) -> Option<Self> {
        QuantityValue::parse(text).map(Self::Quantity)
    }

    /// Parses a semantic version strictly.
    #[must_use]
    pub fn semver(text: &str) -> Option<Self> {
        Semver::parse(text, false).map(|version| Self::Semver(Arc::new(version)))
    }

    /// Creates an atomic (ordered) list.
    #[must_use]
    pub fn list(items: Vec<Self>) -> Self {
        Self::List(Arc::new(List::new(items, ListType::Atomic)))
    }

    #[must_use]
    pub fn map(entries: BTreeMap<Key, Self>) -> Self {
        Self::Map(Arc::new(entries))
    }

    /// Wraps a value in an optional.
    #[must_use]
    pub fn some(value: Self) -> Self {
        Self::Optional(Some(Box::new(value)))
    }

    #[must_use]
    pub fn as_str(&self) -> Option<&str> {
        if let Self::String(text) = self { Some(text) } else { None }
    }

    #[must_use]
    pub fn type_name(&self) -> &'static str {
        match self {
            Self::Null => "null_type",
            Self::Bool(_) => "bool",
            Self::Int(_) => "int",
            Self::Uint(_) => "uint",
            Self::Double(_) => "double",
            Self::String(_) => "string",
            Self::Bytes(_) => "bytes",
            Self::List(_) => "list",
            Self::Map(_) => "map",
            Self::Timestamp(..) => "google.protobuf.Timestamp",
            Self::Duration(_) => "google.protobuf.Duration",
            Self::Optional(_) => "optional_type",
            Self::Type(_) => "type",
            Self::Quantity(_) => "kubernetes.Quantity",
            Self::Ip(_) => "net.IP",
            Self::Cidr(..) => "net.CIDR",
            Self::Url(_) => "kubernetes.URL",
            Self::Format(_) => "kubernetes.NamedFormat",
            Self::Semver(_) => "kubernetes.Semver",
            Self::HostValue(host) => host.type_name(),
        }
    }

    /// Size for cost accounting: the number of bytes, items or entries, or 1 for other types.
    #[must_use]
    pub fn size(&self) -> u64 {
        match self {
            Self::String(text) => text.len() as u64,
            Self::Bytes(bytes) => bytes.len() as u64,
            Self::List(items) => items.len() as u64,
            Self::Map(entries) => entries.len() as u64,
            _ => 1,
        }
    }

    /// Converts to a map key. Returns `None` if the value is not a valid key.
    #[must_use]
    pub fn as_key(&self) -> Option<Key> {
        Some(match self {
            Self::Bool(value) => Key::Bool(*value),
            Self::Int(value) => Key::Int(*value),
            Self::Uint(value) => Key::Int(i64::try_from(*value).ok()?),
            Self::Double(value) if value.fract() == 0.0 && value.abs() < 9e15 => {
                Key::Int(*value as i64)
            }
            Self::String(text) => Key::String(Arc::clone(text)),
            _ => return None,
        })
    }
}

impl Key {
    #[must_use]
    pub fn to_value(&self) -> Value {
        match self {
            Self::Bool(value) => Value::Bool(*value),
            Self::Int(value) => Value::Int(*value),
            Self::String(text) => Value::String(Arc::clone(text)),
        }
    }

    #[must_use]
    pub fn string(text: &str) -> Self {
        Self::String(Arc::from(text))
    }
}

impl fmt::Display for Value {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Null => formatter.write_str("null"),
            Self::Bool(value) => write!(formatter, "{value}"),
            Self::Int(value) => write!(formatter, "{value}"),
            Self::Uint(value) => write!(formatter, "{value}"),
            Self::Double(value) => formatter.write_str(&double_text(*value)),
            Self::String(text) => formatter.write_str(text),
            Self::Bytes(bytes) => formatter.write_str(&String::from_utf8_lossy(bytes)),
            Self::Timestamp(time, offset) => formatter.write_str(&time.to_rfc3339(*offset)),
            Self::Duration(duration) => formatter.write_str(&duration_text(*duration)),
            Self::Type(name) => formatter.write_str(name),
            Self::Ip(address) => write!(formatter, "{address}"),
            Self::Cidr(address, length) => write!(formatter, "{address}/{length}"),
            Self::Url(url) => formatter.write_str(url.as_str()),
            Self::Quantity(quantity) => write!(formatter, "{quantity}"),
            Self::Semver(version) => write!(formatter, "{version}"),
            Self::List(items) => {
                formatter.write_str("[")?;
                for (index, item) in items.iter().enumerate() {
                    write!(formatter, "{}{item}", if index == 0 { "" } else { ", " })?;
                }
                formatter.write_str("]")
            }
            Self::Map(entries) => {
                formatter.write_str("{")?;
                for (index, (key, value)) in entries.iter().enumerate() {
                    write!(
                        formatter,
                        "{}{}: {value}",
                        if index == 0 { "" } else { ", " },
                        key.to_value()
                    )?;
                }
                formatter.write_str("}")
            }
            Self::Optional(None) => formatter.write_str("optional.none()"),
            Self::Optional(Some(value)) => write!(formatter, "optional.of({value})"),
            Self::Format(name) => formatter.write_str(name),
            Self::HostValue(host) => formatter.write_str(host.type_name()),
        }
    }
}

/// Formats a double like Go's `%g`, with an exponent for very large and very small values.
fn double_text(value: f64) -> String {
    let text = format!("{value:e}");
    let Some((digits, exponent)) = text.split_once('e') else {
        return if value.is_nan() {
            "NaN".to_owned()
        } else {
            format!("{}Inf", if value < 0.0 { '-' } else { '+' })
        };
    };
    match exponent.parse::<i32>() {
        Ok(exponent) if !(-4..6).contains(&exponent) => {
            format!("{digits}e{}{:02}", if exponent < 0 { '-' } else { '+' }, exponent.abs())
        }
        _ => value.to_string(),
    }
}

/// Formats a duration in seconds, such as `1.5s`.
pub fn duration_text(duration: SignedDuration) -> String {
    let seconds = duration.as_secs();
    let nanos = duration.subsec_nanos().unsigned_abs();
    if nanos == 0 {
        return format!("{seconds}s");
    }
    let sign = if duration.is_negative() { "-" } else { "" };
    let fraction = format!("{nanos:09}");
    format!("{sign}{}.{}s", seconds.unsigned_abs(), fraction.trim_end_matches('0'))
}
