//! Pod resource requests and limits, as kube-scheduler reports them on `/metrics/resources`.
//! Compared with actual usage, they show how much of a cluster is reserved but idle.
//! <https://kubernetes.io/docs/concepts/cluster-administration/system-metrics/#kube-scheduler-metrics>

use std::{
    fmt::{self, Error},
    sync::Arc,
};

use kontiki_api::{
    kinds::pod::resources::{ResourceQuantities, pod_limits, pod_requests},
    object::{Pointer, meta, text},
    registry,
    resources::PODS,
};
use prometheus_client::{
    collector::Collector,
    encoding::{DescriptorEncoder, EncodeMetric},
    metrics::{MetricType, gauge::ConstGauge},
    registry::Registry,
};
use serde_json::Value;

use crate::cache::Caches;

/// Renders `/metrics/resources`.
pub fn render(caches: &Arc<Caches>) -> Result<String, Error> {
    let mut registry = Registry::default();
    registry.register_collector(Box::new(Pods(Arc::clone(caches))));
    kontiki_metrics::encode_registry(&registry)
}

struct Pods(Arc<Caches>);

impl fmt::Debug for Pods {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("Pods")
    }
}

impl Collector for Pods {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> Result<(), Error> {
        let Some(cache) = registry::find_by_key(&PODS).and_then(|resource| self.0.get(resource))
        else {
            return Ok(());
        };
        let pods: Vec<Value> = cache
            .snapshot()
            .values()
            .map(|object| object.encoded.value())
            .filter(is_reported)
            .collect();
        type Total = fn(&Value) -> ResourceQuantities;
        let totals: [(&str, &str, Total); 2] = [
            ("kube_pod_resource_request", "Resource requests of a pod", pod_requests),
            ("kube_pod_resource_limit", "Resource limits of a pod", pod_limits),
        ];
        for (name, help, total) in totals {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Gauge)?;
            for pod in &pods {
                let priority =
                    pod.at("/spec/priority").map(ToString::to_string).unwrap_or_default();
                for (resource, amount) in
                    total(&pod["spec"]).into_iter().filter(|(_, amount)| !amount.is_zero())
                {
                    let labels = [
                        ("namespace", meta::namespace(pod)),
                        ("node", text(pod, "/spec/nodeName")),
                        ("pod", meta::name(pod)),
                        ("priority", &priority),
                        ("resource", &resource),
                        ("scheduler", text(pod, "/spec/schedulerName")),
                        ("unit", unit(&resource)),
                    ];
                    #[allow(
                        clippy::cast_precision_loss,
                        reason = "metrics are floating-point numbers"
                    )]
                    let amount = amount.milli() as f64 / 1000.0;
                    ConstGauge::new(amount).encode(family.encode_family(&labels)?)?;
                }
            }
        }
        Ok(())
    }
}

/// Whether a pod is reported. Scheduled pods that have finished hold no resources.
fn is_reported(pod: &Value) -> bool {
    text(pod, "/spec/nodeName").is_empty()
        || !matches!(text(pod, "/status/phase"), "Succeeded" | "Failed")
}

fn unit(resource: &str) -> &'static str {
    match resource {
        "cpu" => "cores",
        "memory" | "storage" | "ephemeral-storage" => "bytes",
        name if name.starts_with("hugepages-") => "bytes",
        name if name.starts_with("attachable-volumes-") => "integer",
        _ => "",
    }
}
