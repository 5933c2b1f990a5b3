//! Typed access to the merged files. A malformed value records an error and reads as absent, so one
//! run reports all errors.

use std::{
    cell::RefCell,
    collections::{BTreeSet, HashSet},
    fmt::Display,
    ptr,
};

use serde_json::Value;

/// The findings of a conversion. Values are identified by their address.
#[derive(Default)]
pub struct Diagnostics {
    pub warnings: RefCell<BTreeSet<String>>,
    pub errors: RefCell<BTreeSet<String>>,
    read: RefCell<HashSet<*const Value>>,
    skipped: RefCell<HashSet<*const Value>>,
}

impl Diagnostics {
    pub fn warn(&self, message: String) {
        self.warnings.borrow_mut().insert(message);
    }
}

/// A value and its path, such as `services.web.ports[0]`. An absent value is null.
#[derive(Clone)]
pub struct Field<'a> {
    pub value: &'a Value,
    pub diagnostics: &'a Diagnostics,
    path: String,
}

impl<'a> Field<'a> {
    pub fn root(value: &'a Value, diagnostics: &'a Diagnostics) -> Self {
        Self { value, diagnostics, path: String::new() }
    }

    fn child(&self, value: &'a Value, suffix: &str) -> Self {
        self.diagnostics.read.borrow_mut().insert(ptr::from_ref(value));
        Self { value, diagnostics: self.diagnostics, path: format!("{}{suffix}", self.path) }
    }

    /// The value of a key that may contain dots.
    pub fn entry(&self, key: &str) -> Self {
        self.convert_or_reject("a mapping", Value::as_object);
        self.child(&self.value[key], &format!(".{key}"))
    }

    /// The value at a dotted path.
    pub fn get(&self, path: &str) -> Self {
        path.split('.').fold(self.clone(), |field, key| field.entry(key))
    }

    pub fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    pub fn required(self) -> Self {
        if !self.is_set() {
            self.reject("is required");
        }
        self
    }

    /// Exempts the keys below this value from [`Self::reject_unknown_keys`].
    pub fn skip(&self) {
        self.diagnostics.skipped.borrow_mut().insert(ptr::from_ref(self.value));
    }

    fn describe(&self, message: impl Display) -> String {
        format!("{}: {message}", self.path.trim_start_matches('.'))
    }

    pub fn warn(&self, message: impl Display) {
        self.diagnostics.warn(self.describe(message));
    }

    pub fn reject(&self, message: impl Display) {
        self.skip();
        self.diagnostics.errors.borrow_mut().insert(self.describe(message));
    }

    /// The space-separated `paths` that have a value.
    pub fn get_present(&self, paths: &str) -> Vec<Self> {
        paths.split(' ').map(|path| self.get(path)).filter(Self::is_set).collect()
    }

    /// Reports that the space-separated `paths` have no effect.
    pub fn warn_ignored(&self, paths: &str, reason: &str) {
        for field in self.get_present(paths) {
            field.skip();
            field.warn(format!("has no effect: {reason}"));
        }
    }

    /// Rejects the space-separated `paths`.
    pub fn reject_unsupported(&self, paths: &str, hint: &str) {
        self.get_present(paths)
            .iter()
            .for_each(|field| field.reject(format!("is not supported: {hint}")));
    }

    /// Rejects every key below this value that was not read, except extensions.
    pub fn reject_unknown_keys(&self) {
        if self.diagnostics.skipped.borrow().contains(&ptr::from_ref(self.value)) {
            return;
        }
        if self.value.is_array() {
            self.items().iter().for_each(Self::reject_unknown_keys);
        }
        for (key, value) in
            self.value.as_object().into_iter().flatten().filter(|(key, _)| !key.starts_with("x-"))
        {
            let is_read = self.diagnostics.read.borrow().contains(&ptr::from_ref(value));
            if is_read {
                self.entry(key).reject_unknown_keys();
            } else {
                self.entry(key).reject("unknown key; check its spelling and indentation");
            }
        }
    }

    /// Rejects the value if `result` is an error.
    pub fn check<T>(&self, result: anyhow::Result<T>) -> Option<T> {
        result.inspect_err(|error| self.reject(format!("{error:#}"))).ok()
    }

    fn convert_or_reject<T>(
        &self,
        expected: &str,
        convert: impl FnOnce(&'a Value) -> Option<T>,
    ) -> Option<T> {
        let converted = convert(self.value);
        if converted.is_none() && self.is_set() {
            let actual =
                self.value.as_str().map(|text| format!(", found {text:?}")).unwrap_or_default();
            self.reject(format!("expected {expected}{actual}"));
        }
        converted
    }

    pub fn entries(&self) -> Vec<(&'a str, Self)> {
        self.convert_or_reject("a mapping", Value::as_object)
            .into_iter()
            .flatten()
            .map(|(key, _)| (key.as_str(), self.entry(key)))
            .collect()
    }

    pub fn items(&self) -> Vec<Self> {
        let items =
            self.convert_or_reject("a list", Value::as_array).into_iter().flatten().enumerate();
        items.map(|(index, item)| self.child(item, &format!("[{index}]")).required()).collect()
    }

    pub fn parse<T>(&self, expected: &str, parse: impl FnOnce(&'a str) -> Option<T>) -> Option<T> {
        self.convert_or_reject(expected, |value| value.as_str().and_then(parse))
    }

    pub fn text(&self) -> Option<&'a str> {
        self.parse("a string", Some)
    }

    pub fn texts(&self) -> Vec<&'a str> {
        self.items().iter().filter_map(Self::text).collect()
    }

    pub fn one_of(&self, choices: &[&str]) -> Option<&'a str> {
        self.parse(&choices.join(" or "), |text| choices.contains(&text).then_some(text))
    }

    pub fn flag(&self) -> Option<bool> {
        self.parse("true or false", |text| match text.to_ascii_lowercase().as_str() {
            "true" | "yes" | "y" | "on" => Some(true),
            "false" | "no" | "n" | "off" => Some(false),
            _ => None,
        })
    }

    pub fn is_true(&self) -> bool {
        self.flag() == Some(true)
    }

    pub fn count(&self) -> Option<i32> {
        self.parse("a whole number", |text| text.parse::<i32>().ok().filter(|count| *count >= 0))
    }

    /// A duration, rounded up.
    pub fn seconds(&self) -> Option<i32> {
        self.parse("a duration such as 1m30s", |text| {
            i32::try_from(kontiki_duration::parse(text).ok()?.as_millis().div_ceil(1000)).ok()
        })
    }

    /// A size as a Kubernetes quantity. Zero means no limit.
    pub fn size_quantity(&self) -> Option<String> {
        self.parse("a size such as 512m", parse_size).filter(|size| size != "0")
    }
}

/// Converts a size with Docker's binary units.
pub fn parse_size(text: &str) -> Option<String> {
    let text = text.to_ascii_lowercase();
    let number = text.trim_end_matches(char::is_alphabetic);
    let unit = text[number.len()..].trim_end_matches(['i', 'b']);
    let power = ["", "k", "m", "g", "t"].iter().position(|suffix| *suffix == unit)?;
    let number = number.trim().parse::<f64>().ok().filter(|number| *number >= 0.0)?;
    let bytes = (number * (1_u64 << (10 * power)) as f64) as u64;
    Some(if bytes > 0 && bytes.is_multiple_of(1 << 20) {
        format!("{}Mi", bytes >> 20)
    } else {
        bytes.to_string()
    })
}
