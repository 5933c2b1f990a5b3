//! Helpers shared by the tests that run whole members.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Deref;
use std::sync::atomic::{AtomicU8, Ordering};

use kontiki_store::Handle;

/// A loopback address that no other cluster in this or another test process uses. This avoids
/// ephemeral ports, which an outgoing connection could take while a member is down.
pub fn unique_loopback_address() -> IpAddr {
    static NEXT: AtomicU8 = AtomicU8::new(1);
    let process = std::process::id() % 0xbf00;
    let [.., high, low] = process.to_be_bytes();
    Ipv4Addr::new(127, 64 + high, low, NEXT.fetch_add(1, Ordering::Relaxed)).into()
}

/// Shuts a member down on drop. Member threads that are still running at exit crash the test
/// process.
pub struct Running(pub Handle);

impl Deref for Running {
    type Target = Handle;

    fn deref(&self) -> &Handle {
        &self.0
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Shutdown is idempotent.
        tokio::task::block_in_place(|| {
            tokio::runtime::Handle::current().block_on(self.0.shutdown());
        });
    }
}
