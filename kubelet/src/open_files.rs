//! The limit on open files (`RLIMIT_NOFILE`).
//!
//! Most systems set a soft limit of 1024 for the sake of programs that use select(2). A server with
//! many clients raises it to the hard limit, as every Go program does, and restores the original
//! limit for its child processes.

use std::{io, sync::OnceLock};

use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit, setrlimit};

/// The original limit, saved by the first call to `raise`.
static ORIGINAL_LIMIT: OnceLock<Rlimit> = OnceLock::new();

/// Raises this process's soft limit to its hard limit.
pub fn raise() -> io::Result<()> {
    let original = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: original.maximum, maximum: original.maximum })?;
    // Only the first call reads the original limit.
    let _ = ORIGINAL_LIMIT.set(original);
    Ok(())
}

/// The soft limit before [`raise`]. `None` if it was never raised or was unlimited.
#[must_use]
pub fn original_soft_limit() -> Option<u64> {
    ORIGINAL_LIMIT.get()?.current
}

/// Sets this process's soft limit, which child processes inherit.
pub fn set_soft_limit(limit: u64) -> io::Result<()> {
    Ok(setrlimit(Resource::Nofile, Rlimit { current: Some(limit), ..getrlimit(Resource::Nofile) })?)
}

/// Resets a child process to the limit from before [`raise`].
pub fn restore_for_child(child: u32) -> io::Result<()> {
    let Some(original) = ORIGINAL_LIMIT.get() else { return Ok(()) };
    let Some(child) = i32::try_from(child).ok().and_then(Pid::from_raw) else { return Ok(()) };
    prlimit(Some(child), Resource::Nofile, *original)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{
        io::Write,
        process::{Command, Stdio},
    };

    use super::*;

    #[test]
    fn child_process_gets_the_original_limit() {
        let original = getrlimit(Resource::Nofile);
        set_soft_limit(100).unwrap();
        raise().unwrap();
        assert_eq!(getrlimit(Resource::Nofile).current, original.maximum);
        let script = "read line; ulimit -n";
        let child = Command::new("sh")
            .args(["-c", script])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .spawn();
        let mut child = child.unwrap();
        restore_for_child(child.id()).unwrap();
        child.stdin.take().unwrap().write_all(b"\n").unwrap();
        assert_eq!(child.wait_with_output().unwrap().stdout, b"100\n");
    }
}
