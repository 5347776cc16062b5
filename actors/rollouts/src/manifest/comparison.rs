//! Parses the `comparison` field of manifests, which decides when a shadow's prediction counts as equal to the live
//! one.
//!
//! A `…Form` type holds the fields as users write them. A mapping with the key `outputs` or `others` is read as
//! `ByOutput`. Any other value, such as `exact`, is read as `Otherwise`, and applies to all outputs.

use std::collections::BTreeMap;

use schemars::JsonSchema;
use serde::Deserialize;
use starling_domain::PartsPerMillion;
use starling_domain::routes::shadows::{Agreement, Comparison};

use super::envelope::allow_keyword;
use super::values::{Nano, Portion};

/// Conditions under which two predictions count as the same.
#[derive(Debug, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[schemars(untagged)]
pub enum ComparisonForm {
    #[serde(rename = "outputs|others")]
    ByOutput {
        /// Outputs that are compared in their own way, by name.
        outputs: Option<BTreeMap<String, AgreementForm>>,
        /// How all other outputs are compared.
        others: Option<AgreementForm>,
    },
    Otherwise(AgreementForm),
}

/// How an output is compared.
#[derive(Debug, Clone, Copy, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
#[schemars(transform = allow_keyword)]
pub enum AgreementForm {
    /// The same bytes.
    Exact {},
    /// In each row, the greatest number is at the same index. Unless it is given for a named output, that applies only
    /// to the scores of classes.
    TopOne {},
    /// Each number is near the live one.
    Tolerance {
        /// Largest distance. Default: 1e-6.
        absolute: Option<Nano>,
        /// Largest distance as a part of the live number. Default: 1e-3.
        relative: Option<Nano>,
    },
    /// Rows are near each other as distributions.
    Distance {
        /// Largest total variation distance. Default: 1%.
        max: Option<Portion>,
    },
    /// The output is not compared, as for a timestamp.
    Ignore {},
}

/// Converts a comparison, which may be absent.
pub fn comparison(form: Option<ComparisonForm>) -> Comparison {
    let (outputs, others) = match form {
        None => (None, None),
        Some(ComparisonForm::Otherwise(all)) => (None, Some(all)),
        Some(ComparisonForm::ByOutput { outputs, others }) => (outputs, others),
    };
    let outputs = outputs.into_iter().flatten().map(|(name, form)| (name, form.into())).collect();
    Comparison { outputs, others: others.map_or(Agreement::TopOne, Agreement::from) }
}

impl From<AgreementForm> for Agreement {
    fn from(form: AgreementForm) -> Self {
        match form {
            AgreementForm::Exact {} => Self::Exact,
            AgreementForm::TopOne {} => Self::TopOne,
            AgreementForm::Ignore {} => Self::Ignore,
            AgreementForm::Tolerance { absolute, relative } => Self::Tolerance {
                absolute_nano: absolute.map_or(Self::ABSOLUTE_NANO, |nano| nano.0),
                relative_nano: relative.map_or(Self::RELATIVE_NANO, |nano| nano.0),
            },
            AgreementForm::Distance { max } => {
                let default = || PartsPerMillion::new(10_000).unwrap_or_default();
                Self::Distance { max: max.map_or_else(default, |max| max.0) }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::reader;
    use super::*;

    fn read(value: serde_json::Value) -> Result<Comparison, String> {
        let read = reader::read(&value, &value).map(comparison);
        read.map_err(|error| error.with_path_prefix("comparison").to_string())
    }

    #[test]
    fn outputs_may_share_one_comparison_or_each_have_their_own() {
        assert_eq!(read(json!("exact")).unwrap(), Comparison { outputs: vec![], others: Agreement::Exact });
        let tolerance = Agreement::Tolerance { absolute_nano: 1_000, relative_nano: 20_000_000 };
        assert_eq!(
            read(json!({ "tolerance": { "relative": 0.02 } })).unwrap(),
            Comparison { outputs: vec![], others: tolerance }
        );
        let max = PartsPerMillion::new(20_000).unwrap();
        assert_eq!(
            read(json!({ "outputs": { "z": { "distance": { "max": "2%" } }, "a": "topOne" }, "others": "exact" }))
                .unwrap(),
            Comparison {
                outputs: vec![
                    ("a".into(), Agreement::TopOne),
                    ("z".into(), Agreement::Distance { max })
                ],
                others: Agreement::Exact
            }
        );
    }

    #[test]
    fn mistakes_are_named_with_their_path() {
        assert_eq!(
            read(json!("exct")).unwrap_err(),
            "comparison: 'exct' is not known; expected one of exact, topOne, tolerance, distance, ignore; did you mean 'exact'?"
        );
        assert_eq!(
            read(json!({ "tolerance": { "absolut": 1 } })).unwrap_err(),
            "comparison.tolerance.absolut: is not known here; expected one of absolute, relative; did you mean 'absolute'?"
        );
        assert_eq!(
            read(json!({ "outputs": { "y": 5 } })).unwrap_err(),
            "comparison.outputs.y: is 5 and must be one of exact, topOne, tolerance, distance, ignore"
        );
    }
}
