//! `kontiki image`: imports images into the nodes of a local cluster, or into this machine's agent.

use std::{
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use kontiki_deploy::{
    local::{images, paths::Paths, provision},
    output,
};
use kontiki_kubelet::images::{ImageStore, Import, Progress, Source};

use kontiki_node::agent::image_directory;

/// Flags.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(subcommand)]
    command: Command,
}

#[derive(clap::Subcommand)]
enum Command {
    /// Import the images of a Docker archive or an OCI layout
    Import {
        /// A tar file (uncompressed, gzip, zstd or xz), a directory, or - for standard input
        file: PathBuf,
        /// Name of the local cluster whose nodes receive the images
        #[arg(long, default_value = "kontiki", env = "KONTIKI_NAME")]
        name: String,
        /// Data directory of this machine's agent, instead of a local cluster
        #[arg(long)]
        data_dir: Option<PathBuf>,
        /// Additional name for the image, such as app:1; the archive must contain one image
        #[arg(long)]
        tag: Option<String>,
    },
}

/// Runs the subcommand.
pub fn run(arguments: Arguments) -> Result<()> {
    let Command::Import { file, name, data_dir, tag } = arguments.command;
    let is_stdin = file == Path::new("-");
    ensure!(!is_stdin || !io::stdin().is_terminal(), "standard input is a terminal; pipe an archive into it or name a file");
    let cluster = data_dir.is_none().then(|| Paths::new(&name)).transpose()?;
    let directories = match &cluster {
        Some(paths) => images::stores(paths, &provision::read_spec(paths)?),
        None => data_dir.iter().map(|directory| image_directory(directory)).collect(),
    };
    let open = |directory: &PathBuf| ImageStore::open(directory).map(Arc::new);
    let stores: Vec<_> = directories.iter().map(open).collect::<Result<_, _>>().context("open the image store")?;
    let mut stdin = io::stdin();
    let source = if is_stdin { Source::Stream(&mut stdin) } else { Source::Path(&file) };
    let meter = Meter::new();
    let imported = Import { stores: &stores, tag: tag.as_deref(), progress: &|progress| meter.show(progress) }.run(source);
    meter.clear();
    let imported = imported
        .with_context(|| if is_stdin { "import standard input".to_owned() } else { format!("import {}", file.display()) })?;
    if let Some(paths) = &cluster {
        images::note_imported(paths, imported.images.iter().map(|image| image.id.as_str()))?;
    }
    for directory in &directories {
        for image in &imported.images {
            let names = if image.tags.is_empty() { std::slice::from_ref(&image.id) } else { &image.tags[..] };
            for name in names {
                output::line(format_args!("{}: {name}", directory.parent().unwrap_or(directory).display()))?;
            }
        }
    }
    for warning in &imported.warnings {
        eprintln!("warning: {warning}");
    }
    Ok(())
}

/// Reports progress on standard error: one updated line on a terminal, a line every few seconds elsewhere.
struct Meter {
    is_terminal: bool,
    last: Mutex<Instant>,
}

impl Meter {
    fn new() -> Self {
        Self { is_terminal: io::stderr().is_terminal(), last: Mutex::new(Instant::now()) }
    }

    fn show(&self, progress: Progress) {
        let period = Duration::from_millis(if self.is_terminal { 200 } else { 3000 });
        let Some(mut last) = self.last.try_lock().ok().filter(|last| last.elapsed() >= period) else { return };
        *last = Instant::now();
        let (step, done, total) = match progress {
            Progress::Reading { done, total } => ("reading the archive", done, total),
            Progress::Unpacking { done, total } => ("unpacking layers", done, Some(total)),
        };
        let total = total.map(|total| format!(" of {}", total.div_ceil(1_000_000))).unwrap_or_default();
        let end = if self.is_terminal { "\x1b[K\r" } else { "\n" };
        // A closed standard error must not fail the import.
        let _ = write!(io::stderr(), "{step}: {}{total} MB{end}", done.div_ceil(1_000_000));
    }

    fn clear(&self) {
        if self.is_terminal {
            eprint!("\x1b[K");
        }
    }
}
