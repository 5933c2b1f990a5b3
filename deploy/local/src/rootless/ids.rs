//! Maps a user's own and subordinate IDs into a user namespace: the user becomes root, and the
//! first subordinate ID becomes 1.

use std::{fs, process::Command};

use anyhow::{Context, Result, ensure};
use kontiki_host::environment;
use kontiki_node::preflight::{self, Missing};
use nix::unistd::{User, getegid, geteuid};

/// The number of IDs that images use, up to `nobody`.
const IDS_NEEDED: u32 = 65_535;
/// The file with the subordinate IDs, and the program that maps them, for users and for groups.
const KINDS: [(&str, &str); 2] = [("/etc/subuid", "newuidmap"), ("/etc/subgid", "newgidmap")];

/// The first ID and the length of a range.
type Range = (u32, u32);

/// The user's name and ID, either of which can own a range.
fn owners() -> Vec<String> {
    let name = User::from_uid(geteuid()).ok().flatten().map(|user| user.name);
    name.into_iter().chain([geteuid().to_string()]).collect()
}

/// The first sufficient range of one of `owners`. A later entry in the file must not change what
/// stored files' owners map to.
fn find_range(text: &str, owners: &[String]) -> Option<Range> {
    let parse = |line: &str| match line.trim().split(':').collect::<Vec<_>>()[..] {
        [owner, first, length] if owners.iter().any(|name| name == owner) => {
            first.parse().ok().zip(length.parse().ok())
        }
        _ => None,
    };
    text.lines().filter_map(parse).find(|(_, length)| *length >= IDS_NEEDED)
}

fn range(file: &str) -> Option<Range> {
    find_range(&fs::read_to_string(file).ok()?, &owners())
}

pub(super) fn missing() -> Vec<Missing> {
    let mut missing = Vec::new();
    if !KINDS.iter().all(|(_, program)| environment::has_program(program)) {
        let remedy =
            "Debian and Ubuntu: apt-get install uidmap; RHEL: dnf install shadow-utils".to_owned();
        missing.push(Missing { what: "the program newuidmap".to_owned(), remedy });
    }
    if KINDS.iter().any(|(file, _)| range(file).is_none()) {
        let user = owners().swap_remove(0);
        missing.push(Missing {
            what: format!(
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
pub(super) fn map(pid: u32) -> Result<()> {
    preflight::report(&missing())?;
    for ((file, program), own) in KINDS.into_iter().zip([geteuid().as_raw(), getegid().as_raw()]) {
        let (first, length) = range(file).with_context(|| format!("{file} has changed"))?;
        let arguments = [pid, 0, own, 1, 1, first, length].map(|number| number.to_string());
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
        assert_eq!(find_range(text, &owners), Some((200_000, 65_536)));
        assert_eq!(find_range("dev:170000:1000\ndev:x:65536\n", &owners), None);
    }
}
