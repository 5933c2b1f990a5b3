//! `kontiki down`.

use anyhow::Result;
use kontiki_deploy::local::{
    down::{self, Left},
    preflight,
};

/// Flags.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the cluster
    #[arg(long, default_value = "kontiki", env = "KONTIKI_NAME")]
    name: String,
    /// Leave the cluster's data for the next `kontiki up`
    #[arg(long)]
    keep_data: bool,
}

/// Stops and removes the cluster.
pub fn run(arguments: &Arguments) -> Result<()> {
    preflight::require_root()?;
    let left = down::run(&arguments.name, arguments.keep_data)?;
    println!("{}", farewell(&arguments.name, &left));
    Ok(())
}

fn farewell(name: &str, left: &Left) -> String {
    match left {
        Left::NoCluster => format!("there is no cluster {name}; `kontiki list` shows the clusters"),
        Left::Nothing => format!("cluster {name} is gone"),
        Left::Data(folder) => format!("cluster {name} is stopped; its data stays in {}", folder.display()),
        Left::Folder(folder, error) => format!("cluster {name} is removed, but {} stays: {error}", folder.display()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cluster_is_called_gone_only_if_nothing_is_left() {
        assert_eq!(farewell("c", &Left::Nothing), "cluster c is gone");
        assert_eq!(farewell("c", &Left::Data("/c".into())), "cluster c is stopped; its data stays in /c");
        let folder = Left::Folder("/c".into(), std::io::Error::other("not empty"));
        assert_eq!(farewell("c", &folder), "cluster c is removed, but /c stays: not empty");
    }
}
