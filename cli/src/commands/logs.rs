//! `kontiki logs`: prints the logs of a node of a local cluster.

use std::{
    fs::File,
    io::{ErrorKind, Read, Seek, SeekFrom},
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, bail};
use kontiki_deploy::{
    local::{paths::Paths, provision},
    output,
};

/// How often a file is looked at for more.
const POLL: Duration = Duration::from_millis(200);

/// Flags.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the node
    node: String,
    /// Print only the log of this process: server or agent [default: all of the node's processes]
    #[arg(long)]
    part: Option<String>,
    /// Keep printing new output as it is written
    #[arg(long, short)]
    follow: bool,
    /// Name of the cluster
    #[arg(long, default_value = "kontiki", env = "KONTIKI_NAME")]
    name: String,
}

/// Prints them, one process after the other.
pub fn run(arguments: &Arguments) -> Result<()> {
    let paths = Paths::new(&arguments.name)?;
    let spec = provision::read_spec(&paths)?;
    let Some(node) = spec.node(&arguments.node) else {
        let names: Vec<_> = spec.nodes().into_iter().map(|node| node.name).collect();
        bail!("cluster {} has no node {}; it has {}", arguments.name, arguments.node, names.join(", "));
    };
    let parts: Vec<&str> =
        node.role.processes().iter().copied().filter(|part| arguments.part.as_deref().is_none_or(|only| only == *part)).collect();
    if parts.is_empty() {
        bail!("invalid --part: {} runs {}", node.name, node.role.processes().join(" and "));
    }
    let mut files: Vec<LogTail> = parts.iter().map(|part| LogTail::new(paths.node_log(&node.name, part))).collect();
    loop {
        for (file, part) in files.iter_mut().zip(&parts) {
            let text = file.more()?;
            if text.is_empty() {
                continue;
            }
            if parts.len() > 1 {
                output::line(format_args!("==> {part} <=="))?;
            }
            output::write(&text)?;
        }
        if !arguments.follow {
            return Ok(());
        }
        std::thread::sleep(POLL);
    }
}

/// A file that grows.
struct LogTail {
    path: PathBuf,
    read: u64,
}

impl LogTail {
    fn new(path: PathBuf) -> Self {
        Self { path, read: 0 }
    }

    /// What was written since the last time; nothing while there is no file.
    fn more(&mut self) -> Result<Vec<u8>> {
        let path: &Path = &self.path;
        let mut file = match File::open(path) {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(vec![]),
            opened => opened.with_context(|| format!("open {}", path.display()))?,
        };
        file.seek(SeekFrom::Start(self.read)).context("seek in the log")?;
        let mut text = Vec::new();
        file.read_to_end(&mut text).with_context(|| format!("read {}", path.display()))?;
        self.read += text.len() as u64;
        Ok(text)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_log_is_told_once() {
        let path = std::env::temp_dir().join(format!("kontiki-logs-{}", std::process::id()));
        let mut followed = LogTail::new(path.clone());
        assert_eq!(followed.more().unwrap(), b"");
        std::fs::write(&path, "one\n").unwrap();
        assert_eq!(followed.more().unwrap(), b"one\n");
        std::fs::write(&path, "one\ntwo\n").unwrap();
        assert_eq!(followed.more().unwrap(), b"two\n");
        std::fs::remove_file(&path).unwrap();
    }
}
