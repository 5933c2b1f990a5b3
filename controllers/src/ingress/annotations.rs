//! The annotations of an Ingress: those of ingress-nginx, and the demands of [other
//! controllers'](super::third_party).
//! <https://kubernetes.github.io/ingress-nginx/user-guide/nginx-configuration/annotations/>

use std::net::IpAddr;

use http::uri::PathAndQuery;
use ipnet::IpNet;
use kontiki_routes::{Forward, Path, Protocol, Rewrite};

use super::{
    objects::{IngressPath, PathType},
    patterns::{self, InvalidRegex},
    third_party::{self, Requirement},
    view::Problem,
};
use crate::model::Labels;

/// The end of the warning about an annotation that is safe to ignore.
pub const NO_EFFECT: &str = "has no effect";

pub const NGINX_PREFIX: &str = "nginx.ingress.kubernetes.io/";

/// An annotation's value is invalid. The message describes a valid one.
#[derive(Debug, thiserror::Error)]
enum InvalidValue {
    #[error("true or false")]
    Boolean,
    #[error("a number of seconds")]
    Timeout,
    #[error("a size such as 8m")]
    Size,
    #[error("HTTP, HTTPS, GRPC or GRPCS")]
    Protocol,
    #[error("a path, with no variables but $1 to $9")]
    RewriteTarget,
    #[error("a list of addresses or CIDRs")]
    Allowlist,
    #[error("the same as the Ingress's other allowlist")]
    ConflictingAllowlist,
}

#[derive(Default)]
pub struct Annotations {
    /// The limits, without a backend.
    pub forward: Forward,
    pub protocol: Option<Protocol>,
    pub ssl_redirect: bool,
    /// Also redirects the hosts without TLS.
    pub force_ssl_redirect: bool,
    /// The key of another controller's annotation that demands HTTPS.
    pub https_required_by: Option<String>,
    pub is_canary: bool,
    pub allowed_sources: Vec<String>,
    /// The status code of every response, if the Ingress cannot be served as it is written.
    pub reject_status: Option<u16>,
    pub warnings: Vec<Problem>,
    use_regex: bool,
    /// In the syntax of [`Rewrite::Template`].
    rewrite_target: Option<String>,
}

impl Annotations {
    pub fn parse(annotations: &Labels) -> Self {
        let mut parsed = Self::default();
        for (key, value) in annotations {
            let Some(name) = key.strip_prefix(NGINX_PREFIX) else { continue };
            let value = value.trim();
            let Problem { reason, message: cause } = match parsed.set(name, value) {
                Ok(true) => continue,
                Ok(false) if !restricts_access(name) || matches!(value, "" | "false" | "off") => {
                    parsed.warnings.push(Problem::new(
                        "UnsupportedAnnotation",
                        format!("{key} is not supported and {NO_EFFECT}"),
                    ));
                    continue;
                }
                Ok(false) => Problem::new(
                    "UnsupportedAnnotation",
                    "may restrict access and is not supported".to_owned(),
                ),
                Err(expected) => Problem::new("InvalidAnnotation", format!("must be {expected}")),
            };
            let code =
                *parsed.reject_status.get_or_insert(if restricts_access(name) { 403 } else { 503 });
            parsed
                .warnings
                .push(Problem::new(reason, format!("{key} {cause}; all requests get {code}")));
        }
        for (key, value) in annotations {
            // Charts often set the same target under the shared prefix and under ingress-nginx's,
            // which is honoured.
            let is_duplicate = key == "ingress.kubernetes.io/rewrite-target"
                && annotations.get(&format!("nginx.{key}")) == Some(value);
            if !is_duplicate {
                parsed.set_third_party(key, value);
            }
        }
        parsed
    }

    fn set_third_party(&mut self, key: &str, value: &str) {
        let Some(requirement) = third_party::classify(key, value) else { return };
        match requirement {
            Requirement::Harmless => self
                .warnings
                .push(Problem::new("UnsupportedAnnotation", format!("{key} {NO_EFFECT}"))),
            Requirement::Https => {
                self.force_ssl_redirect = true;
                self.https_required_by = Some(key.to_owned());
            }
            Requirement::BackendProtocol(protocol) => {
                self.protocol = self.protocol.or(Some(protocol));
            }
            Requirement::Allowlist => {
                if let Err(expected) = self.set_allowlist(value) {
                    self.forbid("InvalidAnnotation", &format!("{key} must be {expected}"));
                }
            }
            Requirement::Unsupported => {
                self.forbid(
                    "UnsupportedAnnotation",
                    &format!("{key} may restrict access and is not supported"),
                );
            }
        }
    }

    fn forbid(&mut self, reason: &'static str, cause: &str) {
        let code = *self.reject_status.get_or_insert(403);
        self.warnings.push(Problem::new(reason, format!("{cause}; all requests get {code}")));
    }

    fn set_allowlist(&mut self, value: &str) -> Result<(), InvalidValue> {
        let ranges: Vec<_> = value
            .split(',')
            .map(normalize_cidr)
            .collect::<Option<_>>()
            .ok_or(InvalidValue::Allowlist)?;
        if !self.allowed_sources.is_empty() && self.allowed_sources != ranges {
            return Err(InvalidValue::ConflictingAllowlist);
        }
        self.allowed_sources = ranges;
        Ok(())
    }

    /// Returns whether the annotation is supported.
    fn set(&mut self, name: &str, value: &str) -> Result<bool, InvalidValue> {
        let lowercase = value.to_ascii_lowercase();
        let parse_bool = || lowercase.parse::<bool>().map_err(|_| InvalidValue::Boolean);
        let timeout =
            || parse_with_unit(&lowercase, &[("s", 1000), ("", 1000)]).ok_or(InvalidValue::Timeout);
        match name {
            "use-regex" => self.use_regex = parse_bool()?,
            "ssl-redirect" => self.ssl_redirect = parse_bool()?,
            "force-ssl-redirect" => self.force_ssl_redirect |= parse_bool()?,
            // The proxy terminates TLS instead, but the backend was never meant to be reached
            // without it.
            "ssl-passthrough" => {
                self.force_ssl_redirect |= lowercase == "true";
                return Ok(false);
            }
            "canary" => self.is_canary = parse_bool()?,
            "rewrite-target" if value.is_empty() => {}
            "rewrite-target" => {
                self.rewrite_target =
                    Some(parse_rewrite_target(value).ok_or(InvalidValue::RewriteTarget)?);
            }
            "proxy-connect-timeout" => self.forward.connect_timeout_ms = Some(timeout()?),
            "proxy-read-timeout" => self.forward.read_timeout_ms = Some(timeout()?),
            "proxy-send-timeout" => self.forward.send_timeout_ms = Some(timeout()?),
            "proxy-body-size" => {
                let units = [("k", 1 << 10), ("m", 1 << 20), ("g", 1 << 30), ("", 1)];
                self.forward.max_body_bytes =
                    Some(parse_with_unit(&lowercase, &units).ok_or(InvalidValue::Size)?);
            }
            "backend-protocol" => {
                self.protocol = Some(match lowercase.as_str() {
                    "http" => Protocol::Http1,
                    "https" => Protocol::Http1Tls,
                    "grpc" => Protocol::Http2,
                    "grpcs" => Protocol::Http2Tls,
                    _ => return Err(InvalidValue::Protocol),
                });
            }
            "allowlist-source-range" | "whitelist-source-range" => self.set_allowlist(value)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// As in ingress-nginx, a rewrite target makes the path a regular expression, and has no effect
    /// if it equals the path.
    pub fn path(&self, path: &IngressPath) -> Result<(Path, Option<Rewrite>), InvalidRegex> {
        let text = if path.path.is_empty() { "/" } else { path.path.as_str() };
        let target = self.rewrite_target.clone().filter(|target| target != text);
        if path.path_type == PathType::Exact
            && target.as_ref().is_none_or(|target| !target.contains('$'))
        {
            Ok((Path::Exact(text.to_owned()), target.map(Rewrite::Full)))
        } else if self.use_regex || target.is_some() {
            let end = if path.path_type == PathType::Exact { "$" } else { "" };
            Ok((patterns::regex("(?i)^", text, end)?, target.map(Rewrite::Template)))
        } else {
            Ok((patterns::prefix(text), None))
        }
    }
}

/// A snippet can hold any rule, including `deny`.
fn restricts_access(name: &str) -> bool {
    name.starts_with("auth-")
        || name.ends_with("-snippet")
        || name.ends_with("-source-range")
        || matches!(name, "enable-global-auth" | "enable-modsecurity" | "enable-owasp-core-rules")
}

fn parse_with_unit(value: &str, units: &[(&str, u64)]) -> Option<u64> {
    units.iter().find_map(|&(unit, factor)| {
        value.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(factor)
    })
}

fn normalize_cidr(text: &str) -> Option<String> {
    let network =
        text.trim().parse::<IpNet>().or_else(|_| text.trim().parse::<IpAddr>().map(IpNet::from));
    Some(network.ok()?.trunc().to_string())
}

/// Converts `$1` to `${1}`, because the `regex` crate reads `$1a` as one name.
fn parse_rewrite_target(target: &str) -> Option<String> {
    if !target.starts_with(['/', '$'])
        || target.contains(['?', '#'])
        || format!("/{target}").parse::<PathAndQuery>().is_err()
    {
        return None;
    }
    let mut parts = target.split('$');
    let start = parts.next()?.to_owned();
    parts.try_fold(start, |start, part| {
        let rest = part.strip_prefix(|digit: char| digit.is_ascii_digit())?;
        Some(format!("{start}${{{}}}{rest}", &part[..1]))
    })
}
