//! The caller of a request, and the models that it may access.

use std::sync::Arc;

use starling_control::teams::Team;
use starling_domain::{ModelName, Principal};
use starling_engine::InferError;
use starling_monitoring::alerts::matches_pattern;
use starling_resources::tokens::Role;

use super::code_permission::{CodeForbidden, CodePermission};
use crate::error::OperationError;

/// Stored in the extensions of each admitted request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AuthContext {
    /// Name of the caller in events.
    pub principal: Principal,
    pub models: ModelPatterns,
    /// The caller's role. Handlers check it themselves if the required role depends on the call's arguments.
    pub role: Role,
    /// Whether the caller may push models that run code, such as Python models.
    pub code: CodePermission,
}

/// Patterns for the names of allowed models. By default, all models are allowed.
#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
pub struct ModelPatterns(Limit);

#[derive(Debug, Clone, Default, PartialEq, Eq, Hash)]
enum Limit {
    #[default]
    None,
    Patterns(Arc<[String]>),
    /// The caller is a member of these teams.
    Teams(Arc<[Arc<Team>]>),
}

/// The model may exist, but that is not revealed to callers without access to it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("there is no model '{0}' that you may access")]
pub(crate) struct ModelForbidden(String);

impl AuthContext {
    /// A caller without a token, with access to all models. Its role is set later, when `PortEntry` admits it.
    pub fn unrestricted(principal: Principal) -> Self {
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
    pub(crate) fn new(patterns: Vec<String>) -> Self {
        Self(if patterns.is_empty() { Limit::None } else { Limit::Patterns(patterns.into()) })
    }

    /// An empty list allows no model.
    pub(super) fn for_teams(teams: Arc<[Arc<Team>]>) -> Self {
        Self(Limit::Teams(teams))
    }

    pub fn are_all(&self) -> bool {
        matches!(self.0, Limit::None)
    }

    /// The caller's teams; `None` if it is no member of any.
    pub(crate) fn teams(&self) -> Option<&[Arc<Team>]> {
        match &self.0 {
            Limit::Teams(teams) => Some(teams),
            Limit::None | Limit::Patterns(_) => None,
        }
    }

    /// Whether the token is for this model. A text that is not a model name matches no pattern, because a
    /// path such as `shop-a/../clinic` may lead to a model other than the one that it begins with.
    pub(crate) fn have(&self, model: &str) -> bool {
        self.cover("*") || model.parse().is_ok_and(|name| self.allow(&name))
    }

    pub(crate) fn check(&self, model: &str) -> Result<(), ModelForbidden> {
        if self.have(model) { Ok(()) } else { Err(ModelForbidden(model.to_owned())) }
    }

    /// Like [`Self::check`], for the model of a prediction id. The error leaves out the name, which the caller has not
    /// given.
    pub(crate) fn check_prediction(&self, model: &str) -> Result<(), tonic::Status> {
        if self.have(model) {
            return Ok(());
        }
        Err(tonic::Status::not_found("this prediction is from no model that you may access"))
    }

    /// Like [`Self::check`], but also validates the name. Calls that read the inference log need this: they use it
    /// as a folder name without looking the model up, because the log also covers deleted models.
    pub(crate) fn parse(&self, model: &str) -> Result<ModelName, tonic::Status> {
        self.check(model)?;
        model.parse::<ModelName>().map_err(|error| tonic::Status::invalid_argument(error.to_string()))
    }

    fn allow(&self, model: &ModelName) -> bool {
        self.cover(model.as_str())
    }

    /// Whether the token is for all models that `pattern` matches, such as the `only` field of an alert silence. If one
    /// of the token's patterns matches `pattern` as a plain string, it also matches every name that `pattern` matches.
    pub(crate) fn cover(&self, pattern: &str) -> bool {
        match &self.0 {
            Limit::None => true,
            Limit::Patterns(own) => own.iter().any(|own| matches_pattern(own, pattern)),
            Limit::Teams(teams) => teams.iter().any(|team| team.owns(pattern)),
        }
    }
}

impl From<ModelForbidden> for InferError {
    fn from(error: ModelForbidden) -> Self {
        Self::NotFound(error.to_string())
    }
}

impl From<ModelForbidden> for OperationError {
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
    fn a_model_matches_by_its_name_or_a_pattern() {
        let models = ModelPatterns::new(vec!["digits-*".to_owned(), "fraud".to_owned()]);
        for (name, may) in
            [("digits-new", true), ("fraud", true), ("fraud-2", false), ("digits", false), ("", false)]
        {
            assert_eq!(models.check(name).is_ok(), may, "{name}");
        }
        assert_eq!(ModelPatterns::new(Vec::new()).check("anything"), Ok(()));
    }

    #[test]
    fn a_text_that_is_no_name_matches_no_pattern_and_becomes_no_path() {
        let shop = ModelPatterns::new(vec!["shop-*".to_owned(), "*-shop".to_owned()]);
        for text in
            ["shop-a/../clinic", "shop-a\\..\\clinic", "shop-%2F", "clinic/../a-shop", "shop-*", "shop- "]
        {
            assert!(!shop.have(text), "{text}");
            assert_eq!(shop.parse(text).unwrap_err().code(), tonic::Code::NotFound);
            assert_eq!(
                ModelPatterns::default().parse(text).unwrap_err().code(),
                tonic::Code::InvalidArgument
            );
        }
        assert!(shop.cover("shop-a*") && !shop.cover("sh*"));
    }
}
