//! Configuration fields for images: garbage collection, credential verification and parallel pulls.

use std::time::Duration;

use super::{Configuration, File, ValidationErrors};
use crate::images::verification::Verification;

impl Configuration {
    /// Applies and validates the image fields.
    pub(super) fn read_images(&mut self, file: &File, errors: &mut ValidationErrors) {
        self.images.high = file.image_gc_high_threshold_percent.unwrap_or(self.images.high);
        self.images.low = file.image_gc_low_threshold_percent.unwrap_or(self.images.low);
        if self.images.high > 100 {
            errors.add(
                "imageGCHighThresholdPercent",
                self.images.high,
                "must be between 0 and 100",
            );
        }
        if self.images.low >= self.images.high {
            errors.add(
                "imageGCLowThresholdPercent",
                self.images.low,
                "must be less than imageGCHighThresholdPercent",
            );
        }
        let age = file.image_minimum_gc_age.as_ref();
        self.images.age_min = errors.duration_or("imageMinimumGCAge", age, self.images.age_min);
        let longest = errors.duration_or(
            "imageMaximumGCAge",
            file.image_maximum_gc_age.as_ref(),
            Duration::ZERO,
        );
        if !longest.is_zero() && longest <= self.images.age_min {
            errors.add("imageMaximumGCAge", longest, "must be greater than imageMinimumGCAge");
        }
        self.images.age_max = Some(longest).filter(|longest| !longest.is_zero());
        let policy = &file.image_pull_credentials_verification_policy;
        let listed = &file.preloaded_images_verification_allowlist;
        match Verification::read(policy.as_deref(), listed) {
            Ok(verification) => self.verification = verification,
            Err((field, why)) => errors.add(field, (policy, listed), &why),
        }
        let is_serial = file.serialize_image_pulls == Some(true);
        match file.max_parallel_image_pulls {
            None if is_serial => self.pulls_max = 1,
            None => {}
            Some(most) if most > 1 && is_serial => {
                errors.add(
                    "maxParallelImagePulls",
                    most,
                    "cannot be larger than 1 unless serializeImagePulls is false",
                );
            }
            Some(most) => match usize::try_from(most) {
                Ok(most) if most > 0 => self.pulls_max = most,
                _ => errors.add("maxParallelImagePulls", most, "must be a positive number"),
            },
        }
    }
}
