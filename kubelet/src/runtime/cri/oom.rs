//! Detects OOM kills that the runtime has missed, from the kernel log.
//!
//! systemd removes a container's cgroup as soon as it is empty. If containerd has not read the
//! cgroup's OOM counter by then, it reports the exit as a plain error (containerd issue 8893).

use std::{
    fs::File,
    io::{BufRead, BufReader},
    os::unix::fs::OpenOptionsExt,
};

use nix::libc::{O_NONBLOCK, SIGKILL};

use crate::runtime::Container;

/// Changes the reason of a killed container to `OOMKilled` if the kernel log has an OOM kill in its
/// cgroup.
pub(super) async fn with_corrected_reason(mut container: Container) -> Container {
    if container.exit_code == 128 + SIGKILL && container.reason == "Error" {
        let id = container.id.clone();
        let search = move || {
            let log = File::options().read(true).custom_flags(O_NONBLOCK).open("/dev/kmsg");
            log.is_ok_and(|log| has_oom_kill(BufReader::new(log), &id))
        };
        if tokio::task::spawn_blocking(search).await.unwrap_or(false) {
            "OOMKilled".clone_into(&mut container.reason);
        }
    }
    container
}

/// Reads up to the first error, which is how the log device signals its end.
fn has_oom_kill(log: impl BufRead, container_id: &str) -> bool {
    log.lines()
        .map_while(Result::ok)
        .any(|record| victim_cgroup(&record).is_some_and(|cgroup| cgroup.contains(container_id)))
}

fn victim_cgroup(record: &str) -> Option<&str> {
    record
        .split_once(';')?
        .1
        .strip_prefix("oom-kill:")?
        .split(',')
        .find_map(|field| field.strip_prefix("task_memcg="))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn oom_kill_is_attributed_to_the_victim_and_not_to_the_allocating_container() {
        let log = "6,7,100,-;Started cri-containerd-ccc.scope\n\
                   6,8,200,-;oom-kill:constraint=CONSTRAINT_MEMCG,cpuset=cri-containerd-bbb.scope,\
                   oom_memcg=/pod.slice,task_memcg=/pod.slice/cri-containerd-aaa.scope,task=dd,\
                   pid=9,uid=0\n";
        assert_eq!(
            ["aaa", "bbb", "ccc"].map(|id| has_oom_kill(log.as_bytes(), id)),
            [true, false, false]
        );
    }
}
