//! Runs the detector on a thread of its own, so that the agent's other work does not delay it.

use std::{
    collections::BTreeSet,
    io,
    net::Ipv4Addr,
    path::PathBuf,
    time::{Duration, Instant},
};

use serde::{Deserialize, Serialize};
use tokio::sync::watch;

use super::{
    Members, Persisted, Verdicts,
    sockets::{PORT, Sockets},
    state_machine::{Detector, TICK_INTERVAL},
};
use crate::failures::{Component, Failures};

const SAVE_INTERVAL: Duration = Duration::from_secs(1);

/// The inputs and the output of [`run`].
pub struct Options {
    /// `None` until the node has its probed address. The thread ends when the sender is dropped.
    pub members: watch::Receiver<Option<Members>>,
    /// Whether the kubelet has received its pods from a server.
    pub has_pods: watch::Receiver<bool>,
    /// File that preserves the verdicts across a restart of the agent. The file must not survive a
    /// reboot.
    pub state_file: PathBuf,
    /// File that lists the peers that have responded. It survives a reboot, so that a peer that
    /// stays down after a cluster-wide power outage can be declared unreachable.
    pub peers_file: PathBuf,
    /// Channel on which the verdicts are published. The value is `None` until the first result.
    pub verdicts: watch::Sender<Option<Verdicts>>,
    /// Receives the error if the sockets cannot be opened.
    pub failures: Failures,
}

#[derive(Default, PartialEq, Serialize, Deserialize)]
struct State {
    unreachable: BTreeSet<Ipv4Addr>,
    #[serde(default)]
    known_down: BTreeSet<Ipv4Addr>,
    has_run_pods: bool,
}

/// Starts the thread.
pub fn run(mut options: Options) -> io::Result<()> {
    let mut state = Persisted::load(&options.state_file);
    let mut verified = Persisted::load(&options.peers_file);
    let thread_main = move || {
        while options.members.has_changed().is_ok() {
            let self_address =
                options.members.borrow().as_ref().map(|members| members.self_address);
            match self_address.map(|self_address| (self_address, Sockets::bind(self_address))) {
                Some((self_address, Ok(sockets))) => {
                    options.run_detector(self_address, &sockets, &mut state, &mut verified);
                }
                Some((self_address, Err(error))) => {
                    // A missing address is not recorded here, because the pod network already
                    // reports it.
                    if error.kind() != io::ErrorKind::AddrNotAvailable {
                        let failure = format!(
                            "cannot open ICMP and UDP port {PORT} on {self_address}: {error}"
                        );
                        options.failures.set(Component::Detector, failure);
                    }
                    options.publish(Verdicts::default());
                    std::thread::sleep(SAVE_INTERVAL);
                }
                None => std::thread::sleep(TICK_INTERVAL / 4),
            }
        }
    };
    std::thread::Builder::new().name("detector".to_owned()).spawn(thread_main).map(drop)
}

impl Options {
    /// Runs the detector until the node's address changes or the agent stops.
    fn run_detector(
        &mut self,
        self_address: Ipv4Addr,
        sockets: &Sockets,
        state: &mut Persisted<State>,
        verified: &mut Persisted<Vec<Ipv4Addr>>,
    ) {
        self.failures.clear(Component::Detector);
        let mut detector = Detector::new(
            self_address,
            verified.iter().copied().collect(),
            &state.unreachable,
            rand::random(),
        );
        detector.restore_known_down(&state.known_down);
        let start = Instant::now();
        let mut next_tick = Duration::ZERO;
        let mut next_save = Duration::ZERO;
        let mut mtu = 0;
        self.members.mark_changed();
        while let Ok(has_changed) = self.members.has_changed() {
            if has_changed {
                let Some(members) = self
                    .members
                    .borrow_and_update()
                    .clone()
                    .filter(|members| members.self_address == self_address)
                else {
                    return;
                };
                detector.set_members(members.peers.into_iter().collect());
                detector.not_ready = members.not_ready;
                mtu = members.mtu;
            }
            detector.is_booting = !state.has_run_pods && !*self.has_pods.borrow();
            sockets.receive(next_tick.saturating_sub(start.elapsed()), |sender, packet| {
                detector.receive(sender, packet);
            });
            let now = start.elapsed();
            if now >= next_tick {
                detector.tick(now);
                next_tick = now + TICK_INTERVAL;
                let verdicts = detector.verdicts();
                if self.publish(verdicts.clone()) || now >= next_save {
                    next_save = now + SAVE_INTERVAL;
                    state.set(State {
                        unreachable: verdicts.unreachable,
                        known_down: detector.known_down(),
                        has_run_pods: !detector.is_booting,
                    });
                    verified.set_in_background(detector.verified().collect());
                }
            }
            detector.outbox.drain(..).for_each(|(to, packet)| sockets.send(to, packet, mtu));
        }
    }

    /// Returns whether the verdicts have changed.
    fn publish(&self, verdicts: Verdicts) -> bool {
        self.verdicts.send_if_modified(|current| current.replace(verdicts) != *current)
    }
}
