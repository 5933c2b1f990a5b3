//! `fileKeyRef`: environment variables from files that the pod's own containers have written.
//!
//! Reads the value of a key from a path in a volume. The file is untrusted: it may be of any type,
//! or a link to anywhere.
//!
//! <https://kubernetes.io/docs/tasks/inject-data-application/define-environment-variable-via-file/>

use std::path::Path;

use anyhow::{Result, anyhow};

use crate::disk;

/// Reads the file as UTF-8. It must be inside the volume and be a regular file, because a FIFO
/// could block forever.
pub fn read(volume: &Path, path: &str) -> Option<String> {
    String::from_utf8(disk::read_inside(volume, path)?).ok()
}

/// Looks up `key` in `NAME='value'` lines. Values may span lines, and `#` starts a comment.
pub fn look_up(text: &str, key: &str) -> Result<Option<String>> {
    let mut rest = text;
    while !rest.is_empty() {
        let entry = rest.trim_start_matches([' ', '\t']);
        let error = |problem: &str| {
            let line = text[..text.len() - entry.len()].matches('\n').count() + 1;
            anyhow!("invalid environment variable format at line {line}: {problem}")
        };
        let (line, after) = entry.split_once('\n').unwrap_or((entry, ""));
        rest = after;
        if line.trim_end().is_empty() || line.starts_with('#') {
            continue;
        }
        let (name, value) = line.split_once('=').ok_or_else(|| error("missing '='"))?;
        if name.is_empty() || name.ends_with([' ', '\t']) {
            return Err(error("the name must be immediately followed by '='"));
        }
        if value.starts_with([' ', '\t']) {
            // As in a shell, whitespace after `=` leaves the variable empty.
            if name == key {
                return Ok(None);
            }
            continue;
        }
        if !value.starts_with('\'') {
            return Err(error("value must be enclosed in single quotes"));
        }
        let (value, after) = entry[name.len() + "='".len()..]
            .split_once('\'')
            .ok_or_else(|| error("unclosed single quote"))?;
        let (trailer, after) = after.split_once('\n').unwrap_or((after, ""));
        if !trailer.trim().is_empty() && !trailer.trim().starts_with('#') {
            return Err(error("unexpected content after closing quote"));
        }
        if name == key {
            return Ok(Some(value.to_owned()));
        }
        rest = after;
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn values_are_single_quoted_and_may_span_lines() {
        let text = "# colours\n\n A='blue' # sea\nB='one\ntwo'\nC= 'x'\nD=''\n";
        for (key, expected) in [
            ("A", Some("blue")),
            ("B", Some("one\ntwo")),
            ("C", None),
            ("D", Some("")),
            ("E", None),
        ] {
            assert_eq!(look_up(text, key).unwrap().as_deref(), expected, "{key}");
        }
        for (text, line) in
            [("A", 1), ("\nA ='x'", 2), ("A='1'\nB=2", 2), ("A='x", 1), ("A='x\n' y", 1)]
        {
            assert!(
                look_up(text, "Z").unwrap_err().to_string().contains(&format!("at line {line}:")),
                "{text}"
            );
        }
    }

    #[test]
    fn only_regular_files_inside_the_volume_are_read() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("volume");
        fs::create_dir(&volume).unwrap();
        fs::write(directory.path().join("secret"), "hidden").unwrap();
        fs::write(volume.join("file"), "said").unwrap();
        symlink("../secret", volume.join("out")).unwrap();
        symlink("/file", volume.join("in")).unwrap();
        nix::unistd::mkfifo(&volume.join("pipe"), nix::sys::stat::Mode::S_IRWXU).unwrap();
        for (path, expected) in [
            ("file", Some("said")),
            ("in", Some("said")),
            ("out", None),
            ("pipe", None),
            ("none", None),
        ] {
            assert_eq!(read(&volume, path).as_deref(), expected, "{path}");
        }
    }
}
