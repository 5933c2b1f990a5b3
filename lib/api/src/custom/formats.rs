//! The string formats that Kubernetes validates, as `kube-openapi` interprets them. Other formats
//! accept any value.

use std::{collections::BTreeMap, net::Ipv6Addr, sync::LazyLock};

use regex::Regex;

use crate::cidr::{self, Cidr};

/// Formats validated by a regular expression, keyed by name without dashes.
static REGEXES: LazyLock<BTreeMap<&str, Regex>> = LazyLock::new(|| {
    const COLOR: &str = r"\s*(0|[1-9][0-9]?|1[0-9]{2}|2[0-4][0-9]|25[0-5])\s*";
    // The characters of a hostname. Lengths are checked separately.
    const HOST: &str = r"a-zA-Z0-9\p{S}\p{L}";
    const NAME: &str = "[a-z0-9]([-a-z0-9]*[a-z0-9])?";
    let expressions = [
        ("bsonobjectid", "(?i-u)^[0-9a-f]{24}$".to_owned()),
        (
            "byte",
            "^([A-Za-z0-9+/]{4})*([A-Za-z0-9+/]{2}==|[A-Za-z0-9+/]{3}=|[A-Za-z0-9+/]{4})$"
                .to_owned(),
        ),
        (
            "datetime",
            r"^[^Tt]+[Tt]([01][0-9]|2[0-3]):[0-5][0-9]:[0-5][0-9](.[0-9]+)?([Zz]|[+-][0-9]{2}:[0-9]{2})$"
            .to_owned(),
        ),
        (
            "hostname",
            format!(
                r"^([{HOST}]-?[{HOST}]*|([{HOST}]([-{HOST}]*[{HOST}])?\.)+[a-zA-Z\p{{L}}]{{2,}})$"
            ),
        ),
        ("hexcolor", "^#?([0-9a-fA-F]{3}|[0-9a-fA-F]{6})$".to_owned()),
        ("k8slongname", format!(r"^{NAME}(\.{NAME})*$")),
        ("k8sshortname", format!("^{NAME}$")),
        ("rgbcolor", format!(r"^rgb\({COLOR},{COLOR},{COLOR}\)$")),
        ("ssn", "^[0-9]{3}[- ][0-9]{2}[- ][0-9]{4}$".to_owned()),
        (
            "uuid",
            "(?i-u)^[0-9a-f]{8}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{4}-?[0-9a-f]{12}$".to_owned(),
        ),
        (
            "uuid3",
            "(?i-u)^[0-9a-f]{8}-?[0-9a-f]{4}-?3[0-9a-f]{3}-?[0-9a-f]{4}-?[0-9a-f]{12}$".to_owned(),
        ),
        (
            "uuid4",
            "(?i-u)^[0-9a-f]{8}-?[0-9a-f]{4}-?4[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$"
                .to_owned(),
        ),
        (
            "uuid5",
            "(?i-u)^[0-9a-f]{8}-?[0-9a-f]{4}-?5[0-9a-f]{3}-?[89ab][0-9a-f]{3}-?[0-9a-f]{12}$"
                .to_owned(),
        ),
    ];
    expressions
        .into_iter()
        .filter_map(|(name, text)| Some((name, Regex::new(&text).ok()?)))
        .collect()
});

/// Formats without a regular expression.
const OTHER_FORMATS: [&str; 13] = [
    "cidr",
    "creditcard",
    "date",
    "duration",
    "email",
    "ipv4",
    "ipv6",
    "isbn",
    "isbn10",
    "isbn13",
    "mac",
    "password",
    "uri",
];

/// Whether Kubernetes recognizes a format for a type. An unknown format causes only a warning.
#[must_use]
pub fn is_known(type_: &str, format: &str) -> bool {
    match type_ {
        "" | "string" => {
            let name = format.replace('-', "");
            REGEXES.contains_key(name.as_str()) || OTHER_FORMATS.contains(&name.as_str())
        }
        "integer" => matches!(format, "int32" | "int64"),
        "number" => matches!(format, "float" | "double"),
        _ => false,
    }
}

/// Whether `text` matches a format. Unknown formats accept any text.
#[must_use]
pub fn is_valid(format: &str, text: &str) -> bool {
    let name = format.replace('-', "");
    if let Some(regex) = REGEXES.get(name.as_str()) {
        let passes_extra_checks = match name.as_str() {
            "datetime" => is_date(text.split(['T', 't']).next().unwrap_or_default()),
            "hostname" => text.len() <= 255 && text.split('.').all(|label| label.len() <= 63),
            "k8sshortname" => text.len() <= 63,
            "k8slongname" => text.len() <= 253,
            _ => true,
        };
        return passes_extra_checks && regex.is_match(text);
    }
    match name.as_str() {
        "cidr" => Cidr::parse(text).is_some(),
        "creditcard" => is_credit_card(text),
        "date" => is_date(text),
        "duration" => kontiki_cel::parse_duration_with_unit_names(text).is_some(),
        "email" => is_email(text),
        "ipv4" => {
            cidr::parse_decimal_ipv4(text).is_some()
                || text.contains('.') && text.parse::<Ipv6Addr>().is_ok()
        }
        "ipv6" => text.parse::<Ipv6Addr>().is_ok(),
        "isbn" => is_isbn10(text) || is_isbn13(text),
        "isbn10" => is_isbn10(text),
        "isbn13" => is_isbn13(text),
        "mac" => is_mac(text),
        "uri" => is_uri(text),
        _ => true,
    }
}

fn is_date(text: &str) -> bool {
    text.len() == 10 && text.parse::<jiff::civil::Date>().is_ok()
}

/// Whether `text` is a 6, 8 or 20 byte MAC address: groups of two hex digits separated by colons or
/// dashes, or groups of four separated by dots.
fn is_mac(text: &str) -> bool {
    let (separator, digits) = match text {
        text if text.contains('.') => ('.', 4),
        text if text.contains('-') => ('-', 2),
        _ => (':', 2),
    };
    let parts: Vec<&str> = text.split(separator).collect();
    matches!(parts.len() * digits / 2, 6 | 8 | 20)
        && parts
            .iter()
            .all(|part| part.len() == digits && part.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// An address as in an email header, with an optional display name.
fn is_email(text: &str) -> bool {
    let address = text
        .strip_suffix('>')
        .and_then(|text| text.rsplit_once('<'))
        .map_or(text, |(_, address)| address);
    let is_atom = |atom: &str| {
        !atom.is_empty()
            && atom.chars().all(|character| {
                !character.is_ascii()
                    || character.is_ascii_alphanumeric()
                    || "!#$%&'*+-/=?^_`{|}~".contains(character)
            })
    };
    let is_quoted = |text: &str| text.len() > 2 && text.starts_with('"') && text.ends_with('"');
    address.trim().rsplit_once('@').is_some_and(|(user, host)| {
        (user.split('.').all(is_atom) || is_quoted(user)) && host.split('.').all(is_atom)
    })
}

/// A request URI: an absolute path, `*`, or a well-formed URI with a scheme.
fn is_uri(text: &str) -> bool {
    let is_scheme = |scheme: &str| {
        scheme.starts_with(|first: char| first.is_ascii_alphabetic())
            && scheme
                .bytes()
                .all(|byte| byte.is_ascii_alphanumeric() || matches!(byte, b'+' | b'-' | b'.'))
    };
    let rest = match text.split_once(':') {
        Some((scheme, rest)) if is_scheme(scheme) => rest,
        _ if text.starts_with('/') || text == "*" => text,
        _ => return false,
    };
    let path = rest.split('?').next().unwrap_or_default();
    let host =
        path.strip_prefix("//").map_or("", |host| host.split('/').next().unwrap_or_default());
    let is_escaped = path
        .split('%')
        .skip(1)
        .all(|after| after.bytes().take(2).filter(u8::is_ascii_hexdigit).count() == 2);
    let port = host.rsplit_once(':').map_or("", |(_, port)| port);
    let has_valid_port = host.ends_with(']') || port.bytes().all(|byte| byte.is_ascii_digit());
    text.bytes().all(|byte| !byte.is_ascii_control())
        && !host.contains([' ', '<', '>', '"'])
        && (is_escaped || !path.starts_with('/'))
        && has_valid_port
}

fn is_credit_card(text: &str) -> bool {
    let digits: Vec<u32> = text.chars().filter_map(|character| character.to_digit(10)).collect();
    let prefix =
        |length: usize| digits.iter().take(length).fold(0, |number, digit| number * 10 + digit);
    let has_known_issuer = match digits.len() {
        13 => prefix(1) == 4,
        14 => matches!(prefix(3), 300..=305) || matches!(prefix(2), 36 | 38),
        15 => matches!(prefix(2), 34 | 37) || matches!(prefix(4), 2131 | 1800),
        16 => prefix(1) == 4 || matches!(prefix(2), 51..=55 | 35 | 65) || prefix(4) == 6011,
        _ => false,
    };
    let doubled = |(index, digit): (usize, &u32)| {
        if index % 2 == 1 { digit * 2 / 10 + digit * 2 % 10 } else { *digit }
    };
    has_known_issuer && digits.iter().rev().enumerate().map(doubled).sum::<u32>() % 10 == 0
}

/// The digits of an ISBN. A final `X` is 10.
fn isbn_digits(text: &str) -> Option<Vec<u32>> {
    let digits: String =
        text.chars().filter(|character| !character.is_whitespace() && *character != '-').collect();
    let last = digits.len().checked_sub(1)?;
    let digit = |(index, character): (usize, char)| {
        if character == 'X' && index == last { Some(10) } else { character.to_digit(10) }
    };
    digits.chars().enumerate().map(digit).collect()
}

fn is_isbn10(text: &str) -> bool {
    let Some(digits) = isbn_digits(text).filter(|digits| digits.len() == 10) else { return false };
    digits.iter().zip(1..).map(|(digit, factor)| digit * factor).sum::<u32>() % 11 == 0
}

fn is_isbn13(text: &str) -> bool {
    let Some(digits) =
        isbn_digits(text).filter(|digits| digits.len() == 13 && !digits.contains(&10))
    else {
        return false;
    };
    digits.iter().zip([1, 3].into_iter().cycle()).map(|(digit, factor)| digit * factor).sum::<u32>()
        % 10
        == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn formats_accept_valid_and_reject_invalid_values() {
        for (format, good, bad) in [
            ("date-time", "2026-01-02T03:04:05Z", "2026-01-02"),
            ("date-time", "2026-01-02t03:04:05.5+01:00", "2026-13-02T03:04:05Z"),
            ("date", "2026-01-02", "2026-1-2"),
            ("duration", "1h30m", "1x"),
            ("duration", "3 days", "days"),
            ("ipv4", "10.0.0.01", "10.0.0"),
            ("ipv6", "::1", "10.0.0.1"),
            ("cidr", "10.0.0.0/8", "10.0.0.0"),
            ("mac", "00:11:22:33:44:55", "00:11"),
            ("mac", "0011.2233.4455", "0011.2233"),
            ("uuid", "6ba7b810-9dad-11d1-80b4-00c04fd430c8", "6ba7"),
            (
                "uuid4",
                "6ba7b810-9dad-41d1-80b4-00c04fd430c8",
                "6ba7b810-9dad-11d1-80b4-00c04fd430c8",
            ),
            ("byte", "aGk=", ""),
            ("hostname", "my-host.example", "my-host"),
            ("email", "A B <a.b@c.example>", "a@b@"),
            ("uri", "https://a.example/x", "a b"),
            ("uri", "/x", "x"),
            ("uri", "urn:x", "https://a.example:x/"),
            ("k8s-short-name", "a-b", "a.b"),
            ("k8s-long-name", "a.b", "a..b"),
            ("isbn", "0-321-75104-3", "0-321-75104-4"),
            ("isbn13", "978-0321751041", "978-0321751042"),
            ("creditcard", "4111 1111 1111 1111", "4111 1111 1111 1112"),
            ("rgbcolor", "rgb(255, 0,12)", "rgb(256,0,0)"),
            ("ssn", "111-11-1111", "111111111"),
            ("bsonobjectid", "507f1f77bcf86cd799439011", "507f"),
            ("hexcolor", "#FFF", "#FF"),
        ] {
            assert!(is_known("string", format), "{format}");
            assert!(is_valid(format, good), "{format} {good}");
            assert!(!is_valid(format, bad), "{format} {bad}");
        }
        assert!(is_valid("unheard-of", "x"));
    }

    #[test]
    fn known_formats_depend_on_type() {
        assert!(
            is_known("integer", "int32")
                && is_known("number", "double")
                && is_known("string", "password")
        );
        assert!(
            !is_known("integer", "uint32")
                && !is_known("string", "int32")
                && !is_known("object", "date")
        );
    }
}
