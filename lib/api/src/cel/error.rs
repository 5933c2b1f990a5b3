//! Compilation of CEL expressions, with kube-apiserver's error messages.

use kontiki_cel::{Environment, Program, Type};

use crate::{
    check::{At, Errors},
    field::{ErrorType, FieldError},
};

/// An error from compiling an expression.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct CompileError {
    message: String,
    /// Whether the error occurred while instantiating the program. kube-apiserver reports such
    /// errors as internal errors.
    is_internal: bool,
}

impl CompileError {
    /// An error in the expression itself.
    pub(crate) fn invalid(message: String) -> Self {
        Self { message, is_internal: false }
    }

    /// Adds this error to the field errors of the object that contains the expression.
    pub fn report(&self, expression: &At<'_>, errors: &mut Errors) {
        if self.is_internal {
            let type_ = ErrorType::Internal;
            let field = expression.path.to_string();
            errors.push(FieldError {
                type_,
                field,
                value: String::new(),
                detail: self.message.clone(),
            });
        } else {
            expression.invalid(&self.message, errors);
        }
    }
}

/// Compiles an expression and validates its result type with `check_type`.
pub fn compile(
    source: &str,
    environment: &Environment,
    check_type: impl Fn(&Type) -> Result<(), CompileError>,
) -> Result<Program, CompileError> {
    let program = Program::compile(source, environment)
        .map_err(|issues| CompileError::invalid(format!("compilation failed: {issues}")))?;
    check_type(program.type_())?;
    match program.instantiate() {
        Ok(()) => Ok(program),
        Err(error) => Err(CompileError {
            message: format!("program instantiation failed: {error}"),
            is_internal: true,
        }),
    }
}
