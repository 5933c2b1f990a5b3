//! A scaled-down `make bench-scale`, with the debug build of the load generator.

use std::{env, process::Command};

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{cluster::binary, host::Host};

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../tools/bench/scale.sh");
/// The short Lease interval shortens the wait for every node's first heartbeat after the kill.
const FLAGS: &str =
    "--replicas 8 --services 3 --concurrency 4 --idle 0 --lease-interval 2 --timeout 120";

pub fn leader_killed(host: &Host) -> Result<()> {
    let generator =
        env::current_exe()?.ancestors().nth(2).context("no target directory")?.join("scale_load");
    ensure!(
        generator.is_file(),
        "{} is missing: run `cargo build --workspace --bin scale_load`",
        generator.display()
    );
    let mut command = Command::new(SCRIPT);
    command.arg(binary().context("no binary")?).arg(generator).args(FLAGS.split(' '));
    command
        .envs([("NODES", "20"), ("PODS", "64"), ("SERVERS", "3"), ("PEER", "")])
        .env("TMPDIR", host.directory());
    let output = command.output().context("run tools/bench/scale.sh")?;
    let printed = format!(
        "{}{}",
        String::from_utf8_lossy(&output.stderr),
        String::from_utf8_lossy(&output.stdout)
    );
    // The generator succeeds only if every phase converged.
    ensure!(output.status.success(), "{}: {printed}", output.status);
    let lines = [
        "# 20 nodes, 64 pods",
        "killed server-",
        "| delete |",
        "| Nodes marked NotReady | 0 |",
        "| Pods evicted | 0 |",
    ];
    for expected in lines {
        ensure!(printed.contains(expected), "{expected:?} is missing: {printed}");
    }
    Ok(())
}
