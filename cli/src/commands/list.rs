//! `kontiki list`: the clusters on this machine.

use anyhow::Result;
use kontiki_host::output;
use kontiki_local::{
    list::{self, Entry},
    spec::Role,
};

/// Prints a table of the clusters.
pub fn run() -> Result<()> {
    let clusters = list::clusters()?;
    if clusters.is_empty() {
        eprintln!("there are no clusters; `kontiki up` starts one");
        return Ok(());
    }
    let width = clusters.iter().map(|cluster| cluster.name.len()).fold("NAME".len(), usize::max);
    output::line(format_args!("{:width$}   {:8}   {:7}   {:6}   {:5}   MODE", "NAME", "STATE", "SERVERS", "AGENTS", "PORT"))?;
    for Entry { name, mode, state } in clusters {
        match state {
            Ok((spec, running)) => {
                let state = match running {
                    0 => "stopped",
                    _ if running == spec.nodes().len() => "running",
                    _ => "degraded",
                };
                output::line(format_args!(
                    "{name:width$}   {state:8}   {:<7}   {:<6}   {:<5}   {}",
                    spec.count(Role::Server),
                    spec.count(Role::Agent),
                    spec.port,
                    mode.name()
                ))?;
            }
            Err(error) => output::line(format_args!("{name:width$}   {:8}   {error:#}", "unknown"))?,
        }
    }
    Ok(())
}
