//! Validation helpers that carry a value together with its field path.
//!
//! Strategies descend into an object with [`At`] and push errors with Kubernetes' messages, so that
//! a rule takes one line and each path is written once.

mod field_path;
pub mod validate;

use serde_json::{Value, json};

pub use self::field_path::FieldPath;
use crate::{
    field::{ErrorType, FieldError},
    internal, names, object,
    selector::LabelSelector,
};

/// Accumulated validation errors.
pub type Errors = Vec<FieldError>;

/// A value and its field path.
#[derive(Clone, Debug)]
pub struct At<'a> {
    /// Null if the field is absent.
    pub value: &'a Value,
    /// Path of the field, such as `spec.ports[0]`; empty for the object itself.
    pub path: FieldPath,
}

impl<'a> At<'a> {
    /// Wraps a top-level object, with an empty path.
    #[must_use]
    pub fn root(object: &'a Value) -> Self {
        Self { value: object, path: FieldPath::ROOT }
    }

    #[must_use]
    pub fn new(value: &'a Value, path: impl Into<FieldPath>) -> Self {
        Self { value, path: path.into() }
    }

    /// Descends into a field. `field` may be a dot-separated path.
    #[must_use]
    pub fn get(&self, field: &str) -> Self {
        Self { value: object::field(self.value, field), path: self.path.field(field) }
    }

    /// Iterates over the items of the list in `field`.
    pub fn items(&self, field: &str) -> impl Iterator<Item = Self> + use<'a> {
        self.get(field).elements()
    }

    /// Iterates over the items of this value, if it is a list.
    pub fn elements(&self) -> impl Iterator<Item = Self> + use<'a> {
        let path = self.path.clone();
        let list = self.value.as_array().into_iter().flatten();
        list.enumerate().map(move |(index, value)| Self { value, path: path.index(index) })
    }

    /// Iterates over the entries of the map in `field`.
    pub fn entries(&self, field: &str) -> impl Iterator<Item = (&'a str, Self)> + use<'a> {
        let at = self.get(field);
        let map = at.value.as_object().into_iter().flatten();
        map.map(move |(key, value)| (key.as_str(), Self { value, path: at.path.key(key) }))
    }

    /// Whether the value is missing or null.
    #[must_use]
    pub fn is_absent(&self) -> bool {
        self.value.is_null()
    }

    /// Whether the value is present and not null.
    #[must_use]
    pub fn is_set(&self) -> bool {
        !self.value.is_null()
    }

    /// The value as a string, or the empty string for any other type.
    #[must_use]
    pub fn text(&self) -> &'a str {
        self.value.as_str().unwrap_or_default()
    }

    #[must_use]
    pub fn number(&self) -> Option<i64> {
        self.value.as_i64()
    }

    /// Number of list items, map entries or string bytes; 0 for other types.
    #[must_use]
    pub fn len(&self) -> usize {
        match self.value {
            Value::Array(items) => items.len(),
            Value::Object(members) => members.len(),
            Value::String(text) => text.len(),
            _ => 0,
        }
    }

    /// Whether `len` is 0, which includes absent values, numbers and booleans.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Reports an `Invalid` error that quotes the value.
    pub fn invalid(&self, detail: impl Into<String>, errors: &mut Errors) {
        errors.push(FieldError::invalid(&self.path, self.value, detail));
    }

    /// Returns the same value under another path, for errors that Kubernetes does not report at the
    /// field's real path.
    #[must_use]
    pub fn with_path(&self, path: impl Into<FieldPath>) -> Self {
        Self { value: self.value, path: path.into() }
    }

    /// Reports an `Invalid` error that quotes `value` instead of the field's value.
    pub fn invalid_value(&self, value: &Value, detail: impl Into<String>, errors: &mut Errors) {
        errors.push(FieldError::invalid(&self.path, value, detail));
    }

    /// Reports an `Invalid` error for a string. An absent value is quoted as `""`.
    pub fn invalid_string(&self, detail: impl Into<String>, errors: &mut Errors) {
        self.invalid_value(&json!(self.text()), detail, errors);
    }

    /// Reports a `Required` error for each of `fields` that is absent or empty.
    pub fn require_fields(&self, fields: &[&str], errors: &mut Errors) {
        fields
            .iter()
            .map(|field| self.get(field))
            .filter(Self::is_empty)
            .for_each(|field| field.required("", errors));
    }

    /// Reports an `Invalid` error that omits the value.
    pub fn invalid_without_value(&self, detail: impl Into<String>, errors: &mut Errors) {
        errors.push(FieldError {
            value: String::new(),
            ..FieldError::invalid(&self.path, self.value, detail)
        });
    }

    /// Reports a `Required` error.
    pub fn required(&self, detail: &str, errors: &mut Errors) {
        errors.push(FieldError::required(&self.path, detail));
    }

    /// Reports a `Forbidden` error.
    pub fn forbidden(&self, detail: impl Into<String>, errors: &mut Errors) {
        errors.push(FieldError::forbidden(&self.path, detail));
    }

    /// Reports a `Duplicate` error.
    pub fn duplicate(&self, errors: &mut Errors) {
        errors.push(FieldError::duplicate(&self.path, self.value));
    }

    /// Reports a `NotFound` error.
    pub fn not_found(&self, errors: &mut Errors) {
        errors.push(FieldError {
            type_: ErrorType::NotFound,
            ..FieldError::duplicate(&self.path, self.value)
        });
    }

    /// Reports a `TooMany` error if there are more than `limit` items.
    pub fn max_items(&self, limit: usize, errors: &mut Errors) {
        if self.len() > limit {
            errors.push(FieldError {
                type_: ErrorType::TooMany,
                field: self.path.to_string(),
                value: self.len().to_string(),
                detail: format!("must have at most {limit} items"),
            });
        }
    }

    /// Reports a `TooLong` error if the string exceeds `limit` bytes.
    pub fn max_bytes(&self, limit: usize, errors: &mut Errors) {
        if self.text().len() > limit {
            errors.push(FieldError::too_long(&self.path, limit));
        }
    }

    /// Reports a `Required` error if the value is absent or the empty string. Returns whether it is
    /// set.
    pub fn must_be_set(&self, errors: &mut Errors) -> bool {
        let is_set = self.is_set() && self.value != "";
        if !is_set {
            self.required("", errors);
        }
        is_set
    }

    /// Requires the value, if set, to be one of `supported`.
    pub fn one_of(&self, supported: &[&str], errors: &mut Errors) {
        if self.is_set() && !supported.contains(&self.text()) {
            errors.push(FieldError::not_supported(&self.path, self.value, supported));
        }
    }

    /// Requires the value to be set and one of `supported`.
    pub fn required_one_of(&self, supported: &[&str], errors: &mut Errors) {
        if self.must_be_set(errors) {
            self.one_of(supported, errors);
        }
    }

    /// Requires the value, if set, to be non-negative.
    pub fn not_negative(&self, errors: &mut Errors) {
        if self.number().is_some_and(|number| number < 0) {
            self.invalid(validate::NOT_NEGATIVE, errors);
        }
    }

    /// Requires the value, if set, to be greater than zero.
    pub fn positive(&self, errors: &mut Errors) {
        if self.number().is_some_and(|number| number <= 0) {
            self.invalid("must be greater than 0", errors);
        }
    }

    /// Requires the string to be one of `supported`. An absent value is treated as `""`.
    pub fn string_one_of(&self, supported: &[&str], errors: &mut Errors) {
        if !supported.contains(&self.text()) {
            errors.push(FieldError::not_supported(&self.path, &json!(self.text()), supported));
        }
    }

    /// Validates the string with a name rule, even if it is empty.
    pub fn validate_with(&self, rule: fn(&str) -> Vec<String>, errors: &mut Errors) {
        rule(self.text()).into_iter().for_each(|reason| self.invalid_string(reason, errors));
    }

    /// Validates the string with a name rule, unless it is empty.
    pub fn validate_if_non_empty(&self, rule: fn(&str) -> Vec<String>, errors: &mut Errors) {
        if !self.text().is_empty() {
            rule(self.text()).into_iter().for_each(|reason| self.invalid(reason, errors));
        }
    }

    /// Requires a non-empty string that satisfies a name rule.
    pub fn require_valid_name(&self, rule: fn(&str) -> Vec<String>, errors: &mut Errors) {
        if self.must_be_set(errors) {
            self.validate_if_non_empty(rule, errors);
        }
    }

    /// Requires a domain-prefixed path, such as `acme.io/foo`. Errors quote only the invalid part.
    pub fn domain_path(&self, errors: &mut Errors) {
        if !self.must_be_set(errors) {
            return;
        }
        let parts = self
            .text()
            .split_once('/')
            .filter(|(domain, path)| !domain.is_empty() && !path.is_empty());
        let Some((domain, path)) = parts else {
            return self
                .invalid("must be a domain-prefixed path (such as \"acme.io/foo\")", errors);
        };
        names::dns_subdomain(domain)
            .into_iter()
            .for_each(|reason| self.invalid_value(&json!(domain), reason, errors));
        if !path
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b"/-._~%!$&'()*+,;=:".contains(&byte))
        {
            let detail =
                "Invalid path (regex used for validation is '[A-Za-z0-9/\\-._~%!$&'()*+,;=:]+')";
            self.invalid_value(&json!(path), detail, errors);
        }
    }

    /// Validates a port number.
    pub fn port(&self, errors: &mut Errors) {
        validate::port(self.value, &self.path, errors);
    }

    /// Requires the value, if set, to be a non-negative quantity.
    pub fn quantity(&self, errors: &mut Errors) {
        if self.is_set() {
            let _ = validate::quantity(self.value, &self.path, errors);
        }
    }

    /// Reports an error if the value differs from `old`.
    pub fn immutable(&self, old: &At<'_>, errors: &mut Errors) {
        if self.value != old.value {
            self.invalid(validate::IMMUTABLE, errors);
        }
    }

    /// Like `immutable`, but prints the value as the Kubernetes internal type `type_name`.
    pub fn immutable_as(&self, type_name: &str, old: &At<'_>, errors: &mut Errors) {
        if self.value != old.value {
            errors.push(FieldError::invalid_as(
                type_name,
                &self.path,
                self.value,
                validate::IMMUTABLE,
            ));
        }
    }

    /// Like `duplicate`, but prints the value as the Kubernetes internal type `type_name`.
    pub fn duplicate_as(&self, type_name: &str, errors: &mut Errors) {
        let value = internal::format_value(type_name, self.value);
        errors.push(FieldError { value, ..FieldError::duplicate(&self.path, &Value::Null) });
    }

    /// Requires the value, if set, to be a non-negative integer or a percentage.
    pub fn int_or_percent(&self, errors: &mut Errors) {
        match self.value {
            Value::String(text) if parse_percent(text).is_none() => {
                self.invalid(INVALID_PERCENT, errors);
            }
            _ => self.not_negative(errors),
        }
    }

    /// Whether an integer or percentage is zero. Absent values and malformed strings count as zero.
    #[must_use]
    pub fn is_zero_int_or_percent(&self) -> bool {
        match self.value {
            Value::Number(number) => number.as_i64() == Some(0),
            Value::String(text) => {
                parse_percent(text).or_else(|| text.parse().ok()).unwrap_or(0) == 0
            }
            _ => true,
        }
    }

    /// Rejects a percentage above 100.
    pub fn at_most_100_percent(&self, errors: &mut Errors) {
        if self.value.as_str().and_then(parse_percent).is_some_and(|percent| percent > 100) {
            self.invalid("must not be greater than 100%", errors);
        }
    }

    /// Like [`At::label_selector`], and returns whether the selector is valid.
    pub fn check_label_selector(&self, errors: &mut Errors) -> bool {
        let error_count = errors.len();
        self.label_selector(errors);
        errors.len() == error_count
    }

    /// Reports an `Invalid` error for the whole selector, printing its fields in Kubernetes' order.
    pub fn invalid_selector(&self, detail: &str, errors: &mut Errors) {
        let members = ["matchLabels", "matchExpressions"].map(|field| (field, self.get(field)));
        let formatted = members
            .iter()
            .filter(|(_, at)| at.is_set())
            .map(|(field, at)| format!("{field:?}:{}", at.value));
        let value = format!("{{{}}}", formatted.collect::<Vec<_>>().join(","));
        errors.push(FieldError { value, ..FieldError::invalid(&self.path, self.value, detail) });
    }

    /// Validates a label selector. An absent selector is valid.
    pub fn label_selector(&self, errors: &mut Errors) {
        validate::labels(self.value.get("matchLabels"), &self.path.field("matchLabels"), errors);
        for expression in self.items("matchExpressions") {
            if !expression.validate_operator_values(errors) {
                expression.get("operator").invalid("not a valid selector operator", errors);
            }
            expression.validate_key_and_values(errors);
        }
    }

    /// Checks that a selector requirement has values if and only if its operator takes them.
    /// Returns false for an unknown operator.
    pub fn validate_operator_values(&self, errors: &mut Errors) -> bool {
        let values = self.get("values");
        match self.get("operator").text() {
            "In" | "NotIn" if values.is_empty() => {
                values.required("must be specified when `operator` is 'In' or 'NotIn'", errors);
            }
            "Exists" | "DoesNotExist" if !values.is_empty() => {
                values.forbidden(
                    "may not be specified when `operator` is 'Exists' or 'DoesNotExist'",
                    errors,
                );
            }
            "In" | "NotIn" | "Exists" | "DoesNotExist" => {}
            _ => return false,
        }
        true
    }

    /// Validates the key and values of a label selector requirement.
    pub fn validate_key_and_values(&self, errors: &mut Errors) {
        self.get("key").validate_with(names::qualified_name, errors);
        self.items("values").for_each(|value| value.validate_with(names::label_value, errors));
    }
}

const INVALID_PERCENT: &str = "a valid percent string must be a numeric string followed by an \
                               ending '%' (e.g. '1%',  or '93%', regex used for validation is \
                               '[0-9]+%')";

/// Parses a percentage such as `93%`, saturating on overflow.
fn parse_percent(text: &str) -> Option<u64> {
    let digits = text.strip_suffix('%')?;
    let is_number = !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit());
    is_number.then(|| digits.parse().unwrap_or(u64::MAX))
}

/// Whether a label selector matches a JSON map of labels.
#[must_use]
pub fn selector_matches(selector: &Value, labels: &Value) -> bool {
    let labels = labels.as_object().into_iter().flatten();
    let labels: std::collections::BTreeMap<String, String> = labels
        .map(|(key, value)| (key.clone(), value.as_str().unwrap_or_default().to_owned()))
        .collect();
    LabelSelector::from_value(selector).matches(&labels)
}

/// Whether the specs of two objects are equal, ignoring `fields`.
#[must_use]
pub fn specs_equal_except(new: &Value, old: &Value, fields: &[&str]) -> bool {
    let other_fields = |object: &Value| {
        let mut spec = object["spec"].as_object().cloned().unwrap_or_default();
        spec.retain(|name, _| !fields.contains(&name.as_str()));
        spec
    };
    other_fields(new) == other_fields(old)
}

/// Whether the object has a condition of type `type_` with status `True`.
#[must_use]
pub fn has_condition(object: &Value, type_: &str) -> bool {
    object::items(object, "/status/conditions")
        .any(|condition| condition["type"] == type_ && condition["status"] == json!("True"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_include_the_full_field_path() {
        let object = json!({"spec": {"ports": [{"port": 80}, {"port": -1}], "max": "1x%",
            "selector": {"matchExpressions": [{"key": "a b", "operator": "In"}]}}});
        let spec = At::root(&object).get("spec");
        let mut errors = Vec::new();
        spec.items("ports").for_each(|port| port.get("port").not_negative(&mut errors));
        spec.get("max").int_or_percent(&mut errors);
        spec.get("none").must_be_set(&mut errors);
        spec.get("selector").label_selector(&mut errors);
        let paths: Vec<_> = errors.iter().map(|error| error.field.as_str()).collect();
        let expression = "spec.selector.matchExpressions[0]";
        let expected = ["spec.ports[1].port", "spec.max", "spec.none"].map(str::to_owned);
        let expected: Vec<_> = expected
            .into_iter()
            .chain([format!("{expression}.values"), format!("{expression}.key")])
            .collect();
        assert_eq!(paths, expected);
    }

    #[test]
    fn domain_path_error_quotes_only_the_invalid_part() {
        let quoted = |text: &str| {
            let mut errors = Vec::new();
            At::new(&json!(text), "a").domain_path(&mut errors);
            errors.into_iter().map(|error| error.value).collect::<Vec<_>>()
        };
        assert_eq!(quoted("acme.io/a%b(c)"), Vec::<String>::new());
        assert_eq!(
            [quoted("acme"), quoted("Acme/b"), quoted("acme/b@c")],
            [["\"acme\""], ["\"Acme\""], ["\"b@c\""]]
        );
        assert_eq!(quoted(""), [""]);
    }

    #[test]
    fn percentages_must_be_digits_followed_by_percent_sign() {
        assert_eq!(
            (parse_percent("93%"), parse_percent("93"), parse_percent("-1%"), parse_percent("%")),
            (Some(93), None, None, None)
        );
        assert_eq!(
            (parse_percent("+1%"), parse_percent("99999999999999999999%")),
            (None, Some(u64::MAX))
        );
        let is_zero = |value: Value| At::root(&value).is_zero_int_or_percent();
        assert!(
            [json!(0), json!("0%"), json!("00%"), json!("x%")].into_iter().all(is_zero)
                && !is_zero(json!("1%"))
        );
    }
}
