//! Matches hosts against `NO_PROXY`, with the semantics of Go's `httpproxy` package, which
//! containerd uses. No I/O.

use std::net::IpAddr;

use ipnet::IpNet;

/// The destinations that bypass the host's proxy.
#[derive(Debug, Default)]
pub struct NoProxy {
    rules: Vec<Rule>,
    /// Entries that can match nothing, such as `192.168.*`.
    pub invalid: Vec<String>,
}

#[derive(Debug)]
struct Rule {
    pattern: Pattern,
    /// `None` matches every port.
    port: Option<u16>,
}

#[derive(Debug)]
enum Pattern {
    Any,
    Network(IpNet),
    /// `example.com`: the domain and its subdomains.
    Domain(String),
    /// `.example.com` or `*.example.com`: only the subdomains.
    Subdomains(String),
}

impl NoProxy {
    /// Entries are separated by commas or white space.
    pub fn parse(text: &str) -> Self {
        let mut parsed = Self::default();
        for entry in
            text.split(|c: char| c == ',' || c.is_whitespace()).filter(|entry| !entry.is_empty())
        {
            match parse_rule(&entry.to_ascii_lowercase()) {
                Some(rule) => parsed.rules.push(rule),
                None => parsed.invalid.push(entry.to_owned()),
            }
        }
        parsed
    }

    /// Makes `.example.com` match `example.com` too, as in curl.
    #[must_use]
    pub fn including_parent_domains(mut self) -> Self {
        for Rule { pattern, .. } in &mut self.rules {
            if let Pattern::Subdomains(domain) = pattern {
                *pattern = Pattern::Domain(std::mem::take(domain));
            }
        }
        self
    }

    /// `host` is a name, which is not resolved, or an address with or without brackets.
    pub fn matches(&self, host: &str, port: u16) -> bool {
        let host = &host.trim_matches(['[', ']']).trim_end_matches('.').to_ascii_lowercase();
        let address = host.parse::<IpAddr>().ok();
        let is_subdomain = |domain: &str| {
            address.is_none() && host.strip_suffix(domain).is_some_and(|rest| rest.ends_with('.'))
        };
        self.rules.iter().filter(|rule| rule.port.is_none_or(|allowed| allowed == port)).any(
            |rule| match &rule.pattern {
                Pattern::Any => true,
                Pattern::Network(network) => address.is_some_and(|ip| {
                    network.contains(&ip) || network.contains(&ip.to_canonical())
                }),
                Pattern::Domain(domain) => host == domain || is_subdomain(domain),
                Pattern::Subdomains(domain) => is_subdomain(domain),
            },
        )
    }
}

fn parse_rule(entry: &str) -> Option<Rule> {
    if let Some(pattern) = parse_pattern(entry) {
        return Some(Rule { pattern, port: None });
    }
    let (host, port) = entry.rsplit_once(':')?;
    Some(Rule { pattern: parse_pattern(host)?, port: Some(port.parse().ok()?) })
}

fn parse_pattern(text: &str) -> Option<Pattern> {
    if text == "*" {
        return Some(Pattern::Any);
    }
    if let Ok(network) =
        text.parse().or_else(|_| text.trim_matches(['[', ']']).parse::<IpAddr>().map(IpNet::from))
    {
        return Some(Pattern::Network(network));
    }
    let parent = text.strip_prefix("*.").or_else(|| text.strip_prefix('.'));
    let domain = parent.unwrap_or(text).trim_end_matches('.').to_owned();
    let is_name = !domain.is_empty()
        && domain.chars().all(|c| c.is_ascii_alphanumeric() || "-_.".contains(c));
    is_name.then(|| {
        if parent.is_some() { Pattern::Subdomains(domain) } else { Pattern::Domain(domain) }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_proxy_entries_follow_go_httpproxy_semantics() {
        for (list, bypassed, proxied) in [
            ("", "", "a.test"),
            ("x.test, *", "a.test 192.0.2.1", ""),
            ("Corp.Test", "corp.test a.b.corp.test", "mycorp.test test"),
            (".a.test,*.b.test", "x.a.test x.b.test", "a.test b.test"),
            ("a.test:443,b.test:5000", "a.test x.a.test", "b.test"),
            (
                " 192.0.2.1 ,,192.0.2.2:443,192.0.2.3:80",
                "192.0.2.1 192.0.2.2",
                "192.0.2.3 192.0.2.11",
            ),
            (
                "192.0.2.9/24,2001:db8::/32",
                "192.0.2.200 2001:db8::1",
                "198.51.100.1 2001:db9::1 a.test",
            ),
            (
                "2001:db8::1,[2001:db8::2]:443,[2001:db8::3]:80",
                "2001:db8::1 2001:db8::2",
                "2001:db8::3",
            ),
            ("a.test.,b.test", "a.test. X.B.test.", ""),
            (
                "::ffff:192.0.2.1,192.0.2.2",
                "[::ffff:192.0.2.1] ::ffff:192.0.2.2",
                "::ffff:192.0.2.3",
            ),
            (".1", "", "192.0.2.1"),
        ] {
            let no_proxy = NoProxy::parse(list);
            assert!(no_proxy.invalid.is_empty(), "{list}");
            bypassed
                .split_whitespace()
                .for_each(|host| assert!(no_proxy.matches(host, 443), "{list}: {host}"));
            proxied
                .split_whitespace()
                .for_each(|host| assert!(!no_proxy.matches(host, 443), "{list}: {host}"));
        }
        assert_eq!(
            NoProxy::parse("192.168.*,a.test,10.0.0.0/33,<local>").invalid,
            ["192.168.*", "10.0.0.0/33", "<local>"]
        );
    }
}
