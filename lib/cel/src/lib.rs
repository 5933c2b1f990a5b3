//! The Common Expression Language (CEL) as Kubernetes uses it.
//!
//! An expression and the types of its variables are compiled into a checked [`Program`]. Evaluating
//! it with values for the variables returns a [`Value`] or an error, within a cost limit. The crate
//! is pure: no I/O and no clock, and the host passes in its extensions, such as an authorizer. It
//! does not depend on Kubernetes objects: the caller that has a schema supplies the fields of each
//! type ([`Types`]).
//!
//! The parser and evaluator are implemented here because the `cel` crate's evaluator supports
//! neither optional values nor types, and its parser depends on an ANTLR runtime.
//!
//! Start at [`Program`].

mod ast;
#[cfg(test)]
mod bad_input;
mod check;
mod cost;
mod error;
mod eval;
mod functions;
mod instant;
mod json;
mod lexer;
mod list;
mod macros;
mod names;
mod nfa;
mod operators;
mod parser;
mod patterns;
mod program;
mod quantity;
mod regexp;
mod semver;
mod signatures;
mod types;
mod url;
mod value;

pub use cost::{DeclaredSize, VariableSizes};

pub use error::{EvalError, InstantiationError, Issue, Issues, RegexpError};
pub use eval::Budget;
pub use functions::time::parse_duration_with_unit_names;
pub use instant::Instant;
pub use json::{from_json, to_json};
pub use list::{List, ListType};
pub use names::{escape, is_identifier, unescape};
pub use program::{Environment, Program, Variables};
pub use regexp::{Regexp, compile_regexp};
pub use semver::is_semver;
pub use types::{NoTypes, Type, TypeProvider, TypeTable};
pub use value::{HostValue, Key, Value};
