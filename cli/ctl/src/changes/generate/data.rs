//! `kontiki create configmap` and `create secret`. Errors never quote a value.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, anyhow, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use kontiki_api::{
    names,
    resources::{CONFIG_MAPS, SECRETS},
};
use serde_json::{Value, json};

use super::new_object;
use crate::{changes::apply::configuration::prune_nulls, manifest::read_file, object::Object};

type Entry = (String, Vec<u8>);

/// The name and the data of a ConfigMap or a generic Secret.
#[derive(clap::Args, Debug)]
#[command(about = None, long_about = None)]
pub struct DataSources {
    /// Name of the object
    name: String,
    /// A key and its value; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    from_literal: Vec<String>,
    /// A file, whose name is the default key, or a directory of such files; can be repeated
    #[arg(
        long,
        value_name = "[KEY=]PATH",
        value_delimiter = ',',
        value_hint = clap::ValueHint::AnyPath
    )]
    from_file: Vec<String>,
    /// A file with lines of KEY=VALUE; can be repeated
    #[arg(
        long,
        value_name = "FILE",
        value_delimiter = ',',
        conflicts_with_all = ["from_literal", "from_file"]
    )]
    from_env_file: Vec<PathBuf>,
}

impl DataSources {
    pub fn config_map(&self) -> Result<Object> {
        let mut fields = json!({});
        for (key, value) in self.read()? {
            match std::str::from_utf8(&value) {
                Ok(text) => fields["data"][key] = text.into(),
                Err(_) => fields["binaryData"][key] = BASE64_STANDARD.encode(&value).into(),
            }
        }
        Ok(new_object(&CONFIG_MAPS, &self.name, fields))
    }

    fn read(&self) -> Result<BTreeMap<String, Vec<u8>>> {
        let mut entries: Vec<Entry> = Vec::new();
        for literal in &self.from_literal {
            let (key, value) =
                literal.split_once('=').context("--from-literal: expected KEY=VALUE")?;
            entries.push((key.to_owned(), value.into()));
        }
        for source in &self.from_file {
            entries.extend(file_entries(source)?);
        }
        for path in &self.from_env_file {
            entries.extend(
                env_entries(&read_text(path)?).with_context(|| path.display().to_string())?,
            );
        }
        let mut data = BTreeMap::new();
        for (key, value) in entries {
            let problems = names::config_map_key(&key);
            ensure!(
                problems.is_empty(),
                "{key:?} is not a valid key name: {}",
                problems.join("; ")
            );
            ensure!(
                data.insert(key.clone(), value).is_none(),
                "cannot add key {key:?}, another key by that name already exists"
            );
        }
        Ok(data)
    }
}

/// Reads UTF-8 or UTF-16, without a byte order mark.
fn read_text(path: &Path) -> Result<String> {
    let bytes = read_file(path)?;
    let text = kontiki_yaml::to_utf8(&bytes)
        .ok()
        .and_then(|text| String::from_utf8(text.into_owned()).ok());
    text.with_context(|| format!("{} is not a text file", path.display()))
}

fn file_entries(source: &str) -> Result<Vec<Entry>> {
    if let Some((key, path)) = source.split_once('=') {
        return Ok(vec![(key.to_owned(), read_file(Path::new(path))?)]);
    }
    let mut paths = Vec::new();
    if Path::new(source).is_dir() {
        for entry in fs::read_dir(source).with_context(|| format!("read {source}"))? {
            let entry = entry?;
            paths.extend(entry.file_type()?.is_file().then(|| entry.path()));
        }
    } else {
        paths.push(PathBuf::from(source));
    }
    paths
        .iter()
        .map(|path| {
            Ok((
                path.file_name().unwrap_or_default().to_string_lossy().into_owned(),
                read_file(path)?,
            ))
        })
        .collect()
}

/// As in kubectl, quotes are part of a value, and a key alone takes its value from the environment.
fn env_entries(text: &str) -> Result<Vec<Entry>> {
    let text = text.replace("\r\n", "\n").replace('\r', "\n");
    let lines = text
        .lines()
        .map(str::trim_start)
        .enumerate()
        .filter(|(_, line)| !line.is_empty() && !line.starts_with('#'));
    let mut entries = Vec::new();
    for (index, line) in lines {
        let (key, value) =
            line.split_once('=').map_or((line, None), |(key, value)| (key, Some(value.to_owned())));
        ensure!(names::config_map_key(key).is_empty(), "line {}: expected KEY=VALUE", index + 1);
        entries.push((
            key.to_owned(),
            value.or_else(|| std::env::var(key).ok()).unwrap_or_default().into_bytes(),
        ));
    }
    Ok(entries)
}

/// A subcommand of `create secret`.
#[derive(clap::Subcommand, Debug)]
pub enum Secret {
    /// Create a Secret from files or literal values
    Generic {
        #[command(flatten)]
        sources: DataSources,
        /// Type of the Secret [default: Opaque]
        #[arg(long = "type", value_name = "TYPE")]
        type_: Option<String>,
    },
    /// Create a Secret with a certificate and its key
    Tls {
        /// Name of the Secret
        name: String,
        /// The certificate chain in PEM
        #[arg(long, value_name = "FILE")]
        cert: PathBuf,
        /// The private key in PEM
        #[arg(long, value_name = "FILE")]
        key: PathBuf,
    },
    /// Create a Secret for pulling images
    DockerRegistry(Registry),
}

impl Secret {
    pub fn build(&self) -> Result<Object> {
        let (name, type_, data) = match self {
            Self::Generic { sources, type_ } => (&sources.name, type_.as_deref(), sources.read()?),
            Self::Tls { name, cert, key } => {
                let cert = read_text(cert)?;
                let key = read_text(key)?;
                let pair = kontiki_client::https::identity(&cert, &key);
                pair.map_err(|error| {
                    anyhow!("--cert and --key are not a certificate and its key: {error}")
                })?;
                let data = [
                    ("tls.crt".to_owned(), cert.into_bytes()),
                    ("tls.key".to_owned(), key.into_bytes()),
                ];
                (name, Some("kubernetes.io/tls"), BTreeMap::from(data))
            }
            Self::DockerRegistry(registry) => {
                let data = [(".dockerconfigjson".to_owned(), registry.config()?.into_bytes())];
                (&registry.name, Some("kubernetes.io/dockerconfigjson"), BTreeMap::from(data))
            }
        };
        let data: Value =
            data.into_iter().map(|(key, value)| (key, BASE64_STANDARD.encode(value))).collect();
        Ok(new_object(&SECRETS, name, json!({"type": type_, "data": data})))
    }
}

/// The flags of `create secret docker-registry`.
#[derive(clap::Args, Debug)]
pub struct Registry {
    /// Name of the Secret
    name: String,
    /// The registry
    #[arg(long = "docker-server", default_value = "https://index.docker.io/v1/")]
    server: String,
    /// User name at the registry
    #[arg(long = "docker-username")]
    username: Option<String>,
    /// Password or access token
    #[arg(long = "docker-password")]
    password: Option<String>,
    /// Email address of the user
    #[arg(long = "docker-email")]
    email: Option<String>,
    /// Docker's config.json, instead of the other flags
    #[arg(
        long,
        value_name = "FILE",
        conflicts_with_all = ["server", "username", "password", "email"]
    )]
    from_file: Option<String>,
}

impl Registry {
    fn config(&self) -> Result<String> {
        if let Some(source) = &self.from_file {
            return read_text(Path::new(source.trim_start_matches(".dockerconfigjson=")));
        }
        let [username, password] =
            [&self.username, &self.password].map(|flag| flag.as_deref().unwrap_or_default());
        ensure!(
            !username.is_empty() && !password.is_empty(),
            "set --docker-username and --docker-password, or --from-file"
        );
        let auth = BASE64_STANDARD.encode(format!("{username}:{password}"));
        let mut entry =
            json!({"username": username, "password": password, "email": self.email, "auth": auth});
        prune_nulls(&mut entry);
        Ok(json!({"auths": {self.server.as_str(): entry}}).to_string())
    }
}
