//! Parses `DeleteOptions` from the request body, or from the query if there is no body.

use kontiki_api::{
    decode,
    field::FieldError,
    object::{Pointer, text},
    status::Status,
};
use serde_json::{Value, json};

use crate::{
    call::{Call, check_dry_run},
    handlers::{body, read},
};

/// `propagationPolicy`: how the garbage collector treats dependents.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Propagation {
    /// Dependents are deleted after the owner.
    Background,
    /// Dependents are deleted before the owner.
    Foreground,
    /// Dependents are kept.
    Orphan,
}

/// Parsed `DeleteOptions`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Options {
    pub grace_period_seconds: Option<i64>,
    pub uid: Option<String>,
    pub resource_version: Option<String>,
    /// If `None`, the object's finalizers and its kind's default decide.
    pub propagation: Option<Propagation>,
    /// The deprecated `orphanDependents`.
    pub orphan_dependents: Option<bool>,
    pub dry_run: bool,
    /// The `DeleteOptions` object passed to admission.
    pub admission_object: Value,
}

impl Options {
    /// Parses the options of a delete request.
    ///
    /// # Errors
    /// 400 if they are malformed, 422 if they are invalid or conflict.
    pub(super) fn from_call(call: &Call) -> Result<Self, Status> {
        let sent = if call.body.is_empty() {
            parse_query(call)?
        } else {
            decode::decode_delete_options(&body::json(call, "DeleteOptions")?)?
        };
        let options = Self::validate(&sent)
            .map(|options| Self { admission_object: to_admission_object(sent), ..options });
        // Honour `dryRun` in the query even if there is a body, because that is the safe choice.
        let query_dry_run = call.dry_run_option().map_err(|error| invalid_options(&[error]))?;
        options
            .map(|options| Self { dry_run: options.dry_run || query_dry_run, ..options })
            .map_err(|errors| invalid_options(&errors))
    }

    /// Parses options embedded in another request, such as an Eviction.
    pub(super) fn from_value(sent: &Value, dry_run: bool) -> Result<Self, Status> {
        let options = Self::validate(sent).map_err(|errors| invalid_options(&errors))?;
        Ok(Self { dry_run: options.dry_run || dry_run, ..options })
    }

    fn validate(sent: &Value) -> Result<Self, Vec<FieldError>> {
        let mut errors = Vec::new();
        let policy = text(sent, "/propagationPolicy");
        let orphan_dependents = sent["orphanDependents"].as_bool();
        if orphan_dependents.is_some() && !policy.is_empty() {
            let detail = "orphanDependents and deletionPropagation cannot be both set";
            errors.push(FieldError::invalid("propagationPolicy", &policy.into(), detail));
        }
        let propagation = match policy {
            "" => None,
            "Background" => Some(Propagation::Background),
            "Foreground" => Some(Propagation::Foreground),
            "Orphan" => Some(Propagation::Orphan),
            other => {
                let supported = ["Foreground", "Background", "Orphan", "nil"];
                errors.push(FieldError::not_supported(
                    "propagationPolicy",
                    &other.into(),
                    &supported,
                ));
                None
            }
        };
        let dry_run: Vec<&str> =
            sent["dryRun"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
        errors.extend(check_dry_run(&dry_run).err());
        let precondition = |field: &str| {
            sent.at(&format!("/preconditions/{field}")).and_then(Value::as_str).map(str::to_owned)
        };
        if !errors.is_empty() {
            return Err(errors);
        }
        Ok(Self {
            // A negative grace period is treated as one second.
            grace_period_seconds: sent["gracePeriodSeconds"]
                .as_i64()
                .map(|seconds| if seconds < 0 { 1 } else { seconds }),
            uid: precondition("uid"),
            resource_version: precondition("resourceVersion"),
            propagation,
            orphan_dependents,
            dry_run: !dry_run.is_empty(),
            admission_object: Value::Null,
        })
    }
}

fn to_admission_object(mut sent: Value) -> Value {
    if let Some(members) = sent.as_object_mut() {
        members.retain(|_, value| !value.is_null());
        members.insert("kind".into(), "DeleteOptions".into());
        members.insert("apiVersion".into(), "meta.k8s.io/v1".into());
    }
    sent
}

fn parse_query(call: &Call) -> Result<Value, Status> {
    let info = &call.info;
    let mut sent = json!({});
    if let Some(seconds) = info.query.get("gracePeriodSeconds") {
        sent["gracePeriodSeconds"] = read::parse_integer(seconds)?.into();
    }
    if info.query.contains_key("orphanDependents") {
        sent["orphanDependents"] = info.flag("orphanDependents").into();
    }
    if !info.parameter("propagationPolicy").is_empty() {
        sent["propagationPolicy"] = info.parameter("propagationPolicy").into();
    }
    if !info.parameter("dryRun").is_empty() {
        sent["dryRun"] = json!([info.parameter("dryRun")]);
    }
    for name in ["uid", "resourceVersion"] {
        if !info.parameter(name).is_empty() {
            sent["preconditions"][name] = info.parameter(name).into();
        }
    }
    Ok(sent)
}

fn invalid_options(errors: &[FieldError]) -> Status {
    Status::invalid("meta.k8s.io", "DeleteOptions", "", errors)
}
