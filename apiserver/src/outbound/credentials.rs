//! Client credentials for webhooks that authenticate their callers. They come from a kubeconfig in
//! which each user entry is named after the webhook server it applies to.
//!
//! <https://kubernetes.io/docs/reference/access-authn-authz/extensible-admission-controllers/#authenticate-apiservers>

use std::{collections::BTreeMap, io, path::Path, time::Instant};

use http::HeaderValue;

use super::{Identity, LoadError, Target, kubeconfig, reload::Reloading};

/// The credentials presented to one server.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Credential {
    /// Value of the `Authorization` header.
    pub authorization: Option<HeaderValue>,
    /// Client certificate and key.
    pub identity: Option<Identity>,
}

/// Credentials by server name. Referenced files are reloaded periodically.
#[derive(Clone, Debug, Default)]
pub struct Credentials(Option<Reloading<CredentialSet>>);

#[derive(Debug, PartialEq, Eq)]
struct CredentialSet {
    by_server: BTreeMap<String, Credential>,
    /// The current context's credentials, used if no user name matches.
    default: Option<Credential>,
}

impl PartialEq for Credentials {
    fn eq(&self, other: &Self) -> bool {
        let now = Instant::now();
        self.0.as_ref().map(|set| set.at(now)) == other.0.as_ref().map(|set| set.at(now))
    }
}

impl Eq for Credentials {}

impl Credentials {
    /// Parses a kubeconfig. `read` loads each referenced file and receives the path exactly as
    /// written in the kubeconfig.
    pub fn parse(
        text: &[u8],
        read: impl Fn(&Path) -> io::Result<Vec<u8>> + Send + Sync + 'static,
    ) -> Result<Self, LoadError> {
        let text = text.to_vec();
        let set = Reloading::new(move || {
            let kubeconfig::Users { by_name: by_server, current } =
                kubeconfig::load_users(&text, &read)?;
            let default = current.and_then(|name| by_server.get(&name)).cloned();
            Ok(CredentialSet { by_server, default })
        })?;
        Ok(Self(Some(set)))
    }

    /// The credentials to present to `target`.
    #[must_use]
    pub fn for_target(&self, target: &Target) -> Option<Credential> {
        self.0.as_ref()?.at(Instant::now()).for_target(target).cloned()
    }
}

impl CredentialSet {
    /// Matches the exact name first, then `*.SUFFIX` wildcards, then `*`. Port 443 may be omitted.
    fn for_target(&self, target: &Target) -> Option<&Credential> {
        let by_name = self.by_name(&format!("{}:{}", target.host, target.port));
        let by_name = by_name.or_else(|| self.by_name(&target.host).filter(|_| target.port == 443));
        by_name.or_else(|| self.by_server.get("*")).or(self.default.as_ref())
    }

    fn by_name(&self, server: &str) -> Option<&Credential> {
        let wildcards = server.match_indices('.').map(|(dot, _)| format!("*{}", &server[dot..]));
        self.by_server
            .get(server)
            .or_else(|| wildcards.into_iter().find_map(|wildcard| self.by_server.get(&wildcard)))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn most_specific_server_name_wins() {
        let users = ["a.n.svc:8443", "a.n.svc", "*.svc", "*", "other"];
        let users: Vec<String> = users
            .iter()
            .map(|name| format!("{{name: '{name}', user: {{token: '{name}'}}}}"))
            .collect();
        let parse = |text: String| Credentials::parse(text.as_bytes(), |_| Ok(Vec::new())).unwrap();
        let context = "current-context: c, contexts: [{name: c, context: {user: other}}]";
        let all = parse(format!("{{users: [{}], {context}}}", users.join(", ")));
        let some = parse(format!("{{users: [{}, {}], {context}}}", users[2], users[4]));
        let authorization_for = |credentials: &Credentials, url: &str| {
            let target = Target::from_client_config(&serde_json::json!({ "url": url })).unwrap();
            credentials.for_target(&target).and_then(|found| found.authorization).unwrap()
        };
        for (url, expected) in [
            ("https://a.n.svc:8443/x", "a.n.svc:8443"),
            ("https://a.n.svc", "a.n.svc"),
            ("https://a.n.svc:1", "*"),
            ("https://b.n.svc", "*.svc"),
            ("https://b.example", "*"),
        ] {
            assert_eq!(authorization_for(&all, url), format!("Bearer {expected}"), "{url}");
        }
        assert_eq!(authorization_for(&some, "https://b.example"), "Bearer other");
    }
}
