//! Parses and renders `resolv.conf`, and applies the limits of resolvers. Pure.

use std::net::IpAddr;

/// What resolvers take: servers, domains to search, and letters of one domain and of all.
const SERVERS_MAX: usize = 3;
const SEARCHES_MAX: usize = 32;
const SEARCH_LETTERS_MAX: usize = 253;
const SEARCHES_LETTERS_MAX: usize = 2048;

/// Whom to ask and how.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ResolvConf {
    /// Servers.
    pub servers: Vec<String>,
    /// Domains in which short names are looked for.
    pub searches: Vec<String>,
    /// Options, such as `ndots:5`.
    pub options: Vec<String>,
}

impl ResolvConf {
    /// Reads a node's own. Of several lists of domains the last one counts; its root is no domain, and resolvers of some images
    /// find nothing at all once it is in their list.
    #[must_use]
    pub fn parse(text: &str) -> Self {
        let mut found = Self::default();
        for line in text.lines() {
            let mut words = line.split_whitespace();
            match words.next() {
                Some("nameserver") => found.servers.extend(words.next().map(str::to_owned)),
                Some("search") => {
                    let domains = words.map(|domain| domain.trim_end_matches('.')).filter(|domain| !domain.is_empty());
                    found.searches = domains.map(str::to_owned).collect();
                }
                Some("options") => found.options.extend(words.map(str::to_owned)),
                _ => {}
            }
        }
        found
    }

    /// What resolvers take of it: domains, and servers.
    fn fitting(&self) -> (Vec<&str>, Vec<&str>) {
        let mut searches: Vec<&str> = once(&self.searches).take(SEARCHES_MAX).collect();
        searches.retain(|domain| domain.len() <= SEARCH_LETTERS_MAX);
        while searches.iter().map(|domain| domain.len() + 1).sum::<usize>() > SEARCHES_LETTERS_MAX + 1 {
            searches.pop();
        }
        (searches, once(&self.servers).take(SERVERS_MAX).collect())
    }

    /// That something of it is left out, in Kubernetes' words.
    #[must_use]
    pub fn omissions(&self) -> Vec<String> {
        let (searches, servers) = self.fitting();
        let mut told = Vec::new();
        if once(&self.servers).count() > servers.len() {
            let what = "Nameserver limits were exceeded, some nameservers have been omitted, the applied nameserver line is";
            told.push(format!("{what}: {}", servers.join(" ")));
        }
        if once(&self.searches).count() > searches.len() {
            let what = "Search Line limits were exceeded, some search paths have been omitted, the applied search line is";
            told.push(format!("{what}: {}", searches.join(" ")));
        }
        told
    }

    /// Whether it names a server and none that a pod could ask: each listens on the node's own loopback.
    #[must_use]
    pub fn is_for_the_node_alone(&self) -> bool {
        let is_own = |server: &String| server.parse::<IpAddr>().is_ok_and(|address| address.is_loopback());
        !self.servers.is_empty() && self.servers.iter().all(is_own)
    }
}

/// As a file, without what is there twice and what resolvers would not take.
impl std::fmt::Display for ResolvConf {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let (searches, servers) = self.fitting();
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

/// Each word once, where it comes first.
fn once(words: &[String]) -> impl Iterator<Item = &str> {
    words.iter().enumerate().filter(|(index, word)| !words[..*index].contains(word)).map(|(_, word)| word.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_systemd_writes_for_the_node_is_of_no_use_to_pods() {
        let own = ResolvConf::parse("# by systemd\nnameserver 127.0.0.53\noptions edns0 trust-ad\nsearch .\n");
        assert!(own.is_for_the_node_alone() && own.searches.is_empty());
        let others =
            ResolvConf::parse("search old.example\n\tnameserver 10.0.0.2 # one\nnameserver ::1\nsearch a.example. b.example");
        assert!(!others.is_for_the_node_alone());
        assert_eq!((others.servers.len(), others.searches.join(" ")), (2, "a.example b.example".to_owned()));
        assert!(!ResolvConf::parse("").is_for_the_node_alone());
    }

    #[test]
    fn resolvers_get_what_they_take() {
        let words = |text: &str| text.split(' ').map(str::to_owned).collect::<Vec<_>>();
        let mut file = ResolvConf { servers: words("1 2 1 3 4"), searches: words("a b a ."), options: words("ndots:5") };
        assert_eq!(file.to_string(), "search a b .\nnameserver 1\nnameserver 2\nnameserver 3\noptions ndots:5\n");
        assert!(file.omissions()[0].ends_with("the applied nameserver line is: 1 2 3"), "{:?}", file.omissions());
        assert_eq!(file.omissions().len(), 1);
        file.searches = (0..40).map(|number| format!("{number:0100}")).collect();
        assert_eq!(file.to_string().lines().next().map(str::len), Some("search".len() + 20 * 101));
        file.searches = vec!["a".repeat(254), "b".to_owned()];
        assert!(file.to_string().starts_with("search b\n"));
        assert_eq!(ResolvConf::default().to_string(), "");
    }
}
