//! `kontiki logs`: prints node logs if the argument names a node of a local cluster, and pod logs
//! otherwise.

use std::{
    fs::File,
    io::{ErrorKind, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    process::ExitCode,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use kontiki_ctl::{Connection, output, pods};
use kontiki_local::{
    containerd,
    paths::Paths,
    provision,
    spec::{Node, Runtime},
};

use crate::config_file::FlagValues;

/// Interval at which `--follow` polls the log files.
const POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Flags of `kontiki logs`.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    logs: pods::logs::Arguments,
    #[command(flatten)]
    node: NodeFlags,
    #[command(flatten)]
    connection: Connection,
}

#[derive(clap::Args)]
#[command(next_help_heading = "Node options")]
struct NodeFlags {
    /// Print only the log of this process: server, agent or containerd [default: all of the node's
    /// processes]
    #[arg(long)]
    part: Option<String>,
    /// Name of the cluster
    #[arg(long, default_value = "kontiki", env = "KONTIKI_NAME")]
    name: String,
}

/// Decides between a node and pods, and prints the logs.
pub fn run(arguments: &Arguments, flags: &FlagValues) -> Result<ExitCode> {
    let node_flags_check =
        flags.reject_group::<NodeFlags>("applies only to a node of a local cluster");
    let print_pods = || {
        kontiki_ctl::with_session(&arguments.connection, async |session| {
            arguments.logs.run(session).await.map(|()| ExitCode::SUCCESS)
        })
    };
    let Some(name) = arguments.logs.target.as_deref().filter(|name| !name.contains('/')) else {
        return node_flags_check.map(|()| print_pods());
    };
    match find_node(&arguments.node.name, name) {
        Ok((paths, node)) => {
            let has_pod_flags = arguments.logs.has_pod_flags() || arguments.connection.is_set();
            ensure!(
                !has_pod_flags,
                "{name} is a node, whose logs take only --follow, --part and --name; for a pod, \
                 use pod/{name}"
            );
            match print_node(&paths, &node, arguments) {
                Err(error) if !output::is_closed(&error) => Err(error),
                _ => Ok(ExitCode::SUCCESS),
            }
        }
        Err(error) if node_flags_check.is_err() => Err(error),
        // The node lookup can fail because only root can read the state directory. Report that
        // error only if the pod lookup fails too and the name looks like a node's.
        Err(error) => match print_pods() {
            code if code != ExitCode::SUCCESS && looks_like_node(name) => {
                Err(error.context(format!("cannot read node {name} either")))
            }
            code => Ok(code),
        },
    }
}

fn find_node(cluster: &str, name: &str) -> Result<(Paths, Node)> {
    let paths = Paths::new(cluster)?;
    let spec = provision::read_spec(&paths)?;
    let node = spec.node(name).ok_or_else(|| {
        let names: Vec<_> = spec.nodes().into_iter().map(|node| node.name).collect();
        anyhow!("cluster {cluster} has no node {name}; it has {}", names.join(", "))
    })?;
    Ok((paths, node))
}

fn looks_like_node(name: &str) -> bool {
    matches!(
        name.split_once('-'),
        Some(("server" | "agent", ordinal)) if ordinal.parse::<u8>().is_ok(),
    )
}

/// Prints the logs of a node's processes, one after the other.
fn print_node(paths: &Paths, node: &Node, arguments: &Arguments) -> Result<()> {
    let selected_process = arguments.node.part.as_deref();
    let has_containerd = provision::read_spec(paths)?.runtime == Runtime::Containerd;
    let mut processes = node.role.processes().to_vec();
    processes.extend(has_containerd.then_some(containerd::PROCESS));
    let selected_processes: Vec<&str> = processes
        .iter()
        .copied()
        .filter(|process| selected_process.is_none_or(|name| name == *process))
        .collect();
    if selected_processes.is_empty() {
        bail!("invalid --part: {} runs {}", node.name, processes.join(" and "));
    }
    let mut files: Vec<LogTail> = selected_processes
        .iter()
        .map(|process| LogTail::new(paths.node_log(&node.name, process)))
        .collect();
    loop {
        for (file, process) in files.iter_mut().zip(&selected_processes) {
            let text = file.read_appended()?;
            if text.is_empty() {
                continue;
            }
            if selected_processes.len() > 1 {
                output::line(format_args!("==> {process} <=="))?;
            }
            output::write_chunk(&text)?;
        }
        if !arguments.logs.follow {
            return Ok(());
        }
        std::thread::sleep(POLL_INTERVAL);
    }
}

/// Incremental reader of an append-only log file.
struct LogTail {
    path: PathBuf,
    offset: u64,
}

impl LogTail {
    fn new(path: PathBuf) -> Self {
        Self { path, offset: 0 }
    }

    /// Returns the bytes appended since the last call; empty if the file does not exist.
    fn read_appended(&mut self) -> Result<Vec<u8>> {
        let path: &Path = &self.path;
        let mut file = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(vec![]),
            opened => opened.with_context(|| format!("open {}", path.display()))?,
        };
        file.seek(SeekFrom::Start(self.offset)).context("seek in the log")?;
        let mut text = Vec::new();
        file.read_to_end(&mut text).with_context(|| format!("read {}", path.display()))?;
        self.offset += text.len() as u64;
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn log_tail_returns_only_new_bytes() {
        let path = std::env::temp_dir().join(format!("kontiki-logs-{}", std::process::id()));
        let mut tail = LogTail::new(path.clone());
        assert_eq!(tail.read_appended().unwrap(), b"");
        std::fs::write(&path, "one\n").unwrap();
        assert_eq!(tail.read_appended().unwrap(), b"one\n");
        std::fs::write(&path, "one\ntwo\n").unwrap();
        assert_eq!(tail.read_appended().unwrap(), b"two\n");
        std::fs::remove_file(&path).unwrap();
    }
}
