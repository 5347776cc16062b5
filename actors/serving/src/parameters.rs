//! Reads the parameters of requests.

use std::collections::HashMap;

use starling_proto::inference::InferParameter;
use starling_proto::inference::infer_parameter::ParameterChoice;

pub type ParameterMap = HashMap<String, InferParameter>;

/// Requests with this parameter are counted and recorded only when `Inference::count_held` is called with its value.
pub const COUNT_WITH: &str = "starling_count_with";

pub fn text_parameter<'a>(parameters: &'a ParameterMap, name: &str) -> Option<&'a str> {
    parameters.get(name)?.as_text()
}

/// True for a boolean parameter that is true, or for the string `true`.
pub fn boolean_parameter(parameters: &ParameterMap, name: &str) -> bool {
    match parameters.get(name).and_then(|parameter| parameter.parameter_choice.as_ref()) {
        Some(ParameterChoice::BoolParam(value)) => *value,
        Some(ParameterChoice::StringParam(text)) => text == "true",
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_asks_for_quiet_by_boolean_or_text() {
        let with = |choice| {
            let parameter = InferParameter { parameter_choice: Some(choice) };
            ParameterMap::from([("starling_quiet".to_owned(), parameter)])
        };
        assert!(boolean_parameter(&with(ParameterChoice::BoolParam(true)), "starling_quiet"));
        assert!(boolean_parameter(&with(ParameterChoice::StringParam("true".into())), "starling_quiet"));
        assert!(!boolean_parameter(&with(ParameterChoice::StringParam("no".into())), "starling_quiet"));
        assert!(!boolean_parameter(&ParameterMap::new(), "starling_quiet"));
    }
}
