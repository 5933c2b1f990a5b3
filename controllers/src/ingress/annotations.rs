//! The annotations of an Ingress: those of ingress-nginx, and the demands of [other
//! controllers'](super::foreign).
//! <https://kubernetes.github.io/ingress-nginx/user-guide/nginx-configuration/annotations/>

use std::net::IpAddr;

use http::uri::PathAndQuery;
use ipnet::IpNet;
use kontiki_routes::{Forward, Path, Protocol, Rewrite};

use super::{
    foreign::{self, Demand},
    objects::IngressPath,
    patterns,
    view::Problem,
};
use crate::model::Labels;

pub const NGINX_PREFIX: &str = "nginx.ingress.kubernetes.io/";

#[derive(Default)]
pub struct Annotations {
    /// The limits, without a backend.
    pub forward: Forward,
    pub protocol: Option<Protocol>,
    pub ssl_redirect: bool,
    /// Also redirects the hosts without TLS.
    pub force_ssl_redirect: bool,
    /// The key of another controller's annotation that demands HTTPS.
    pub https_demand: Option<String>,
    pub is_canary: bool,
    pub allowed_sources: Vec<String>,
    /// The status code of every response, if the Ingress cannot be served as it is written.
    pub refusal: Option<u16>,
    pub warnings: Vec<Problem>,
    use_regex: bool,
    /// In the syntax of [`Rewrite::Template`].
    rewrite_target: Option<String>,
}

impl Annotations {
    pub fn parse(annotations: &Labels) -> Self {
        let mut parsed = Self::default();
        for (key, value) in annotations {
            let (Some(name), value) = (key.strip_prefix(NGINX_PREFIX), value.trim()) else {
                continue;
            };
            let (reason, cause) = match parsed.set(name, value) {
                Ok(true) => continue,
                Ok(false) if !restricts_access(name) || matches!(value, "" | "false" | "off") => {
                    parsed.warnings.push((
                        "UnsupportedAnnotation",
                        format!("{key} is not supported and has no effect"),
                    ));
                    continue;
                }
                Ok(false) => {
                    ("UnsupportedAnnotation", "may restrict access and is not supported".to_owned())
                }
                Err(expected) => ("InvalidAnnotation", format!("must be {expected}")),
            };
            let code =
                *parsed.refusal.get_or_insert(if restricts_access(name) { 403 } else { 503 });
            parsed.warnings.push((reason, format!("{key} {cause}; all requests get {code}")));
        }
        for (key, value) in annotations {
            // Charts often set the same target under the shared prefix and under ingress-nginx's,
            // which is honoured.
            let is_duplicate = key == "ingress.kubernetes.io/rewrite-target"
                && annotations.get(&format!("nginx.{key}")) == Some(value);
            if !is_duplicate {
                parsed.set_foreign(key, value);
            }
        }
        parsed
    }

    fn set_foreign(&mut self, key: &str, value: &str) {
        let Some(demand) = foreign::classify(key, value) else { return };
        match demand {
            Demand::Nothing => {
                self.warnings.push(("UnsupportedAnnotation", format!("{key} has no effect")))
            }
            Demand::Https => {
                self.force_ssl_redirect = true;
                self.https_demand = Some(key.to_owned());
            }
            Demand::BackendProtocol(protocol) => self.protocol = self.protocol.or(Some(protocol)),
            Demand::Allowlist => {
                if let Err(expected) = self.set_allowlist(value) {
                    self.forbid("InvalidAnnotation", &format!("{key} must be {expected}"));
                }
            }
            Demand::Unsupported => {
                self.forbid(
                    "UnsupportedAnnotation",
                    &format!("{key} may restrict access and is not supported"),
                );
            }
        }
    }

    fn forbid(&mut self, reason: &'static str, cause: &str) {
        let code = *self.refusal.get_or_insert(403);
        self.warnings.push((reason, format!("{cause}; all requests get {code}")));
    }

    /// The error describes a valid value.
    fn set_allowlist(&mut self, value: &str) -> Result<(), &'static str> {
        let ranges: Vec<_> = value
            .split(',')
            .map(cidr)
            .collect::<Option<_>>()
            .ok_or("a list of addresses or CIDRs")?;
        if !self.allowed_sources.is_empty() && self.allowed_sources != ranges {
            return Err("the same as the Ingress's other allowlist");
        }
        self.allowed_sources = ranges;
        Ok(())
    }

    /// Returns whether the annotation is supported. The error describes a valid value.
    fn set(&mut self, name: &str, value: &str) -> Result<bool, &'static str> {
        let lowercase = value.to_ascii_lowercase();
        let flag = || lowercase.parse::<bool>().map_err(|_| "true or false");
        let timeout =
            || scaled(&lowercase, &[("s", 1000), ("", 1000)]).ok_or("a number of seconds");
        match name {
            "use-regex" => self.use_regex = flag()?,
            "ssl-redirect" => self.ssl_redirect = flag()?,
            "force-ssl-redirect" => self.force_ssl_redirect |= flag()?,
            // The proxy terminates TLS instead, but the backend was never meant to be reached
            // without it.
            "ssl-passthrough" => {
                self.force_ssl_redirect |= lowercase == "true";
                return Ok(false);
            }
            "canary" => self.is_canary = flag()?,
            "rewrite-target" if value.is_empty() => {}
            "rewrite-target" => {
                self.rewrite_target =
                    Some(template(value).ok_or("a path, with no variables but $1 to $9")?)
            }
            "proxy-connect-timeout" => self.forward.connect_timeout_ms = Some(timeout()?),
            "proxy-read-timeout" => self.forward.read_timeout_ms = Some(timeout()?),
            "proxy-send-timeout" => self.forward.send_timeout_ms = Some(timeout()?),
            "proxy-body-size" => {
                let units = [("k", 1 << 10), ("m", 1 << 20), ("g", 1 << 30), ("", 1)];
                self.forward.max_body_bytes =
                    Some(scaled(&lowercase, &units).ok_or("a size such as 8m")?);
            }
            "backend-protocol" => {
                self.protocol = Some(match lowercase.as_str() {
                    "http" => Protocol::Http1,
                    "https" => Protocol::Http1Tls,
                    "grpc" => Protocol::Http2,
                    "grpcs" => Protocol::Http2Tls,
                    _ => return Err("HTTP, HTTPS, GRPC or GRPCS"),
                });
            }
            "allowlist-source-range" | "whitelist-source-range" => self.set_allowlist(value)?,
            _ => return Ok(false),
        }
        Ok(true)
    }

    /// As in ingress-nginx, a rewrite target makes the path a regular expression, and has no effect
    /// if it equals the path.
    pub fn path(&self, path: &IngressPath) -> Result<(Path, Option<Rewrite>), String> {
        let text = if path.path.is_empty() { "/" } else { path.path.as_str() };
        let target = self.rewrite_target.clone().filter(|target| target != text);
        if path.path_type == "Exact" && target.as_ref().is_none_or(|target| !target.contains('$')) {
            Ok((Path::Exact(text.to_owned()), target.map(Rewrite::Full)))
        } else if self.use_regex || target.is_some() {
            let end = if path.path_type == "Exact" { "$" } else { "" };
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

fn scaled(value: &str, units: &[(&str, u64)]) -> Option<u64> {
    units.iter().find_map(|&(unit, factor)| {
        value.strip_suffix(unit)?.parse::<u64>().ok()?.checked_mul(factor)
    })
}

fn cidr(text: &str) -> Option<String> {
    let network =
        text.trim().parse::<IpNet>().or_else(|_| text.trim().parse::<IpAddr>().map(IpNet::from));
    Some(network.ok()?.trunc().to_string())
}

/// Converts `$1` to `${1}`, because the `regex` crate reads `$1a` as one name.
fn template(target: &str) -> Option<String> {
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
