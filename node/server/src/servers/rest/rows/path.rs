//! Parses the URL paths that take rows of plain JSON, such as `/v1/models/churn:predict`. The routers cannot match a
//! verb after a name, so the table of endpoints and the handlers both find it with [`split_verb`].

use percent_encoding::percent_decode_str;

use crate::servers::rest::target::ModelPath;

const MODELS: &str = "/v1/models/";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Verb {
    Predict,
    /// A prediction with its explanation.
    Explain,
    /// MLflow's endpoint, which is a segment of the path.
    Invocations,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(in crate::servers::rest) struct RowsPath {
    pub(in crate::servers::rest) target: ModelPath,
    pub(super) verb: Verb,
}

impl RowsPath {
    /// `None` for any other path. It does not check whether the caller may use the model.
    pub(in crate::servers::rest) fn parse(path: &str) -> Option<Self> {
        let (path, verb) =
            split_verb(path).or_else(|| Some((path.strip_suffix("/invocations")?, Verb::Invocations)))?;
        let named = path.strip_prefix(MODELS)?;
        let (model, version) = match named.split_once('/') {
            Some((model, rest)) => (model, decoded(rest.strip_prefix("versions/")?)?),
            None => (named, String::new()),
        };
        Some(Self { target: ModelPath { model: decoded(model)?, version }, verb })
    }
}

/// Splits `:predict` or `:explain` from the path of a model. Some clients encode the colon.
pub(in crate::servers) fn split_verb(path: &str) -> Option<(&str, Verb)> {
    if !path.starts_with(MODELS) {
        return None;
    }
    let (rest, verb) = match path.strip_suffix("predict") {
        Some(rest) => (rest, Verb::Predict),
        None => (path.strip_suffix("explain")?, Verb::Explain),
    };
    Some(([":", "%3A", "%3a"].into_iter().find_map(|colon| rest.strip_suffix(colon))?, verb))
}

fn decoded(segment: &str) -> Option<String> {
    let is_segment = !segment.is_empty() && !segment.contains('/');
    is_segment.then(|| percent_decode_str(segment).decode_utf8_lossy().into_owned())
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;
    use crate::servers::auth::endpoints::Endpoints;

    #[test]
    fn a_path_is_a_prediction_exactly_if_it_needs_the_role_predictor() {
        let endpoints = Endpoints::rest();
        for (path, expected) in [
            ("/v1/models/m:predict", Some(("m", "", Verb::Predict))),
            ("/v1/models/m%2D1%3Apredict", Some(("m-1", "", Verb::Predict))),
            ("/v1/models/m/versions/v2:explain", Some(("m", "v2", Verb::Explain))),
            ("/v1/models/predict/invocations", Some(("predict", "", Verb::Invocations))),
            ("/v1/models/m/versions/3/invocations", Some(("m", "3", Verb::Invocations))),
            ("/v1/models/predict", None),
            ("/v1/models/invocations", None),
            ("/v1/models/m/versions/invocations", None),
            ("/v1/models/m:classify", None),
            ("/v1/models/:predict", None),
            ("/v1/models/m/:predict", None),
            ("/v1/models/m/invocations:predict", None),
            ("/v2/models/m:predict", None),
        ] {
            let found = RowsPath::parse(path);
            let parts = found.as_ref().map(|path| (&*path.target.model, &*path.target.version, path.verb));
            assert_eq!(parts, expected, "{path}");
            let needs_predictor =
                endpoints.at(path).is_some_and(|endpoint| endpoint.min_role == Role::Predictor);
            assert_eq!(needs_predictor, expected.is_some(), "{path}");
        }
    }
}
