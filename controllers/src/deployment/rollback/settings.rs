//! Parses the Deployment annotations that configure automatic rollback. No I/O.

use crate::model::Meta;

/// `true` enables automatic rollback.
pub const ENABLED: &str = "kontiki.io/rollback-on-failure";
/// Overrides [`DEFAULT_STABILIZATION`].
pub const STABILIZATION: &str = "kontiki.io/rollback-stabilization-seconds";
const DEFAULT_STABILIZATION: u32 = 60;

/// Settings of a Deployment that has automatic rollback.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Settings {
    /// Seconds for which all pods of a revision must stay ready, without a restart, before it is
    /// good.
    pub stabilization_seconds: i64,
}

/// The result of [`Settings::parse`].
pub struct ParsedSettings {
    /// `None` if automatic rollback is off.
    pub settings: Option<Settings>,
    /// A message for each invalid annotation.
    pub errors: Vec<String>,
}

impl Settings {
    pub fn parse(deployment: &Meta) -> ParsedSettings {
        let mut errors = Vec::new();
        let enabled = deployment.annotations.get(ENABLED).is_some_and(|value| {
            value.parse().unwrap_or_else(|_| {
                errors.push(format!(
                    "{ENABLED}: {value:?} is neither \"true\" nor \"false\"; automatic rollback \
                     is off"
                ));
                false
            })
        });
        let seconds =
            deployment.annotations.get(STABILIZATION).map_or(DEFAULT_STABILIZATION, |value| {
                value.parse().unwrap_or_else(|_| {
                    errors.push(format!(
                        "{STABILIZATION}: {value:?} is not a number of seconds; using \
                         {DEFAULT_STABILIZATION}"
                    ));
                    DEFAULT_STABILIZATION
                })
            });
        if deployment.annotations.contains_key(STABILIZATION)
            && !deployment.annotations.contains_key(ENABLED)
        {
            errors.push(format!("{STABILIZATION} has no effect without {ENABLED}: \"true\""));
        }
        ParsedSettings {
            settings: enabled.then_some(Self { stabilization_seconds: seconds.into() }),
            errors,
        }
    }
}
