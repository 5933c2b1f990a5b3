//! `kontiki down`: stops and removes a local cluster.

use anyhow::Result;
use kontiki_host::output;
use kontiki_local::{
    access,
    down::{self, DataPolicy, Outcome},
    paths::Paths,
};

use super::stop_flags::StopFlags;

/// Flags of `kontiki down`.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the cluster
    #[arg(long, default_value = "kontiki", env = "KONTIKI_NAME")]
    name: String,
    /// Only stop the containers gracefully and then the cluster, and keep its data for the next
    /// `kontiki up`
    #[arg(long)]
    keep_data: bool,
    #[command(flatten)]
    stop: StopFlags,
}

/// Stops and removes the cluster.
pub fn run(arguments: &Arguments) -> Result<()> {
    access::enter(&arguments.name)?;
    let data = if arguments.keep_data {
        DataPolicy::Keep { stop_timeout: arguments.stop.stop_timeout }
    } else {
        DataPolicy::Delete
    };
    let outcome = down::run(&arguments.name, data)?;
    output::line(summary(&arguments.name, &outcome))?;
    let backups = Paths::new(&arguments.name)?.preserved_backups();
    if !arguments.keep_data && backups.exists() {
        output::line(format_args!(
            "its backups and their secrets are kept in {}",
            backups.display()
        ))?;
    }
    Ok(())
}

fn summary(name: &str, outcome: &Outcome) -> String {
    match outcome {
        Outcome::NotFound => {
            format!("there is no cluster {name}; `kontiki list` shows the clusters")
        }
        Outcome::Removed => format!("cluster {name} was deleted"),
        Outcome::DataKept(directory) => {
            format!("cluster {name} is stopped; its data is kept in {}", directory.display())
        }
        Outcome::DirectoryKept(directory, error) => {
            format!("removed cluster {name}, but cannot remove {}: {error}", directory.display())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn summary_reports_deletion_only_if_no_data_remains() {
        assert_eq!(summary("c", &Outcome::Removed), "cluster c was deleted");
        assert_eq!(
            summary("c", &Outcome::DataKept("/c".into())),
            "cluster c is stopped; its data is kept in /c"
        );
        let directory = Outcome::DirectoryKept("/c".into(), std::io::Error::other("not empty"));
        assert_eq!(summary("c", &directory), "removed cluster c, but cannot remove /c: not empty");
    }
}
