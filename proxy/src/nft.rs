//! The way to the kernel: the `nft` program, one transaction a call.

use std::{process::Stdio, time::Duration};

use tokio::{
    io::AsyncWriteExt,
    process::Command,
    sync::Notify,
    time::{Instant, Interval, MissedTickBehavior},
};

use crate::Error;

/// A transaction that takes longer has met a kernel that is stuck.
const DEADLINE: Duration = Duration::from_secs(20);
/// How often the kernel is asked whether it has our tables.
pub const LOOK_PERIOD: Duration = Duration::from_secs(30);

/// Applies a script; all of it or nothing.
pub async fn apply(script: &str) -> Result<(), Error> {
    run(&["-f", "-"], script).await.map(drop)
}

/// When to look whether the kernel has our tables. News put no look off: most change no rule, and so find nothing missing.
pub fn looks(period: Duration) -> Interval {
    let mut looks = tokio::time::interval_at(Instant::now() + period, period);
    looks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    looks
}

/// Waits for news, and sees at each of the `looks` which of these tables the kernel has lost meanwhile: whoever flushes its whole
/// ruleset, as the distributions' own firewall does when it starts, takes ours too.
pub async fn wait(news: &Notify, tables: Vec<String>, looks: &mut Interval) -> Vec<String> {
    while !tables.is_empty() {
        tokio::select! {
            biased;
            _ = looks.tick() => {}
            () = news.notified() => return Vec::new(),
        }
        match run(&["list", "tables"], "").await {
            Ok(list) => {
                let is_there = |table: &String| list.lines().any(|line| line.strip_prefix("table ") == Some(table));
                let lost: Vec<String> = tables.iter().filter(|table| !is_there(table)).cloned().collect();
                if !lost.is_empty() {
                    tracing::warn!(?lost, "somebody has taken tables from the kernel; they are made anew");
                    return lost;
                }
            }
            Err(error) => tracing::debug!(%error, "cannot see whether the kernel has our tables"),
        }
    }
    news.notified().await;
    Vec::new()
}

/// What `nft` says, given that input.
pub async fn run(arguments: &[&str], script: &str) -> Result<String, Error> {
    let failed = |error: &dyn std::fmt::Display| Error::Rules(error.to_string());
    let mut child = Command::new("nft")
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| failed(&format!("start nft (Debian and Ubuntu: apt-get install nftables): {error}")))?;
    let input = child.stdin.take();
    let run = async {
        if let Some(mut input) = input {
            input.write_all(script.as_bytes()).await?;
        }
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(DEADLINE, run).await.map_err(|_| failed(&"nft does not end"))?;
    let output = output.map_err(|error| failed(&error))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() { Ok(text(&output.stdout)) } else { Err(failed(&text(&output.stderr))) }
}

#[cfg(test)]
pub mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    async fn appears(table: &str) {
        let wanted = format!("table {table}");
        let looked = async {
            while !run(&["list", "tables"], "").await.unwrap().lines().any(|line| line == wanted) {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), looked).await.unwrap_or_else(|_| panic!("no {wanted}"));
    }

    /// Runs a future in a network namespace of its own. Only root may make one.
    pub fn in_a_namespace<F: Future<Output = ()>>(run: impl FnOnce() -> F + Send + 'static) {
        // The thread's namespace, which ends with it.
        let tried = std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(run());
        });
        tried.join().unwrap();
    }

    /// Takes all tables from the kernel once `keep` has made that one: it must come back.
    pub async fn flush_once(table: &str, keep: impl Future<Output = ()>) {
        let flushed = async {
            appears(table).await;
            run(&["flush", "ruleset"], "").await.unwrap();
            appears(table).await;
        };
        tokio::select! {
            () = keep => panic!("it ended"),
            () = flushed => {}
        }
    }
}
