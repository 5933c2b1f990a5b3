//! Loads and validates a network configuration, and derives each plugin's input from it.

use std::{
    fmt,
    fs::{self, File},
    io::{ErrorKind, Read},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail, ensure};
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

const FILE_BYTES_MAX: u64 = 1 << 20;
const SUPPORTED_VERSIONS: [Version; 5] =
    [Version(0, 3, 0), Version(0, 3, 1), Version::CHECK, Version(1, 0, 0), Version::STATUS];

/// A version of the CNI specification.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Version(pub u8, pub u8, pub u8);

impl Version {
    /// The first version with CHECK, and with a `prevResult` for DEL.
    pub const CHECK: Self = Self(0, 4, 0);
    /// The first version with STATUS.
    pub const STATUS: Self = Self(1, 1, 0);
}

impl fmt::Display for Version {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}.{}.{}", self.0, self.1, self.2)
    }
}

/// One plugin's configuration, including plugin-specific fields.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Plugin(Map<String, Value>);

impl Plugin {
    fn new(value: Value) -> Result<Self> {
        let Value::Object(fields) = value else { bail!("a plugin must be a JSON object") };
        let plugin = Self(fields);
        let kind = plugin.kind();
        ensure!(!kind.is_empty(), "a plugin has no \"type\"");
        ensure!(
            !kind.contains(['/', '\0']),
            "the plugin type {kind:?} must be a file name, not a path"
        );
        let capabilities = plugin.0.get("capabilities").unwrap_or(&Value::Null);
        let is_valid = capabilities
            .as_object()
            .map_or(capabilities.is_null(), |map| map.values().all(Value::is_boolean));
        ensure!(
            is_valid,
            "the \"capabilities\" of the plugin {kind:?} must map names to true or false"
        );
        Ok(plugin)
    }

    /// The plugin's `type`, which is the file name of its executable.
    pub fn kind(&self) -> &str {
        self.0.get("type").and_then(Value::as_str).unwrap_or_default()
    }

    fn has_capability(&self, name: &str) -> bool {
        self.0.get("capabilities").is_some_and(|capabilities| capabilities[name] == true)
    }
}

/// A chain of plugins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    pub name: String,
    /// The highest version that both the file and this runtime support.
    pub version: Version,
    pub disable_check: bool,
    /// The plugins in ADD order. Empty only if none is appended to the built-in network.
    pub plugins: Vec<Plugin>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Header {
    name: String,
    cni_version: Option<String>,
    cni_versions: Option<Vec<String>>,
    disable_check: Value,
    load_only_inlined_plugins: Value,
    plugins: Option<Vec<Value>>,
}

impl Network {
    /// Loads the first configuration file of a directory in lexical order, or returns `None` if
    /// there is none.
    ///
    /// An invalid first file is an error: using the next one would put pods on another network.
    pub fn load(directory: &Path) -> Result<Option<Self>> {
        let Some(path) = files(directory, &["conf", "conflist", "json"])?.into_iter().next() else {
            return Ok(None);
        };
        Self::read(directory, &path).with_context(|| path.display().to_string()).map(Some)
    }

    /// Reads one configuration file, which has at least one plugin.
    pub fn read(directory: &Path, path: &Path) -> Result<Self> {
        let document = read_json(path)?;
        ensure!(document.is_object(), "expected a JSON object");
        let header = Header::deserialize(&document)?;
        let name = header.name;
        let is_valid = name.starts_with(|first: char| first.is_ascii_alphanumeric())
            && name
                .chars()
                .all(|character| character.is_ascii_alphanumeric() || "_.-".contains(character));
        ensure!(
            is_valid,
            "\"name\" must be letters, digits, '_', '.' and '-', starting with a letter or digit; \
             it is {name:?}"
        );
        let declared_versions: Vec<String> = header
            .cni_version
            .into_iter()
            .chain(header.cni_versions.into_iter().flatten())
            .collect();
        let version = SUPPORTED_VERSIONS
            .into_iter()
            .rfind(|version| declared_versions.contains(&version.to_string()))
            .with_context(|| {
                format!(
                    "\"cniVersion\" must be one of {}; it is {declared_versions:?}",
                    SUPPORTED_VERSIONS.map(|version| version.to_string()).join(", ")
                )
            })?;
        let is_single = header.plugins.is_none() && document.get("type").is_some();
        let inlined = if is_single { vec![document] } else { header.plugins.unwrap_or_default() };
        let mut plugins = inlined.into_iter().map(Plugin::new).collect::<Result<Vec<_>>>()?;
        if !is_single
            && !parse_boolean("loadOnlyInlinedPlugins", &header.load_only_inlined_plugins)?
        {
            for path in files(&directory.join(&name), &["conf"])? {
                plugins.push(
                    read_json(&path)
                        .and_then(Plugin::new)
                        .with_context(|| path.display().to_string())?,
                );
            }
        }
        ensure!(!plugins.is_empty(), "it has neither a \"type\" nor any \"plugins\"");
        Ok(Self {
            name,
            version,
            disable_check: parse_boolean("disableCheck", &header.disable_check)?,
            plugins,
        })
    }

    /// Whether any plugin declares the capability.
    pub fn has_capability(&self, name: &str) -> bool {
        self.plugins.iter().any(|plugin| plugin.has_capability(name))
    }

    /// Builds a plugin's stdin JSON. It includes only the `runtime_config` entries that the plugin
    /// declares as capabilities.
    pub fn input(
        &self,
        plugin: &Plugin,
        runtime_config: &Map<String, Value>,
        previous: Option<&Value>,
    ) -> Value {
        let mut input = plugin.0.clone();
        input.remove("capabilities");
        input.insert("name".to_owned(), json!(self.name));
        input.insert("cniVersion".to_owned(), json!(self.version.to_string()));
        let mut declared = runtime_config.clone();
        declared.retain(|name, _| plugin.has_capability(name));
        if !declared.is_empty() {
            input.insert("runtimeConfig".to_owned(), Value::Object(declared));
        }
        input.extend(previous.map(|result| ("prevResult".to_owned(), result.clone())));
        Value::Object(input)
    }
}

/// Parses a boolean field. Also accepts strings, which CNI specification 0.4.0 uses for these
/// fields.
fn parse_boolean(name: &str, value: &Value) -> Result<bool> {
    match value {
        Value::Null => Ok(false),
        Value::Bool(value) => Ok(*value),
        _ => value
            .as_str()
            .and_then(|text| text.to_lowercase().parse().ok())
            .with_context(|| format!("{name:?} must be true or false")),
    }
}

/// The regular files of a directory that have one of these extensions, sorted. A missing directory
/// has none.
fn files(directory: &Path, extensions: &[&str]) -> Result<Vec<PathBuf>> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound || directory.is_file() => {
            return Ok(Vec::new());
        }
        entries => entries.with_context(|| format!("read {}", directory.display()))?,
    };
    let has_extension = |path: &PathBuf| {
        path.extension()
            .is_some_and(|extension| extensions.iter().any(|expected| extension == *expected))
    };
    let mut paths: Vec<_> = entries
        .flatten()
        .map(|entry| entry.path())
        .filter(|path| has_extension(path) && path.is_file())
        .collect();
    paths.sort();
    Ok(paths)
}

fn read_json(path: &Path) -> Result<Value> {
    let mut bytes = Vec::new();
    let length = File::open(path)?.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes)?;
    ensure!(length as u64 <= FILE_BYTES_MAX, "it is larger than {FILE_BYTES_MAX} bytes");
    let text = std::str::from_utf8(&bytes).context("it is not UTF-8")?;
    serde_json::from_str(text.trim_start_matches('\u{feff}')).context("invalid JSON")
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Loads a directory with these files.
    fn load(files: &[(&str, &str)]) -> Result<Option<Network>> {
        let directory = tempfile::tempdir()?;
        for (name, text) in files {
            let path = directory.path().join(name);
            fs::create_dir_all(path.parent().context("no parent")?)?;
            fs::write(path, text)?;
        }
        Network::load(directory.path())
    }

    #[test]
    fn first_config_file_is_loaded_with_plugins_from_its_subdirectory() {
        let list = r#"{"name": "net", "cniVersion": "0.3.1", "cniVersions": ["1.0.0", "2.0.0"], "disableCheck": "true",
            "plugins": [{"type": "ptp"}]}"#;
        let single =
            "\u{feff}{\"name\": \"net\", \"cniVersion\": \"0.3.1\", \"type\": \"bridge\"}\r\n";
        let files = [
            ("10.conflist", list),
            ("20.conf", single),
            ("00.bak", "x"),
            ("net/a.conf", r#"{"type": "portmap"}"#),
        ];
        let network = load(&files).unwrap().unwrap();
        assert_eq!(
            network.plugins.iter().map(Plugin::kind).collect::<Vec<_>>(),
            ["ptp", "portmap"]
        );
        assert_eq!((network.version, network.disable_check), (Version(1, 0, 0), true));
        assert_eq!(
            load(&files[1..])
                .unwrap()
                .unwrap()
                .plugins
                .iter()
                .map(Plugin::kind)
                .collect::<Vec<_>>(),
            ["bridge"]
        );
        assert_eq!(load(&files[2..]).unwrap(), None);
    }

    #[test]
    fn invalid_config_error_names_the_file_and_the_cause() {
        for (text, cause) in [
            ("", "invalid JSON"),
            ("[]", "expected a JSON object"),
            (r#"{"name": "../a", "cniVersion": "1.0.0", "type": "ptp"}"#, "\"name\" must be"),
            (
                r#"{"name": "a", "cniVersion": "0.2.0", "type": "ptp"}"#,
                "one of 0.3.0, 0.3.1, 0.4.0, 1.0.0, 1.1.0",
            ),
            (r#"{"name": "a", "cniVersion": "1.0.0", "plugins": []}"#, "neither"),
            (r#"{"name": "a", "cniVersion": "1.0.0", "plugins": [{}]}"#, "no \"type\""),
            (r#"{"name": "a", "cniVersion": "1.0.0", "type": "/bin/sh"}"#, "not a path"),
            (
                r#"{"name": "a", "cniVersion": "1.0.0", "type": "ptp", "capabilities": ["dns"]}"#,
                "true or false",
            ),
        ] {
            let error = format!("{:#}", load(&[("10.conf", text)]).unwrap_err());
            assert!(error.contains("10.conf: ") && error.contains(cause), "{text}: {error}");
        }
    }

    #[test]
    fn a_plugin_receives_only_the_capabilities_that_it_declares() {
        let text = r#"{"name": "net", "cniVersion": "1.0.0", "plugins": [{"type": "a", "x": 1, "capabilities": {"b": true, "c": false}}]}"#;
        let network = load(&[("10.conflist", text)]).unwrap().unwrap();
        let available =
            ["b", "c", "d"].map(|name| (name.to_owned(), json!(2))).into_iter().collect();
        assert_eq!(
            network.input(&network.plugins[0], &available, Some(&json!({}))),
            json!({
                "name": "net",
                "cniVersion": "1.0.0",
                "type": "a",
                "x": 1,
                "runtimeConfig": {"b": 2},
                "prevResult": {},
            })
        );
    }
}
