//! The nftables table that rejects packets to dead pods with a TCP reset.
//!
//! The table exists only while it has a path. It also refuses new connections on those paths, so
//! that a client with a cached address moves on to its next one. Paths expire in the kernel, so a
//! crashed agent cannot keep a node that has returned from getting connections.

use std::{
    collections::BTreeSet,
    time::{Duration, Instant},
};

use super::plan::Path;
use crate::{
    Error,
    base::{address_type, family_keyword},
    endpoints::Family,
    nft,
};

/// How long a path is rejected. The JVM caches a DNS response for as long.
pub const LIFETIME: Duration = Duration::from_secs(30);
/// Keeps a transaction within the default netlink buffer, which `nft` cannot enlarge in a user
/// namespace.
const PATHS_PER_TRANSACTION: usize = 1000;

pub fn table_name(family: Family) -> String {
    format!("{} kontiki-resets", family_keyword(family))
}

fn delete_script(family: Family) -> String {
    format!("add table {0}\ndelete table {0}\n", table_name(family))
}

/// Replaces the table with one that has no path.
fn create_script(family: Family) -> String {
    let ip = family_keyword(family);
    let address = address_type(family);
    // `ct original proto-dst` needs a preceding match on TCP. `nft list` would omit a plain `meta
    // l4proto tcp`, and a firewall could then not restore the ruleset that it has saved.
    let rule = format!(
        "tcp flags & rst == 0 ct direction original ct original {ip} daddr . ct original proto-dst \
         . {ip} daddr @paths reject with tcp reset"
    );
    // The hyphen in a chain's name hides its deletion from `flushes`.
    let chains = ["forward", "output"].map(|hook| {
        format!("chain reject-{hook} {{ type filter hook {hook} priority -10; {rule}; }}\n")
    });
    format!(
        "{}table {} {{\nset paths {{ type {address} . inet_service . {address}; flags timeout; \
         }}\n{}}}\n",
        delete_script(family),
        table_name(family),
        chains.concat()
    )
}

fn add_script(family: Family, paths: &[&Path]) -> String {
    let element = |Path { destination: (address, port), endpoint }: &&Path| {
        format!("{address} . {port} . {endpoint} timeout {}s", LIFETIME.as_secs())
    };
    let elements: Vec<_> = paths.iter().map(element).collect();
    format!("add element {} paths {{ {} }}\n", table_name(family), elements.join(", "))
}

/// The rejected paths. Changes reach the kernel in [`Self::apply`].
pub struct RejectRules {
    families: BTreeSet<Family>,
    paths: BTreeSet<Path>,
    is_changed: bool,
    /// `None` while the kernel has no table.
    expires_at: Option<Instant>,
}

impl RejectRules {
    /// Verifies that the kernel accepts the rules, and leaves no table behind.
    pub async fn check(families: &BTreeSet<Family>) -> Result<Self, Error> {
        let script = families.iter().map(|family| create_script(*family) + &delete_script(*family));
        nft::apply(&script.collect::<String>()).await?;
        Ok(Self {
            families: families.clone(),
            paths: BTreeSet::new(),
            is_changed: false,
            expires_at: None,
        })
    }

    /// Adds paths, and renews the lifetime of all.
    pub fn extend(&mut self, paths: impl Iterator<Item = Path>) {
        self.paths.extend(paths);
        self.is_changed = true;
    }

    pub fn retain(&mut self, keep: impl Fn(&Path) -> bool) {
        let count = self.paths.len();
        self.paths.retain(keep);
        self.is_changed |= self.paths.len() != count;
    }

    /// Waits until the paths have expired, after which [`Self::apply`] deletes the table.
    pub async fn expired(&self) {
        match self.expires_at {
            Some(expires_at) => tokio::time::sleep_until(expires_at.into()).await,
            None => std::future::pending().await,
        }
    }

    pub async fn apply(&mut self, now: Instant) -> Result<(), Error> {
        if !self.is_changed && self.expires_at.is_some_and(|expires_at| now >= expires_at) {
            self.retain(|_| false);
        }
        if !std::mem::take(&mut self.is_changed) {
            return Ok(());
        }
        self.expires_at = (!self.paths.is_empty()).then(|| now + LIFETIME);
        for family in self.families.iter().copied() {
            let is_of_family = |path: &&Path| Family::from_address(&path.endpoint) == family;
            let paths: Vec<_> = self.paths.iter().filter(is_of_family).collect();
            let mut chunks = paths.chunks(PATHS_PER_TRANSACTION);
            let script = match chunks.next() {
                Some(first) => create_script(family) + &add_script(family, first),
                None => delete_script(family),
            };
            nft::apply(&script).await?;
            for chunk in chunks {
                nft::apply(&add_script(family, chunk)).await?;
            }
        }
        Ok(())
    }
}
