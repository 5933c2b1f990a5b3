//! Parses and renders `resolv.conf`, and applies the limits of resolvers. Pure.

use std::net::IpAddr;

/// Resolver limits: nameservers, search domains, and the length of one domain and of the whole
/// search list.
const SERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;
const SEARCH_DOMAIN_LEN_MAX: usize = 253;
const SEARCH_LIST_LEN_MAX: usize = 2048;

/// The contents of a `resolv.conf`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvConf {
    /// Nameserver addresses.
    pub servers: Vec<String>,
    /// Search domains.
    pub searches: Vec<String>,
    /// Options, such as `ndots:5`.
    pub options: Vec<String>,
}

impl ResolvConf {
    /// Parses the node's file. The last `search` line wins. The root domain (`.`) is dropped,
    /// because it makes all lookups fail with the resolvers of some images.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut conf = Self::default();
        for line in text.lines() {
            let mut fields = line.split_whitespace();
            match fields.next() {
                Some("nameserver") => conf.servers.extend(fields.next().map(str::to_owned)),
                Some("search") => {
                    let domains = fields
                        .map(|domain| domain.trim_end_matches('.'))
                        .filter(|domain| !domain.is_empty());
                    conf.searches = domains.map(str::to_owned).collect();
                }
                Some("options") => conf.options.extend(fields.map(str::to_owned)),
                _ => {}
            }
        }
        conf
    }

    /// The search domains and nameservers, deduplicated and truncated to the resolver limits.
    fn within_limits(&self) -> (Vec<&str>, Vec<&str>) {
        let mut searches: Vec<&str> = deduplicate(&self.searches).take(SEARCHES_MAX).collect();
        searches.retain(|domain| domain.len() <= SEARCH_DOMAIN_LEN_MAX);
        while searches.iter().map(|domain| domain.len() + 1).sum::<usize>()
            > SEARCH_LIST_LEN_MAX + 1
        {
            searches.pop();
        }
        (searches, deduplicate(&self.servers).take(SERVERS_MAX).collect())
    }

    /// The Kubernetes warning messages for entries dropped because of the limits.
    #[must_use]
    pub fn truncation_warnings(&self) -> Vec<String> {
        let (searches, servers) = self.within_limits();
        let mut warnings = Vec::new();
        if deduplicate(&self.servers).count() > servers.len() {
            let message = "Nameserver limits were exceeded, some nameservers have been omitted, \
                           the applied nameserver line is";
            warnings.push(format!("{message}: {}", servers.join(" ")));
        }
        if deduplicate(&self.searches).count() > searches.len() {
            let message = "Search Line limits were exceeded, some search paths have been omitted, \
                        the applied search line is";
            warnings.push(format!("{message}: {}", searches.join(" ")));
        }
        warnings
    }

    /// Whether there are nameservers and all are loopback addresses, which pods cannot reach.
    #[must_use]
    pub fn is_loopback_only(&self) -> bool {
        let is_loopback =
            |server: &String| server.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        !self.servers.is_empty() && self.servers.iter().all(is_loopback)
    }
}

/// Renders the file, without duplicates or entries beyond the resolver limits.
impl std::fmt::Display for ResolvConf {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (searches, servers) = self.within_limits();
        if !searches.is_empty() {
            writeln!(formatter, "search {}", searches.join(" "))?;
        }
        servers.iter().try_for_each(|server| writeln!(formatter, "nameserver {server}"))?;
        if !self.options.is_empty() {
            writeln!(formatter, "options {}", self.options.join(" "))?;
        }
        Ok(())
    }
}

/// Removes duplicates, keeping the first occurrence.
fn deduplicate(items: &[String]) -> impl Iterator<Item = &str> {
    items
        .iter()
        .enumerate()
        .filter(|(index, item)| !items[..*index].contains(item))
        .map(|(_, item)| item.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn systemd_resolved_stub_is_detected_as_loopback_only() {
        let local = ResolvConf::parse(
            "# by systemd\nnameserver 127.0.0.53\noptions edns0 trust-ad\nsearch .\n",
        );
        assert!(local.is_loopback_only() && local.searches.is_empty());
        let others = ResolvConf::parse(
            "search old.example\n\
             \tnameserver 10.0.0.2 # one\n\
             nameserver ::1\n\
             search a.example. b.example",
        );
        assert!(!others.is_loopback_only());
        assert_eq!(
            (others.servers.len(), others.searches.join(" ")),
            (2, "a.example b.example".to_owned())
        );
        assert!(!ResolvConf::parse("").is_loopback_only());
    }

    #[test]
    fn output_is_deduplicated_and_truncated_to_resolver_limits() {
        let items = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let mut file = ResolvConf {
            servers: items("1 2 1 3 4"),
            searches: items("a b a ."),
            options: items("ndots:5"),
        };
        assert_eq!(
            file.to_string(),
            "search a b .\nnameserver 1\nnameserver 2\nnameserver 3\noptions ndots:5\n"
        );
        assert!(
            file.truncation_warnings()[0].ends_with("the applied nameserver line is: 1 2 3"),
            "{:?}",
            file.truncation_warnings()
        );
        assert_eq!(file.truncation_warnings().len(), 1);
        file.searches = (0..40).map(|number| format!("{number:0100}")).collect();
        assert_eq!(file.to_string().lines().next().map(str::len), Some("search".len() + 20 * 101));
        file.searches = vec!["a".repeat(254), "b".to_owned()];
        assert!(file.to_string().starts_with("search b\n"));
        assert_eq!(ResolvConf::default().to_string(), "");
    }
}
