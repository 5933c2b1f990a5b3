//! Converts a container's history from and to the status of a VerticalPodAutoscalerCheckpoint, in
//! the upstream VPA's format.
//!
//! Unlike upstream, checkpoints also include the memory peaks of the current aggregation intervals,
//! so that a memory increase after an OOM kill survives a leader change.

use jiff::Timestamp;
use kontiki_vpa::amounts::Resource;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    Settings,
    histogram::{Histogram, Stored},
    history::Usage,
};
use crate::model::truncate_to_seconds;

const VERSION: &str = "v3";

#[derive(Default, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    version: String,
    last_update_time: Option<Timestamp>,
    first_sample_start: Option<Timestamp>,
    last_sample_start: Option<Timestamp>,
    total_samples_count: i64,
    cpu_histogram: Stored,
    memory_histogram: Stored,
}

/// Serializes a container's usage history as the status of a checkpoint.
pub fn store(usage: &Usage, settings: &Settings) -> Value {
    json!(Status {
        version: VERSION.to_owned(),
        last_update_time: Some(truncate_to_seconds(usage.last_seen)),
        first_sample_start: usage.span.map(|(first, _)| truncate_to_seconds(first)),
        last_sample_start: usage.span.map(|(_, last)| truncate_to_seconds(last)),
        total_samples_count: usage.samples,
        cpu_histogram: usage.histogram(Resource::Cpu, settings).store(),
        memory_histogram: usage.histogram(Resource::Memory, settings).store(),
    })
}

/// Restores a usage history from the status of a checkpoint. The error describes why the checkpoint
/// is unusable.
pub fn restore(status: &Value, now: Timestamp) -> Result<Usage, String> {
    let status = Status::deserialize(status).map_err(|error| error.to_string())?;
    if status.version != VERSION {
        return Err(format!("unsupported version {:?}", status.version));
    }
    let histogram = |stored: &Stored| {
        Histogram::restore(stored).ok_or("a histogram has an unknown bucket or a negative weight")
    };
    let written = status.last_update_time.unwrap_or(now).min(now);
    Ok(Usage {
        cpu: histogram(&status.cpu_histogram)?,
        memory: histogram(&status.memory_histogram)?,
        span: status.first_sample_start.zip(status.last_sample_start),
        samples: status.total_samples_count,
        last_seen: written,
        restored: written,
        ..Usage::default()
    })
}
