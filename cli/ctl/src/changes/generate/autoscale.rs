//! `kontiki autoscale`: creates a HorizontalPodAutoscaler.

use std::process::ExitCode;

use anyhow::{Result, ensure};
use kontiki_api::{quantity, resources::HORIZONTAL_POD_AUTOSCALERS};
use serde_json::{Value, json};

use super::{SourceFlags, new_object, non_empty};
use crate::{object::Object, session::Session};

/// The flags of `autoscale`.
#[derive(clap::Args, Debug)]
pub struct Arguments {
    #[command(flatten)]
    source_flags: SourceFlags,
    /// Minimum number of replicas [default: 1]
    #[arg(long, value_name = "COUNT")]
    min: Option<u32>,
    /// Maximum number of replicas
    #[arg(long, value_name = "COUNT")]
    max: u32,
    /// Target CPU usage of a pod, such as 70% of its request or 500m [default: 80%, unless --memory
    /// is set]
    #[arg(long, value_name = "TARGET", value_parser = |text: &str| parse_metric("cpu", "m", text))]
    cpu: Option<Value>,
    /// Target memory usage of a pod, such as 70% of its request or 200Mi
    #[arg(
        long,
        value_name = "TARGET",
        value_parser = |text: &str| parse_metric("memory", "Mi", text)
    )]
    memory: Option<Value>,
    /// The same as --cpu with a percentage
    #[arg(long, value_name = "PERCENT", conflicts_with = "cpu")]
    #[arg(value_parser = |text: &str| parse_metric("cpu", "", &format!("{text}%")))]
    cpu_percent: Option<Value>,
}

/// `unit` applies to a plain number.
fn parse_metric(resource: &str, unit: &str, text: &str) -> Result<Value> {
    let unit = if text.parse::<f64>().is_ok() { unit } else { "" };
    let target = match text.strip_suffix('%') {
        Some(percent) => {
            json!({"type": "Utilization", "averageUtilization": percent.parse::<u32>()?})
        }
        None => {
            json!({
                "type": "AverageValue",
                "averageValue": quantity::to_canonical_string(&format!("{text}{unit}"))?,
            })
        }
    };
    Ok(json!({"type": "Resource", "resource": {"name": resource, "target": target}}))
}

impl Arguments {
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        ensure!(self.max >= self.min.unwrap_or(1), "--max must be at least 1, and at least --min");
        self.source_flags.run(session, "autoscale", |source, name| self.build(source, name)).await
    }

    fn build(&self, source: &Object, name: &str) -> Result<Object> {
        let is_scalable =
            source.resource.subresources.iter().any(|subresource| subresource == "scale");
        ensure!(
            is_scalable,
            "cannot autoscale {}: it has no scale subresource",
            source.reference()
        );
        let metrics: Vec<_> =
            [&self.cpu, &self.cpu_percent, &self.memory].into_iter().flatten().collect();
        let spec = json!({
            "scaleTargetRef": {
                "apiVersion": source.resource.api_version(),
                "kind": source.resource.kind,
                "name": source.name(),
            },
            "minReplicas": self.min,
            "maxReplicas": self.max,
            "metrics": non_empty(&metrics),
        });
        Ok(new_object(&HORIZONTAL_POD_AUTOSCALERS, name, json!({"spec": spec})))
    }
}
