//! Domain names in their normal form: lower case, without a trailing dot. Pure.

use kontiki_api::names::dns_subdomain_with_underscores;

/// Maximum length of a label (RFC 1035).
const LABEL_BYTES_MAX: usize = 63;

/// The normal form of a name that a user wrote, or `None` if the name is invalid.
pub fn normalize(text: &str) -> Option<String> {
    let name = text.strip_suffix('.').unwrap_or(text).to_ascii_lowercase();
    let is_valid = dns_subdomain_with_underscores(&name).is_empty()
        && name.split('.').all(|label| label.len() <= LABEL_BYTES_MAX);
    is_valid.then_some(name)
}

/// Whether `name` is `domain` or one of its subdomains.
pub fn is_within(name: &str, domain: &str) -> bool {
    name.strip_suffix(domain).is_some_and(|rest| rest.is_empty() || rest.ends_with('.'))
}
