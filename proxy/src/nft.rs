//! Applies rules to the kernel by running `nft`, one transaction per call.

use std::{process::Stdio, time::Duration};

use tokio::{
    io::AsyncWriteExt,
    sync::{Notify, watch},
    time::{Instant, Interval, MissedTickBehavior},
};

use crate::{Error, endpoints::Family};

/// Timeout of one `nft` call. Exceeding it means that the kernel is stuck.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval for checking that the tables still exist in the kernel.
pub const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The error that `nft` prints for a missing table or chain.
const NOT_FOUND_MESSAGE: &str = "Error: No such file or directory";

/// Applies a script atomically.
pub async fn apply(script: &str) -> Result<(), Error> {
    run(&["-f", "-"], script).await.map(drop)
}

/// Deletes any leftover tables of a disabled component.
pub async fn delete_tables(table_name: fn(Family) -> String) {
    for table in [Family::V4, Family::V6].map(table_name) {
        if let Err(error) = apply(&format!("add table {table}\ndelete table {table}\n")).await {
            tracing::warn!(
                table,
                %error,
                "cannot delete the nftables table of a component that is switched off",
            );
        }
    }
}

/// Validates a script in the kernel without applying it.
pub async fn check(script: &str) -> Result<(), Error> {
    run(&["--check", "-f", "-"], script).await.map(drop)
}

/// A random ID of the last transaction on a table. It detects a stale copy of the table, as left by
/// a firewall that saves and later restores the ruleset.
#[derive(Clone, Copy, Default)]
pub struct Generation(u32);

impl Generation {
    /// Returns the commands that store a new generation in `table`.
    pub fn renew(&mut self, table: &str) -> String {
        self.0 = rand::random();
        let set = format!("{table} generation");
        format!(
            "add set {set} {{ type mark; }}\nflush set {set}\nadd element {set} {{ {} }}\n",
            self.0
        )
    }
}

/// A table's name and expected generation. The generation is `None` if the table must not exist.
pub type ExpectedTable = (String, Option<Generation>);

/// Triggers for checking that the tables still exist in the kernel: flush events and a periodic
/// timer.
pub struct CheckTriggers {
    timer: Interval,
    flushes: watch::Receiver<()>,
}

impl CheckTriggers {
    pub fn new(interval: Duration) -> Self {
        let mut timer = tokio::time::interval_at(Instant::now() + interval, interval);
        timer.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self { timer, flushes: crate::flushes::watch() }
    }
}

/// Waits until `notify` is notified or a check finds missing or outdated tables, and returns the
/// names of these tables. Tables go missing when the whole ruleset is flushed, as distribution
/// firewalls do at startup. `chain` names a chain that normally contains a rule in each table, so
/// that a table that was only emptied is detected too.
pub async fn wait_for_change(
    notify: &Notify,
    tables: Vec<ExpectedTable>,
    chain: &str,
    triggers: &mut CheckTriggers,
) -> Vec<String> {
    while !tables.is_empty() {
        tokio::select! {
            biased;
            _ = triggers.timer.tick() => {}
            Ok(()) = triggers.flushes.changed() => {}
            () = notify.notified() => return Vec::new(),
        }
        let mut missing_tables = Vec::new();
        for (table, generation) in &tables {
            match is_current(table, chain, *generation).await {
                Ok(true) => {}
                Ok(false) => missing_tables.push(table.clone()),
                Err(error) => {
                    tracing::debug!(%error, "cannot check whether the nftables tables exist");
                }
            }
        }
        if !missing_tables.is_empty() {
            tracing::warn!(
                lost = ?missing_tables,
                "nftables rules were removed or replaced externally; rebuilding their tables"
            );
            return missing_tables;
        }
    }
    notify.notified().await;
    Vec::new()
}

async fn is_current(
    table: &str,
    chain: &str,
    generation: Option<Generation>,
) -> Result<bool, Error> {
    match (has_rules(table, chain).await?, generation) {
        (true, Some(Generation(expected))) => {
            match run(&["list", "set", table, "generation"], "").await {
                Err(Error::Rules(message)) if message.contains(NOT_FOUND_MESSAGE) => Ok(false),
                listing => Ok(listing?.contains(&format!("{expected:#010x}"))),
            }
        }
        (exists, generation) => Ok(exists == generation.is_some()),
    }
}

/// Whether the table and the chain exist and the chain contains a rule.
async fn has_rules(table: &str, chain: &str) -> Result<bool, Error> {
    match run(&["list", "chain", table, chain], "").await {
        Ok(listing) => {
            let mut first_tokens =
                listing.lines().filter_map(|line| line.split_whitespace().next());
            Ok(first_tokens.any(|token| !matches!(token, "table" | "chain" | "type" | "}")))
        }
        Err(Error::Rules(message)) if message.contains(NOT_FOUND_MESSAGE) => Ok(false),
        Err(error) => Err(error),
    }
}

/// Runs `nft` with `script` on standard input and returns its output.
pub async fn run(arguments: &[&str], script: &str) -> Result<String, Error> {
    let rules_error = |error: &dyn std::fmt::Display| Error::Rules(error.to_string());
    let mut child = kontiki_host::environment::async_command("nft")
        .env("PATH", kontiki_host::environment::search_path())
        .args(arguments)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(|error| {
            rules_error(&format!(
                "start nft (Debian and Ubuntu: apt-get install nftables): {error}"
            ))
        })?;
    let input = child.stdin.take();
    let run = async {
        if let Some(mut input) = input {
            input.write_all(script.as_bytes()).await?;
        }
        child.wait_with_output().await
    };
    let output = tokio::time::timeout(COMMAND_TIMEOUT, run)
        .await
        .map_err(|_| rules_error(&"nft timed out"))?;
    let output = output.map_err(|error| rules_error(&error))?;
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    if output.status.success() {
        Ok(text(&output.stdout))
    } else {
        Err(rules_error(&text(&output.stderr)))
    }
}

#[cfg(test)]
pub mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    /// Waits until the table has rules that reference its verdict maps.
    async fn wait_for_rules(table: &str) {
        let poll = async {
            while !run(&["list", "table", table], "")
                .await
                .is_ok_and(|listing| listing.contains("vmap @"))
            {
                tokio::time::sleep(Duration::from_millis(20)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(20), poll)
            .await
            .unwrap_or_else(|_| panic!("no rules in {table}"));
    }

    /// Runs a future in a new network namespace. Requires root.
    pub fn in_network_namespace<F: Future<Output = ()>>(run: impl FnOnce() -> F + Send + 'static) {
        // Use a separate thread, so that the network namespace is destroyed when it exits.
        let test_thread = std::thread::spawn(move || {
            nix::sched::unshare(nix::sched::CloneFlags::CLONE_NEWNET).unwrap();
            tokio::runtime::Builder::new_current_thread()
                .enable_all()
                .build()
                .unwrap()
                .block_on(run());
        });
        test_thread.join().unwrap();
    }

    /// Waits for `sync_loop` to create `table`, then flushes the ruleset and later the table. The
    /// rules must be restored each time.
    pub async fn assert_restored_after_flush(table: &str, sync_loop: impl Future<Output = ()>) {
        let flushed = async {
            wait_for_rules(table).await;
            run(&["flush", "ruleset"], "").await.unwrap();
            wait_for_rules(table).await;
            run(&["flush", "table", table], "").await.unwrap();
            wait_for_rules(table).await;
        };
        tokio::select! {
            () = sync_loop => panic!("it ended"),
            () = flushed => {}
        }
    }
}
