//! `--config FILE`: a YAML map whose keys are flag names. A flag on the command line overrides the
//! file.

use std::{
    collections::BTreeMap,
    ffi::{OsStr, OsString},
    ops::Range,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use clap::parser::ValueSource;
use kontiki_local::spec::Mount;
use serde_json::Value;

use crate::path_flags::{self, LogPath};

/// The subcommands whose `--config` is a file of flags. `kontiki up --config` takes a kind cluster
/// configuration instead.
const CONFIGURABLE_COMMANDS: [&str; 5] =
    ["server", "agent", "apiserver", "scheduler", "controllers"];

// Lists `--config` in the help. `expand` removes the first `--config` before clap runs, so clap
// only ever parses a duplicate.
#[derive(clap::Args)]
pub struct ConfigFlag {
    /// YAML file whose keys are the names of these flags. Precedence: command line, this file,
    /// environment
    #[arg(long, value_name = "FILE", value_parser = reject_second_file)]
    config: Option<String>,
}

fn reject_second_file(_: &str) -> Result<String> {
    bail!("only one configuration file can be given")
}

/// Replaces `--config FILE` with the file's settings, inserted as flags before the command-line
/// flags.
pub fn expand(arguments: Vec<OsString>) -> Result<Vec<OsString>> {
    let subcommand = if arguments.get(1).is_some_and(|first| first == "install") { 2 } else { 1 };
    if !arguments.get(subcommand).is_some_and(|subcommand| {
        CONFIGURABLE_COMMANDS.iter().any(|candidate| subcommand == candidate)
    }) {
        return Ok(arguments);
    }
    let Some((path, Range { start, end })) = locate(&arguments)? else {
        return Ok(arguments);
    };
    let mut flags: Vec<OsString> =
        read(&path)?.iter().map(|(name, value)| format!("--{name}={value}").into()).collect();
    // A repeated list flag appends, so drop the file's value if the command line sets the flag.
    flags.retain(|flag| !arguments.iter().any(|argument| flag_name(argument) == flag_name(flag)));
    let mut expanded: Vec<OsString> = arguments[..start].to_vec();
    // The subcommand comes first.
    let first_flag = expanded.len().min(subcommand + 1);
    expanded.splice(first_flag..first_flag, flags);
    expanded.extend_from_slice(&arguments[end..]);
    Ok(expanded)
}

/// Returns the path of the first `--config`, and the arguments that give it.
pub fn locate(arguments: &[OsString]) -> Result<Option<(PathBuf, Range<usize>)>> {
    let inline_path = |argument: &OsString| {
        argument
            .as_bytes()
            .strip_prefix(b"--config=")
            .map(|path| OsStr::from_bytes(path).to_owned())
    };
    let is_config_flag =
        |argument: &OsString| argument == "--config" || inline_path(argument).is_some();
    let Some(start) = arguments.iter().position(is_config_flag) else { return Ok(None) };
    let (path, end) = match inline_path(&arguments[start]) {
        Some(path) => (path, start + 1),
        None => {
            (arguments.get(start + 1).cloned().context("--config requires a file name")?, start + 2)
        }
    };
    Ok(Some((path.into(), start..end)))
}

/// Reads a file's settings, by flag name.
pub fn read(path: &Path) -> Result<BTreeMap<String, String>> {
    let text = std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?;
    parse(&text).with_context(|| path.display().to_string())
}

fn flag_name(flag: &OsStr) -> &[u8] {
    flag.as_bytes().split(|byte| *byte == b'=').next().unwrap_or_default()
}

fn parse(text: &str) -> Result<BTreeMap<String, String>> {
    let value: Value = serde_norway::from_str(text).context("invalid YAML")?;
    let Some(map) = value.as_object() else { bail!("expected a map of flag names to values") };
    let to_flag = |(key, value): (&String, &Value)| {
        let text = match value {
            Value::String(text) => text.clone(),
            Value::Number(_) | Value::Bool(_) => value.to_string(),
            _ => bail!("{key}: expected a string, number or boolean"),
        };
        Ok((key.clone(), text))
    };
    map.iter().map(to_flag).collect()
}

/// The values of a subcommand's flags, by long name.
#[derive(Default)]
pub struct FlagValues {
    /// Every flag, defaults included, for `/flagz`. The join token is left out.
    pub by_name: BTreeMap<String, String>,
    sources: BTreeMap<String, ValueSource>,
}

impl FlagValues {
    /// Collects the flag values of the invoked subcommand.
    pub fn new(program: &clap::Command, matches: &clap::ArgMatches) -> Self {
        let mut values = Self::default();
        let Some((name, matches)) = matches.subcommand() else { return values };
        for flag in program.find_subcommand(name).into_iter().flat_map(clap::Command::get_arguments)
        {
            let Some(long) = flag.get_long().filter(|long| *long != "token") else { continue };
            let id = flag.get_id().as_str();
            let raw: Vec<_> = matches
                .get_raw(id)
                .into_iter()
                .flatten()
                .map(|value| value.to_string_lossy())
                .collect();
            values.by_name.insert(long.to_owned(), raw.join(","));
            values.sources.extend(matches.value_source(id).map(|source| (long.to_owned(), source)));
        }
        values
    }

    /// Returns `value` if the flag was set explicitly.
    pub fn if_set<T: Clone>(&self, flag: &str, value: &T) -> Option<T> {
        self.sources
            .get(flag)
            .filter(|source| **source != ValueSource::DefaultValue)
            .map(|_| value.clone())
    }

    /// Fails if a flag of group `G` is set on the command line or in the configuration file.
    /// Environment variables are exempt, because a local node's server and agent share one
    /// environment.
    pub fn reject_group<G: clap::Args>(&self, reason: &str) -> Result<()> {
        let group = G::augment_args(clap::Command::new("group"));
        let mut names = group.get_arguments().filter_map(clap::Arg::get_long);
        match names.find(|name| self.sources.get(*name) == Some(&ValueSource::CommandLine)) {
            Some(name) => bail!("--{name} {reason}"),
            None => Ok(()),
        }
    }
}

/// Path flags for a process's own state, which a local node keeps in its own file system.
const NODE_STATE_FLAGS: [&str; 7] = [
    "write_kubeconfig",
    "autoscaler_socket",
    "data_dir",
    "store_dir",
    "log_dir",
    "run_dir",
    "handover_socket",
];

/// Returns the mounts that a local node needs for the paths in the environment variables of
/// `server`, `agent` and the TLS library.
pub fn mounts_for_environment(
    program: &clap::Command,
    lookup_env: impl Fn(&OsStr) -> Option<OsString>,
) -> Vec<Mount> {
    let flags = ["server", "agent"]
        .into_iter()
        .filter_map(|name| program.find_subcommand(name))
        .flat_map(clap::Command::get_arguments);
    let is_input = |flag: &&clap::Arg| {
        path_flags::is_path(flag) && !NODE_STATE_FLAGS.contains(&flag.get_id().as_str())
    };
    let mount = |path: &Path, read_only| Mount {
        from: path.to_owned(),
        to: path.to_owned(),
        read_only,
        propagates_from_host: false,
    };
    let mut mounts = Vec::new();
    for flag in flags.filter(is_input) {
        let Some(value) = flag.get_env().and_then(&lookup_env) else { continue };
        let is_separator = |byte: &u8| flag.get_value_delimiter() == Some(char::from(*byte));
        for path in
            value.as_bytes().split(is_separator).map(|path| Path::new(OsStr::from_bytes(path)))
        {
            if path_flags::has_type::<LogPath>(flag) {
                // The log is created and rotated in its directory.
                mounts.extend(path.parent().map(|directory| mount(directory, false)));
            } else {
                mounts.push(mount(path, true));
            }
        }
    }
    for paths in ["SSL_CERT_FILE", "SSL_CERT_DIR", kontiki_host::environment::AWS_CA_BUNDLE]
        .iter()
        .filter_map(|name| lookup_env(name.as_ref()))
    {
        mounts.extend(std::env::split_paths(&paths).map(|path| mount(&path, true)));
    }
    // Deduplicate: the server and the agent have flags in common.
    let mut seen = std::collections::BTreeSet::new();
    mounts.retain(|mount| mount.from.is_absolute() && seen.insert(mount.from.clone()));
    mounts
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn flag_values_include_defaults_and_omit_token() {
        let flag = |name: &'static str| clap::Arg::new(name).long(name);
        let server = clap::Command::new("server").args([
            flag("port").default_value("1"),
            flag("name"),
            flag("none"),
            flag("token"),
        ]);
        let program = clap::Command::new("kontiki").subcommand(server);
        let matches = program
            .clone()
            .get_matches_from(["kontiki", "server", "--name", "a", "--token", "secret"]);
        let expected = [("name", "a"), ("none", ""), ("port", "1")]
            .map(|(name, value)| (name.to_owned(), value.to_owned()));
        assert_eq!(FlagValues::new(&program, &matches).by_name, expected.into());
    }

    #[test]
    fn file_keys_become_flags_and_command_line_overrides_them() {
        let path =
            std::env::temp_dir().join(format!("kontiki-settings-{}.yaml", std::process::id()));
        std::fs::write(&path, "secure-port: 6443\nname: a\n").unwrap();
        let file = path.to_str().unwrap();
        for config_flag in
            [vec!["--config".to_owned(), file.to_owned()], vec![format!("--config={file}")]]
        {
            let arguments = ["kontiki", "server"].map(str::to_owned).into_iter().chain(config_flag);
            let arguments =
                arguments.chain(["--name", "b"].map(str::to_owned)).map(OsString::from).collect();
            let expanded = expand(arguments).unwrap();
            assert_eq!(
                expanded,
                ["kontiki", "server", "--secure-port=6443", "--name", "b"].map(OsString::from)
            );
        }
        std::fs::remove_file(&path).unwrap();
        assert!(expand(["kontiki", "server", "--config"].map(OsString::from).to_vec()).is_err());
    }

    #[test]
    fn only_input_path_variables_are_mounted_into_nodes() {
        let environment = BTreeMap::from([
            ("KONTIKI_AUDIT_POLICY_FILE", "/etc/policy.yaml"),
            ("KONTIKI_AUDIT_LOG_PATH", "/logs/audit.log"),
            ("KONTIKI_TOKEN_AUTH_FILE", "relative"),
            ("KONTIKI_DATA_DIR", "/data"),
            ("KONTIKI_STATE", "/state"),
            ("KONTIKI_CGROUP_ROOT", "/home"),
            ("SSL_CERT_FILE", "/corporate.pem"),
        ]);
        let program = <crate::Cli as clap::CommandFactory>::command();
        let mounts = mounts_for_environment(&program, |name| {
            environment.get(name.to_str()?).map(OsString::from)
        });
        let read_only: BTreeMap<_, _> =
            mounts.iter().map(|mount| (mount.to.to_str().unwrap(), mount.read_only)).collect();
        assert_eq!(
            read_only,
            BTreeMap::from([
                ("/corporate.pem", true),
                ("/etc/policy.yaml", true),
                ("/logs", false)
            ])
        );
    }

    #[test]
    fn file_must_be_a_map_of_scalars() {
        assert!(parse("- a").is_err());
        assert!(parse("a: [1]").is_err());
    }
}
