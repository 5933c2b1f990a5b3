//! Function signatures, one per line in `signatures.txt`.
//!
//! `function(arguments) result` is a global function, and `type.function(arguments) result` is a
//! method. A name such as `sets.contains`, whose prefix is not a type, is also a global function.
//! `A` and `B` are type parameters.

use std::{collections::HashMap, sync::LazyLock};

use crate::types::Type;

/// One overload of a function.
#[derive(Debug)]
pub struct Signature {
    /// `None` for a global function.
    pub receiver: Option<Type>,
    pub arguments: Vec<Type>,
    pub result: Type,
}

/// Namespaces of global functions.
const NAMESPACES: [&str; 8] =
    ["strings", "sets", "lists", "optional", "format", "ip", "jsonpatch", "math"];

static TABLE: LazyLock<HashMap<&'static str, Vec<Signature>>> = LazyLock::new(|| {
    let mut table: HashMap<&'static str, Vec<Signature>> = HashMap::new();
    for line in include_str!("signatures.txt").lines() {
        let Some((call, result)) = line.rsplit_once(") ") else { continue };
        let Some((name, arguments)) = call.split_once('(') else { continue };
        let (receiver, function) = split_receiver(name);
        let arguments = split(arguments).into_iter().map(parse_type).collect();
        let signature = Signature { receiver, arguments, result: parse_type(result) };
        table.entry(function).or_default().push(signature);
    }
    table
});

/// Returns all overloads of a function. Methods are keyed by simple name, global functions by
/// qualified name.
#[must_use]
pub fn overloads(function: &str) -> &'static [Signature] {
    TABLE.get(function).map_or(&[], Vec::as_slice)
}

/// Whether a global function has this qualified name.
#[must_use]
pub fn is_global(function: &str) -> bool {
    overloads(function).iter().any(|signature| signature.receiver.is_none())
}

fn split_receiver(name: &'static str) -> (Option<Type>, &'static str) {
    if name.starts_with(['_', '!', '-', '@']) {
        return (None, name);
    }
    match name.rsplit_once('.') {
        Some((type_, _)) if NAMESPACES.contains(&type_) => (None, name),
        Some((type_, function)) => (Some(parse_type(type_)), function),
        None => (None, name),
    }
}

/// Splits at commas outside angle brackets.
fn split(text: &str) -> Vec<&str> {
    let mut depth = 0;
    let mut start = 0;
    let mut parts = Vec::new();
    for (index, character) in text.char_indices() {
        match character {
            '<' => depth += 1,
            '>' => depth -= 1,
            ',' if depth == 0 => {
                parts.push(&text[start..index]);
                start = index + 1;
            }
            _ => {}
        }
    }
    if start < text.len() {
        parts.push(&text[start..]);
    }
    parts
}

fn parse_type(text: &str) -> Type {
    let inside = |prefix: &str| text.strip_prefix(prefix).and_then(|rest| rest.strip_suffix('>'));
    if let Some(item) = inside("list<") {
        return Type::list(parse_type(item));
    }
    if let Some(value) = inside("optional<") {
        return Type::Optional(parse_type(value).into());
    }
    if let Some(entries) = inside("map<")
        && let [key, value] = split(entries).as_slice()
    {
        return Type::Map(parse_type(key).into(), parse_type(value).into());
    }
    match text {
        "dyn" => Type::Dyn,
        "bool" => Type::Bool,
        "int" => Type::Int,
        "uint" => Type::Uint,
        "double" => Type::Double,
        "string" => Type::String,
        "bytes" => Type::Bytes,
        "timestamp" => Type::Timestamp,
        "duration" => Type::Duration,
        "type" => Type::Type,
        "A" => Type::Parameter('A'),
        "B" => Type::Parameter('B'),
        other => Type::opaque(other),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_of_the_signature_table_is_parsed() {
        let count: usize = TABLE.values().map(Vec::len).sum();
        assert_eq!(count, include_str!("signatures.txt").lines().count());
        assert!(is_global("sets.contains") && !is_global("contains"));
        assert_eq!(overloads("join")[1].arguments, [Type::String]);
    }
}
