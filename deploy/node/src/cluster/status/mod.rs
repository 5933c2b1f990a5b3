//! The diagnosis behind `kontiki status` and the dashboard, for every kind of cluster.
//!
//! `observe` reads the servers and the API's `objects`, and [`local`] adds the process state of a local cluster. `diagnosis` is a
//! pure function from those observations to a [`Report`].

mod diagnosis;
pub mod local;
mod objects;
mod observe;
mod report;

pub use self::{
    observe::{Target, report},
    report::{Problem, Ready, Report, Verdict},
};
