//! The types of path flags, and the paths that `process` pods must not see because of them.
//!
//! A `PathBuf` flag of `server` or `agent` is private, so a new flag is hidden unless it opts out
//! with [`PublicPath`].

use std::{
    any::TypeId,
    collections::{BTreeMap, BTreeSet},
    ffi::OsString,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use clap::{
    Arg, CommandFactory,
    builder::{PathBufValueParser, TypedValueParser, ValueParser, ValueParserFactory},
};
use kontiki_cluster::backup::Location;

use crate::config_file;

/// A path that holds no secret and that the node's other programs may need, such as a directory of
/// executables.
#[derive(Clone, Debug)]
pub struct PublicPath(pub PathBuf);

/// A private file that is created and rotated in its directory.
#[derive(Clone, Debug)]
pub struct LogPath(pub PathBuf);

impl ValueParserFactory for PublicPath {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        ValueParser::new(PathBufValueParser::new().map(Self))
    }
}

impl ValueParserFactory for LogPath {
    type Parser = ValueParser;

    fn value_parser() -> ValueParser {
        ValueParser::new(PathBufValueParser::new().map(Self))
    }
}

pub fn has_type<T: 'static>(flag: &Arg) -> bool {
    flag.get_value_parser().type_id() == TypeId::of::<T>()
}

/// Whether every value of the flag is a path.
pub fn is_path(flag: &Arg) -> bool {
    has_type::<PathBuf>(flag) || has_type::<PublicPath>(flag) || has_type::<LogPath>(flag)
}

/// The private paths in this process's `flags`, and those of a server that runs as a separate
/// process, as in a local cluster. Such a server has the same environment, and a `server.yaml`
/// beside this process's configuration file.
pub fn private_paths(flags: &BTreeMap<String, String>) -> Result<BTreeSet<PathBuf>> {
    let config_path =
        config_file::locate(&std::env::args_os().collect::<Vec<_>>())?.map(|(path, _)| path);
    collect_private_paths(flags, config_path.filter(|path| path.is_file()), |flag| {
        std::env::var_os(flag.get_env()?)
    })
}

fn collect_private_paths(
    flags: &BTreeMap<String, String>,
    config_path: Option<PathBuf>,
    lookup_env: impl Fn(&Arg) -> Option<OsString>,
) -> Result<BTreeSet<PathBuf>> {
    let server_file = config_path
        .as_ref()
        .map(|path| path.with_file_name("server.yaml"))
        .filter(|path| path.is_file());
    let server_settings = server_file.as_deref().map(config_file::read).transpose();
    let server_settings = server_settings
        .context("find the server's files, to hide them from plain processes")?
        .unwrap_or_default();
    // A configuration file can hold a join token.
    let mut paths: BTreeSet<PathBuf> = config_path.into_iter().chain(server_file).collect();
    let program = crate::Cli::command();
    let roles = ["server", "agent"].into_iter().filter_map(|role| program.find_subcommand(role));
    for flag in roles.flat_map(clap::Command::get_arguments) {
        let name = flag.get_long().unwrap_or_default();
        let inherited = lookup_env(flag).map(|value| value.to_string_lossy().into_owned());
        for list in
            [flags.get(name), server_settings.get(name), inherited.as_ref()].into_iter().flatten()
        {
            let values =
                list.split(|character: char| flag.get_value_delimiter() == Some(character));
            paths.extend(
                values
                    .filter(|value| !value.is_empty())
                    .flat_map(|value| private_paths_in_value(flag, value)),
            );
        }
    }
    Ok(paths)
}

fn private_paths_in_value(flag: &Arg, value: &str) -> Vec<PathBuf> {
    if has_type::<PathBuf>(flag) {
        vec![value.into()]
    } else if has_type::<LogPath>(flag) {
        // Only the directory covers the files that are rotated while a container runs. The file may
        // be a link to another place.
        Path::new(".").join(value).ancestors().take(2).map(Path::to_owned).collect()
    } else if has_type::<Location>(flag)
        && let Ok(Location::Local(directory)) = value.parse::<Location>()
    {
        vec![directory]
    } else {
        Vec::new()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_are_private_unless_their_type_is_public() {
        let flags = [
            ("service-account-key-file", "/old.key,/next.key"),
            ("token-auth-file", "/a,b.csv"),
            ("audit-log-path", "/logs/audit.log"),
            ("backup-location", "/backups"),
            ("key-file", ""),
            ("cni-bin-dir", "/usr/bin"),
            ("oidc-ca-file", "/etc/ssl/cert.pem"),
            ("cgroup-root", "/home"),
        ];
        let flags = BTreeMap::from(flags.map(|(name, value)| (name.to_owned(), value.to_owned())));
        let expected =
            ["/old.key", "/next.key", "/a,b.csv", "/logs/audit.log", "/logs", "/backups"];
        assert_eq!(
            collect_private_paths(&flags, None, |_| None).unwrap(),
            BTreeSet::from(expected.map(PathBuf::from))
        );
    }

    #[test]
    fn a_separate_servers_paths_come_from_its_file_and_the_environment() {
        let directory = tempfile::tempdir().unwrap();
        let [agent, server] = ["agent.yaml", "server.yaml"].map(|name| directory.path().join(name));
        std::fs::write(
            &server,
            "tls-private-key-file: /tls.key\nbackup-location: s3://bucket/path\n",
        )
        .unwrap();
        let lookup_env = |flag: &Arg| {
            (flag.get_long() == Some("token-auth-file")).then(|| OsString::from("/tokens.csv"))
        };
        let paths =
            collect_private_paths(&BTreeMap::new(), Some(agent.clone()), lookup_env).unwrap();
        assert_eq!(paths, BTreeSet::from([agent, server, "/tls.key".into(), "/tokens.csv".into()]));
    }

    #[test]
    fn flags_that_are_named_like_paths_have_a_path_type() {
        let program = crate::Cli::command();
        for flag in ["server", "agent"]
            .into_iter()
            .flat_map(|role| program.find_subcommand(role).unwrap().get_arguments())
        {
            let name = flag.get_long().unwrap_or_default();
            let suffixes = ["-file", "-path", "-dir", "-config", "kubeconfig", "-socket"];
            assert!(
                is_path(flag) || !suffixes.into_iter().any(|suffix| name.ends_with(suffix)),
                "--{name}"
            );
        }
    }
}
