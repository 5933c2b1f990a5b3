//! CEL expressions over a request: the variables that they can use, and their validation when they
//! are stored.
//!
//! Takes the source of a match condition or of part of an admission policy, and the declarations in
//! scope. Reports syntax errors, undeclared references and a wrong result type.
//!
//! <https://kubernetes.io/docs/reference/using-api/cel/>

mod error;

use std::{collections::BTreeMap, sync::Arc};

use kontiki_cel::{Environment, Type, TypeProvider, TypeTable};

pub use error::{CompileError, compile};

/// Object type of `request`.
const REQUEST: &str = "kubernetes.AdmissionRequest";
/// Object type of `namespaceObject`.
const NAMESPACE: &str = "kubernetes.Namespace";
/// Object type of `variables`.
const VARIABLES: &str = "kubernetes.variables";
/// Maximum length of the result of a `messageExpression`.
const MESSAGE_BYTES_MAX: usize = 5 << 10;

/// Trims the result of a `messageExpression`. Returns `None` if it is empty, too long or
/// multi-line.
#[must_use]
pub fn sanitize_message(message: &str) -> Option<String> {
    let text = message.trim();
    (!text.is_empty() && text.len() <= MESSAGE_BYTES_MAX && !text.contains('\n'))
        .then(|| text.to_owned())
}

/// The required result type of an expression.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResultType {
    Any,
    Bool,
    /// A message string.
    String,
    /// An audit annotation value, or null.
    StringOrNull,
    /// An apply configuration.
    ApplyConfiguration,
    /// A list of JSON Patch operations.
    JsonPatch,
}

impl ResultType {
    fn allows(self, type_: &Type) -> bool {
        match self {
            Self::Any => true,
            Self::Bool => *type_ == Type::Bool,
            Self::String => *type_ == Type::String,
            Self::StringOrNull => matches!(type_, Type::String | Type::Null),
            Self::ApplyConfiguration => *type_ == Type::object("Object"),
            // An empty list has items of any type.
            Self::JsonPatch => {
                matches!(
                    type_,
                    Type::List(item, _) if matches!(
                        **item,
                        Type::Dyn | Type::Parameter(_),
                    ) || **item == Type::object("JSONPatch"),
                )
            }
        }
    }

    fn type_name(self) -> &'static str {
        match self {
            Self::Any => "dyn",
            Self::Bool => "bool",
            Self::String => "string",
            Self::StringOrNull => "one of [string null_type]",
            Self::ApplyConfiguration => "Object",
            Self::JsonPatch => "list(JSONPatch)",
        }
    }
}

/// The variables and types available to an expression.
#[derive(Clone, Debug)]
pub struct Scope {
    /// Type of `object` and `oldObject`.
    pub object: Type,
    /// Type of `params`; `None` leaves the variable undeclared.
    pub params: Option<Type>,
    /// Whether `authorizer` is declared.
    pub has_authorizer: bool,
    /// Whether the mutation types `Object` and `JSONPatch` can be constructed.
    pub has_mutation_types: bool,
    /// Object types reachable from `object` and `params`.
    pub types: TypeTable,
    variables: BTreeMap<String, Type>,
}

impl Scope {
    /// Creates a scope with a dynamically typed `object` and no `params`.
    #[must_use]
    pub fn new() -> Self {
        Self {
            object: Type::Dyn,
            params: None,
            has_authorizer: true,
            has_mutation_types: false,
            types: TypeTable::default(),
            variables: BTreeMap::new(),
        }
    }

    /// Declares `variables.<name>` for subsequent expressions.
    pub fn declare(&mut self, name: &str, type_: Type) {
        self.variables.insert(name.to_owned(), type_);
    }

    fn environment(&self) -> Environment {
        let mut table = self.types.clone();
        declare_request(&mut table);
        table.insert(VARIABLES, self.variables.clone());
        let types = ScopeTypes { table, has_mutation_types: self.has_mutation_types };
        let mut environment = Environment::new(Arc::new(types))
            .with_variable("object", self.object.clone())
            .with_variable("oldObject", self.object.clone())
            .with_variable("request", Type::object(REQUEST))
            .with_variable("namespaceObject", Type::object(NAMESPACE))
            .with_variable("variables", Type::object(VARIABLES));
        if let Some(params) = &self.params {
            environment = environment.with_variable("params", params.clone());
        }
        if self.has_authorizer {
            let opaque =
                |name: &str| Type::Opaque(format!("kubernetes.authorization.{name}").into());
            environment = environment
                .with_variable("authorizer", opaque("Authorizer"))
                .with_variable("authorizer.requestResource", opaque("ResourceCheck"));
        }
        environment
    }

    /// Compiles an expression and returns its result type.
    ///
    /// # Errors
    /// Compilation fails or `result_type` does not allow the type. The message matches
    /// kube-apiserver's.
    pub fn check(&self, source: &str, result_type: ResultType) -> Result<Type, CompileError> {
        let check_type = |type_: &Type| match result_type.allows(type_) {
            true => Ok(()),
            false => Err(CompileError::invalid(format!(
                "must evaluate to {} but got {type_}",
                result_type.type_name()
            ))),
        };
        compile(source, &self.environment(), check_type).map(|program| program.type_().clone())
    }
}

impl Default for Scope {
    fn default() -> Self {
        Self::new()
    }
}

/// Type provider for the declared object types and, optionally, the mutation types.
struct ScopeTypes {
    table: TypeTable,
    has_mutation_types: bool,
}

impl TypeProvider for ScopeTypes {
    fn field(&self, object: &str, field: &str) -> Option<Type> {
        let mutation_field = || {
            MutationTypes
                .field(object, field)
                .filter(|_| self.has_mutation_types && MutationTypes.contains(object))
        };
        self.table.field(object, field).or_else(mutation_field)
    }

    fn contains(&self, object: &str) -> bool {
        self.table.contains(object) || (self.has_mutation_types && MutationTypes.contains(object))
    }
}

/// The types that policy mutations can construct: `Object`, its field types, and `JSONPatch`.
pub struct MutationTypes;

impl TypeProvider for MutationTypes {
    fn field(&self, object: &str, field: &str) -> Option<Type> {
        let is_patch_field = matches!(field, "op" | "path" | "from" | "value");
        (object != "JSONPatch" || is_patch_field).then_some(Type::Dyn)
    }

    fn contains(&self, object: &str) -> bool {
        object == "JSONPatch" || object == "Object" || object.starts_with("Object.")
    }
}

fn declare_request(table: &mut TypeTable) {
    let mut add = |name: &str, fields: &[(&str, Type)]| {
        table.insert(
            name,
            fields.iter().map(|(field, type_)| ((*field).to_owned(), type_.clone())).collect(),
        );
    };
    let string_fields =
        |names: &[&'static str]| names.iter().map(|name| (*name, Type::String)).collect::<Vec<_>>();
    add("kubernetes.GroupVersionKind", &string_fields(&["group", "version", "kind"]));
    add("kubernetes.GroupVersionResource", &string_fields(&["group", "version", "resource"]));
    let kind = Type::object("kubernetes.GroupVersionKind");
    let resource = Type::object("kubernetes.GroupVersionResource");
    let mut user = string_fields(&["username", "uid"]);
    user.push(("groups", Type::list(Type::String)));
    user.push(("extra", Type::map(Type::list(Type::String))));
    add("kubernetes.UserInfo", &user);
    let mut request =
        string_fields(&["subResource", "requestSubResource", "name", "namespace", "operation"]);
    request.extend([
        ("kind", kind.clone()),
        ("resource", resource.clone()),
        ("requestKind", kind),
        ("requestResource", resource),
        ("userInfo", Type::object("kubernetes.UserInfo")),
        ("dryRun", Type::Bool),
        ("options", Type::Dyn),
    ]);
    add(REQUEST, &request);
    let mut metadata =
        string_fields(&["name", "generateName", "namespace", "UID", "resourceVersion"]);
    metadata.extend([
        ("labels", Type::map(Type::String)),
        ("annotations", Type::map(Type::String)),
        ("creationTimestamp", Type::Timestamp),
        ("deletionTimestamp", Type::Timestamp),
        ("deletionGracePeriodSeconds", Type::Int),
        ("generation", Type::Int),
        ("finalizers", Type::list(Type::String)),
    ]);
    add("kubernetes.NamespaceMetadata", &metadata);
    add("kubernetes.NamespaceSpec", &[("finalizers", Type::list(Type::String))]);
    let mut condition = string_fields(&["status", "type", "message", "reason"]);
    condition.push(("lastTransitionTime", Type::Timestamp));
    add("kubernetes.NamespaceCondition", &condition);
    let conditions = Type::list(Type::object("kubernetes.NamespaceCondition"));
    add("kubernetes.NamespaceStatus", &[("conditions", conditions), ("phase", Type::String)]);
    let parts = [("metadata", "Metadata"), ("spec", "Spec"), ("status", "Status")];
    let parts =
        parts.map(|(field, name)| (field, Type::object(&format!("kubernetes.Namespace{name}"))));
    add(NAMESPACE, &parts);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn assert_rejected(
        scope: &Scope,
        source: &str,
        result_type: ResultType,
        expected_message: &str,
    ) {
        let found = scope.check(source, result_type);
        assert!(
            found.as_ref().is_err_and(|error| error.to_string().contains(expected_message)),
            "{source}: {found:?}"
        );
    }

    #[test]
    fn undeclared_references_and_wrong_result_types_are_rejected() {
        let mut scope = Scope::new();
        for source in [
            "object.metadata.name != 'skip-me'",
            "request.userInfo.groups.exists(group, group == 'a') && !has(request.subResource)",
            "namespaceObject.metadata.labels['a'] == 'b'",
            "authorizer.group('').resource('pods').namespace('default').check('get').allowed()",
            "authorizer.requestResource.check('create').allowed()",
            "oldObject == null || object.spec == oldObject.spec",
        ] {
            assert_eq!(scope.check(source, ResultType::Bool), Ok(Type::Bool), "{source}");
        }
        assert_rejected(
            &scope,
            "... [] bad expression",
            ResultType::Bool,
            "compilation failed: ERROR: <input>:1:2: Syntax error",
        );
        assert_rejected(
            &scope,
            "request.nothing == ''",
            ResultType::Bool,
            "undefined field 'nothing'",
        );
        let no_pattern =
            "program instantiation failed: error parsing regexp: missing closing ): `(`";
        assert_rejected(&scope, "request.name.find('(') == ''", ResultType::Bool, no_pattern);
        assert_rejected(
            &scope,
            "params.max > 1",
            ResultType::Bool,
            "undeclared reference to 'params'",
        );
        assert_rejected(&scope, "variables.a", ResultType::Any, "undefined field 'a'");
        assert_rejected(&scope, "1", ResultType::Bool, "must evaluate to bool but got int");
        assert_rejected(
            &scope,
            "object.spec",
            ResultType::Bool,
            "must evaluate to bool but got dyn",
        );
        assert_rejected(
            &scope,
            "1",
            ResultType::StringOrNull,
            "must evaluate to one of [string null_type] but got int",
        );
        scope.declare("a", Type::Int);
        scope.params = Some(Type::Dyn);
        assert_eq!(scope.check("variables.a > params.max", ResultType::Bool), Ok(Type::Bool));
        scope.has_authorizer = false;
        assert_rejected(
            &scope,
            "authorizer.path('/').check('get').allowed()",
            ResultType::Bool,
            "undeclared reference to 'authorizer'",
        );
    }

    #[test]
    fn mutations_construct_configurations_and_patches() {
        let mut scope = Scope::new();
        let configuration = "Object{spec: Object.spec{replicas: 1}}";
        let patch = "[JSONPatch{op: 'add', path: '/a', value: 'b'}]";
        assert_rejected(&scope, configuration, ResultType::Any, "compilation failed");
        scope.has_mutation_types = true;
        for (source, result_type) in [
            (configuration, ResultType::ApplyConfiguration),
            (patch, ResultType::JsonPatch),
            ("[]", ResultType::JsonPatch),
        ] {
            assert!(
                scope.check(source, result_type).is_ok(),
                "{source}: {:?}",
                scope.check(source, result_type)
            );
        }
        assert_rejected(
            &scope,
            patch,
            ResultType::ApplyConfiguration,
            "must evaluate to Object but got list(JSONPatch)",
        );
        assert_rejected(
            &scope,
            "'x'",
            ResultType::JsonPatch,
            "must evaluate to list(JSONPatch) but got string",
        );
    }
}
