//! Caches of compiled regular expressions, because compiling takes longer than most searches.
//!
//! Each evaluation has its own cache, since a loop uses the same pattern in every iteration. A
//! shared cache holds the most recently used patterns, since rules use the same patterns for every
//! object.

use std::sync::{Arc, Mutex, PoisonError};

use crate::error::{InstantiationError, RegexpError};
use crate::{
    ast::{Expr, Kind},
    functions::convert,
    regexp::{Regexp, compile_regexp},
    value::Value,
};

/// Capacity of the per-evaluation cache.
const LOCAL_CACHE_CAPACITY: usize = 8;
/// Maximum number of entries in the shared cache. `SHARED_ENTRY_SIZE_MAX` is the maximum size of
/// one entry.
const SHARED_CACHE_CAPACITY: usize = 64;
const SHARED_ENTRY_SIZE_MAX: usize = 4 << 10;

/// The per-evaluation cache. It also caches compile errors.
#[derive(Default)]
pub struct PatternCache(Vec<(Arc<str>, Result<Regexp, RegexpError>)>);

impl PatternCache {
    /// Returns the compiled pattern, compiling it on a cache miss.
    pub fn get(&mut self, pattern: &Arc<str>) -> Result<&Regexp, RegexpError> {
        let index = match self.0.iter().position(|(cached, _)| cached == pattern) {
            Some(index) => index,
            None => {
                self.0.truncate(LOCAL_CACHE_CAPACITY - 1);
                self.0.insert(0, (Arc::clone(pattern), SHARED_CACHE.get(pattern)));
                0
            }
        };
        self.0[index].1.as_ref().map_err(Clone::clone)
    }
}

/// Checks that constant patterns compile and that type conversions of constants succeed.
///
/// # Errors
/// Returns the first error in evaluation order.
pub fn check(expression: &Expr) -> Result<(), InstantiationError> {
    let mut result = Ok(());
    expression.kind.any_child(&mut |child| {
        result = check(child);
        result.is_err()
    });
    result?;
    let Kind::Call { target, function, arguments } = &expression.kind else { return Ok(()) };
    if let (None, [Expr { kind: Kind::Literal(value), .. }]) = (target, arguments.as_slice())
        && let Some(Err(error)) = convert::call(function, None, std::slice::from_ref(value))
    {
        return Err(InstantiationError::Conversion(error));
    }
    match target.as_deref().into_iter().chain(arguments).nth(1).map(|argument| &argument.kind) {
        Some(Kind::Literal(Value::String(pattern)))
            if matches!(function.as_str(), "matches" | "find" | "findAll") =>
        {
            compile_regexp(pattern).map(drop).map_err(InstantiationError::Pattern)
        }
        _ => Ok(()),
    }
}

/// The shared LRU cache, most recently used first.
struct SharedCache(Mutex<Vec<(Arc<str>, Regexp)>>);

static SHARED_CACHE: SharedCache = SharedCache(Mutex::new(Vec::new()));

impl SharedCache {
    fn get(&self, pattern: &Arc<str>) -> Result<Regexp, RegexpError> {
        if let Some(cached) = self.find(pattern) {
            return Ok(cached);
        }
        // Compile without holding the lock, so that other lookups are not blocked.
        let compiled = compile_regexp(pattern)?;
        if compiled.size() <= SHARED_ENTRY_SIZE_MAX {
            let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
            entries.truncate(SHARED_CACHE_CAPACITY - 1);
            entries.insert(0, (Arc::clone(pattern), compiled.clone()));
        }
        Ok(compiled)
    }

    fn find(&self, pattern: &Arc<str>) -> Option<Regexp> {
        let mut entries = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let index = entries.iter().position(|(cached, _)| cached == pattern)?;
        entries[..=index].rotate_right(1);
        entries.first().map(|(_, expression)| expression.clone())
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::Program;

    fn instantiate(source: &str) -> Result<(), String> {
        Program::parse(source).unwrap().instantiate().map_err(|error| error.to_string())
    }

    #[test]
    fn invalid_constant_patterns_and_conversions_fail_before_evaluation() {
        for (source, expected) in [
            ("s.find(')') == ''", Err("unexpected ): `)`")),
            ("l.all(x, s.findAll('(', 1) == [])", Err("missing closing ): `(`")),
            (
                "matches(s, 'a**') || s.find('*') == ''",
                Err("invalid nested repetition operator: `**`"),
            ),
            ("s.find(x) == '' && s.contains('(')", Ok(())),
        ] {
            let expected = expected.map_err(|expected| format!("error parsing regexp: {expected}"));
            assert_eq!(instantiate(source), expected, "{source}");
        }
        for (source, expected) in [
            (
                "l.all(x, x > int('0x10'))",
                Err("type conversion error from 'string' to 'int'".to_owned()),
            ),
            ("uint(-1) == 1u", Err("unsigned integer overflow".to_owned())),
            ("int(s) == int('10')", Ok(())),
        ] {
            assert_eq!(instantiate(source), expected, "{source}");
        }
    }

    #[test]
    fn frequently_used_pattern_stays_cached() {
        let cache = SharedCache(Mutex::default());
        let constant = Arc::from("^a+$");
        for number in 0..3 * SHARED_CACHE_CAPACITY {
            assert_eq!(cache.find(&constant).is_some(), number > 0, "{number}");
            assert!(cache.get(&constant).is_ok_and(|expression| expression.is_match("aa")));
            assert!(cache.get(&Arc::from(format!("^b{number}$"))).is_ok());
        }
        let large = Arc::from(r"^\pL([\pL\pN-]{0,400}\.){1,2}$");
        assert!(cache.get(&large).is_ok() && cache.find(&large).is_some());
        let huge = Arc::from("a".repeat(SHARED_ENTRY_SIZE_MAX + 1));
        assert!(cache.get(&huge).is_ok() && cache.find(&huge).is_none());
        assert!(cache.get(&Arc::from("(")).is_err());
        assert!(cache.0.lock().is_ok_and(|entries| entries.len() == SHARED_CACHE_CAPACITY));
    }
}
