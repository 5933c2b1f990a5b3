//! The strategy for ServiceAccount objects.

use jiff::Timestamp;
use serde_json::Value;

use super::{
    common::{AGE, NAME, age, items_mut, name},
    warnings,
};
use crate::{
    check::{At, Errors},
    field::FieldError,
    strategy::{Column, Strategy},
};

const COLUMNS: &[Column] = &[NAME, AGE];

/// Minimum lifetime of a token requested by a projected volume or a CSI driver.
const TOKEN_SECONDS_MIN: i64 = 600;
const TOKEN_SECONDS_MAX: i64 = 1 << 32;

/// Validates a token's `expirationSeconds`.
pub(super) fn check_token_expiration(seconds: &At<'_>, errors: &mut Errors) {
    match seconds.number() {
        Some(number) if number < TOKEN_SECONDS_MIN => {
            seconds.invalid("may not specify a duration less than 10 minutes", errors);
        }
        Some(number) if number > TOKEN_SECONDS_MAX => {
            seconds.invalid("may not specify a duration larger than 2^32 seconds", errors);
        }
        _ => {}
    }
}

pub struct ServiceAccountStrategy;

/// Drops every field except `name` from the Secret references.
fn clean_secret_references(object: &mut Value) {
    for secret in items_mut(object, "/secrets").filter_map(Value::as_object_mut) {
        secret.retain(|field, _| field == "name");
    }
}

impl Strategy for ServiceAccountStrategy {
    fn prepare_for_create(&self, object: &mut Value, _now: Timestamp) {
        clean_secret_references(object);
    }

    fn prepare_for_update(&self, new: &mut Value, _old: &Value) {
        clean_secret_references(new);
    }

    fn validate(&self, _object: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    fn validate_update(&self, _new: &Value, _old: &Value) -> Vec<FieldError> {
        Vec::new()
    }

    fn warnings(&self, object: &Value, old: Option<&Value>) -> Vec<String> {
        warnings::for_service_account(object, old)
    }

    fn columns(&self) -> &'static [Column] {
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object), age(object, now)]
    }
}
