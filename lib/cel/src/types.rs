//! CEL types, and the provider of object field types.

use std::{collections::BTreeMap, fmt, sync::Arc};

use crate::{list::ListType, names::escape_reserved};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Type {
    /// A type that is known only at run time.
    Dyn,
    Null,
    Bool,
    Int,
    Uint,
    Double,
    String,
    Bytes,
    /// `google.protobuf.Timestamp`.
    Timestamp,
    /// `google.protobuf.Duration`.
    Duration,
    /// The type of type values, such as the result of `type(x)`.
    Type,
    /// Item type and Kubernetes list type. The checker ignores the list type.
    List(Arc<Type>, ListType),
    /// Key type and value type.
    Map(Arc<Type>, Arc<Type>),
    /// A named object type.
    Object(Arc<str>),
    /// A value that may be absent.
    Optional(Arc<Type>),
    /// A type defined by a library or by the host.
    Opaque(Arc<str>),
    /// A type parameter in a function signature.
    Parameter(char),
}

impl Type {
    /// An atomic (ordered) list type.
    #[must_use]
    pub fn list(item: Self) -> Self {
        Self::List(Arc::new(item), ListType::Atomic)
    }

    /// A map type with string keys.
    #[must_use]
    pub fn map(value: Self) -> Self {
        Self::Map(Arc::new(Self::String), Arc::new(value))
    }

    #[must_use]
    pub fn object(name: &str) -> Self {
        Self::Object(Arc::from(name))
    }

    #[must_use]
    pub fn opaque(name: &str) -> Self {
        Self::Opaque(Arc::from(name))
    }

    /// Returns the runtime type name, which omits the element types of lists and maps.
    #[must_use]
    pub fn name(&self) -> String {
        match self {
            Self::Null => "null_type".to_owned(),
            Self::Timestamp => TIMESTAMP.to_owned(),
            Self::Duration => DURATION.to_owned(),
            Self::List(..) => "list".to_owned(),
            Self::Map(..) => "map".to_owned(),
            Self::Optional(_) => "optional_type".to_owned(),
            other => other.to_string(),
        }
    }
}

const TIMESTAMP: &str = "google.protobuf.Timestamp";
const DURATION: &str = "google.protobuf.Duration";
/// Type names that are valid identifiers in expressions, as in `type(x) == int`.
const NAMES: [&str; 15] = [
    "bool",
    "int",
    "uint",
    "double",
    "string",
    "bytes",
    "list",
    "map",
    "null_type",
    "type",
    "optional_type",
    "net.IP",
    "net.CIDR",
    TIMESTAMP,
    DURATION,
];

/// Whether an identifier is a type name.
pub fn is_name(name: &str) -> bool {
    NAMES.contains(&name)
}

impl fmt::Display for Type {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dyn => formatter.write_str("dyn"),
            Self::Null => formatter.write_str("null"),
            Self::Bool => formatter.write_str("bool"),
            Self::Int => formatter.write_str("int"),
            Self::Uint => formatter.write_str("uint"),
            Self::Double => formatter.write_str("double"),
            Self::String => formatter.write_str("string"),
            Self::Bytes => formatter.write_str("bytes"),
            Self::Timestamp => formatter.write_str("timestamp"),
            Self::Duration => formatter.write_str("duration"),
            Self::Type => formatter.write_str("type"),
            Self::List(item, _) => write!(formatter, "list({item})"),
            Self::Map(key, value) => write!(formatter, "map({key}, {value})"),
            Self::Object(name) | Self::Opaque(name) => formatter.write_str(name),
            Self::Optional(value) => write!(formatter, "optional_type({value})"),
            Self::Parameter(name) => write!(formatter, "{name}"),
        }
    }
}

/// Provides the field types of objects to the type checker.
pub trait TypeProvider: Send + Sync {
    /// Returns the type of a field by its escaped name, or `None` if the object has no such field.
    fn field(&self, object: &str, field: &str) -> Option<Type>;

    /// Whether there is an object type of that name.
    fn contains(&self, object: &str) -> bool;
}

/// A type provider with no object types.
pub struct NoTypes;

impl TypeProvider for NoTypes {
    fn field(&self, _object: &str, _field: &str) -> Option<Type> {
        None
    }

    fn contains(&self, _object: &str) -> bool {
        false
    }
}

/// A type provider backed by a map.
#[derive(Clone, Debug, Default)]
pub struct TypeTable {
    objects: BTreeMap<String, BTreeMap<String, Type>>,
}

impl TypeTable {
    /// Adds an object type with its fields.
    pub fn insert(&mut self, name: impl Into<String>, fields: BTreeMap<String, Type>) {
        self.objects.insert(name.into(), fields);
    }
}

impl TypeProvider for TypeTable {
    fn field(&self, object: &str, field: &str) -> Option<Type> {
        let fields = self.objects.get(object)?;
        fields.get(field).or_else(|| fields.get(&escape_reserved(field)?)).cloned()
    }

    fn contains(&self, object: &str) -> bool {
        self.objects.contains_key(object)
    }
}
