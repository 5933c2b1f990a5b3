//! Opens an address in the user's browser.

use std::process::Stdio;

use anyhow::{Context, Result, ensure};
use nix::unistd::{Uid, User, geteuid};
use tokio::process::Command;

/// Runs `$BROWSER`, or else `xdg-open`, until it exits. Under sudo it runs as the invoking user,
/// who owns the desktop session.
pub async fn open(url: &str) -> Result<()> {
    let program = std::env::var_os("BROWSER")
        .filter(|program| !program.is_empty())
        .unwrap_or_else(|| "xdg-open".into());
    let mut command = Command::new(&program);
    // In its own process group, the browser survives the Ctrl-C that ends the dashboard.
    command
        .arg(url)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .process_group(0);
    if let Some(user) = sudo_user() {
        command.uid(user.uid.as_raw()).gid(user.gid.as_raw());
        command
            .env("HOME", &user.dir)
            .env("USER", &user.name)
            .env("XDG_RUNTIME_DIR", format!("/run/user/{}", user.uid));
    }
    let status = command.status().await.with_context(|| format!("run {}", program.display()))?;
    ensure!(status.success(), "{} failed ({status})", program.display());
    Ok(())
}

fn sudo_user() -> Option<User> {
    let uid = std::env::var("SUDO_UID").ok().filter(|_| geteuid().is_root())?.parse().ok()?;
    User::from_uid(Uid::from_raw(uid)).ok()?
}
