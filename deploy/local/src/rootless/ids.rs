//! Maps a user's own and subordinate IDs into a user namespace: the user becomes root, and the
//! first subordinate ID becomes 1.

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};
use kontiki_host::environment;
use kontiki_node::preflight::{self, MissingRequirement};
use nix::unistd::{User, getegid, geteuid};

/// The number of IDs that images use, up to `nobody`.
const ID_COUNT_MIN: u32 = 65_535;
const UIDS: IdKind = IdKind { file: "/etc/subuid", program: "newuidmap" };
const GIDS: IdKind = IdKind { file: "/etc/subgid", program: "newgidmap" };

/// User IDs or group IDs.
struct IdKind {
    /// The file that lists the subordinate IDs.
    file: &'static str,
    /// The program that maps them.
    program: &'static str,
}

#[derive(Debug, PartialEq, Eq)]
struct IdRange {
    start: u32,
    count: u32,
}

/// The user's name and ID, either of which can own a range.
fn owners() -> Vec<String> {
    let name = User::from_uid(geteuid()).ok().flatten().map(|user| user.name);
    name.into_iter().chain([geteuid().to_string()]).collect()
}

/// The first sufficient range of one of `owners`. A later entry in the file must not change what
/// stored files' owners map to.
fn find_range(text: &str, owners: &[String]) -> Option<IdRange> {
    let parse = |line: &str| match line.trim().split(':').collect::<Vec<_>>()[..] {
        [owner, start, count] if owners.iter().any(|name| name == owner) => {
            Some(IdRange { start: start.parse().ok()?, count: count.parse().ok()? })
        }
        _ => None,
    };
    text.lines().filter_map(parse).find(|range| range.count >= ID_COUNT_MIN)
}

fn read_range(file: &str) -> Option<IdRange> {
    find_range(&fs::read_to_string(file).ok()?, &owners())
}

pub(super) fn missing_requirements() -> Vec<MissingRequirement> {
    let mut missing = Vec::new();
    if ![UIDS, GIDS].iter().all(|kind| environment::has_program(kind.program)) {
        let remedy =
            "Debian and Ubuntu: apt-get install uidmap; RHEL: dnf install shadow-utils".to_owned();
        missing
            .push(MissingRequirement { description: "the program newuidmap".to_owned(), remedy });
    }
    if [UIDS, GIDS].iter().any(|kind| read_range(kind.file).is_none()) {
        let user = owners().swap_remove(0);
        missing.push(MissingRequirement {
            description: format!(
                "a range of 65536 subordinate IDs for {user} in /etc/subuid and /etc/subgid"
            ),
            remedy: format!(
                "choose an unused range: sudo usermod --add-subuids 524288-589823 --add-subgids \
                 524288-589823 {user}"
            ),
        });
    }
    missing
}

/// Writes the maps of the user namespace of the process `pid`.
pub(super) fn write_id_maps(pid: u32) -> Result<()> {
    preflight::ensure_none_missing(&missing_requirements())?;
    for (IdKind { file, program }, host_id) in
        [(UIDS, geteuid().as_raw()), (GIDS, getegid().as_raw())]
    {
        let IdRange { start, count } =
            read_range(file).with_context(|| format!("{file} has changed"))?;
        let arguments = [pid, 0, host_id, 1, 1, start, count].map(|number| number.to_string());
        let output =
            Command::new(program).args(arguments).env("PATH", environment::search_path()).output();
        let output = output.with_context(|| format!("run {program}"))?;
        ensure!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr).trim());
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn first_sufficient_range_of_the_user_is_chosen() {
        let owners = ["dev".to_owned(), "1500".to_owned()];
        let text = "# IDs\n\
                    developer:100000:65536\n\
                    dev:170000:1000\n\
                    1500:200000:65536\r\n\
                    dev:300000:65536\n";
        assert_eq!(find_range(text, &owners), Some(IdRange { start: 200_000, count: 65_536 }));
        assert_eq!(find_range("dev:170000:1000\ndev:x:65536\n", &owners), None);
    }
}
