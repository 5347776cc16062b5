//! Shows the SHAP values of a prediction as signed bars. The API calls them factors.

use maud::{Html, html};
use serde_json::{Map, Value};
use starling_monitoring::explanations::Factors;
use starling_proto::admin::{AnswerFactors, GetResourceRequest, RowFactors};
use starling_resources::Kind;

use super::admin_client::AdminApi;

/// A row of the inference log, by the names of its columns.
pub(super) type LoggedRow = Map<String, Value>;

/// Whether the model declares how its predictions are explained.
pub(super) async fn has_shap_settings(api: &AdminApi, model: &str) -> bool {
    let factors = GetResourceRequest { kind: Factors::NAME.to_owned(), name: model.to_owned(), stale: true };
    api.get_resource(factors).await.is_ok()
}

/// `recorded` has the values of the inputs, row by row.
pub(super) fn show(factors: &AnswerFactors, recorded: &[LoggedRow]) -> Html {
    html! {
        @if let Some(first) = factors.rows.first() { (for_row(first, recorded.first())) }
        @if factors.rows.len() > 1 {
            details.after {
                summary { "The other rows of this request" }
                @for (row, values) in factors.rows.iter().zip(recorded).skip(1) {
                    h3.after { "Row " (values.get("row").and_then(Value::as_u64).unwrap_or_default()) }
                    (for_row(row, Some(values)))
                }
            }
        }
        @if !factors.without.is_empty() {
            p.soft {
                (factors.without.join(", ")) " has no SHAP value here, because it is excluded from the inference log."
            }
        }
        p.soft.long { "Background data: " (factors.background) }
    }
}

fn for_row(row: &RowFactors, recorded: Option<&LoggedRow>) -> Html {
    let RowFactors { output, scale, base, factors, others, error, class, direction } = row;
    let sum = base + others + factors.iter().map(|factor| factor.value).sum::<f64>();
    let largest = factors.iter().map(|factor| factor.value.abs()).fold(f64::MIN_POSITIVE, f64::max);
    let unit = match scale.as_str() {
        "logOdds" => " (log-odds)",
        "score" => " (score)",
        _ => "",
    };
    html! {
        p {
            b { (output) } (unit) " is " (format!("{sum:.4}")) ". The base value, its mean over the background data, is "
            (format!("{base:.4}")) "."
            @if let Some(class) = class { " The explained class is " b { (class) } "." }
            @if matches!(direction.as_str(), "positive" | "negative") { " Only " (direction) " SHAP values are listed." }
        }
        table {
            thead { tr {
                th scope="col" { "Input" }
                th scope="col" { "Value" }
                th.num scope="col" { "SHAP value" }
            } }
            tbody {
                @for factor in factors {
                    tr {
                        th.long scope="row" { (factor.input) }
                        td.long { (recorded.and_then(|row| input_value(row, &factor.input)).unwrap_or_default()) }
                        td.num { (signed_bar(factor.value / largest)) (format!("{:+.4}", factor.value)) }
                    }
                }
                @if *others != 0.0 {
                    tr { th scope="row" { "all others" } td {} td.num { (format!("{others:+.4}")) } }
                }
            }
        }
        @if let Some(error) = error { p.soft { "Each value is accurate to about " (format!("{error:.4}")) "." } }
    }
}

/// The value of an input, or of one of its elements, such as `x[3]`. Elements are counted from 1.
fn input_value(row: &LoggedRow, input: &str) -> Option<String> {
    let inputs = row.get("inputs")?;
    let element = || {
        let (name, index) = input.strip_suffix(']')?.rsplit_once('[')?;
        inputs.get(name)?.get(index.parse::<usize>().ok()?.checked_sub(1)?)
    };
    let value = inputs.get(input).or_else(element)?;
    (!matches!(value, Value::Null)).then_some(value.as_str().map_or_else(|| value.to_string(), str::to_owned))
}

/// A bar from the middle to the right, or for a negative share to the left. A share of 1 fills half of the
/// width.
fn signed_bar(share: f64) -> Html {
    let half = share.abs().min(1.0) * 50.0;
    let from = if share < 0.0 { 50.0 - half } else { 50.0 };
    let class = (share >= 0.0).then_some("new");
    html! {
        svg.bar aria-hidden="true" {
            rect class=[class] x=(format!("{from:.0}%")) width=(format!("{half:.0}%")) {}
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_proto::admin::Factor;

    use super::*;

    #[test]
    fn factors_are_signed_bars_with_the_values_of_the_request() {
        let factor = |input: &str, value| Factor { input: input.to_owned(), value };
        let row = RowFactors {
            output: "score".to_owned(),
            scale: "logOdds".to_owned(),
            base: -0.5,
            factors: vec![factor("late <b>", 1.0), factor("x[2]", -0.5), factor("address", 0.25)],
            others: 0.25,
            error: None,
            class: Some("leaves".to_owned()),
            direction: "both".to_owned(),
        };

        let without = vec!["ssn".to_owned()];
        let factors = AnswerFactors { background: "ab12".to_owned(), without, rows: vec![row] };
        let recorded = json!({ "inputs": { "late <b>": 2, "x": [7, 8.5] } });
        let html = show(&factors, &[recorded.as_object().unwrap().clone()]).into_string();
        for part in [
            "<b>score</b> (log-odds) is 0.5000. The base value, its mean over the background data, is -0.5000",
            "late &lt;b&gt;</th><td class=\"long\">2</td>",
            "<rect class=\"new\" x=\"50%\" width=\"50%\"></rect></svg>+1.0000",
            "x[2]</th><td class=\"long\">8.5</td>",
            "<rect x=\"25%\" width=\"25%\"></rect></svg>-0.5000",
            "address</th><td class=\"long\"></td>",
            "all others</th><td></td><td class=\"num\">+0.2500",
            "The explained class is <b>leaves</b>.",
            "ssn has no SHAP value here",
        ] {
            assert!(html.contains(part), "{part}: {html}");
        }
    }
}
