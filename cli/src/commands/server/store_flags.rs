//! The flags of `kontiki server` that tune its store member. They have the same meaning as in
//! `kontiki store`.

use std::time::Duration;

use anyhow::{Result, anyhow};

use crate::commands::store::{DEFAULT_QUOTA_BYTES, ElectionTiming};

#[derive(clap::Args)]
#[command(about = None, long_about = None)]
pub struct StoreFlags {
    /// Size of the store at which it raises the NOSPACE alarm and refuses writes; 0 means 2 GiB
    /// [default: no limit]
    #[arg(
        long,
        value_name = "BYTES",
        allow_negative_numbers = true,
        env = "KONTIKI_QUOTA_BACKEND_BYTES"
    )]
    quota_backend_bytes: Option<i64>,
    /// Milliseconds without a leader until an election; give all servers the same [default: 600, or
    /// 1000 with --heartbeat-interval]
    #[arg(long, value_name = "MS", env = "KONTIKI_ELECTION_TIMEOUT")]
    election_timeout: Option<u32>,
    /// Milliseconds between the leader's heartbeats [default: 50, or 100 with --election-timeout]
    #[arg(long, value_name = "MS", env = "KONTIKI_HEARTBEAT_INTERVAL")]
    heartbeat_interval: Option<u32>,
}

impl StoreFlags {
    /// Returns `None` for the store's defaults.
    pub fn timing(&self) -> Result<Option<ElectionTiming>> {
        let milliseconds =
            |flag: Option<u32>, default: u32| Duration::from_millis(flag.unwrap_or(default).into());
        let timing = ElectionTiming::new(
            milliseconds(self.heartbeat_interval, 100),
            milliseconds(self.election_timeout, 1000),
        );
        let timing = timing.map_err(|errors| anyhow!(errors.join("; ")))?;
        Ok(self.heartbeat_interval.or(self.election_timeout).map(|_| timing))
    }

    pub fn apply(&self, options: &mut kontiki_store::Options) -> Result<()> {
        if let Some(bytes) = self.quota_backend_bytes {
            options.quota_bytes =
                if bytes == 0 { DEFAULT_QUOTA_BYTES } else { bytes.try_into().unwrap_or(0) };
        }
        if let Some(timing) = self.timing()? {
            timing.apply(options);
        }
        Ok(())
    }
}
