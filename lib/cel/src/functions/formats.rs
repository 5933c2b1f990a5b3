//! The `format` library: named string formats.

use std::sync::LazyLock;

use base64::{Engine, prelude::BASE64_STANDARD};
use regex::Regex;

use super::Result;
use crate::{instant::Instant, value::Value};

const LABEL: &str = "[a-z0-9]([-a-z0-9]*[a-z0-9])?";
const LABEL_RULE: &str = "a lowercase RFC 1123 label must consist of lower case alphanumeric \
                          characters or '-', and must start and end with an alphanumeric character \
                          (e.g. 'my-name',  or '123-abc', regex used for validation is \
                          '[a-z0-9]([-a-z0-9]*[a-z0-9])?')";
const SUBDOMAIN_RULE: &str = "a lowercase RFC 1123 subdomain must consist of lower case \
                              alphanumeric characters, '-' or '.', and must start and end with an \
                              alphanumeric character (e.g. 'example.com', regex used for \
                              validation is \
                              '[a-z0-9]([-a-z0-9]*[a-z0-9])?(\\.[a-z0-9]([-a-z0-9]*[a-z0-9])?)*')";
const LABEL_1035_RULE: &str = "a DNS-1035 label must consist of lower case alphanumeric \
                               characters or '-', start with an alphabetic character, and end with \
                               an alphanumeric character (e.g. 'my-name',  or 'abc-123', regex \
                               used for validation is '[a-z]([-a-z0-9]*[a-z0-9])?')";
const NAMES: [&str; 13] = [
    "dns1123Label",
    "dns1123Subdomain",
    "dns1035Label",
    "qualifiedName",
    "dns1123LabelPrefix",
    "dns1123SubdomainPrefix",
    "dns1035LabelPrefix",
    "labelValue",
    "uri",
    "uuid",
    "byte",
    "date",
    "datetime",
];

/// Calls a function of this library. Returns `None` if it does not handle the call.
pub fn call(function: &str, target: Option<&Value>, arguments: &[Value]) -> Option<Result> {
    let named_format = |name: &str| {
        NAMES.iter().find(|named_format| **named_format == name).map(|name| Value::Format(name))
    };
    match (function, target, arguments) {
        ("format.named", None, [Value::String(name)]) => {
            Some(Ok(Value::Optional(named_format(name).map(Box::new))))
        }
        ("validate", Some(Value::Format(name)), [Value::String(text)]) => {
            let problems = validate(name, text);
            let problems: Vec<Value> =
                problems.iter().map(|problem| Value::string(problem)).collect();
            Some(Ok(Value::Optional(
                (!problems.is_empty()).then(|| Box::new(Value::list(problems))),
            )))
        }
        (function, None, []) => function.strip_prefix("format.").and_then(named_format).map(Ok),
        _ => None,
    }
}

fn regex(pattern: String) -> Option<Regex> {
    Regex::new(&format!("^({pattern})$")).ok()
}

static DNS_LABEL: LazyLock<Option<Regex>> = LazyLock::new(|| regex(LABEL.to_owned()));
static DNS_SUBDOMAIN: LazyLock<Option<Regex>> =
    LazyLock::new(|| regex(format!("{LABEL}(\\.{LABEL})*")));
static DNS_1035: LazyLock<Option<Regex>> =
    LazyLock::new(|| regex("[a-z]([-a-z0-9]*[a-z0-9])?".to_owned()));
static QUALIFIED: LazyLock<Option<Regex>> =
    LazyLock::new(|| regex("([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]".to_owned()));
static UUID: LazyLock<Option<Regex>> = LazyLock::new(|| {
    regex(
        "[0-9a-fA-F]{8}-?[0-9a-fA-F]{4}-?[0-9a-fA-F]{4}-?[0-9a-fA-F]{4}-?[0-9a-fA-F]{12}"
            .to_owned(),
    )
});

fn is_match(regex: &LazyLock<Option<Regex>>, text: &str) -> bool {
    regex.as_ref().is_some_and(|regex| regex.is_match(text))
}

/// Validates a string against a format and returns Kubernetes' error messages.
fn validate(format: &str, text: &str) -> Vec<String> {
    let masked = text.strip_suffix('-').map_or_else(|| text.to_owned(), |text| format!("{text}a"));
    let max_length =
        |max: usize| (text.len() > max).then(|| format!("must be no more than {max} bytes"));
    let require = |is_valid: bool, message: &str| (!is_valid).then(|| message.to_owned());
    let errors = match format {
        "dns1123Label" => [max_length(63), require(is_match(&DNS_LABEL, text), LABEL_RULE)],
        "dns1123Subdomain" => {
            [max_length(253), require(is_match(&DNS_SUBDOMAIN, text), SUBDOMAIN_RULE)]
        }
        "dns1035Label" => [max_length(63), require(is_match(&DNS_1035, text), LABEL_1035_RULE)],
        "dns1123LabelPrefix" => {
            [max_length(63), require(is_match(&DNS_LABEL, &masked), LABEL_RULE)]
        }
        "dns1123SubdomainPrefix" => {
            [max_length(253), require(is_match(&DNS_SUBDOMAIN, &masked), SUBDOMAIN_RULE)]
        }
        "dns1035LabelPrefix" => {
            [max_length(63), require(is_match(&DNS_1035, &masked), LABEL_1035_RULE)]
        }
        "labelValue" => [
            max_length(63),
            require(
                text.is_empty() || is_match(&QUALIFIED, text),
                "a valid label must be an empty string or consist of alphanumeric characters, \
                 '-', '_' or '.', and must start and end with an alphanumeric character (e.g. \
                 'MyValue',  or 'my_value',  or '12345', regex used for validation is \
                 '(([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9])?')",
            ),
        ],
        "qualifiedName" => [
            None,
            require(
                is_qualified(text),
                "name part must consist of alphanumeric characters, '-', '_' or '.', and must \
                 start and end with an alphanumeric character (e.g. 'MyName',  or 'my.name',  or \
                 '123-abc', regex used for validation is \
                 '([A-Za-z0-9][-A-Za-z0-9_.]*)?[A-Za-z0-9]')",
            ),
        ],
        "uri" => {
            [None, require(url::Url::parse(text).is_ok() || text.starts_with('/'), "invalid URI")]
        }
        "uuid" => [None, require(is_match(&UUID, text), "does not match the UUID format")],
        "byte" => [None, require(BASE64_STANDARD.decode(text).is_ok(), "invalid base64")],
        "date" => [
            None,
            require(text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok(), "invalid date"),
        ],
        "datetime" => [None, require(Instant::parse(text).is_some(), "invalid datetime")],
        _ => [None, None],
    };
    errors.into_iter().flatten().collect()
}

fn is_qualified(text: &str) -> bool {
    let (prefix, name) =
        text.rsplit_once('/').map_or((None, text), |(prefix, name)| (Some(prefix), name));
    prefix.is_none_or(|prefix| prefix.len() <= 253 && is_match(&DNS_SUBDOMAIN, prefix))
        && name.len() <= 63
        && is_match(&QUALIFIED, name)
}
