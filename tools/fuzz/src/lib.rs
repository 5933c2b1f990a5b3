//! Fuzz targets and seeds for Kontiki's parsers. `make fuzz` runs them under libFuzzer.
//!
//! A target supplies checksums itself and starts behind encryption, so that mutated input reaches
//! the parser. It uses no network and writes only below a temporary directory.

mod cluster;
mod framing;
mod image;
mod objects;
mod snapshot;

use anyhow::Result;

type Seeds = Result<Vec<Vec<u8>>>;

/// A parser with examples of its input.
pub struct Target {
    /// The value of `TARGET` in `make fuzz`.
    pub name: &'static str,
    /// An error means that the parser rejected the input. Only a panic, a timeout or exhausted
    /// memory is a finding.
    pub run: fn(&[u8]) -> Result<()>,
    /// Inputs that `run` accepts.
    pub seeds: fn() -> Seeds,
}

pub static TARGETS: &[Target] = &[
    Target {
        name: "yaml",
        run: objects::yaml,
        seeds: || split(include_str!("../seeds/yaml.txt"), "\n\n"),
    },
    Target { name: "protobuf", run: objects::protobuf, seeds: objects::protobuf_seeds },
    Target {
        name: "cel",
        run: objects::cel,
        seeds: || split(include_str!("../seeds/cel.txt"), "\n"),
    },
    Target {
        name: "patch",
        run: objects::patch,
        seeds: || split(include_str!("../seeds/patch.txt"), "\n"),
    },
    Target {
        name: "selector",
        run: objects::selector,
        seeds: || split(include_str!("../seeds/selector.txt"), "\n"),
    },
    Target {
        name: "jsonpath",
        run: objects::jsonpath,
        seeds: || split(include_str!("../seeds/jsonpath.txt"), "\n"),
    },
    Target { name: "grpc", run: framing::grpc, seeds: framing::grpc_seeds },
    Target { name: "spdy", run: framing::spdy, seeds: framing::spdy_seeds },
    Target { name: "peer", run: framing::peer, seeds: framing::peer_seeds },
    Target { name: "join", run: cluster::join, seeds: cluster::join_seeds },
    Target { name: "backup", run: cluster::backup, seeds: cluster::backup_seeds },
    Target { name: "snapshot", run: snapshot::run, seeds: snapshot::seeds },
    Target { name: "image", run: image::run, seeds: image::seeds },
];

fn split(text: &str, separator: &str) -> Seeds {
    Ok(text.split_terminator(separator).map(Vec::from).collect())
}

#[cfg(test)]
mod tests {
    use nix::unistd::{Uid, setfsuid};

    use super::*;

    #[test]
    fn every_target_accepts_its_seeds() {
        // As root, this thread and those that it starts access files as `nobody`. For other users
        // the call has no effect.
        setfsuid(Uid::from_raw(65534));
        let mut rejected = Vec::new();
        for target in TARGETS {
            let seeds = (target.seeds)().unwrap();
            assert!(!seeds.is_empty(), "{}", target.name);
            for (index, seed) in seeds.iter().enumerate() {
                rejected.extend(
                    (target.run)(seed)
                        .err()
                        .map(|error| format!("{} seed {index}: {error:#}", target.name)),
                );
            }
        }
        assert!(rejected.is_empty(), "{rejected:#?}");
    }
}
