//! `kontiki list`: the clusters on this machine.

use anyhow::Result;
use kontiki_deploy::local::list::{self, Entry};

/// Prints a table of the clusters.
pub fn run() -> Result<()> {
    let clusters = list::clusters()?;
    if clusters.is_empty() {
        eprintln!("there are no clusters; `kontiki up` starts one");
        return Ok(());
    }
    let width = clusters.iter().map(|cluster| cluster.name.len()).fold("NAME".len(), usize::max);
    println!("{:width$}   {:8}   {:7}   {:6}   PORT", "NAME", "STATE", "SERVERS", "AGENTS");
    for Entry { name, state } in clusters {
        match state {
            Ok((shape, running)) => {
                let state = match running {
                    0 => "stopped",
                    _ if running == shape.nodes().len() => "running",
                    _ => "degraded",
                };
                println!("{name:width$}   {state:8}   {:<7}   {:<6}   {}", shape.servers, shape.agents, shape.port);
            }
            Err(error) => println!("{name:width$}   {:8}   {error:#}", "unknown"),
        }
    }
    Ok(())
}
