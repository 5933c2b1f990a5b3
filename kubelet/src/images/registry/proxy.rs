//! Selects the HTTP proxy of a request, from `--image-proxy` or from the environment as Go does.
//! Pure. <https://pkg.go.dev/golang.org/x/net/http/httpproxy>

use kontiki_host::no_proxy::NoProxy;
use url::Url;

use crate::images::registries::is_loopback;

/// A proxy's URL, or why the setting cannot be used. The URL may contain credentials and is never
/// logged.
type Setting = Option<Result<Url, ProxyError>>;

/// An unusable proxy setting. `setting` is the name of the flag or variable.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ProxyError {
    #[error("{setting}: {scheme} proxies are not supported, only http and https")]
    UnsupportedScheme { setting: String, scheme: String },
    #[error("{setting} is not a valid URL: {cause}")]
    InvalidUrl { setting: String, cause: url::ParseError },
}

/// The proxy settings of an agent.
pub struct Proxies {
    http: Setting,
    https: Setting,
    /// Whether loopback requests are proxied too. Set by `--image-proxy`, so that the nodes of a
    /// local cluster can reach registries on the host's loopback address.
    includes_loopback: bool,
    no_proxy: NoProxy,
}

impl Proxies {
    /// `environment` returns the value of a variable.
    pub fn new(image_proxy: Option<&str>, environment: impl Fn(&str) -> Option<String>) -> Self {
        let variable = |name: &str| {
            [name.to_owned(), name.to_lowercase()]
                .iter()
                .filter_map(|name| environment(name))
                .find(|value| !value.is_empty())
        };
        let image_proxy = image_proxy.filter(|url| !url.is_empty());
        let from_variable = |name: &str| variable(name).map(|value| parse(name, &value));
        let setting = |name: &str| match image_proxy {
            Some(url) => Some(parse("--image-proxy", url)),
            // Ignore an unsupported ALL_PROXY value such as a SOCKS proxy: Go does not read this
            // variable, so it is probably meant for other programs.
            None => {
                from_variable(name).or_else(|| from_variable("ALL_PROXY").filter(Result::is_ok))
            }
        };
        Self {
            http: setting("HTTP_PROXY"),
            https: setting("HTTPS_PROXY"),
            includes_loopback: image_proxy.is_some(),
            no_proxy: NoProxy::parse(&variable("NO_PROXY").unwrap_or_default()),
        }
    }

    /// The proxy for a URL; `None` for a direct connection.
    pub fn select(&self, url: &Url) -> Result<Option<&Url>, ProxyError> {
        let host = url.host_str().unwrap_or_default();
        let port = url.port_or_known_default().unwrap_or_default();
        if (is_loopback(url) && !self.includes_loopback) || self.no_proxy.matches(host, port) {
            return Ok(None);
        }
        let setting = if url.scheme() == "https" { &self.https } else { &self.http };
        setting.as_ref().map(|proxy| proxy.as_ref().map_err(Clone::clone)).transpose()
    }
}

fn parse(setting: &str, text: &str) -> Result<Url, ProxyError> {
    let text =
        if text.contains("://") { text.to_owned() } else { format!("http://{}", text.trim()) };
    match Url::parse(&text) {
        Ok(url) if matches!(url.scheme(), "http" | "https") => Ok(url),
        Ok(url) => Err(ProxyError::UnsupportedScheme {
            setting: setting.to_owned(),
            scheme: url.scheme().to_owned(),
        }),
        Err(cause) => Err(ProxyError::InvalidUrl { setting: setting.to_owned(), cause }),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn select(
        image_proxy: Option<&str>,
        environment: &[(&str, &str)],
        url: &str,
    ) -> Result<Option<String>, String> {
        let variable = |name: &str| {
            environment.iter().find(|(key, _)| *key == name).map(|(_, value)| (*value).to_owned())
        };
        let proxies = Proxies::new(image_proxy, variable);
        let proxy = proxies.select(&url.parse().unwrap()).map_err(|error| error.to_string())?;
        Ok(proxy.map(|proxy| proxy.host_str().unwrap().to_owned()))
    }

    #[test]
    fn image_proxy_flag_applies_to_loopback_but_environment_proxies_do_not() {
        let environment = [
            ("HTTPS_PROXY", "secure:3128"),
            ("HTTP_PROXY", ""),
            ("http_proxy", "http://plain:3128"),
        ];
        for (url, expected) in [
            ("https://r.test", Some("secure")),
            ("http://r.test", Some("plain")),
            ("http://localhost:5001", None),
            ("https://127.0.0.2", None),
            ("http://[::1]:5001", None),
        ] {
            assert_eq!(select(None, &environment, url).unwrap().as_deref(), expected, "{url}");
            assert_eq!(
                select(Some("http://flag:1"), &environment, url).unwrap().as_deref(),
                Some("flag"),
                "{url}"
            );
        }
        assert_eq!(select(None, &[("HTTP_PROXY", "plain")], "https://r.test"), Ok(None));
        assert_eq!(
            select(None, &[("all_proxy", "all")], "https://r.test"),
            Ok(Some("all".to_owned()))
        );
    }

    #[test]
    fn no_proxy_matches_as_in_go() {
        for (entry, url, is_direct) in [
            ("*", "https://10.0.0.1", true),
            ("a.test, Corp.test", "https://corp.test", true),
            ("corp.test", "https://r.corp.test:5000", true),
            ("corp.test", "https://notcorp.test", false),
            (".corp.test", "https://corp.test", false),
            ("*.corp.test", "https://r.corp.test", true),
            ("corp.test:443", "https://corp.test", true),
            ("corp.test:5000", "https://corp.test", false),
            ("10.0.0.0/8", "http://10.9.0.1:5000", true),
            ("10.0.0.0/8", "http://11.0.0.1", false),
            ("fd00::/8", "http://[fd12::1]", true),
            ("fd00::1", "http://[fd00::1]:5000", true),
            ("[fd00::1]:5000", "http://[fd00::1]:5001", false),
            ("10.0.0.1:5000", "http://10.0.0.1:5000", true),
            (",", "https://corp.test", false),
        ] {
            assert_eq!(
                select(Some("flag"), &[("no_proxy", entry)], url).unwrap().is_none(),
                is_direct,
                "{entry} {url}"
            );
        }
    }

    #[test]
    fn invalid_proxy_error_does_not_leak_the_password() {
        for url in ["socks5://u:secret@p:1", "http://u:secret@p:port"] {
            let error = select(None, &[("HTTPS_PROXY", url)], "https://r.test").unwrap_err();
            assert!(error.starts_with("HTTPS_PROXY") && !error.contains("secret"), "{error}");
        }
    }
}
