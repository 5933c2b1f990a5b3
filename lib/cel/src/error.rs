//! Compile errors and evaluation errors.

use std::fmt;

/// Limit on reported issues, each of which repeats its source line.
const ISSUES_MAX: usize = 100;

/// A compile error.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Issue {
    /// Byte offset in the source.
    pub offset: usize,
    pub message: String,
}

/// All compile errors of an expression, formatted as in cel-go.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub struct Issues {
    text: String,
    pub issues: Vec<Issue>,
}

impl Issues {
    /// Sorts the issues by source position.
    #[must_use]
    pub fn new(source: &str, mut issues: Vec<Issue>) -> Self {
        issues.sort_by_key(|issue| issue.offset);
        issues.truncate(ISSUES_MAX);
        Self { text: source.to_owned(), issues }
    }
}

impl fmt::Display for Issues {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, issue) in self.issues.iter().enumerate() {
            if index > 0 {
                formatter.write_str("\n")?;
            }
            if self.text.is_empty() {
                write!(formatter, "ERROR: <input>:1:0: {}", issue.message)?;
                continue;
            }
            let before = self.text.get(..issue.offset).unwrap_or(&self.text);
            let line = before.matches('\n').count() + 1;
            let column = before.rsplit('\n').next().unwrap_or_default().chars().count();
            let text = self.text.lines().nth(line - 1).unwrap_or_default();
            write!(
                formatter,
                "ERROR: <input>:{line}:{}: {}\n | {text}\n | {}^",
                column + 1,
                issue.message,
                ".".repeat(column)
            )?;
        }
        Ok(())
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EvalError {
    /// A runtime error, such as a missing key or an overflow.
    #[error("{0}")]
    Failed(String),
    /// The evaluation exceeded its cost budget.
    #[error("operation cancelled: actual cost limit exceeded")]
    CostExceeded,
}

impl EvalError {
    pub fn new(message: impl Into<String>) -> Self {
        Self::Failed(message.into())
    }

    /// The error for arguments that match no overload of a function.
    #[must_use]
    pub fn no_such_overload() -> Self {
        Self::new("no such overload")
    }
}

/// An invalid regular expression, with the message of Go's `regexp`.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum RegexpError {
    #[error("error parsing regexp: {reason}: `{fragment}`")]
    Syntax { reason: &'static str, fragment: String },
    #[error("error parsing regexp: expression too large")]
    TooLarge,
    /// The `regex` crate rejected the translated pattern.
    #[error("error parsing regexp: {0}")]
    Engine(regex::Error),
}

impl RegexpError {
    pub(crate) fn syntax(reason: &'static str, fragment: &str) -> Self {
        Self::Syntax { reason, fragment: fragment.to_owned() }
    }
}

/// An invalid constant in an expression that passed the type check.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
pub enum InstantiationError {
    #[error(transparent)]
    Conversion(EvalError),
    #[error(transparent)]
    Pattern(RegexpError),
}
