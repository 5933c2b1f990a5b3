//! `kontiki image`: imports, lists and removes the images of a local cluster's nodes, or of this
//! machine's agent.

use std::{
    fs,
    io::{self, IsTerminal, Write},
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use kontiki_cluster::{
    images::{AgentImages, Images, short_id},
    install::RUN_DIR,
};
use kontiki_host::output;
use kontiki_kubelet::images::{ImageRecord, ImageStore, Import, Progress, Source};
use kontiki_local::{
    access, containerd, images, mode::Mode, paths::Paths, provision, spec::Runtime,
};
use kontiki_node::agent::{endpoint_file, image_directory};

use super::cluster::{backup::format_size, print_table};

/// Flags of `kontiki image`.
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
        #[command(flatten)]
        target: Target,
        /// Additional name for the image, such as app:1; the archive must contain one image
        #[arg(long)]
        tag: Option<String>,
    },
    /// List the images; garbage collection never removes a pinned one
    List(Target),
    /// Remove images that no pod uses
    Remove {
        /// All names of an image, or its ID
        #[arg(required = true, value_name = "IMAGE")]
        images: Vec<String>,
        #[command(flatten)]
        target: Target,
        /// Do not check for pods; a running container of the image loses its files
        #[arg(long)]
        force: bool,
    },
}

#[derive(clap::Args)]
struct Target {
    /// Name of the local cluster
    #[arg(long, default_value = "kontiki", env = "KONTIKI_NAME")]
    name: String,
    /// Data directory of this machine's agent, instead of a local cluster
    #[arg(long)]
    data_dir: Option<PathBuf>,
}

pub fn run(arguments: Arguments) -> Result<()> {
    let names = |image: &ImageRecord| {
        if image.tags.is_empty() { "<none>".to_owned() } else { image.tags.join(",") }
    };
    let (Command::Import { target, .. } | Command::List(target) | Command::Remove { target, .. }) =
        &arguments.command;
    if target.data_dir.is_none() {
        let paths = Paths::new(&target.name)?;
        ensure!(
            !paths.is_simulated(),
            "the nodes of cluster {} are simulated, and need no images",
            target.name
        );
        if paths.mode() == Mode::Rootless {
            access::enter(&target.name)?;
        }
    }
    match arguments.command {
        Command::Import { file, target, tag } => import(&file, target, tag.as_deref()),
        Command::List(target) => {
            let pinned =
                |image: &ImageRecord| if image.is_pinned() { "yes" } else { "no" }.to_owned();
            let row = |image: &ImageRecord| {
                [names(image), short_id(image), format_size(image.size), pinned(image)]
            };
            print_table(
                ["NAME", "ID", "SIZE", "PINNED"],
                open_images(&target.name, target.data_dir)?.list()?.iter().map(row),
            )
        }
        Command::Remove { images, target, force } => {
            let removed = open_images(&target.name, target.data_dir)?.remove(&images, force)?;
            removed.iter().try_for_each(|image| {
                output::line(format_args!("{} ({}) was removed", names(image), short_id(image)))
            })
        }
    }
}

/// Selects the agent in `data_dir` if it is given, and otherwise the local cluster.
fn open_images(cluster: &str, data_dir: Option<PathBuf>) -> Result<Box<dyn Images>> {
    Ok(match data_dir {
        Some(directory) => Box::new(AgentImages::open(directory)?),
        None => Box::new(images::ClusterImages::open(cluster)?),
    })
}

fn import(file: &Path, Target { name, data_dir }: Target, tag: Option<&str>) -> Result<()> {
    let is_stdin = file == Path::new("-");
    ensure!(
        !is_stdin || !io::stdin().is_terminal(),
        "standard input is a terminal; pipe an archive into it or name a file"
    );
    let cluster = data_dir.is_none().then(|| Paths::new(&name)).transpose()?;
    let spec = cluster.as_ref().map(provision::read_spec).transpose()?;
    let cluster = cluster.as_ref().zip(spec.as_ref());
    let containerd_cluster = cluster.filter(|(_, spec)| spec.runtime == Runtime::Containerd);
    let directories = match cluster {
        Some(_) if containerd_cluster.is_some() => Vec::new(),
        Some((paths, spec)) => images::stores(paths, spec),
        None => data_dir.iter().map(|directory| image_directory(directory)).collect(),
    };
    let open = |directory: &PathBuf| ImageStore::open(directory).map(Arc::new);
    let stores: Vec<_> =
        directories.iter().map(open).collect::<Result<_, _>>().context("open the image store")?;
    let mut stdin = io::stdin();
    let source = if is_stdin { Source::Stream(&mut stdin) } else { Source::Path(file) };
    let reporter = ProgressReporter::new();
    let import = Import { stores: &stores, tag, progress: &|progress| reporter.show(progress) };
    let imported = match containerd_cluster {
        Some((paths, spec)) => containerd::images::import(paths, spec, &import, source),
        None => import.run(source).map_err(Into::into),
    };
    reporter.clear();
    let mut imported = imported.with_context(|| {
        if is_stdin {
            "import standard input".to_owned()
        } else {
            format!("import {}", file.display())
        }
    })?;
    let mut targets: Vec<PathBuf> = directories
        .iter()
        .map(|directory| directory.parent().unwrap_or(directory).into())
        .collect();
    if let Some((paths, spec)) = containerd_cluster {
        targets.extend(spec.nodes().iter().map(|node| containerd::root(paths, &node.name)));
    } else if let Some((paths, _)) = cluster {
        images::record_imported(paths, imported.images.iter().map(|image| image.id.as_str()))?;
    } else if let Ok(endpoint) = fs::read_to_string(endpoint_file(Path::new(RUN_DIR))) {
        imported.warnings.push(format!(
            "this machine's agent uses {endpoint}, which does not see images in a data directory"
        ));
    }
    for target in &targets {
        for image in &imported.images {
            let names = if image.tags.is_empty() {
                std::slice::from_ref(&image.id)
            } else {
                &image.tags[..]
            };
            for name in names {
                output::line(format_args!("{}: {name}", target.display()))?;
            }
        }
    }
    for warning in &imported.warnings {
        eprintln!("warning: {warning}");
    }
    Ok(())
}

/// Reports progress on standard error: one updated line on a terminal, a line every few seconds
/// elsewhere.
struct ProgressReporter {
    is_terminal: bool,
    last_report_at: Mutex<Instant>,
}

impl ProgressReporter {
    fn new() -> Self {
        Self { is_terminal: io::stderr().is_terminal(), last_report_at: Mutex::new(Instant::now()) }
    }

    fn show(&self, progress: Progress) {
        let interval = Duration::from_millis(if self.is_terminal { 200 } else { 3000 });
        let Some(mut last_report_at) =
            self.last_report_at.try_lock().ok().filter(|time| time.elapsed() >= interval)
        else {
            return;
        };
        *last_report_at = Instant::now();
        let (step, done, total) = match progress {
            Progress::Reading { done, total } => ("reading the archive", done, total),
            Progress::Unpacking { done, total } => ("unpacking layers", done, Some(total)),
        };
        let total =
            total.map(|total| format!(" of {}", total.div_ceil(1_000_000))).unwrap_or_default();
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
