//! `kontiki expose`: creates a Service for the pods of an object.

use std::process::ExitCode;

use anyhow::{Result, bail, ensure};
use kontiki_api::resources::SERVICES;
use serde_json::{Value, json};

use super::{SourceFlags, new_object, non_empty, port_parser, to_map};
use crate::{
    changes::flags::{KeyValue, parse_key_value},
    object::{Object, items},
    session::Session,
};

/// The flags of `expose`.
#[derive(clap::Args, Debug)]
pub struct Arguments {
    #[command(flatten)]
    source_flags: SourceFlags,
    /// Port of the Service [default: all ports of the object]
    #[arg(long, value_parser = port_parser())]
    port: Option<u16>,
    /// Number or name of the containers' port [default: the Service's]
    #[arg(long, value_name = "PORT")]
    target_port: Option<String>,
    /// Protocol [default: that of the object's port, or TCP]
    #[arg(long, value_parser = ["TCP", "UDP", "SCTP"])]
    protocol: Option<String>,
    /// Type of the Service [default: ClusterIP]
    #[arg(
        long = "type",
        value_name = "TYPE",
        value_parser = ["ClusterIP", "NodePort", "LoadBalancer"]
    )]
    type_: Option<String>,
    /// Labels of the pods [default: the object's selector]
    #[arg(
        long,
        value_name = "KEY=VALUE,...",
        value_delimiter = ',',
        value_parser = parse_key_value
    )]
    selector: Vec<KeyValue>,
    /// Labels of the Service [default: the object's]
    #[arg(
        short,
        long,
        value_name = "KEY=VALUE,...",
        value_delimiter = ',',
        value_parser = parse_key_value
    )]
    labels: Vec<KeyValue>,
    /// Cluster IP, or None for a headless Service
    #[arg(long, value_name = "IP")]
    cluster_ip: Option<String>,
    /// Another address at which the nodes accept traffic for the Service
    #[arg(long, value_name = "IP")]
    external_ip: Vec<String>,
    /// Address to request for a LoadBalancer
    #[arg(long, value_name = "IP")]
    load_balancer_ip: Option<String>,
    /// Whether a client's connections go to one pod
    #[arg(long, value_name = "MODE", value_parser = ["None", "ClientIP"])]
    session_affinity: Option<String>,
}

impl Arguments {
    pub async fn run(self, session: &Session) -> Result<ExitCode> {
        self.source_flags.run(session, "expose", |source, name| self.build(source, name)).await
    }

    fn build(&self, source: &Object, name: &str) -> Result<Object> {
        let labels = &source.value["metadata"]["labels"];
        let spec = &source.value["spec"];
        let selector = match source.resource.kind.as_str() {
            "Pod" => labels,
            "Service" | "ReplicationController" => &spec["selector"],
            // A Service cannot express these, and would select too many pods without them.
            _ if !items(&spec["selector"]["matchExpressions"]).is_empty() => &Value::Null,
            "Deployment" | "ReplicaSet" | "StatefulSet" | "DaemonSet" => {
                &spec["selector"]["matchLabels"]
            }
            kind => bail!("cannot expose a {kind}"),
        };
        let selector = to_map(&self.selector).unwrap_or_else(|| selector.clone());
        ensure!(
            selector.is_object(),
            "no plain labels select the pods of {}; set --selector",
            source.reference()
        );
        let ports = self.ports(spec);
        let is_headless = self.cluster_ip.as_deref() == Some("None");
        ensure!(
            is_headless || !ports.is_empty(),
            "couldn't find port via --port flag or introspection"
        );
        let spec = json!({
            "selector": selector,
            "ports": non_empty(&ports),
            "type": self.type_,
            "sessionAffinity": self.session_affinity,
            "clusterIP": self.cluster_ip,
            "externalIPs": non_empty(&self.external_ip),
            "loadBalancerIP": self.load_balancer_ip,
        });
        let labels = to_map(&self.labels).unwrap_or_else(|| labels.clone());
        Ok(new_object(&SERVICES, name, json!({"metadata": {"labels": labels}, "spec": spec})))
    }

    fn ports(&self, spec: &Value) -> Vec<Value> {
        let containers = items(&spec.pointer("/template/spec").unwrap_or(spec)["containers"]);
        let requested = self.port.map(u64::from);
        let protocol = self.protocol.as_deref();
        let mut matching = Vec::new();
        for port in containers.iter().chain([spec]).flat_map(|owner| items(&owner["ports"])) {
            let number = port["containerPort"].as_u64().or(port["port"].as_u64());
            let entry = (number, protocol.or(port["protocol"].as_str()));
            if (requested.is_none() || requested == number) && !matching.contains(&entry) {
                matching.push(entry);
            }
        }
        if matching.is_empty() && requested.is_some() {
            matching.push((requested, protocol));
        }
        let target = self
            .target_port
            .as_ref()
            .map(|port| port.parse::<u32>().map_or_else(|_| json!(port), Value::from));
        let ports = matching.iter().enumerate().map(|(index, (number, protocol))| {
            let name = (matching.len() > 1).then(|| format!("port-{}", index + 1));
            let target = target.clone().unwrap_or_else(|| json!(number));
            json!({
                "name": name,
                "port": number,
                "protocol": protocol.unwrap_or("TCP"),
                "targetPort": target,
            })
        });
        ports.collect()
    }
}
