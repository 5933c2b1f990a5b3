//! The container sections of a pod or a pod template.

use kontiki_api::{object::field, quantity::Quantity};
use serde_json::Value;

use super::document::{Document, NONE, count, entries, join_items, or_none, show};
use crate::object::items;

/// Adds the init, regular and ephemeral container sections. `pod` is `None` for a template, which
/// is indented and has no status.
pub fn describe(document: &mut Document, spec: &Value, pod: Option<&Value>) {
    let (heading, name_indent) = if pod.is_some() { (0, "") } else { (1, " ") };
    for (title, list, statuses) in [
        ("Init Containers:", "initContainers", "initContainerStatuses"),
        ("Containers:", "containers", "containerStatuses"),
        ("Ephemeral Containers:", "ephemeralContainers", "ephemeralContainerStatuses"),
    ] {
        let statuses = pod.map_or(&[][..], |pod| items(&pod["status"][statuses]));
        for (index, container) in items(&spec[list]).iter().enumerate() {
            if index == 0 {
                document.line(heading, title);
            }
            document.line(1, &format!("{name_indent}{}:", show(&container["name"])));
            describe_container(
                document,
                container,
                statuses.iter().find(|status| status["name"] == container["name"]),
                pod,
            );
        }
    }
}

fn describe_container(
    document: &mut Document,
    container: &Value,
    status: Option<&Value>,
    pod: Option<&Value>,
) {
    if let Some(status) = status {
        document.value(2, "Container ID", &status["containerID"]);
    }
    document.value(2, "Image", &container["image"]);
    if let Some(status) = status {
        document.value(2, "Image ID", &status["imageID"]);
    }
    let ports = items(&container["ports"]);
    for (label, key) in [("Port", "containerPort"), ("Host Port", "hostPort")] {
        let list: Vec<_> = ports
            .iter()
            .map(|port| format!("{}/{}", count(&port[key]), show(&port["protocol"])))
            .collect();
        document.field(
            2,
            &format!("{label}{}", if ports.len() > 1 { "s" } else { "" }),
            or_none(list.join(", ")),
        );
    }
    let seccomp = &container["securityContext"]["seccompProfile"];
    document.optional(2, "SeccompProfile", &seccomp["type"]);
    document.optional(3, "LocalhostProfile", &seccomp["localhostProfile"]);
    for (title, arguments) in
        [("Command:", items(&container["command"])), ("Args:", items(&container["args"]))]
    {
        if !arguments.is_empty() {
            document.line(2, title);
        }
        for argument in arguments {
            show(argument).split('\n').for_each(|line| document.line(3, line));
        }
    }
    if let Some(status) = status {
        state(document, "State", &status["state"]);
        if status["lastState"]["terminated"].is_object() {
            state(document, "Last State", &status["lastState"]);
        }
        document.field(2, "Ready", if status["ready"] == true { "True" } else { "False" });
        document.field(2, "Restart Count", count(&status["restartCount"]));
    }
    resources(document, 2, &container["resources"]);
    for (label, name) in [
        ("Liveness", "livenessProbe"),
        ("Readiness", "readinessProbe"),
        ("Startup", "startupProbe"),
    ] {
        if container[name].is_object() {
            document.field(2, label, probe(&container[name]));
        }
    }
    environment(document, container, pod);
    mounts(document, container);
}

/// Adds the `Limits` and `Requests` sections.
pub fn resources(document: &mut Document, level: usize, resources: &Value) {
    for (title, name) in [("Limits:", "limits"), ("Requests:", "requests")] {
        for (index, (resource, amount)) in entries(&resources[name]).enumerate() {
            if index == 0 {
                document.line(level, title);
            }
            document.value(level + 1, resource, amount);
        }
    }
}

fn state(document: &mut Document, label: &str, state: &Value) {
    let running = &state["running"];
    let terminated = &state["terminated"];
    if running.is_object() {
        document.field(2, label, "Running");
        document.field(3, "Started", document.date(&running["startedAt"]));
    } else if terminated.is_object() {
        document.field(2, label, "Terminated");
        document.optional(3, "Reason", &terminated["reason"]);
        document.optional(3, "Message", &terminated["message"]);
        document.field(3, "Exit Code", count(&terminated["exitCode"]));
        if count(&terminated["signal"]) > 0 {
            document.value(3, "Signal", &terminated["signal"]);
        }
        document.field(3, "Started", document.date(&terminated["startedAt"]));
        document.field(3, "Finished", document.date(&terminated["finishedAt"]));
    } else {
        document.field(2, label, "Waiting");
        document.optional(3, "Reason", &state["waiting"]["reason"]);
    }
}

fn probe(probe: &Value) -> String {
    let http = &probe["httpGet"];
    let tcp = &probe["tcpSocket"];
    let grpc = &probe["grpc"];
    let action = if probe["exec"].is_object() {
        format!("exec [{}]", join_items(&probe["exec"]["command"], " "))
    } else if http.is_object() {
        let scheme = show(&http["scheme"]).to_lowercase();
        let path = show(&http["path"]);
        let slash = if path.is_empty() || path.starts_with('/') { "" } else { "/" };
        format!("http-get {scheme}://{}:{}{slash}{path}", show(&http["host"]), show(&http["port"]))
    } else if tcp.is_object() {
        format!("tcp-socket {}:{}", show(&tcp["host"]), show(&tcp["port"]))
    } else if grpc.is_object() {
        format!("grpc <pod>:{} {}", show(&grpc["port"]), show(&grpc["service"]))
    } else {
        "unknown".into()
    };
    let [delay, timeout, period, success, failure] = [
        "initialDelaySeconds",
        "timeoutSeconds",
        "periodSeconds",
        "successThreshold",
        "failureThreshold",
    ]
    .map(|name| count(&probe[name]));
    format!(
        "{action} delay={delay}s timeout={timeout}s period={period}s #success={success} \
         #failure={failure}"
    )
}

fn environment(document: &mut Document, container: &Value, pod: Option<&Value>) {
    let optional = |source: &Value| format!("Optional: {}", source["optional"] == true);
    for (index, from) in items(&container["envFrom"]).iter().enumerate() {
        if index == 0 {
            document.line(2, "Environment Variables from:");
        }
        let (kind, source) = if from["secretRef"].is_object() {
            ("Secret", &from["secretRef"])
        } else {
            ("ConfigMap", &from["configMapRef"])
        };
        let kind = from["prefix"]
            .as_str()
            .map_or_else(|| kind.to_owned(), |prefix| format!("{kind} with prefix '{prefix}'"));
        document.row(3, &[&show(&source["name"]), &kind, &optional(source)]);
    }
    let variables = items(&container["env"]);
    if variables.is_empty() {
        return document.field(2, "Environment", NONE);
    }
    document.line(2, "Environment:");
    for variable in variables {
        let name = show(&variable["name"]);
        let from = &variable["valueFrom"];
        let secret = &from["secretKeyRef"];
        let config_map = &from["configMapKeyRef"];
        let reference = &from["fieldRef"];
        if secret.is_object() || config_map.is_object() {
            let (source, kind) = if secret.is_object() {
                (secret, "in secret")
            } else {
                (config_map, "of config map")
            };
            let text = format!(
                "<set to the key '{}' {kind} '{}'>",
                show(&source["key"]),
                show(&source["name"])
            );
            document.row(3, &[&format!("{name}:"), &text, &optional(source)]);
        } else if reference.is_object() {
            let path = show(&reference["fieldPath"]);
            // kubectl resolves only these two field paths.
            let pod =
                pod.filter(|_| matches!(path.as_str(), "metadata.name" | "metadata.namespace"));
            let value = pod.map(|pod| show(field(pod, &path))).unwrap_or_default();
            document.field(
                3,
                &name,
                format!("{value} ({}:{path})", show(&reference["apiVersion"])),
            );
        } else if from["resourceFieldRef"].is_object() {
            document.field(3, &name, resource_field(container, &from["resourceFieldRef"]));
        } else {
            document.list(3, &name, show(&variable["value"]).split('\n').map(str::to_owned));
        }
    }
}

fn resource_field(container: &Value, reference: &Value) -> String {
    let resource = show(&reference["resource"]);
    let (list, name) = resource.split_once('.').unwrap_or_default();
    let scaled = |value: &Value| {
        let quantity = show(value).parse::<Quantity>().unwrap_or_default();
        if name == "cpu" { quantity.milli() } else { quantity.value() }.unsigned_abs()
    };
    let divisor = Some(scaled(&reference["divisor"]))
        .filter(|divisor| *divisor > 0)
        .unwrap_or_else(|| scaled(&"1".into()));
    match scaled(&container["resources"][list][name]).div_ceil(divisor) {
        0 if matches!(resource.as_str(), "limits.cpu" | "limits.memory") => {
            format!("node allocatable ({resource})")
        }
        amount => format!("{amount} ({resource})"),
    }
}

fn mounts(document: &mut Document, container: &Value) {
    let mut mounts: Vec<_> = items(&container["volumeMounts"]).iter().collect();
    mounts.sort_by_key(|mount| mount["mountPath"].as_str());
    if mounts.is_empty() {
        document.field(2, "Mounts", NONE);
    } else {
        document.line(2, "Mounts:");
    }
    for mount in mounts {
        let mode = if mount["readOnly"] == true { "ro" } else { "rw" };
        let sub_path =
            mount["subPath"].as_str().map(|path| format!(",path={path:?}")).unwrap_or_default();
        document.line(
            3,
            &format!(
                "{} from {} ({mode}{sub_path})",
                show(&mount["mountPath"]),
                show(&mount["name"])
            ),
        );
    }
    let mut devices: Vec<_> = items(&container["volumeDevices"]).iter().collect();
    devices.sort_by_key(|device| device["devicePath"].as_str());
    if !devices.is_empty() {
        document.line(2, "Devices:");
    }
    for device in devices {
        document
            .line(3, &format!("{} from {}", show(&device["devicePath"]), show(&device["name"])));
    }
}
