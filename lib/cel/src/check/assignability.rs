//! Type assignability and overload resolution.
//!
//! Given argument types, determines whether a signature accepts them and what the result type is. A
//! signature's type parameters, and unbound types such as the item type of `[]`, are bound to the
//! first type that they are unified with.

use crate::{
    signatures::{self, Signature},
    types::Type,
};

/// An unbound type, such as the item type of an empty list. It unifies with any type.
pub const OPEN: Type = Type::Parameter('_');

/// Types that support ordering comparisons.
const ORDERED: [Type; 8] = [
    Type::Bool,
    Type::Int,
    Type::Uint,
    Type::Double,
    Type::String,
    Type::Bytes,
    Type::Timestamp,
    Type::Duration,
];
const NUMBERS: [Type; 3] = [Type::Int, Type::Uint, Type::Double];
const COMPARISONS: [&str; 4] = ["_<_", "_<=_", "_>_", "_>=_"];

/// Whether the two types are assignable to each other.
pub fn is_assignable(one: &Type, other: &Type) -> bool {
    match (one, other) {
        (Type::Dyn | Type::Parameter(_), _) | (_, Type::Dyn | Type::Parameter(_)) => true,
        (Type::Null, other) | (other, Type::Null) => {
            matches!(
                other,
                Type::Null
                    | Type::Object(_)
                    | Type::Timestamp
                    | Type::Duration
                    | Type::Optional(_)
                    | Type::Opaque(_)
            )
        }
        (Type::List(one, _), Type::List(other, _))
        | (Type::Optional(one), Type::Optional(other)) => is_assignable(one, other),
        (Type::Map(key, value), Type::Map(other_key, other_value)) => {
            is_assignable(key, other_key) && is_assignable(value, other_value)
        }
        (one, other) => one == other,
    }
}

/// Returns the more general of two assignable types, or `other` if neither is more general.
pub fn general(one: &Type, other: &Type) -> Type {
    match (one, other) {
        (Type::Parameter(_), known) | (known, Type::Parameter(_)) => known.clone(),
        (Type::Dyn, _) | (_, Type::Dyn) => Type::Dyn,
        (Type::List(one, _), Type::List(other, _)) => Type::list(general(one, other)),
        (Type::Optional(one), Type::Optional(other)) => Type::Optional(general(one, other).into()),
        (Type::Map(key, value), Type::Map(other_key, other_value)) => {
            Type::Map(general(key, other_key).into(), general(value, other_value).into())
        }
        (_, other) => other.clone(),
    }
}

/// Replaces the remaining unbound type parameters with `dyn`.
pub fn closed(type_: &Type) -> Type {
    match type_ {
        Type::Parameter(_) => Type::Dyn,
        Type::List(item, kind) => Type::List(closed(item).into(), kind.clone()),
        Type::Optional(value) => Type::Optional(closed(value).into()),
        Type::Map(key, value) => Type::Map(closed(key).into(), closed(value).into()),
        other => other.clone(),
    }
}

fn is_open(type_: &Type) -> bool {
    match type_ {
        Type::Parameter(_) => true,
        Type::List(item, _) | Type::Optional(item) => is_open(item),
        Type::Map(key, value) => is_open(key) || is_open(value),
        _ => false,
    }
}

/// The type parameters of a signature that are bound so far.
#[derive(Default)]
struct Parameters(Vec<(char, Type)>);

impl Parameters {
    fn accept(&mut self, wanted: &Type, found: &Type) -> bool {
        match (wanted, found) {
            (Type::Parameter(name), found) => {
                match self.0.iter_mut().find(|(known, _)| known == name) {
                    Some((_, known)) => {
                        let is_it = is_assignable(found, known);
                        if is_it {
                            *known = general(found, known);
                        }
                        is_it
                    }
                    None => {
                        self.0.push((*name, found.clone()));
                        true
                    }
                }
            }
            (Type::List(wanted, _), Type::List(found, _))
            | (Type::Optional(wanted), Type::Optional(found)) => self.accept(wanted, found),
            (Type::Map(key, value), Type::Map(found_key, found_value)) => {
                self.accept(key, found_key) && self.accept(value, found_value)
            }
            (wanted, found) => is_assignable(wanted, found),
        }
    }

    fn resolve(&self, type_: &Type) -> Type {
        match type_ {
            Type::Parameter(name) => self
                .0
                .iter()
                .find(|(known, _)| known == name)
                .map_or(OPEN, |(_, type_)| type_.clone()),
            Type::List(item, _) => Type::list(self.resolve(item)),
            Type::Optional(value) => Type::Optional(self.resolve(value).into()),
            Type::Map(key, value) => {
                Type::Map(self.resolve(key).into(), self.resolve(value).into())
            }
            other => other.clone(),
        }
    }
}

fn apply(signature: &Signature, receiver: Option<&Type>, found: &[Type]) -> Option<Type> {
    if signature.arguments.len() != found.len() {
        return None;
    }
    let mut parameters = Parameters::default();
    let fits = match (&signature.receiver, receiver) {
        (None, None) => true,
        (Some(wanted), Some(found)) => parameters.accept(wanted, found),
        _ => false,
    };
    let fits = fits
        && signature
            .arguments
            .iter()
            .zip(found)
            .all(|(wanted, found)| parameters.accept(wanted, found));
    fits.then(|| parameters.resolve(&signature.result))
}

/// Whether a function with this name exists, regardless of argument types.
pub fn is_known(function: &str) -> bool {
    COMPARISONS.contains(&function) || !signatures::of(function).is_empty()
}

/// Returns the result type of a call, or `None` if no overload matches. It is `dyn` if several
/// overloads match and their result types differ.
pub fn result_type(function: &str, receiver: Option<&Type>, found: &[Type]) -> Option<Type> {
    if let ([left, right], true) = (found, COMPARISONS.contains(&function)) {
        return is_ordered(left, right).then_some(Type::Bool);
    }
    let mut values =
        signatures::of(function).iter().filter_map(|signature| apply(signature, receiver, found));
    let first = values.next()?;
    let agree = values.all(|value| value == first && !is_open(&value));
    Some(if agree { first } else { Type::Dyn })
}

/// Whether values of a type can be sorted.
pub fn is_sortable(type_: &Type) -> bool {
    ORDERED.iter().any(|ordered| is_assignable(ordered, type_))
}

fn is_ordered(left: &Type, right: &Type) -> bool {
    let among =
        |types: &[Type], type_: &Type| types.iter().any(|known| is_assignable(known, type_));
    ORDERED.iter().any(|type_| is_assignable(type_, left) && is_assignable(type_, right))
        || among(&NUMBERS, left) && among(&NUMBERS, right)
}
