//! `/ui/models/{model}/factors`: the feature importance of the newest version and the previous one. The
//! inference log is read only on request.

use axum::extract::Path;
use http::HeaderMap;
use maud::{Html, html};
use starling_proto::admin::model_factors_response::Version as OfVersion;
use starling_proto::admin::{Model, ModelFactorsRequest, ModelFactorsResponse};
use tonic::Status;

use super::super::query;
use super::find;
use super::try_it::loaded;
use crate::frame::{Page, PageRequest};
use crate::layout;
use crate::parts::{bar, command, excerpt_note};
use crate::section::or_error;
use crate::view::PageContext;

/// Maximum number of inputs that are shown.
const INPUTS_MAX: usize = 30;

/// Labels of the newest two versions, the older one first.
fn newest(model: &Model) -> Vec<String> {
    let mut newest: Vec<String> = loaded(model).take(2).map(|version| version.label.clone()).collect();
    newest.reverse();
    newest
}

fn show(
    name: &str,
    versions: &[String],
    answer: Option<&Result<ModelFactorsResponse, Status>>,
    view: &PageContext,
) -> Html {
    html! {
        div.lead {
            div {
                p.way {
                    a href=(view.link(&["models"])) { "Models" } " / "
                    a href=(view.link(&["models", name])) { (name) } " /"
                }
                h1 { "Feature importance (SHAP values)" }
            }
            (command(&format!("starling factors {name} {}", versions.join(" "))))
        }
        @match answer {
            Some(answer) => (or_error(answer, |answer| table(&answer.versions))),
            None => { p { a.button href=(view.link(&["models", name, "factors"])) { "Compute from the inference log" } } }
        }
    }
}

/// Renders a column for each version, and a row for each input, ordered by its importance in the newest version.
fn table(versions: &[OfVersion]) -> Html {
    let Some(newest) = versions.last() else { return html! {} };

    let largest =
        newest.means.first().map_or(f64::MIN_POSITIVE, |factor| factor.value.max(f64::MIN_POSITIVE));
    let mean = |version: &OfVersion, input: &str| {
        version.means.iter().find(|factor| factor.input == input).map_or(0.0, |factor| factor.value)
    };
    html! {
        p { "The mean absolute SHAP value of each input over " (newest.rows) " logged rows." }
        table {
            thead { tr {
                th scope="col" { "Input" }
                @for version in versions { th.num scope="col" { (version.label) } }
            } }
            tbody {
                @for factor in newest.means.iter().take(INPUTS_MAX) {
                    tr {
                        th.long scope="row" { (factor.input) }
                        @for version in versions {
                            @let mean = mean(version, &factor.input);
                            td.num { (bar(mean / largest)) (format!("{mean:.4}")) }
                        }
                    }
                }
            }
        }
        (excerpt_note(INPUTS_MAX, newest.means.len(), "inputs", &html! { "The command above lists all of them." }))
        @if !newest.without.is_empty() {
            p.soft { "Without " (newest.without.join(", ")) ", which the inference log excludes." }
        }
    }
}

pub(crate) async fn page(page_request: PageRequest, Path(name): Path<String>, headers: HeaderMap) -> Page {
    let versions = newest(&find(&page_request.api, &name).await?);
    // A link from another site must not start a query of the inference log.
    let answer = if query::is_user_initiated(&headers) {
        let request = ModelFactorsRequest { model: name.clone(), versions: versions.clone() };
        Some(page_request.api.model_factors(request).await)
    } else {
        None
    };
    Ok(layout::page(
        &page_request.view,
        &name,
        false,
        &show(&name, &versions, answer.as_ref(), &page_request.view),
    ))
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::Factor;
    use starling_resources::tokens::Role;

    use super::*;

    #[test]
    fn two_versions_stand_side_by_side() {
        let version = |label: &str, means: &[(&str, f64)]| OfVersion {
            label: label.to_owned(),
            rows: 100,
            means: means
                .iter()
                .map(|(input, value)| Factor { input: (*input).to_owned(), value: *value })
                .collect(),
            ..OfVersion::default()
        };

        let versions =
            vec![version("v1", &[("age", 0.5)]), version("v2", &[("<b>debt", 0.5), ("age", 0.125)])];

        let labels = ["v1".to_owned(), "v2".to_owned()];
        let view = PageContext::for_test("/ui/models/churn/factors", Role::Deployer);
        let html = show("churn", &labels, Some(&Ok(ModelFactorsResponse { versions })), &view).into_string();
        for part in [
            "starling factors churn v1 v2",
            "100 logged rows",
            "&lt;b&gt;debt</th><td class=\"num\"><svg class=\"bar\" aria-hidden=\"true\"><rect x=\"0%\" width=\"0%\"></rect></svg>0.0000</td>",
            "<rect x=\"0%\" width=\"25%\"></rect></svg>0.1250</td>",
        ] {
            assert!(html.contains(part), "{part}: {html}");
        }

        let refused = Err(Status::failed_precondition("no <b>background"));
        assert!(
            show("churn", &labels, Some(&refused), &view).into_string().contains("no &lt;b&gt;background")
        );
        assert!(
            show("churn", &labels, None, &view).into_string().contains("Compute from the inference log</a>")
        );
    }
}
