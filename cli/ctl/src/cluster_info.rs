//! `kontiki cluster-info`: prints the addresses of the API server and of the Services that are
//! labelled as cluster services.

use std::process::ExitCode;

use anyhow::Result;
use kontiki_api::resources::SERVICES;

use crate::{
    discovery::ResourceType,
    object::{Object, items, text},
    output,
    session::Session,
    targets::Target,
};

pub async fn run(session: &Session) -> Result<ExitCode> {
    let namespace = if session.explicit_namespace { &session.namespace } else { "kube-system" };
    let label_selector = "kubernetes.io/cluster-service=true".to_owned();
    let services = session
        .list(&Target {
            label_selector,
            ..Target::all(&ResourceType::builtin(&SERVICES), namespace)
        })
        .await?;
    let server = session.client.server();
    output::line(format_args!("Kubernetes control plane is running at {server}"))?;
    for service in &services.items {
        let name = service.value["metadata"]["labels"]["kubernetes.io/name"]
            .as_str()
            .unwrap_or(service.name());
        output::line(format_args!("{name} is running at {}", address(server, service)))?;
    }
    output::line("\nTo further debug and diagnose cluster problems, use 'kontiki status'.")?;
    Ok(ExitCode::SUCCESS)
}

/// The URLs of a Service's load balancer, or else its URL through the API server's proxy.
fn address(server: &str, service: &Object) -> String {
    let ports = items(&service.value["spec"]["ports"]);
    if let Some(ingress) = items(&service.value["status"]["loadBalancer"]["ingress"]).first() {
        let host = ingress["ip"].as_str().unwrap_or(text(&ingress["hostname"]));
        return ports
            .iter()
            .map(|port| format!("http://{host}:{}", port["port"]))
            .collect::<Vec<_>>()
            .join(" ");
    }
    let name = service.name();
    let endpoint = match ports.first().map(|port| (text(&port["name"]), port["port"].as_i64())) {
        Some((port @ "https", _) | (port, Some(443))) => format!("https:{name}:{port}"),
        Some(("", _)) | None => name.to_owned(),
        Some((port, _)) => format!("{name}:{port}"),
    };
    format!("{server}/api/v1/namespaces/{}/services/{endpoint}/proxy", service.namespace())
}
