//! Decides which of a server's or agent's environment variables reach its child processes and its
//! TLS clients.
//!
//! Invariant: every child process of a server or an agent comes from [`command`] or
//! [`async_command`]. A repository check enforces that.

use std::{
    env,
    ffi::{OsStr, OsString},
    path::{Path, PathBuf},
    process::Command,
    sync::OnceLock,
};

use rustls_native_certs::CertificateResult;

/// The AWS tools' variable for a CA bundle.
pub const AWS_CA_BUNDLE: &str = "AWS_CA_BUNDLE";
const SSL_CERT_FILE: &str = "SSL_CERT_FILE";
/// `AWS_*` variables that the backups do not read. They let an operator give child processes
/// credentials of their own.
const AWS_PROFILE_VARIABLES: [&str; 3] =
    ["AWS_PROFILE", "AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE"];
/// Where Linux distributions store the system's CA certificates.
const SYSTEM_CA_DIRECTORIES: [&str; 2] = ["/etc/ssl/certs", "/etc/pki/tls/certs"];

/// Searched after `PATH`, which has no `sbin` directories for an ordinary user or after a plain
/// `su`.
const SYSTEM_PATH: [&str; 4] = ["/usr/sbin", "/usr/bin", "/sbin", "/bin"];

static BACKUP_VARIABLES: OnceLock<BackupVariables> = OnceLock::new();

/// The variables that configure backups to S3.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupVariables {
    /// Backups do not go to S3.
    None,
    /// `AWS_*`.
    Aws,
    /// `AWS_*` and `SSL_CERT_FILE`, which names the S3 server's CA if that has no setting of its
    /// own.
    AwsAndSslCertFile,
}

impl BackupVariables {
    /// `has_ca_file` is true if `--backup-s3-ca-file` is set.
    #[must_use]
    pub fn new(uses_s3: bool, has_ca_file: bool) -> Self {
        if !uses_s3 {
            Self::None
        } else if has_ca_file || is_set(AWS_CA_BUNDLE) || !is_set(SSL_CERT_FILE) {
            Self::Aws
        } else {
            Self::AwsAndSslCertFile
        }
    }

    /// Applies to the whole process. A server calls this before it starts a child process or a TLS
    /// client.
    pub fn set_for_process(self) {
        BACKUP_VARIABLES.get_or_init(|| self);
    }

    /// Without [`Self::reserve`], the server's flags are read from the environment, which the
    /// processes of a local cluster share.
    fn current() -> Self {
        BACKUP_VARIABLES.get().copied().unwrap_or_else(|| {
            let uses_s3 = env::var("KONTIKI_BACKUP_LOCATION")
                .is_ok_and(|location| location.starts_with("s3://"));
            Self::new(uses_s3, is_set("KONTIKI_BACKUP_S3_CA_FILE"))
        })
    }

    fn contains(self, name: &str) -> bool {
        let is_s3_setting = name.starts_with("AWS_") && !AWS_PROFILE_VARIABLES.contains(&name);
        match self {
            Self::None => false,
            Self::Aws => is_s3_setting,
            Self::AwsAndSslCertFile => is_s3_setting || name == SSL_CERT_FILE,
        }
    }
}

fn is_set(name: &str) -> bool {
    env::var_os(name).is_some_and(|value| !value.is_empty())
}

/// Whether child processes must not inherit a variable.
fn is_private(name: &OsStr, backups: BackupVariables) -> bool {
    let name = name.to_string_lossy();
    // Kontiki's own settings include the join token. With `NOTIFY_SOCKET`, a child would report to
    // systemd as the service.
    name.starts_with("KONTIKI_") || name == "NOTIFY_SOCKET" || backups.contains(&name)
}

/// A command that inherits this process's environment, except for Kontiki's settings and those of
/// the backups. The caller can still set any variable.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let backups = BackupVariables::current();
    let mut command = Command::new(program);
    for (name, _) in env::vars_os().filter(|(name, _)| is_private(name, backups)) {
        command.env_remove(name);
    }
    command
}

/// [`command`] for Tokio.
pub fn async_command(program: impl AsRef<OsStr>) -> tokio::process::Command {
    command(program).into()
}

/// The `PATH` for system programs such as `nft`.
#[must_use]
pub fn search_path() -> OsString {
    // Joining cannot fail: each directory is a constant or was split from `PATH`, so none contains
    // the separator.
    env::join_paths(search_directories()).unwrap_or_default()
}

/// Whether a program is in [`search_path`].
#[must_use]
pub fn has_program(name: &str) -> bool {
    search_directories().any(|directory| directory.join(name).is_file())
}

fn search_directories() -> impl Iterator<Item = PathBuf> {
    let inherited: Vec<PathBuf> =
        env::split_paths(&env::var_os("PATH").unwrap_or_default()).collect();
    inherited
        .into_iter()
        .filter(|directory| directory.is_absolute())
        .chain(SYSTEM_PATH.map(PathBuf::from))
}

/// Loads the CAs that clients of registries, OIDC issuers, webhooks and proxies trust by default.
///
/// `SSL_CERT_FILE` normally replaces the system's CAs. If it may be meant for S3 alone, it adds to
/// them instead: it cannot be ignored, because the same file may also hold the CA of a registry.
#[must_use]
pub fn trusted_cas() -> CertificateResult {
    let mut loaded = rustls_native_certs::load_native_certs();
    if BackupVariables::current() == BackupVariables::AwsAndSslCertFile {
        for directory in SYSTEM_CA_DIRECTORIES.map(Path::new) {
            loaded
                .certs
                .extend(rustls_native_certs::load_certs_from_paths(None, Some(directory)).certs);
        }
    }
    loaded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn children_inherit_neither_own_settings_nor_those_of_backups() {
        let all = "PATH HTTPS_PROXY KONTIKI_TOKEN NOTIFY_SOCKET AWS_PROFILE AWS_SECRET_ACCESS_KEY \
                   AWS_CA_BUNDLE SSL_CERT_FILE";
        for (backups, expected) in [
            (
                BackupVariables::None,
                "PATH HTTPS_PROXY AWS_PROFILE AWS_SECRET_ACCESS_KEY AWS_CA_BUNDLE SSL_CERT_FILE",
            ),
            (BackupVariables::Aws, "PATH HTTPS_PROXY AWS_PROFILE SSL_CERT_FILE"),
            (BackupVariables::AwsAndSslCertFile, "PATH HTTPS_PROXY AWS_PROFILE"),
        ] {
            let inherited: Vec<&str> =
                all.split(' ').filter(|name| !is_private(OsStr::new(name), backups)).collect();
            assert_eq!(inherited.join(" "), expected, "{backups:?}");
        }
    }
}
