//! The usage history of an autoscaler's containers, as a pure function of samples, OOM kills and
//! time.
//!
//! Every CPU sample counts. For memory, each container of each pod contributes its peak in each
//! aggregation interval.

use std::{
    collections::{BTreeMap, HashMap, HashSet},
    time::Duration,
};

use jiff::Timestamp;
use kontiki_vpa::{amounts::Resource, api::Spec};

use super::{Settings, histogram::Histogram};

/// The weight of a CPU sample. It matches the upstream VPA because checkpoints store weights. A
/// memory peak has weight 1.
const CPU_WEIGHT: f64 = 0.1;

/// Usage by container name.
pub type History = BTreeMap<String, ContainerHistory>;

/// The state of one container of one pod in one recommender round.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    pub pod_uid: String,
    pub container: String,
    /// In bytes; 0 without a request.
    pub memory_request: i64,
    /// The time of the last OOM kill in the pod's status.
    pub oom_kill: Option<Timestamp>,
    /// The latest usage sample, which may be the same sample as in the previous round.
    pub sample: Option<Sample>,
}

/// The usage of a container at one time.
#[derive(Clone, Copy, Debug)]
pub struct Sample {
    /// The end of the measurement.
    pub at: Timestamp,
    /// In millicores.
    pub cpu: i64,
    /// The working set, in bytes.
    pub memory: i64,
}

/// The combined usage history of all containers with the same name across the target's pods.
#[derive(Clone, Debug, Default)]
pub struct ContainerHistory {
    /// All CPU samples.
    pub cpu: Histogram,
    /// The memory peaks of completed intervals.
    pub memory: Histogram,
    /// The times of the first and the last sample.
    pub sample_time_range: Option<(Timestamp, Timestamp)>,
    /// The number of CPU samples.
    pub samples: i64,
    /// When a container with this name was last observed in a pod.
    pub last_seen: Timestamp,
    /// The time of the checkpoint from which this history was restored. Earlier samples and OOM
    /// kills are already included in the checkpoint.
    pub checkpoint_time: Timestamp,
    /// Per-pod state of the container, keyed by pod UID.
    pub instances: HashMap<String, ContainerInstance>,
}

/// One container of one pod.
#[derive(Clone, Debug, Default)]
pub struct ContainerInstance {
    last_sample: Timestamp,
    last_oom_kill: Timestamp,
    /// The memory request in the previous round.
    memory_request: Option<i64>,
    peak: Option<Peak>,
}

/// The memory peak of the current aggregation interval.
#[derive(Clone, Copy, Debug)]
struct Peak {
    interval_end: Timestamp,
    used: i64,
    /// The memory estimate derived from OOM kills. It is separate from `used`, so that repeated
    /// kills at one size do not compound.
    oom_estimate: i64,
}

/// The width of the first histogram bucket, in millicores or bytes.
pub fn bucket_unit(resource: Resource) -> f64 {
    match resource {
        Resource::Cpu => 10.0,
        Resource::Memory => 1e7,
    }
}

/// Adds one round of observations. Returns the names of the containers whose history has expired
/// and is removed.
pub fn record(
    history: &mut History,
    observations: &[Observation],
    spec: &Spec,
    settings: &Settings,
    now: Timestamp,
) -> Vec<String> {
    for observation in observations {
        let usage = history.entry(observation.container.clone()).or_default();
        usage.observe(
            observation,
            &settings.with_overrides(spec.policy(&observation.container)),
            now,
        );
    }
    let present: HashSet<(&str, &str)> = observations
        .iter()
        .map(|observation| (observation.container.as_str(), observation.pod_uid.as_str()))
        .collect();
    let mut expired = Vec::new();
    history.retain(|name, usage| {
        let settings = settings.with_overrides(spec.policy(name));
        for (_, removed) in
            usage.instances.extract_if(|pod, _| !present.contains(&(name.as_str(), pod.as_str())))
        {
            removed.peak.into_iter().for_each(|peak| peak.add_to(&mut usage.memory, &settings));
        }
        let retention = settings
            .memory_aggregation_interval
            .saturating_mul(settings.memory_aggregation_interval_count);
        let is_kept = now <= saturating_add_duration(usage.last_seen, retention);
        if !is_kept {
            expired.push(name.clone());
        }
        is_kept
    });
    expired
}

fn saturating_add_duration(time: Timestamp, duration: Duration) -> Timestamp {
    time.checked_add(duration).unwrap_or(Timestamp::MAX)
}

impl ContainerHistory {
    fn observe(&mut self, observation: &Observation, settings: &Settings, now: Timestamp) {
        self.last_seen = now;
        let instance = self.instances.entry(observation.pod_uid.clone()).or_default();
        if let Some(sample) = observation
            .sample
            .filter(|sample| sample.at > instance.last_sample.max(self.checkpoint_time))
        {
            instance.last_sample = sample.at;
            // A node's clock can be ahead, and a sample from the future would outweigh all others.
            let at = sample.at.min(now);
            self.cpu.add(
                sample.cpu as f64 / bucket_unit(Resource::Cpu),
                CPU_WEIGHT,
                at,
                settings.cpu.half_life,
            );
            self.sample_time_range = Some(
                self.sample_time_range
                    .map_or((at, at), |(first, last)| (first.min(at), last.max(at))),
            );
            self.samples = self.samples.saturating_add(1);
            let peak = instance.peak_at(at, &mut self.memory, settings);
            peak.used = peak.used.max(sample.memory);
        }
        // If the memory request has increased since the previous round, the OOM kill may have
        // happened under the smaller request.
        let previous_request = instance.memory_request.replace(observation.memory_request);
        let request = observation.memory_request.min(previous_request.unwrap_or(i64::MAX));
        let is_new = |at: &Timestamp| *at > instance.last_oom_kill.max(self.checkpoint_time);
        if let Some(at) = observation
            .oom_kill
            .filter(is_new)
            .filter(|at| saturating_add_duration(*at, settings.memory_aggregation_interval) > now)
        {
            instance.last_oom_kill = at;
            let peak = instance.peak_at(at.min(now), &mut self.memory, settings);
            let used = request.max(peak.used);
            let bumped = (used as f64 * settings.oom_bump_up_ratio) as i64;
            peak.oom_estimate = peak
                .oom_estimate
                .max(bumped)
                .max(used.saturating_add(settings.oom_min_bump_up_bytes));
        }
    }

    /// Returns the histogram of a resource. The memory histogram includes the peaks of the current
    /// aggregation intervals.
    pub fn histogram(&self, resource: Resource, settings: &Settings) -> Histogram {
        if resource == Resource::Cpu {
            return self.cpu.clone();
        }
        let mut memory = self.memory.clone();
        self.instances
            .values()
            .filter_map(|instance| instance.peak)
            .for_each(|peak| peak.add_to(&mut memory, settings));
        memory
    }
}

impl ContainerInstance {
    /// The peak of the interval that includes `at`. The peak of a completed interval moves to
    /// `completed`.
    fn peak_at(
        &mut self,
        at: Timestamp,
        completed: &mut Histogram,
        settings: &Settings,
    ) -> &mut Peak {
        if let Some(peak) = self.peak.take_if(|peak| at >= peak.interval_end) {
            peak.add_to(completed, settings);
        }
        self.peak.get_or_insert(Peak {
            interval_end: saturating_add_duration(at, settings.memory_aggregation_interval),
            used: 0,
            oom_estimate: 0,
        })
    }
}

impl Peak {
    fn add_to(self, histogram: &mut Histogram, settings: &Settings) {
        let value = self.used.max(self.oom_estimate) as f64 / bucket_unit(Resource::Memory);
        histogram.add(value, 1.0, self.interval_end, settings.memory.half_life);
    }
}
