//! Selects the AppArmor profile of a container, and loads the embedded runtime's default profile
//! into the kernel.
//!
//! <https://kubernetes.io/docs/tutorials/security/apparmor/>

use std::{fs, path::Path, process::Stdio, time::Duration};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use tokio::{io::AsyncWriteExt, process::Command};

use crate::runtime::ContainerConfig;

/// The name of the `RuntimeDefault` profile.
pub(crate) const DEFAULT_NAME: &str = "kontiki-default";
const DEFAULT_PROFILE_TEXT: &str = include_str!("apparmor.profile");
/// Lists the loaded profiles, one per line, such as `name (enforce)`.
const PROFILES: &str = "/sys/kernel/security/apparmor/profiles";
/// Tried before `PATH`, which may lack these directories.
const PARSERS: [&str; 2] = ["/usr/sbin/apparmor_parser", "/sbin/apparmor_parser"];
const PARSER_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether this process has loaded the default profile. A profile that it finds in the kernel may
/// be another version's.
static IS_DEFAULT_CURRENT: tokio::sync::Mutex<bool> = tokio::sync::Mutex::const_new(false);
static LOAD_FAILURE: Mutex<Option<String>> = Mutex::new(None);

/// Whether AppArmor is enabled in the kernel.
pub(crate) fn is_enabled() -> bool {
    fs::read_to_string("/sys/module/apparmor/parameters/enabled")
        .is_ok_and(|text| text.starts_with('Y'))
}

/// Why a container that requested `RuntimeDefault` started unconfined; `None` again once the
/// profile is loaded.
pub fn load_failure() -> Option<String> {
    LOAD_FAILURE.lock().clone()
}

/// As in containerd, the default profile also applies to a container without a profile, and never
/// to a privileged one.
pub(crate) fn uses_default(config: &ContainerConfig) -> bool {
    config.apparmor.is_empty() && !config.apparmor_unconfined && !config.privileged
}

/// Loads the default profile if necessary. With `is_requested`, an error also becomes the
/// [`load_failure`].
pub(crate) async fn load_default(is_requested: bool) -> Result<()> {
    let is_present =
        || fs::read_to_string(PROFILES).is_ok_and(|loaded| is_loaded(&loaded, DEFAULT_NAME));
    let mut is_current = IS_DEFAULT_CURRENT.lock().await;
    if *is_current && is_present() {
        return Ok(());
    }
    let parser =
        PARSERS.into_iter().find(|path| Path::new(path).exists()).unwrap_or("apparmor_parser");
    match run_parser(kontiki_host::environment::async_command(parser)).await {
        Ok(()) => {}
        Err(error) if is_present() => tracing::warn!(
            error = format!("{error:#}"),
            "cannot update the default AppArmor profile"
        ),
        Err(error) => {
            if is_requested {
                *LOAD_FAILURE.lock() = Some(format!("{error:#}"));
            }
            return Err(error);
        }
    }
    *is_current = true;
    *LOAD_FAILURE.lock() = None;
    Ok(())
}

async fn run_parser(mut parser: Command) -> Result<()> {
    parser
        .args(["--replace", "--skip-cache", "--quiet"])
        .stdin(Stdio::piped())
        .stdout(Stdio::null())
        .stderr(Stdio::piped());
    let mut child = parser.kill_on_drop(true).spawn().context("run apparmor_parser")?;
    let mut input = child.stdin.take().context("apparmor_parser has no standard input")?;
    // The text fits into the pipe. If the parser has exited, its own message explains more than the
    // failed write.
    let written = input.write_all(DEFAULT_PROFILE_TEXT.as_bytes()).await;
    drop(input);
    let output = tokio::time::timeout(PARSER_TIMEOUT, child.wait_with_output())
        .await
        .context("wait for apparmor_parser")??;
    ensure!(
        output.status.success(),
        "apparmor_parser failed: {}",
        String::from_utf8_lossy(&output.stderr).trim()
    );
    written.context("write to apparmor_parser")
}

/// Fails if the profile is not loaded. If the list is unreadable, a missing profile is only
/// detected when it is applied.
pub(crate) fn ensure_loaded(profile: &str) -> Result<()> {
    match fs::read_to_string(PROFILES) {
        Ok(loaded) if !is_loaded(&loaded, profile) => {
            anyhow::bail!("apparmor profile not found {profile}")
        }
        _ => Ok(()),
    }
}

fn is_loaded(loaded: &str, profile: &str) -> bool {
    loaded.lines().any(|line| line.rsplit_once(" (").is_some_and(|(name, _)| name == profile))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profiles_are_found_by_their_whole_name() {
        let loaded = "/usr/bin/man (enforce)\ndocker default (complain)\n";
        assert!(is_loaded(loaded, "docker default") && !is_loaded(loaded, "docker"));
    }

    #[test]
    fn default_profile_applies_unless_the_container_opts_out() {
        let unset = ContainerConfig::default;
        assert!(uses_default(&unset()));
        assert!(uses_default(&ContainerConfig { apparmor_requested: true, ..unset() }));
        assert!(!uses_default(&ContainerConfig {
            apparmor_requested: true,
            privileged: true,
            ..unset()
        }));
        assert!(!uses_default(&ContainerConfig { apparmor_unconfined: true, ..unset() }));
        assert!(!uses_default(&ContainerConfig { apparmor: "own".to_owned(), ..unset() }));
    }

    #[tokio::test]
    async fn parser_receives_the_profile_and_its_errors_are_reported() {
        let shell = |script: &str| {
            let mut command = Command::new("sh");
            command.args(["-c", script, "parser"]);
            command
        };
        run_parser(shell(&format!("grep '^profile {DEFAULT_NAME} '"))).await.unwrap();
        let error = run_parser(shell("echo no interface >&2; exit 1")).await.unwrap_err();
        assert_eq!(error.to_string(), "apparmor_parser failed: no interface");
        assert!(run_parser(Command::new("/missing/apparmor_parser")).await.is_err());
    }
}
