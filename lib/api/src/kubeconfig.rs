//! The kubeconfig file format: data model, parsing, context resolution and editing.
//!
//! [`Kubeconfig`] has the fields that Kontiki uses and ignores the others. [`Document`] edits a
//! file that belongs to the user, and therefore keeps every field and does not validate the entries
//! that it leaves alone. This module does no I/O: the caller supplies a function that reads the
//! files which a kubeconfig refers to.
//! <https://kubernetes.io/docs/reference/config-api/kubeconfig.v1/>

use std::{fmt, io, path::Path};

use base64::{Engine, prelude::BASE64_STANDARD};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

/// Why a kubeconfig cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The text is not YAML, or a field has the wrong type.
    #[error(transparent)]
    Yaml(#[from] kontiki_yaml::Error),
    /// A `*-data` field is not base64.
    #[error(transparent)]
    Base64(#[from] base64::DecodeError),
    /// A file that the kubeconfig refers to cannot be read.
    #[error("{path}: {error}")]
    Read {
        /// The path as written in the kubeconfig.
        path: String,
        /// The error of the caller's read function.
        error: io::Error,
    },
    /// There is no cluster, or the current context refers to one that is not defined.
    #[error("the kubeconfig selects no cluster")]
    NoCluster,
    /// The document is a scalar or a list, so no entry can be added.
    #[error("the kubeconfig is not a map")]
    NotAMap,
}

/// Reads a file by its path as written in the kubeconfig. The function must resolve relative paths.
pub type ReadFile<'a> = &'a dyn Fn(&Path) -> io::Result<Vec<u8>>;

/// A parsed kubeconfig. Here and in its entries, a field that is absent is empty.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Kubeconfig {
    /// In file order.
    pub clusters: Vec<NamedCluster>,
    /// In file order.
    pub users: Vec<NamedUser>,
    /// In file order.
    pub contexts: Vec<NamedContext>,
    /// Name of the context that is used by default.
    pub current_context: String,
}

/// An item of `clusters`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NamedCluster {
    /// Referenced by contexts.
    pub name: String,
    pub cluster: Cluster,
}

/// An item of `users`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NamedUser {
    /// Referenced by contexts.
    pub name: String,
    pub user: User,
}

/// An item of `contexts`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NamedContext {
    /// Referenced by `current-context`.
    pub name: String,
    pub context: Context,
}

/// The address of a server and how its certificate is verified.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct Cluster {
    /// URL of the server.
    pub server: String,
    /// Path of a PEM file with CA certificates.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub certificate_authority: String,
    /// CA certificates as base64-encoded PEM. Overrides `certificate_authority`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub certificate_authority_data: String,
    /// Accept any server certificate.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub insecure_skip_tls_verify: bool,
    /// URL of a proxy for all requests to the server.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub proxy_url: String,
    /// The name to verify in the server's certificate, instead of the URL's host.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub tls_server_name: String,
}

/// The credentials of a client. Its `Debug` output omits them.
#[derive(Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case", default)]
pub struct User {
    /// Path of a PEM file with the client certificate.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_certificate: String,
    /// The client certificate as base64-encoded PEM. Overrides `client_certificate`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_certificate_data: String,
    /// Path of a PEM file with the private key.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_key: String,
    /// The private key as base64-encoded PEM. Overrides `client_key`.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub client_key_data: String,
    /// Bearer token. With `token_file`, it is used only if that file cannot be read.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub token: String,
    /// Path of a file with a bearer token.
    #[serde(rename = "tokenFile", skip_serializing_if = "String::is_empty")]
    pub token_file: String,
    /// User name for basic authentication, which is used only if there is no token.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub username: String,
    /// Password for basic authentication.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub password: String,
}

impl fmt::Debug for User {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("User").finish_non_exhaustive()
    }
}

/// A pair of a cluster and a user.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Context {
    /// Name of an item of `clusters`.
    pub cluster: String,
    /// Name of an item of `users`.
    pub user: String,
}

impl Kubeconfig {
    /// Parses YAML or JSON.
    pub fn parse(text: &[u8]) -> Result<Self, Error> {
        Ok(kontiki_yaml::from_slice(text)?)
    }

    /// The context that `current-context` names, if it is defined.
    #[must_use]
    pub fn context(&self) -> Option<&Context> {
        self.contexts
            .iter()
            .find(|named| named.name == self.current_context)
            .map(|named| &named.context)
    }

    /// Returns the cluster and the user of the current context. If there is no current context,
    /// returns the first cluster and the first user. An undefined user resolves to empty
    /// credentials.
    pub fn resolve(&self) -> Result<(Cluster, User), Error> {
        let context = self.context();
        let cluster = self
            .clusters
            .iter()
            .find(|named| context.is_none_or(|context| named.name == context.cluster));
        let user = self
            .users
            .iter()
            .find(|named| context.is_none_or(|context| named.name == context.user));
        Ok((
            cluster.ok_or(Error::NoCluster)?.cluster.clone(),
            user.map(|named| named.user.clone()).unwrap_or_default(),
        ))
    }
}

impl Cluster {
    /// A server whose certificate is verified with the given CA certificates, which are embedded.
    #[must_use]
    pub fn new(server: &str, ca_pem: &str) -> Self {
        Self {
            server: server.to_owned(),
            certificate_authority_data: BASE64_STANDARD.encode(ca_pem),
            ..Self::default()
        }
    }

    /// The CA certificates as PEM, if any are configured.
    pub fn ca_certificates(&self, read: ReadFile<'_>) -> Result<Option<Vec<u8>>, Error> {
        data_or_file(&self.certificate_authority_data, &self.certificate_authority, read)
    }
}

impl User {
    /// A user with an embedded client certificate and key.
    #[must_use]
    pub fn with_certificate(certificate_pem: &str, key_pem: &str) -> Self {
        Self {
            client_certificate_data: BASE64_STANDARD.encode(certificate_pem),
            client_key_data: BASE64_STANDARD.encode(key_pem),
            ..Self::default()
        }
    }

    /// The value of the `Authorization` header, if the user has a token or a user name.
    ///
    /// # Errors
    /// The token file cannot be read, and there is no `token` to fall back on.
    pub fn authorization(&self, read: ReadFile<'_>) -> Result<Option<String>, Error> {
        let token = match data_or_file("", &self.token_file, read) {
            Ok(Some(token)) => String::from_utf8_lossy(&token).trim().to_owned(),
            Err(error) if self.token.is_empty() => return Err(error),
            _ => self.token.clone(),
        };
        Ok(match (token.as_str(), self.username.as_str()) {
            ("", "") => None,
            ("", name) => Some(format!(
                "Basic {}",
                BASE64_STANDARD.encode(format!("{name}:{}", self.password))
            )),
            (token, _) => Some(format!("Bearer {token}")),
        })
    }

    /// The client certificate as PEM, if one is configured.
    pub fn certificate(&self, read: ReadFile<'_>) -> Result<Option<Vec<u8>>, Error> {
        data_or_file(&self.client_certificate_data, &self.client_certificate, read)
    }

    /// The private key as PEM, if one is configured.
    pub fn key(&self, read: ReadFile<'_>) -> Result<Option<Vec<u8>>, Error> {
        data_or_file(&self.client_key_data, &self.client_key, read)
    }
}

/// Decodes `data` or, if that is empty, reads `path`.
fn data_or_file(data: &str, path: &str, read: ReadFile<'_>) -> Result<Option<Vec<u8>>, Error> {
    match (data, path) {
        ("", "") => Ok(None),
        ("", path) => read(Path::new(path))
            .map(Some)
            .map_err(|error| Error::Read { path: path.to_owned(), error }),
        (data, _) => Ok(Some(BASE64_STANDARD.decode(data)?)),
    }
}

/// A kubeconfig that is being edited. Unknown fields are kept; comments and formatting are not.
#[derive(Clone, PartialEq, Eq)]
pub struct Document(Value);

impl fmt::Debug for Document {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Document").finish_non_exhaustive()
    }
}

impl Document {
    /// Parses YAML or JSON. Blank text is an empty kubeconfig.
    pub fn parse(text: &str) -> Result<Self, Error> {
        Ok(Self(if text.trim().is_empty() {
            json!({})
        } else {
            kontiki_yaml::from_slice(text.as_bytes())?
        }))
    }

    /// Serializes the document, quoting the strings that kubectl would read as another type.
    #[must_use]
    pub fn to_yaml(&self) -> String {
        kontiki_yaml::encode(&self.0)
    }

    /// Adds or replaces a cluster, a user and a context that are all called `name`, and makes that
    /// context the current one.
    pub fn insert(&mut self, name: &str, cluster: Cluster, user: User) -> Result<(), Error> {
        if !self.0.is_object() {
            return Err(Error::NotAMap);
        }
        self.remove(name);
        self.0["apiVersion"] = json!("v1");
        self.0["kind"] = json!("Config");
        let context = Context { cluster: name.to_owned(), user: name.to_owned() };
        self.push("clusters", json!(NamedCluster { name: name.to_owned(), cluster }));
        self.push("users", json!(NamedUser { name: name.to_owned(), user }));
        self.push("contexts", json!(NamedContext { name: name.to_owned(), context }));
        self.0["current-context"] = json!(name);
        Ok(())
    }

    /// Removes the cluster, the user and the context called `name`, and clears `current-context` if
    /// it is that context.
    pub fn remove(&mut self, name: &str) {
        for list in ["clusters", "users", "contexts"] {
            if let Some(entries) = self.0.get_mut(list).and_then(Value::as_array_mut) {
                entries.retain(|entry| entry["name"] != name);
            }
        }
        if self.0["current-context"] == name {
            self.0["current-context"] = json!("");
        }
    }

    /// Replaces the embedded CA, client certificate and key of the cluster and the user called
    /// `name`. Adds no field or entry.
    pub fn replace_certificates(
        &mut self,
        name: &str,
        ca_pem: &str,
        certificate_pem: &str,
        key_pem: &str,
    ) {
        for (list, field, pem) in [
            ("clusters", "/cluster/certificate-authority-data", ca_pem),
            ("users", "/user/client-certificate-data", certificate_pem),
            ("users", "/user/client-key-data", key_pem),
        ] {
            let mut entries =
                self.0.get_mut(list).and_then(Value::as_array_mut).into_iter().flatten();
            if let Some(data) = entries
                .find(|entry| entry["name"] == name)
                .and_then(|entry| entry.pointer_mut(field))
            {
                *data = json!(BASE64_STANDARD.encode(pem));
            }
        }
    }

    fn push(&mut self, list: &str, entry: Value) {
        match &mut self.0[list] {
            Value::Array(entries) => entries.push(entry),
            // kubectl writes an empty list as null.
            other => *other = Value::Array(vec![entry]),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn insert(document: &mut Document) -> Result<(), Error> {
        document.insert(
            "dev",
            Cluster::new("https://127.0.0.1:6443", "ca"),
            User::with_certificate("crt", "key"),
        )
    }

    fn not_found(_: &Path) -> io::Result<Vec<u8>> {
        Err(io::ErrorKind::NotFound.into())
    }

    #[test]
    fn the_current_context_selects_the_cluster_and_the_user() {
        let resolve = |current: &str| {
            let text = format!(
                "current-context: {current}
contexts:
- {{name: second, context: {{cluster: two, user: b}}}}
- {{name: anonymous, context: {{cluster: two}}}}
- {{name: dangling, context: {{cluster: three}}}}
clusters: [{{name: one, cluster: {{server: first}}}}, {{name: two, cluster: {{server: second}}}}]
users: [{{name: a, user: {{token: A}}}}, {{name: b, user: {{token: 123, exec: {{command: x}}}}}}]"
            );
            Kubeconfig::parse(text.as_bytes())
                .unwrap()
                .resolve()
                .map(|(cluster, user)| [cluster.server, user.token])
        };
        assert_eq!(resolve("second").unwrap(), ["second", "123"]);
        assert_eq!(resolve("anonymous").unwrap(), ["second", ""]);
        assert_eq!(resolve("undefined").unwrap(), ["first", "A"]);
        assert!(matches!(resolve("dangling"), Err(Error::NoCluster)));
    }

    #[test]
    fn a_token_file_overrides_the_token() {
        let user = |token: &str| User {
            token: token.to_owned(),
            token_file: "t".to_owned(),
            ..User::default()
        };
        assert_eq!(
            user("old").authorization(&|_| Ok(b"new\n".to_vec())).unwrap().unwrap(),
            "Bearer new"
        );
        assert_eq!(user("old").authorization(&not_found).unwrap().unwrap(), "Bearer old");
        assert!(user("").authorization(&not_found).is_err());
    }

    #[test]
    fn editing_keeps_other_entries_and_unknown_fields() {
        let original = json!({
            "apiVersion": "v1",
            "kind": "Config",
            "preferences": { "colors": true },
            "current-context": "work",
            "clusters": [{
                "name": "work",
                "cluster": { "server": "https://work", "proxy-url": "", "extensions": [{}] },
            }],
            "contexts": [{ "name": "work", "context": { "namespace": "shop" }, "note": null }],
            "users": [{
                "name": "work",
                "user": { "exec": { "command": "login", "env": null }, "password": 123 },
            }],
        });
        let mut once = Document::parse(&original.to_string()).unwrap();
        insert(&mut once).unwrap();
        let mut twice = Document::parse(&once.to_yaml()).unwrap();
        insert(&mut twice).unwrap();
        assert_eq!(once.0, twice.0);
        assert_eq!(once.0["current-context"], "dev");
        twice.remove("dev");
        let mut expected = original;
        expected["current-context"] = json!("");
        assert_eq!(twice.0, expected);
    }

    #[test]
    fn inserted_entries_resolve_and_have_no_empty_fields() {
        for text in ["", "clusters: null\nusers: null\ncontexts: null\n"] {
            let mut document = Document::parse(text).unwrap();
            insert(&mut document).unwrap();
            let cluster =
                json!({ "server": "https://127.0.0.1:6443", "certificate-authority-data": "Y2E=" });
            assert_eq!(document.0["clusters"], json!([{ "name": "dev", "cluster": cluster }]));
            assert_eq!(
                document.0["users"][0]["user"],
                json!({ "client-certificate-data": "Y3J0", "client-key-data": "a2V5" })
            );
            let (cluster, user) =
                Kubeconfig::parse(document.to_yaml().as_bytes()).unwrap().resolve().unwrap();
            let decoded = [
                cluster.ca_certificates(&not_found),
                user.certificate(&not_found),
                user.key(&not_found),
            ];
            assert_eq!(
                decoded.map(|pem| String::from_utf8(pem.unwrap().unwrap()).unwrap()),
                ["ca", "crt", "key"]
            );
        }
    }

    #[test]
    fn insert_into_scalar_document_fails() {
        assert!(matches!(insert(&mut Document::parse("text").unwrap()), Err(Error::NotAMap)));
    }

    #[test]
    fn kubeconfigs_are_read_and_written_as_yaml_1_1() {
        let text = "clusters: [{name: 'no', cluster: {insecure-skip-tls-verify: yes}}]";
        assert!(
            Kubeconfig::parse(text.as_bytes()).unwrap().clusters[0]
                .cluster
                .insecure_skip_tls_verify
        );
        let written = Document::parse(text).unwrap().to_yaml();
        assert!(written.contains("name: \"no\"") && written.contains("verify: true"), "{written}");
    }
}
