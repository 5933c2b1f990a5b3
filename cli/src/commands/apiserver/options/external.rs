//! Options for external access: the external address, the JWKS URI, CORS and HSTS.

use std::net::Ipv6Addr;

use kontiki_apiserver::cors::Origins;

use super::OptionsBuilder;

impl OptionsBuilder<'_> {
    /// Returns `--external-hostname` as `HOST:PORT`. Empty means the advertised address.
    pub(super) fn external_address(&self) -> String {
        let host = self.settings.text("external-hostname");
        let port = self.settings.integer("secure-port");
        match host {
            _ if host.parse::<Ipv6Addr>().is_ok() => format!("[{host}]:{port}"),
            _ if host.is_empty() || host.contains(':') => host.to_owned(),
            _ => format!("{host}:{port}"),
        }
    }

    /// Returns the ServiceAccount issuer's JWKS URI. Empty means the default path under the issuer
    /// URL.
    pub(super) fn jwks_uri(&mut self) -> String {
        let uri = self.settings.text("service-account-jwks-uri");
        let address = self.external_address();
        if !uri.is_empty() && !uri.starts_with("https://") {
            self.add_error(format!(
                "--service-account-jwks-uri requires https scheme, parsed as: {uri}"
            ));
        }
        if uri.is_empty() && !address.is_empty() {
            format!("https://{address}/openid/v1/jwks")
        } else {
            uri.to_owned()
        }
    }

    /// Parses the origins allowed by CORS.
    pub(super) fn origins(&mut self) -> Origins {
        const FLAG: &str = "cors-allowed-origins";
        self.ok_or_record(Origins::from_patterns(&self.settings.list(FLAG)), FLAG)
            .unwrap_or_default()
    }

    /// Returns the value of the HSTS header, or `None` if no directives are set.
    pub(super) fn transport_security(&mut self) -> Option<http::HeaderValue> {
        const FLAG: &str = "strict-transport-security-directives";
        let directives = self.settings.list(FLAG);
        let is_known = |text: &String| {
            text.starts_with("max-age=") || matches!(text.as_str(), "includeSubDomains" | "preload")
        };
        if !directives.iter().all(is_known) {
            self.add_error(format!(
                "--{FLAG} invalid, allowed values: max-age=expireTime, includeSubDomains, preload"
            ));
        }
        if directives.is_empty() {
            None
        } else {
            self.ok_or_record(directives.join("; ").parse(), FLAG)
        }
    }
}
