//! A server on x86-64 CPUs that lack optional instructions, emulated by qemu-user.

use std::path::Path;

use anyhow::{Context, Result, ensure};
use kontiki_chaos_tests::{host::Host, machine::Machine, suites::Case};
use nix::sys::signal::Signal;

use crate::wait;

const QEMU: &str = "/usr/bin/qemu-x86_64";
/// QEMU CPU models: baseline x86-64; SSE 4.2 without PCLMULQDQ, as in Proxmox's default; and SSE
/// 4.2 with PCLMULQDQ.
const MODELS: [&str; 3] = ["qemu64,-pni,-cx16,-lahf-lm", "Nehalem,+aes", "Westmere"];

/// Only `make test-release` runs this test, because an unoptimized binary is too slow under
/// emulation.
pub fn case() -> Option<Case> {
    std::env::var_os("KONTIKI_TEST_FULL_SIZE")?;
    let can_run = cfg!(target_arch = "x86_64") && Path::new(QEMU).exists();
    Some(
        Case::new("a_server_runs_on_baseline_x86_64_cpus", restarts)
            .skip_if((!can_run).then_some("needs qemu-user on x86-64")),
    )
}

/// Restarts the server on each CPU model. Each model selects a different CRC32C implementation,
/// which must read the data from the earlier runs.
fn restarts(host: &Host) -> Result<()> {
    let mut machine = Machine::new(host, "server", 1)?;
    let binary = std::mem::replace(&mut machine.binary, "/run/emulated".into());
    let kubectl = machine.kubectl()?;
    for (index, model) in MODELS.into_iter().enumerate() {
        let script = format!("#!/bin/sh\nexec {QEMU} -cpu {model} \"{}\" \"$@\"", binary.display());
        machine.shell(&format!("echo '{script}' > /run/emulated; chmod +x /run/emulated"))?;
        machine.start("server --cluster-init --disable-agent")?;
        wait(&format!("the server is ready on {model}"), || {
            kubectl.run(&["get", "--raw", "/readyz"])
        })
        .with_context(|| machine.log())?;
        kubectl.run(&["create", "namespace", &format!("model-{index}")])?;
        let namespaces = kubectl.run(&["get", "namespaces"])?;
        ensure!(namespaces.matches("model-").count() == index + 1, "{model}: {namespaces}");
        machine.stop(Signal::SIGTERM)?;
        ensure!(!machine.log().contains("Illegal instruction"), "{model}: {}", machine.log());
    }
    Ok(())
}
