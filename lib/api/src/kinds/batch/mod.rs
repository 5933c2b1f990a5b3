//! Kinds in the `batch` API group.

mod cron_job;
mod failure_policy;
mod job;
mod job_status;

pub use cron_job::CRON_JOB;
pub use job::JOB;
