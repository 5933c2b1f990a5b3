//! Sends a test case over REST or gRPC, and returns the result in a protocol-independent form.

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::{HeaderMap, Method};
use http_body_util::BodyExt;
use kontiki_proto::api::{self as pb, Encoding, PatchType, patch_request::Patch};
use prost::Message;
use prost_types::value::Kind;
use serde_json::{Value, json};
use tonic::Code;

use super::cases::{Case, Verb};
use crate::grpc::server::{self, Server, audited};

pub const PROTOBUF: &str = "application/vnd.kubernetes.protobuf";

/// `runtime.Unknown`, the envelope of Kubernetes' protobuf encoding.
#[derive(Message)]
pub struct Unknown {
    #[prost(message, required, tag = "1")]
    pub type_meta: TypeMeta,
    #[prost(bytes = "bytes", tag = "2")]
    pub raw: Bytes,
}

#[derive(Message)]
pub struct TypeMeta {
    #[prost(string, tag = "1")]
    pub api_version: String,
    #[prost(string, tag = "2")]
    pub kind: String,
}

#[derive(Message)]
pub struct ProtobufList {
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub items: Vec<Bytes>,
}

/// Decodes only `metadata`, which all kinds have. For a Status, `name` maps to the `selfLink`
/// field, which is empty.
#[derive(Message)]
struct Named {
    #[prost(message, required, tag = "1")]
    metadata: Metadata,
}

#[derive(Message)]
struct Metadata {
    #[prost(string, tag = "1")]
    name: String,
}

pub fn unwrap_envelope(bytes: &[u8]) -> Result<Unknown> {
    Ok(Unknown::decode(bytes.strip_prefix(b"k8s\0").context("not Kubernetes protobuf")?)?)
}

/// Returns the type and name of a protobuf object. The other fields are omitted because UIDs and
/// timestamps differ between runs; the `reads` module compares the full bytes of a single object.
fn summary(api_version: &str, kind: &str, raw: &[u8]) -> Result<Value> {
    Ok(json!([api_version, kind, Named::decode(raw)?.metadata.name]))
}

/// One run of all test cases, with its own encoding and namespace.
pub struct Run<'a> {
    pub server: &'a Server,
    pub encoding: Encoding,
    pub namespace: String,
}

impl Run<'_> {
    pub fn audit_id(&self, index: usize) -> String {
        format!("{}-{index}", self.namespace)
    }

    fn resource(&self, case: &Case) -> pb::Resource {
        server::resource(case.resource, if case.is_namespaced { &self.namespace } else { "" })
    }

    pub async fn over_rest(&self, case: &Case, index: usize) -> Result<Value> {
        let (method, media_type) = match case.verb {
            Verb::Get | Verb::List => (Method::GET, "application/json"),
            Verb::Create => (Method::POST, "application/json"),
            Verb::Update => (Method::PUT, "application/json"),
            Verb::Patch(PatchType::MergePatch) => (Method::PATCH, "application/merge-patch+json"),
            Verb::Patch(PatchType::JsonPatch) => (Method::PATCH, "application/json-patch+json"),
            Verb::Patch(PatchType::StrategicMergePatch) => {
                (Method::PATCH, "application/strategic-merge-patch+json")
            }
            Verb::Apply => (Method::PATCH, "application/apply-patch+yaml"),
            Verb::Delete | Verb::DeleteCollection => (Method::DELETE, "application/json"),
        };
        let pb::Resource { group, version, resource, namespace, subresource } = self.resource(case);
        let root = if group.is_empty() { "/api" } else { "/apis" };
        let scope = if namespace.is_empty() { "" } else { "namespaces" };
        let segments =
            [root, &group, &version, scope, &namespace, &resource, case.name, &subresource];
        let path = segments
            .into_iter()
            .filter(|segment| !segment.is_empty())
            .collect::<Vec<_>>()
            .join("/");
        let path = if case.query.is_empty() { path } else { format!("{path}?{}", case.query) };
        // Request errors as JSON, because gRPC returns a JSON Status regardless of the encoding.
        let is_protobuf = self.encoding == Encoding::Protobuf && case.code < 300;
        let accept = if is_protobuf {
            format!("{PROTOBUF}, application/json")
        } else {
            "application/json".to_owned()
        };
        let request = self
            .server
            .http(case.user, method, &path)
            .header("content-type", media_type)
            .header("accept", accept);
        let body = if case.body.is_null() { String::new() } else { case.body.to_string() };
        let (head, body) = self
            .server
            .send(request.header("audit-id", self.audit_id(index)), body)
            .await?
            .into_parts();
        let body = body.collect().await?.to_bytes();
        ensure!(
            head.status == case.code,
            "REST returned {}: {}",
            head.status,
            String::from_utf8_lossy(&body)
        );
        let is_list = matches!(case.verb, Verb::List | Verb::DeleteCollection) && case.code < 300;
        let result = match unwrap_envelope(&body) {
            Ok(Unknown { type_meta: TypeMeta { api_version, kind }, raw }) if is_list => {
                let item =
                    |item: &Bytes| summary(&api_version, kind.trim_end_matches("List"), item);
                ProtobufList::decode(raw)?.items.iter().map(item).collect::<Result<_>>()?
            }
            Ok(Unknown { type_meta, raw }) => {
                summary(&type_meta.api_version, &type_meta.kind, &raw)?
            }
            Err(_) if is_list => {
                let Value::Object(list) = serde_json::from_slice(&body)? else {
                    bail!("not a list")
                };
                let remaining = list["metadata"]["remainingItemCount"].as_i64().unwrap_or(0);
                self.list(
                    list["items"].clone(),
                    list["metadata"]["continue"].is_string(),
                    remaining,
                )
            }
            Err(_) => serde_json::from_slice(&body)?,
        };
        Ok(json!({ "result": result, "warnings": warnings(&head.headers) }))
    }

    fn list(&self, items: Value, has_more: bool, remaining: i64) -> Value {
        if self.encoding == Encoding::Protobuf {
            items
        } else {
            json!([items, has_more, remaining])
        }
    }

    pub async fn over_grpc(&self, case: &Case, index: usize) -> Result<Value> {
        let (result, warnings) = match self.call(case, &self.audit_id(index)).await? {
            Ok(Reply::Object(object, headers)) => (self.decode(&object)?, warnings(&headers)),
            Ok(Reply::List(list, headers)) => {
                let items =
                    list.items.iter().map(|item| self.decode(item)).collect::<Result<_>>()?;
                (
                    self.list(items, !list.r#continue.is_empty(), list.remaining_item_count),
                    warnings(&headers),
                )
            }
            Ok(Reply::Written(written)) => {
                ensure!(
                    written.outcome() == case.outcome,
                    "the outcome is {:?}",
                    written.outcome()
                );
                (self.decode(&written.object.context("no object")?)?, written.warnings)
            }
            Err(error) => {
                let status = server::kubernetes_status(&pb::ErrorDetails::decode(error.details())?)
                    .context(error.clone())?;
                ensure!(
                    error.code() == canonical_code(&status) && error.message() == status["message"],
                    "{error} for {status}"
                );
                (status, warnings(error.metadata().as_ref()))
            }
        };
        Ok(json!({ "result": result, "warnings": warnings }))
    }

    async fn call(&self, case: &Case, id: &str) -> Result<Result<Reply, tonic::Status>> {
        let parameter = |name: &str| {
            let value =
                case.query.split('&').find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='));
            value.unwrap_or_default().replace("%3D", "=")
        };
        let resource = Some(self.resource(case));
        let name = case.name.to_owned();
        let encoding = self.encoding.into();
        let label_selector = parameter("labelSelector");
        let field_selector = parameter("fieldSelector");
        let options = Some(pb::WriteOptions {
            dry_run: parameter("dryRun") == "All",
            field_manager: parameter("fieldManager"),
            field_validation: parameter("fieldValidation"),
        });
        let (object, patch) = match (self.encoding, to_value(&case.body)) {
            (Encoding::Value, prost_types::Value { kind: Some(Kind::StructValue(object)) }) => (
                Some(pb::Object { value: Some(object), ..Default::default() }),
                Patch::Value(to_value(&case.body)),
            ),
            (Encoding::Value, patch) => (None, Patch::Value(patch)),
            _ => (Some(server::json_object(&case.body)), Patch::Json(case.body.to_string().into())),
        };
        let mut client = self.server.resources();
        let user = case.user;
        let written =
            |response: tonic::Response<pb::WriteResponse>| Reply::Written(response.into_inner());
        let listed = |response: tonic::Response<pb::ListResponse>| {
            let (metadata, list, _) = response.into_parts();
            Reply::List(list, metadata.into_headers())
        };
        Ok(match case.verb {
            Verb::Get => {
                let request = pb::GetRequest {
                    resource,
                    name,
                    resource_version: parameter("resourceVersion"),
                    encoding,
                };
                let response =
                    client.get(audited(user, id, request)).await.map(tonic::Response::into_parts);
                response.map(|(metadata, object, _)| Reply::Object(object, metadata.into_headers()))
            }
            Verb::List => {
                let request = pb::ListRequest {
                    resource,
                    label_selector,
                    field_selector,
                    limit: parameter("limit").parse().unwrap_or(0),
                    r#continue: parameter("continue"),
                    resource_version: parameter("resourceVersion"),
                    resource_version_match: parameter("resourceVersionMatch"),
                    encoding,
                };
                client.list(audited(user, id, request)).await.map(listed)
            }
            Verb::Create => client
                .create(audited(
                    user,
                    id,
                    pb::CreateRequest { resource, object, options, encoding, name },
                ))
                .await
                .map(written),
            Verb::Update => client
                .update(audited(
                    user,
                    id,
                    pb::UpdateRequest { resource, object, options, encoding, name },
                ))
                .await
                .map(written),
            Verb::Patch(kind) => {
                let request = pb::PatchRequest {
                    resource,
                    name,
                    r#type: kind.into(),
                    patch: Some(patch),
                    options,
                    encoding,
                };
                client.patch(audited(user, id, request)).await.map(written)
            }
            Verb::Apply => {
                let request = pb::ApplyRequest {
                    resource,
                    object,
                    options,
                    encoding,
                    name,
                    force: parameter("force") == "true",
                };
                client.apply(audited(user, id, request)).await.map(written)
            }
            Verb::Delete => {
                let request = pb::DeleteRequest {
                    resource,
                    name,
                    options: delete_options(&case.body),
                    encoding,
                };
                client.delete(audited(user, id, request)).await.map(written)
            }
            Verb::DeleteCollection => {
                let options = delete_options(&case.body);
                let request = pb::DeleteCollectionRequest {
                    resource,
                    label_selector,
                    field_selector,
                    options,
                    encoding,
                };
                client.delete_collection(audited(user, id, request)).await.map(listed)
            }
        })
    }

    fn decode(&self, object: &pb::Object) -> Result<Value> {
        match (self.encoding, object.json.is_empty(), object.protobuf.is_empty(), &object.value) {
            (Encoding::Json | Encoding::Protobuf, false, true, None) => {
                Ok(serde_json::from_slice(&object.json)?)
            }
            (Encoding::Value, true, true, Some(object)) => Ok(from_struct(object)),
            (Encoding::Protobuf, true, false, None) => {
                let Unknown { type_meta, raw } = unwrap_envelope(&object.protobuf)?;
                summary(&type_meta.api_version, &type_meta.kind, &raw)
            }
            _ => bail!("wrong encoding: {object:?}"),
        }
    }
}

enum Reply {
    Object(pb::Object, HeaderMap),
    List(pb::ListResponse, HeaderMap),
    Written(pb::WriteResponse),
}

fn delete_options(options: &Value) -> Option<pb::DeleteOptions> {
    let text = |pointer: &str| {
        options.pointer(pointer).and_then(Value::as_str).unwrap_or_default().to_owned()
    };
    options.is_object().then(|| pb::DeleteOptions {
        dry_run: text("/dryRun/0") == "All",
        grace_period_seconds: options["gracePeriodSeconds"].as_i64(),
        propagation_policy: text("/propagationPolicy"),
        uid: text("/preconditions/uid"),
        resource_version: text("/preconditions/resourceVersion"),
    })
}

fn canonical_code(status: &Value) -> Code {
    match status["code"].as_u64().unwrap_or(0) {
        400 | 415 | 422 => Code::InvalidArgument,
        401 => Code::Unauthenticated,
        403 => Code::PermissionDenied,
        404 => Code::NotFound,
        405 => Code::Unimplemented,
        409 if status["reason"] == "AlreadyExists" => Code::AlreadyExists,
        409 => Code::Aborted,
        413 | 429 => Code::ResourceExhausted,
        _ => Code::Internal,
    }
}

fn warnings(headers: &HeaderMap) -> Vec<String> {
    let values = headers
        .get_all("warning")
        .iter()
        .filter_map(|value| value.as_bytes().strip_prefix(b"299 - "));
    values.filter_map(|quoted| serde_json::from_slice(quoted).ok()).collect()
}

fn to_value(value: &Value) -> prost_types::Value {
    let kind = match value {
        Value::Null => Kind::NullValue(0),
        Value::Bool(flag) => Kind::BoolValue(*flag),
        Value::Number(number) => Kind::NumberValue(number.as_f64().unwrap_or_default()),
        Value::String(text) => Kind::StringValue(text.clone()),
        Value::Array(items) => {
            Kind::ListValue(prost_types::ListValue { values: items.iter().map(to_value).collect() })
        }
        Value::Object(members) => {
            let fields =
                members.iter().map(|(name, value)| (name.clone(), to_value(value))).collect();
            Kind::StructValue(prost_types::Struct { fields })
        }
    };
    prost_types::Value { kind: Some(kind) }
}

pub fn from_struct(object: &prost_types::Struct) -> Value {
    object.fields.iter().map(|(name, value)| (name.clone(), from_value(value))).collect()
}

fn from_value(value: &prost_types::Value) -> Value {
    match &value.kind {
        None | Some(Kind::NullValue(_)) => Value::Null,
        Some(Kind::BoolValue(flag)) => json!(flag),
        Some(Kind::NumberValue(number)) if number.fract() == 0.0 => json!(*number as i64),
        Some(Kind::NumberValue(number)) => json!(number),
        Some(Kind::StringValue(text)) => json!(text),
        Some(Kind::ListValue(list)) => list.values.iter().map(from_value).collect(),
        Some(Kind::StructValue(object)) => from_struct(object),
    }
}
