//! The caller of a request, and the models that it may access.

use std::sync::Arc;

use starling_control::alerts::matches_pattern;
use starling_control::tokens::Role;
use starling_domain::Principal;
use starling_engine::InferError;

use super::code_permission::{CodeForbidden, CodePermission};

/// Stored in the extensions of each admitted request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthContext {
    /// Name of the caller in events.
    pub principal: Principal,
    pub models: ModelPatterns,
    /// For calls whose least role depends on what they ask for.
    pub role: Role,
    pub code: CodePermission,
}

/// Patterns for the names of allowed models. By default, all models are allowed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ModelPatterns(Option<Arc<[String]>>);

/// The model may exist. Callers without access to it are not told.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("there is no model '{0}' that you may ask about")]
pub(super) struct ModelForbidden(String);

impl AuthContext {
    /// A caller without a token, with access to all models. The entry of the port sets its role.
    pub fn everywhere(principal: Principal) -> Self {
        Self {
            principal,
            models: ModelPatterns::default(),
            role: Role::Anyone,
            code: Err(CodeForbidden::NoToken),
        }
    }
}

impl ModelPatterns {
    /// An empty list allows all models.
    pub(super) fn of(patterns: Vec<String>) -> Self {
        Self((!patterns.is_empty()).then(|| patterns.into()))
    }

    pub fn are_all(&self) -> bool {
        self.0.is_none()
    }

    pub(crate) fn have(&self, model: &str) -> bool {
        self.check(model).is_ok()
    }

    pub(super) fn check(&self, model: &str) -> Result<(), ModelForbidden> {
        let Some(patterns) = &self.0 else { return Ok(()) };
        match patterns.iter().any(|pattern| matches_pattern(pattern, model)) {
            true => Ok(()),
            false => Err(ModelForbidden(model.to_owned())),
        }
    }
}

impl From<ModelForbidden> for InferError {
    fn from(error: ModelForbidden) -> Self {
        Self::NotFound(error.to_string())
    }
}

impl From<ModelForbidden> for tonic::Status {
    fn from(error: ModelForbidden) -> Self {
        Self::not_found(error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_is_meant_by_its_name_or_a_part_of_it() {
        let models = ModelPatterns::of(vec!["digits-*".to_owned(), "fraud".to_owned()]);
        for (name, may) in
            [("digits-new", true), ("fraud", true), ("fraud-2", false), ("digits", false), ("", false)]
        {
            assert_eq!(models.check(name).is_ok(), may, "{name}");
        }
        assert_eq!(ModelPatterns::of(Vec::new()).check("anything"), Ok(()));
    }
}
