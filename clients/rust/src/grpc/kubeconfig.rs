//! Merges kubeconfig files and resolves a context to a [`Config`].
//!
//! As in kubectl, the first file that defines a name or `current-context` wins, and a relative path
//! is relative to the file that contains it. Only the selected entries are validated.
//! <https://kubernetes.io/docs/concepts/configuration/organize-cluster-access-kubeconfig/#merging-kubeconfig-files>

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::Arc,
};

use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_api::kubeconfig::{self, Cluster, User};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Config, CredentialPlugin, Error, Impersonation};

struct File {
    path: PathBuf,
    content: Value,
}

/// A context, cluster or user, and the file that defines it.
struct Entry<'a> {
    kind: &'static str,
    name: &'a str,
    file: &'a Path,
    fields: &'a Value,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Context {
    cluster: String,
    user: String,
    namespace: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "kebab-case")]
struct ImpersonationFields {
    r#as: String,
    as_uid: String,
    as_groups: Vec<String>,
    as_user_extra: BTreeMap<String, Vec<String>>,
}

pub(super) fn load(paths: &[PathBuf], context: Option<&str>) -> Result<Config, Error> {
    let files = paths.iter().map(|path| File::read(path)).collect::<Result<Vec<_>, _>>()?;
    let current = files
        .iter()
        .find_map(|file| file.content["current-context"].as_str().filter(|name| !name.is_empty()));
    let name = context
        .or(current)
        .ok_or_else(|| invalid(&files, "current-context is not set; select a context"))?;
    let context: Context = find(&files, "context", name)?.parse()?;
    let mut config = Config { context: name.to_owned(), ..Config::default() };
    if !context.namespace.is_empty() {
        config.namespace = context.namespace;
    }
    let cluster = find(&files, "cluster", &context.cluster)?;
    set_cluster(&mut config, &cluster)?;
    if !context.user.is_empty() {
        let user = find(&files, "user", &context.user)?;
        set_user(&mut config, &user)?;
        set_plugin(&mut config, &user, &cluster)?;
    }
    Ok(config)
}

impl File {
    fn read(path: &Path) -> Result<Self, Error> {
        let invalid_file = |cause: &dyn std::fmt::Display| {
            Error::Configuration(format!("kubeconfig {}: {cause:#}", path.display()))
        };
        let bytes = std::fs::read(path).map_err(|error| invalid_file(&error))?;
        let mut content = kontiki_yaml::decode(&bytes).map_err(|error| invalid_file(&error))?.value;
        restore_user_names(&mut content, &bytes);
        normalize(&mut content);
        if !content.is_object() && !content.is_null() {
            return Err(invalid_file(&"the document is not a map"));
        }
        Ok(Self { path: path.to_owned(), content })
    }
}

/// Decodes UTF-8 or UTF-16. Windows PowerShell writes UTF-16 when output is redirected to a file.
fn decode_text(bytes: &[u8]) -> Option<String> {
    String::from_utf8(kontiki_yaml::to_utf8(bytes).ok()?.into_owned()).ok()
}

/// Restores user names such as `no` that YAML 1.1 parsed as non-strings. Released versions of
/// Kontiki write them unquoted, and the typed parser preserves their text.
fn restore_user_names(content: &mut Value, bytes: &[u8]) {
    let Ok(typed) = kubeconfig::Kubeconfig::parse(bytes) else { return };
    let users = typed
        .users
        .into_iter()
        .enumerate()
        .map(|(index, entry)| (format!("/users/{index}/name"), entry.name));
    let contexts = typed.contexts.into_iter().enumerate();
    let references = contexts
        .map(|(index, entry)| (format!("/contexts/{index}/context/user"), entry.context.user));
    for (pointer, name) in users.chain(references) {
        if let Some(field) = content.pointer_mut(&pointer) {
            *field = Value::String(name);
        }
    }
}

/// Removes nulls, which kubectl writes for some empty fields, and the line breaks that `base64`
/// puts into long data.
fn normalize(value: &mut Value) {
    match value {
        Value::Object(fields) => {
            fields.retain(|_, field| !field.is_null());
            for (name, field) in fields {
                match field {
                    Value::String(data) if name.ends_with("-data") => {
                        data.retain(|character| !character.is_whitespace());
                    }
                    other => normalize(other),
                }
            }
        }
        Value::Array(items) => items.iter_mut().for_each(normalize),
        _ => {}
    }
}

fn invalid(files: &[File], message: &str) -> Error {
    let paths: Vec<_> = files.iter().map(|file| file.path.display().to_string()).collect();
    Error::Configuration(format!("kubeconfig {}: {message}", paths.join(", ")))
}

fn find<'a>(files: &'a [File], kind: &'static str, name: &'a str) -> Result<Entry<'a>, Error> {
    let list = format!("{kind}s");
    let first_match = files.iter().find_map(|file| {
        let entry = file.content[&list].as_array()?.iter().find(|entry| entry["name"] == name)?;
        Some(Entry { kind, name, file: &file.path, fields: &entry[kind] })
    });
    first_match.ok_or_else(|| invalid(files, &format!("{kind} {name:?} does not exist")))
}

impl Entry<'_> {
    fn invalid(&self, message: impl std::fmt::Display) -> Error {
        Error::Configuration(format!(
            "kubeconfig {}: {} {:?}: {message}",
            self.file.display(),
            self.kind,
            self.name
        ))
    }

    fn parse<T: Default + for<'de> Deserialize<'de>>(&self) -> Result<T, Error> {
        Option::deserialize(self.fields)
            .map(Option::unwrap_or_default)
            .map_err(|error| self.invalid(error))
    }

    fn reject(&self, unsupported: &[&str]) -> Result<(), Error> {
        let is_set = |field: &&&str| {
            self.fields.get(**field).is_some_and(|value| value != false && value != "")
        };
        unsupported
            .iter()
            .find(is_set)
            .map_or(Ok(()), |field| Err(self.invalid(format!("{field} is not supported"))))
    }

    fn resolve(&self, path: &Path) -> PathBuf {
        self.file.parent().unwrap_or(Path::new("")).join(path)
    }

    fn pem(
        &self,
        field: &str,
        read: Result<Option<Vec<u8>>, kubeconfig::Error>,
    ) -> Result<Option<String>, Error> {
        let bytes = read.map_err(|error| match error {
            kubeconfig::Error::Base64(_) => {
                self.invalid(format!("{field}-data is not valid base64"))
            }
            error => self.invalid(format!("{field}: {error}")),
        })?;
        bytes
            .map(|bytes| {
                decode_text(&bytes).ok_or_else(|| self.invalid(format!("{field} is not PEM")))
            })
            .transpose()
    }
}

fn set_cluster(config: &mut Config, entry: &Entry<'_>) -> Result<(), Error> {
    entry.reject(&["insecure-skip-tls-verify", "proxy-url"])?;
    let cluster: Cluster = entry.parse()?;
    let read = |path: &Path| std::fs::read(entry.resolve(path));
    config.ca_pem =
        entry.pem("certificate-authority", cluster.ca_certificates(&read))?.unwrap_or_default();
    config.tls_server_name = cluster.tls_server_name;
    // A loopback address is a local cluster or a tunnel, whose servers cannot be reached directly.
    config.discover_servers = !["https://127.", "https://localhost:", "https://[::1]"]
        .iter()
        .any(|url| cluster.server.starts_with(url));
    config.servers = vec![cluster.server];
    Ok(())
}

fn set_user(config: &mut Config, entry: &Entry<'_>) -> Result<(), Error> {
    entry.reject(&["auth-provider", "username", "password"])?;
    let user: User = entry.parse()?;
    let read = |path: &Path| std::fs::read(entry.resolve(path));
    config.identity = match (
        entry.pem("client-certificate", user.certificate(&read))?,
        entry.pem("client-key", user.key(&read))?,
    ) {
        (Some(certificate), Some(key)) => {
            Some(crate::https::identity(&certificate, &key).map_err(|error| entry.invalid(error))?)
        }
        (None, None) => None,
        _ => return Err(entry.invalid("client-certificate and client-key must be set together")),
    };
    if !user.token_file.is_empty() {
        // The file is read again later, possibly from another working directory.
        let path = std::path::absolute(entry.resolve(Path::new(&user.token_file)));
        config.token_file = Some(path.map_err(|error| entry.invalid(error))?);
    }
    config.token = user.token;
    let fields: ImpersonationFields = entry.parse()?;
    let pairs = |(key, values): (String, Vec<String>)| {
        values.into_iter().map(move |value| (key.clone(), value))
    };
    let extra = fields.as_user_extra.into_iter().flat_map(pairs).collect();
    config.impersonation =
        Impersonation { user: fields.r#as, uid: fields.as_uid, groups: fields.as_groups, extra };
    Ok(())
}

/// As in kubectl, a user's other credentials take precedence over the plugin.
fn set_plugin(config: &mut Config, user: &Entry<'_>, cluster: &Entry<'_>) -> Result<(), Error> {
    let has_credentials =
        config.identity.is_some() || config.token_file.is_some() || !config.token.is_empty();
    let Some(exec) = user.fields.get("exec").filter(|_| !has_credentials) else { return Ok(()) };
    let mut extensions = cluster.fields["extensions"].as_array().into_iter().flatten();
    let extension = extensions.find(|entry| entry["name"] == "client.authentication.k8s.io/exec");
    let info = json!({
        "server": cluster.fields["server"],
        "tls-server-name": config.tls_server_name,
        "certificate-authority-data": BASE64_STANDARD.encode(&config.ca_pem),
        "config": extension.map(|entry| &entry["extension"]),
    });
    let plugin = CredentialPlugin::new(exec, &user.resolve(Path::new("")), info);
    let plugin = Arc::new(plugin.map_err(|error| user.invalid(format!("exec: {error}")))?);
    config.credential_plugin = Some(Arc::clone(&plugin));
    config.identity = Some(plugin);
    Ok(())
}
