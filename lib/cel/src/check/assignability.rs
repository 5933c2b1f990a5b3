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
pub const UNBOUND: Type = Type::Parameter('_');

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
pub fn is_assignable(left: &Type, other: &Type) -> bool {
    match (left, other) {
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
        (Type::List(left, _), Type::List(other, _))
        | (Type::Optional(left), Type::Optional(other)) => is_assignable(left, other),
        (Type::Map(key, value), Type::Map(other_key, other_value)) => {
            is_assignable(key, other_key) && is_assignable(value, other_value)
        }
        (left, other) => left == other,
    }
}

/// Returns the more general of two assignable types, or `other` if neither is more general.
pub fn most_general(left: &Type, other: &Type) -> Type {
    match (left, other) {
        (Type::Parameter(_), bound) | (bound, Type::Parameter(_)) => bound.clone(),
        (Type::Dyn, _) | (_, Type::Dyn) => Type::Dyn,
        (Type::List(left, _), Type::List(other, _)) => Type::list(most_general(left, other)),
        (Type::Optional(left), Type::Optional(other)) => {
            Type::Optional(most_general(left, other).into())
        }
        (Type::Map(key, value), Type::Map(other_key, other_value)) => {
            Type::Map(most_general(key, other_key).into(), most_general(value, other_value).into())
        }
        (_, other) => other.clone(),
    }
}

/// Replaces the remaining unbound type parameters with `dyn`.
pub fn unbound_to_dyn(type_: &Type) -> Type {
    match type_ {
        Type::Parameter(_) => Type::Dyn,
        Type::List(item, kind) => Type::List(unbound_to_dyn(item).into(), kind.clone()),
        Type::Optional(value) => Type::Optional(unbound_to_dyn(value).into()),
        Type::Map(key, value) => {
            Type::Map(unbound_to_dyn(key).into(), unbound_to_dyn(value).into())
        }
        other => other.clone(),
    }
}

fn has_unbound(type_: &Type) -> bool {
    match type_ {
        Type::Parameter(_) => true,
        Type::List(item, _) | Type::Optional(item) => has_unbound(item),
        Type::Map(key, value) => has_unbound(key) || has_unbound(value),
        _ => false,
    }
}

/// The type parameters of a signature that are bound so far.
#[derive(Default)]
struct Substitution(Vec<(char, Type)>);

impl Substitution {
    fn unify(&mut self, expected: &Type, actual: &Type) -> bool {
        match (expected, actual) {
            (Type::Parameter(name), actual) => {
                match self.0.iter_mut().find(|(bound, _)| bound == name) {
                    Some((_, bound)) => {
                        let is_compatible = is_assignable(actual, bound);
                        if is_compatible {
                            *bound = most_general(actual, bound);
                        }
                        is_compatible
                    }
                    None => {
                        self.0.push((*name, actual.clone()));
                        true
                    }
                }
            }
            (Type::List(expected, _), Type::List(actual, _))
            | (Type::Optional(expected), Type::Optional(actual)) => self.unify(expected, actual),
            (Type::Map(key, value), Type::Map(actual_key, actual_value)) => {
                self.unify(key, actual_key) && self.unify(value, actual_value)
            }
            (expected, actual) => is_assignable(expected, actual),
        }
    }

    fn resolve(&self, type_: &Type) -> Type {
        match type_ {
            Type::Parameter(name) => self
                .0
                .iter()
                .find(|(candidate, _)| candidate == name)
                .map_or(UNBOUND, |(_, type_)| type_.clone()),
            Type::List(item, _) => Type::list(self.resolve(item)),
            Type::Optional(value) => Type::Optional(self.resolve(value).into()),
            Type::Map(key, value) => {
                Type::Map(self.resolve(key).into(), self.resolve(value).into())
            }
            other => other.clone(),
        }
    }
}

fn apply_signature(
    signature: &Signature,
    receiver: Option<&Type>,
    actual: &[Type],
) -> Option<Type> {
    if signature.arguments.len() != actual.len() {
        return None;
    }
    let mut substitution = Substitution::default();
    let matches = match (&signature.receiver, receiver) {
        (None, None) => true,
        (Some(expected), Some(actual)) => substitution.unify(expected, actual),
        _ => false,
    };
    let matches = matches
        && signature
            .arguments
            .iter()
            .zip(actual)
            .all(|(expected, actual)| substitution.unify(expected, actual));
    matches.then(|| substitution.resolve(&signature.result))
}

/// Whether a function with this name exists, regardless of argument types.
pub fn is_declared(function: &str) -> bool {
    COMPARISONS.contains(&function) || !signatures::overloads(function).is_empty()
}

/// Returns the result type of a call, or `None` if no overload matches. It is `dyn` if several
/// overloads match and their result types differ.
pub fn result_type(function: &str, receiver: Option<&Type>, actual: &[Type]) -> Option<Type> {
    if let ([left, right], true) = (actual, COMPARISONS.contains(&function)) {
        return is_ordered(left, right).then_some(Type::Bool);
    }
    let mut results = signatures::overloads(function)
        .iter()
        .filter_map(|signature| apply_signature(signature, receiver, actual));
    let first = results.next()?;
    let all_equal = results.all(|value| value == first && !has_unbound(&value));
    Some(if all_equal { first } else { Type::Dyn })
}

/// Whether values of a type can be sorted.
pub fn is_sortable(type_: &Type) -> bool {
    ORDERED.iter().any(|ordered| is_assignable(ordered, type_))
}

fn is_ordered(left: &Type, right: &Type) -> bool {
    let is_among = |types: &[Type], type_: &Type| {
        types.iter().any(|candidate| is_assignable(candidate, type_))
    };
    ORDERED.iter().any(|type_| is_assignable(type_, left) && is_assignable(type_, right))
        || is_among(&NUMBERS, left) && is_among(&NUMBERS, right)
}
