//! The diagnosis behind `kontiki status` and the dashboard, for every kind of cluster.
//!
//! `observe` reads the servers and the API's `objects`, and a local cluster adds its
//! [`HostStatus`]. `diagnosis` is a pure function from those observations to a [`Report`].

mod diagnosis;
mod host;
mod leases;
mod load_balancers;
mod objects;
mod observe;
mod report;

pub use self::{
    diagnosis::diagnose,
    host::{HostStatus, ObservedNode, ProcessState},
    observe::{ApiState, Observation, Target, observe, report, sample_api_state},
    report::{Health, ObjectRef, Problem, ReadyCount, Report},
};
