//! Metrics of stored objects, computed from the caches at scrape time.

use std::{
    fmt::{self, Error},
    sync::Arc,
};

use kontiki_api::{object::condition, registry, resources::API_SERVICES, version};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, counter::ConstCounter, gauge::ConstGauge},
};

use crate::cache::Caches;

/// Collects object counts, event counts and APIService availability from the caches.
pub struct Objects(pub Arc<Caches>);

impl fmt::Debug for Objects {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Objects")
    }
}

impl Collector for Objects {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let caches = self.0.all();
        let mut counts = encoder.encode_descriptor(
            "apiserver_resource_objects",
            "Stored objects",
            None,
            MetricType::Gauge,
        )?;
        for cache in &caches {
            let key = &cache.resource.key;
            let labels = [("group", key.group), ("resource", key.plural)];
            ConstGauge::new(gauge_value(cache.snapshot().len()))
                .encode(counts.encode_family(&labels)?)?;
        }
        // The same metric under its name before Kubernetes v1.34.
        let mut counts = encoder.encode_descriptor(
            "apiserver_storage_objects",
            "Stored objects",
            None,
            MetricType::Gauge,
        )?;
        for cache in &caches {
            let key = &cache.resource.key;
            let dot = if key.group.is_empty() { "" } else { "." };
            let labels = [("resource", [key.plural, dot, key.group].concat())];
            ConstGauge::new(gauge_value(cache.snapshot().len()))
                .encode(counts.encode_family(&labels)?)?;
        }
        let name = "apiserver_storage_events_received";
        let mut events = encoder.encode_descriptor(
            name,
            "Events received from the store",
            None,
            MetricType::Counter,
        )?;
        for cache in &caches {
            let key = &cache.resource.key;
            let labels = [("group", key.group), ("resource", key.plural)];
            ConstCounter::new(cache.event_count()).encode(events.encode_family(&labels)?)?;
        }
        let help = "1 if an APIService is unavailable";
        let mut unavailable = encoder.encode_descriptor(
            "aggregator_unavailable_apiservice",
            help,
            None,
            MetricType::Gauge,
        )?;
        if let Some(services) =
            registry::find_by_key(&API_SERVICES).and_then(|resource| self.0.get(resource))
        {
            for service in services.snapshot().values() {
                let available = condition(&service.encoded.value(), "Available")
                    .is_some_and(|condition| condition["status"] == "True");
                ConstGauge::new(i64::from(!available))
                    .encode(unavailable.encode_family(&[("name", service.name())])?)?;
            }
        }
        let labels = [
            ("compiler", "rustc"),
            ("git_version", version::GIT_VERSION),
            ("major", version::MAJOR),
            ("minor", version::MINOR),
        ];
        let help = "Constant 1, labelled with the server's version";
        let mut build =
            encoder.encode_descriptor("kubernetes_build_info", help, None, MetricType::Gauge)?;
        ConstGauge::new(1_i64).encode(build.encode_family(&labels)?)
    }
}

fn gauge_value(length: usize) -> i64 {
    i64::try_from(length).unwrap_or(i64::MAX)
}
