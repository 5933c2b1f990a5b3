//! Configuration fields for images: garbage collection, credential verification and parallel pulls.

use std::time::Duration;

use super::{Configuration, File, ValidationErrors};
use crate::images::verification::Verification;

impl Configuration {
    /// Applies and validates the image fields.
    pub(super) fn apply_images(&mut self, file: &File, errors: &mut ValidationErrors) {
        self.image_gc.high_threshold_percent =
            file.image_gc_high_threshold_percent.unwrap_or(self.image_gc.high_threshold_percent);
        self.image_gc.low_threshold_percent =
            file.image_gc_low_threshold_percent.unwrap_or(self.image_gc.low_threshold_percent);
        if self.image_gc.high_threshold_percent > 100 {
            errors.add(
                "imageGCHighThresholdPercent",
                self.image_gc.high_threshold_percent,
                "must be between 0 and 100",
            );
        }
        if self.image_gc.low_threshold_percent >= self.image_gc.high_threshold_percent {
            errors.add(
                "imageGCLowThresholdPercent",
                self.image_gc.low_threshold_percent,
                "must be less than imageGCHighThresholdPercent",
            );
        }
        let age = file.image_minimum_gc_age.as_ref();
        self.image_gc.age_min =
            errors.parse_duration_or("imageMinimumGCAge", age, self.image_gc.age_min);
        let max_age = errors.parse_duration_or(
            "imageMaximumGCAge",
            file.image_maximum_gc_age.as_ref(),
            Duration::ZERO,
        );
        if !max_age.is_zero() && max_age <= self.image_gc.age_min {
            errors.add("imageMaximumGCAge", max_age, "must be greater than imageMinimumGCAge");
        }
        self.image_gc.age_max = Some(max_age).filter(|max_age| !max_age.is_zero());
        let policy = &file.image_pull_credentials_verification_policy;
        let allowlist = &file.preloaded_images_verification_allowlist;
        match Verification::parse(policy.as_deref(), allowlist) {
            Ok(verification) => self.pull_verification = verification,
            Err(error) => errors.add(error.field(), (policy, allowlist), &error.to_string()),
        }
        let is_serial = file.serialize_image_pulls == Some(true);
        match file.max_parallel_image_pulls {
            None if is_serial => self.max_parallel_image_pulls = 1,
            None => {}
            Some(limit) if limit > 1 && is_serial => {
                errors.add(
                    "maxParallelImagePulls",
                    limit,
                    "cannot be larger than 1 unless serializeImagePulls is false",
                );
            }
            Some(limit) => match usize::try_from(limit) {
                Ok(limit) if limit > 0 => self.max_parallel_image_pulls = limit,
                _ => errors.add("maxParallelImagePulls", limit, "must be a positive number"),
            },
        }
    }
}
