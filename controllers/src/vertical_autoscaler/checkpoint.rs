//! Converts a container's history from and to the status of a VerticalPodAutoscalerCheckpoint, in
//! the upstream VPA's format.
//!
//! Unlike upstream, checkpoints also include the memory peaks of the current aggregation intervals,
//! so that a memory increase after an OOM kill survives a leader change.

use anyhow::{Context as _, bail};
use jiff::Timestamp;
use kontiki_vpa::amounts::Resource;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::{
    Settings,
    histogram::{Histogram, HistogramCheckpoint},
    history::ContainerHistory,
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
    cpu_histogram: HistogramCheckpoint,
    memory_histogram: HistogramCheckpoint,
}

/// Serializes a container's usage history as the status of a checkpoint.
pub fn save(usage: &ContainerHistory, settings: &Settings) -> Value {
    json!(Status {
        version: VERSION.to_owned(),
        last_update_time: Some(truncate_to_seconds(usage.last_seen)),
        first_sample_start: usage.sample_time_range.map(|(first, _)| truncate_to_seconds(first)),
        last_sample_start: usage.sample_time_range.map(|(_, last)| truncate_to_seconds(last)),
        total_samples_count: usage.samples,
        cpu_histogram: usage.histogram(Resource::Cpu, settings).save(),
        memory_histogram: usage.histogram(Resource::Memory, settings).save(),
    })
}

/// Restores a usage history from the status of a checkpoint. The error describes why the checkpoint
/// is unusable.
pub fn restore(status: &Value, now: Timestamp) -> anyhow::Result<ContainerHistory> {
    let status = Status::deserialize(status)?;
    if status.version != VERSION {
        bail!("unsupported version {:?}", status.version);
    }
    let histogram = |stored: &HistogramCheckpoint| {
        Histogram::restore(stored).context("a histogram has an unknown bucket or a negative weight")
    };
    let updated_at = status.last_update_time.unwrap_or(now).min(now);
    Ok(ContainerHistory {
        cpu: histogram(&status.cpu_histogram)?,
        memory: histogram(&status.memory_histogram)?,
        sample_time_range: status.first_sample_start.zip(status.last_sample_start),
        samples: status.total_samples_count,
        last_seen: updated_at,
        checkpoint_time: updated_at,
        ..ContainerHistory::default()
    })
}
