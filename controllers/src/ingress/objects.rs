//! Projections of Ingress and Gateway API objects. The API server has validated them and applied
//! their defaults.

use std::collections::BTreeMap;

use kontiki_routes::Source;
use serde::{Deserialize, de::IgnoredAny};
use serde_json::Value;

use crate::model::{Labels, Meta, Selector};

pub const GATEWAY_GROUP: &str = "gateway.networking.k8s.io";

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Object<S: Default> {
    pub metadata: Meta,
    pub spec: S,
    pub status: Value,
}

pub fn source(kind: &str, meta: &Meta) -> Source {
    let created = meta.creation_timestamp.map_or(0, |time| time.as_second());
    Source {
        created,
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        kind: kind.to_owned(),
    }
}

/// Declares structs whose fields are public, optional, and in camel case in JSON.
macro_rules! projections {
    ($($(#[$doc:meta])* $name:ident { $($(#[$attribute:meta])* $field:ident: $kind:ty),* $(,)? })*) => {$(
        $(#[$doc])*
        #[derive(Default, Deserialize)]
        #[serde(default, rename_all = "camelCase")]
        pub struct $name { $($(#[$attribute])* pub $field: $kind),* }
    )*};
}

projections! {
    /// An IngressClass or a GatewayClass.
    Class {
        #[serde(alias = "controllerName")]
        controller: String,
        #[serde(alias = "parametersRef")]
        parameters: Option<IgnoredAny>,
    }

    Ingress {
        ingress_class_name: Option<String>,
        default_backend: Option<IngressBackend>,
        tls: Vec<IngressTls>,
        rules: Vec<IngressRule>,
    }
    IngressTls { hosts: Vec<String>, secret_name: String }
    IngressRule { host: String, http: IngressPaths }
    IngressPaths { paths: Vec<IngressPath> }
    IngressPath { path: String, path_type: String, backend: IngressBackend }
    IngressBackend { service: Option<IngressService> }
    IngressService { name: String, port: Port }
    Port { name: String, number: u16 }

    Gateway {
        gateway_class_name: String,
        listeners: Vec<Listener>,
        addresses: Vec<Value>,
        infrastructure: Value,
        allowed_listeners: Value,
        tls: BTreeMap<String, IgnoredAny>,
    }
    Listener { name: String, hostname: String, port: u16, protocol: String, tls: ListenerTls, allowed_routes: AllowedRoutes }
    ListenerTls { certificate_refs: Vec<Reference>, options: Labels, frontend_validation: Option<IgnoredAny> }
    AllowedRoutes { namespaces: AllowedNamespaces, kinds: Vec<Reference> }
    AllowedNamespaces { from: String, selector: Option<Selector> }

    /// An HTTPRoute or a GRPCRoute. The status repeats `parent_refs` as they are.
    Route { parent_refs: Vec<Value>, hostnames: Vec<String>, rules: Vec<Rule> }
    Rule {
        matches: Vec<Match>,
        filters: Vec<Filter>,
        backend_refs: Vec<Reference>,
        timeouts: Labels,
        #[serde(flatten)]
        other: BTreeMap<String, IgnoredAny>,
    }
    /// `method` is a string in an HTTPRoute and an object in a GRPCRoute.
    Match { path: Option<Pair>, method: Value, headers: Vec<Pair>, query_params: Vec<Pair> }
    Pair { r#type: String, name: String, value: String }
    Filter {
        r#type: String,
        #[serde(rename = "requestHeaderModifier", alias = "responseHeaderModifier")]
        headers: HeaderModifier,
        #[serde(rename = "requestRedirect", alias = "urlRewrite")]
        url: UrlModifier,
    }
    HeaderModifier { set: Vec<Pair>, add: Vec<Pair>, remove: Vec<String> }
    UrlModifier { scheme: Option<String>, hostname: Option<String>, port: Option<u16>, path: PathModifier, status_code: u16 }
    PathModifier { replace_full_path: Option<String>, replace_prefix_match: Option<String> }

    Grant { from: Vec<Reference>, to: Vec<Reference> }
    /// The union of Gateway API's references to backends, certificates and kinds.
    Reference {
        group: String,
        kind: String,
        namespace: Option<String>,
        name: String,
        port: u16,
        weight: u32,
        filters: Vec<IgnoredAny>,
    }

    Crd { spec: CrdSpec }
    CrdSpec { versions: Vec<CrdVersion> }
    CrdVersion { name: String, served: bool }
}
