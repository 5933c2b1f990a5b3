//! Rewrites the links of a proxied page, so that links to the backend also go through the proxy.
//! Performs no I/O.

use http::{HeaderMap, HeaderValue, header};
use url::Url;

use super::target::Target;
use crate::service::Call;

/// A request path, split after its `proxy` segment.
#[derive(Debug, PartialEq, Eq)]
pub struct Split<'a> {
    /// Up to and including `proxy`.
    pub prefix: &'a str,
    /// The remainder, including its leading slash. May be empty.
    pub rest: &'a str,
}

/// Splits a request path after its `proxy` segment:
/// `/api/v1/[namespaces/NS/]RESOURCE/NAME/proxy/...`.
#[must_use]
pub fn split(path: &str) -> Option<Split<'_>> {
    let namespaced = path.trim_start_matches('/').split('/').nth(2) == Some("namespaces");
    // Segments before `proxy`: api, v1, [namespaces, NS,] resource, name.
    let prefix_segments = if namespaced { 6 } else { 4 };
    let mut segments = 0;
    let mut in_segment = false;
    for (index, byte) in path.bytes().enumerate() {
        let slash = byte == b'/';
        if in_segment && slash {
            segments += 1;
            if segments == prefix_segments + 1 {
                return Some(Split { prefix: &path[..index], rest: &path[index..] });
            }
        }
        in_segment = !slash;
    }
    (segments == prefix_segments && in_segment).then_some(Split { prefix: path, rest: "" })
}

/// Context for rewriting the links of a page.
pub struct LinkRewriter {
    prefix: String,
    /// The host that the client used to reach the API server.
    host: String,
    /// The backend's `host:port`.
    backend: String,
}

impl LinkRewriter {
    pub fn new(call: &Call, prefix: &str, target: &Target) -> Self {
        let host = call.headers.get(header::HOST).and_then(|value| value.to_str().ok());
        let host = host.map_or_else(|| call.info.authority.clone(), str::to_owned);
        Self {
            prefix: prefix.to_owned(),
            host,
            backend: format!("{}:{}", target.host, target.port),
        }
    }

    /// Sets the `X-Forwarded-*` headers for the backend.
    pub fn set_forwarded_headers(&self, headers: &mut HeaderMap, rest: &str) {
        let rest = if rest.is_empty() { "/" } else { rest };
        for (name, value) in [
            ("x-forwarded-uri", format!("{}{rest}", self.prefix)),
            ("x-forwarded-host", self.host.clone()),
            ("x-forwarded-proto", "https".to_owned()),
        ] {
            if let Ok(value) = HeaderValue::from_str(&value) {
                headers.insert(name, value);
            }
        }
    }

    /// Rewrites a link to go through the proxy. Relative links and links to other hosts are
    /// unchanged. A link to the API server keeps its host; a link to the backend becomes an
    /// absolute path.
    pub fn rewrite(&self, link: &str) -> String {
        if link.starts_with('/') && !link.starts_with("//") {
            return self.add_prefix(link);
        }
        let absolute = link
            .strip_prefix("//")
            .map_or_else(|| Url::parse(link), |rest| Url::parse(&format!("http://{rest}")));
        let Ok(mut url) = absolute else { return link.to_owned() };
        let Some(host) = url.host_str() else { return link.to_owned() };
        let host = url.port().map_or_else(|| host.to_owned(), |port| format!("{host}:{port}"));
        let is_same_host = !self.host.is_empty() && host == self.host;
        let is_backend = host == self.backend
            || self.backend.rsplit_once(':').is_some_and(|(address, _)| host == address);
        if !is_same_host && !is_backend {
            return link.to_owned();
        }
        let proxied = self.add_prefix(url.path());
        url.set_path(&proxied);
        if is_same_host { url.to_string() } else { url[url::Position::BeforePath..].to_owned() }
    }

    fn add_prefix(&self, path: &str) -> String {
        if path.starts_with(&self.prefix) {
            path.to_owned()
        } else {
            format!("{}{path}", self.prefix)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn page() -> LinkRewriter {
        let prefix = "/api/v1/namespaces/n/pods/p/proxy".to_owned();
        LinkRewriter { prefix, host: "api:6443".into(), backend: "10.244.0.2:80".into() }
    }

    #[test]
    fn paths_are_split_at_the_subresource() {
        for (path, prefix, rest) in [
            ("/api/v1/namespaces/n/pods/p/proxy", "/api/v1/namespaces/n/pods/p/proxy", ""),
            (
                "/api/v1/namespaces/n/pods/proxy/proxy/proxy/a",
                "/api/v1/namespaces/n/pods/proxy/proxy",
                "/proxy/a",
            ),
            ("/api/v1/nodes/n:10250/proxy/logs/", "/api/v1/nodes/n:10250/proxy", "/logs/"),
            (
                "/api/v1/namespaces/n/services/s/proxy/a%2Fb",
                "/api/v1/namespaces/n/services/s/proxy",
                "/a%2Fb",
            ),
        ] {
            assert_eq!(split(path), Some(Split { prefix, rest }), "{path}");
        }
        assert_eq!(split("/api/v1/namespaces/n/pods"), None);
    }

    #[test]
    fn links_are_rewritten_to_go_through_the_proxy() {
        let proxied = "/api/v1/namespaces/n/pods/p/proxy";
        for (link, expected) in [
            ("/a/b?c=d", format!("{proxied}/a/b?c=d")),
            ("http://10.244.0.2/a", format!("{proxied}/a")),
            ("https://api:6443/a#x", format!("https://api:6443{proxied}/a#x")),
            (
                "https://api:6443/api/v1/namespaces/n/pods/p/proxy/a",
                format!("https://api:6443{proxied}/a"),
            ),
            ("https://example.org/a", "https://example.org/a".to_owned()),
            ("a/b", "a/b".to_owned()),
            ("#top", "#top".to_owned()),
            ("mailto:a@b", "mailto:a@b".to_owned()),
        ] {
            assert_eq!(page().rewrite(link), expected, "{link}");
        }
    }
}
