//! `kontiki list`: the clusters on this machine.

use anyhow::Result;
use kontiki_host::output;
use kontiki_local::{
    list::{self, Entry},
    mode::Mode,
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
    // Scripts that know only root's clusters expect the port in the last column.
    let shows_modes = clusters.iter().any(|cluster| cluster.mode != Mode::Root);
    let last_columns = |port: &str, mode: &str| {
        if shows_modes { format!("{port:5}   {mode}") } else { port.to_owned() }
    };
    let last = last_columns("PORT", "MODE");
    output::line(format_args!(
        "{:width$}   {:8}   {:7}   {:6}   {last}",
        "NAME", "STATE", "SERVERS", "AGENTS"
    ))?;
    for Entry { name, mode, state } in clusters {
        match state {
            Ok((spec, running)) => {
                let state = match running {
                    0 => "stopped",
                    _ if running == spec.nodes().len() => "running",
                    _ => "degraded",
                };
                output::line(format_args!(
                    "{name:width$}   {state:8}   {:<7}   {:<6}   {}",
                    spec.count(Role::Server),
                    spec.count(Role::Agent),
                    last_columns(&spec.port.to_string(), mode.name())
                ))?;
            }
            Err(error) => {
                output::line(format_args!("{name:width$}   {:8}   {error:#}", "unknown"))?;
            }
        }
    }
    Ok(())
}
