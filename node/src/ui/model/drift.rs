//! `/ui/models/{model}/drift`: the inputs of the last week beside those of the week before, as distributions.
//! They are read from the record only when somebody asks.

use std::collections::{BTreeMap, BTreeSet};

use axum::Extension;
use axum::extract::Path;
use http::HeaderMap;
use maud::{Markup, html};
use serde_json::Value;
use starling_proto::admin::{Model, Version};
use starling_statistics::drift::{ColumnValues, drift};
use tonic::Status;

use super::super::admin_client::AdminApi;
use super::super::formatting::{percent, several};
use super::super::frame::{Page, PageRequest};
use super::super::layout;
use super::super::parts::{Tone, command, state};
use super::super::query;
use super::super::recorded::{Row, quoted, rows};
use super::super::section::or_error;
use super::super::view::PageContext;
use super::find;
use super::try_it::elements;

/// Rows of each week, drawn by chance.
const ROWS_MAX: usize = 5_000;
/// Fewer allow no conclusion, as with `starling drift`.
const ROWS_MIN: usize = 50;
/// Values that a row may have, since all of them are read.
const ELEMENTS_MAX: i64 = 64;
const BINS: usize = 20;
/// Most frequent words that are shown.
const WORDS_MAX: usize = 8;
/// An input with more words has names, which are new each week.
const DIFFERENT_WORDS_MAX: usize = 1_000;
/// Part of the numbers at each end that lies in the outermost bin, however far it is.
const OUTLIERS: f64 = 0.005;

/// An input in the week before, and in the last one.
#[derive(Debug, PartialEq)]
struct Compared {
    name: String,
    has_drifted: bool,
    shares: Shares,
}

/// Shares of the values of each week.
#[derive(Debug, PartialEq)]
enum Shares {
    /// The bins have one width, and are the same for both weeks.
    Numbers { low: f64, high: f64, bins: [Vec<f64>; 2] },
    /// The most frequent words.
    Words(Vec<(String, [f64; 2])>),
}

/// Values of an input, first those of the week before.
#[derive(Default)]
struct Feature {
    numbers: [Vec<f64>; 2],
    words: [BTreeMap<String, u64>; 2],
}

impl Feature {
    fn add(&mut self, week: usize, value: &Value) {
        let word = match value {
            Value::Number(number) => {
                self.numbers[week].extend(number.as_f64());
                return;
            }
            Value::Bool(fact) => fact.to_string(),
            Value::String(text) => text.clone(),
            _ => return,
        };
        *self.words[week].entry(word).or_default() += 1;
    }

    /// `None` if a week has no values, or if they are names.
    fn compared(self, name: String) -> Option<Compared> {
        let are_numbers = self.numbers.iter().all(|numbers| !numbers.is_empty());
        let shares = match are_numbers {
            true => in_bins(&self.numbers),
            false => in_words(&self.words)?,
        };
        let [before, last] = match are_numbers {
            true => self.numbers.map(ColumnValues::Numbers),
            false => self.words.map(ColumnValues::Words),
        };
        Some(Compared { name, has_drifted: drift(&before, &last).ok()?.has_drifted, shares })
    }
}

fn in_bins(numbers: &[Vec<f64>; 2]) -> Shares {
    let mut all = numbers.concat();
    all.sort_by(f64::total_cmp);
    let outside = (all.len() as f64 * OUTLIERS) as usize;
    let (low, high) = (all[outside], all[all.len() - 1 - outside]);
    let high = if high > low { high } else { low + 1.0 };
    let shares = |numbers: &Vec<f64>| {
        let mut bins = vec![0.0; BINS];
        for number in numbers {
            let bin = (number - low) / (high - low) * BINS as f64;
            bins[(bin.max(0.0) as usize).min(BINS - 1)] += 1.0 / numbers.len() as f64;
        }
        bins
    };
    Shares::Numbers { low, high, bins: numbers.each_ref().map(shares) }
}

fn in_words(words: &[BTreeMap<String, u64>; 2]) -> Option<Shares> {
    let sums = words.each_ref().map(|words| words.values().sum::<u64>() as f64);
    if sums.contains(&0.0) || words.iter().any(|words| words.len() > DIFFERENT_WORDS_MAX) {
        return None;
    }
    let share =
        |week: usize, word: &String| words[week].get(word).map_or(0.0, |count| *count as f64 / sums[week]);
    let known: BTreeSet<&String> = words.iter().flat_map(BTreeMap::keys).collect();
    let mut shares: Vec<(String, [f64; 2])> =
        known.into_iter().map(|word| (word.clone(), [share(0, word), share(1, word)])).collect();
    shares.sort_by(|(_, one), (_, other)| other.iter().sum::<f64>().total_cmp(&one.iter().sum()));
    shares.truncate(WORDS_MAX);
    Some(Shares::Words(shares))
}

/// All inputs that both weeks have, those that have drifted first.
fn compare(rows: &[Row]) -> Result<Vec<Compared>, Status> {
    let mut features: BTreeMap<String, Feature> = BTreeMap::new();
    let mut counts = [0; 2];
    for row in rows {
        let week = usize::from(row.get("is_last") == Some(&Value::Bool(true)));
        counts[week] += 1;
        for (name, value) in row.get("inputs").and_then(Value::as_object).into_iter().flatten() {
            match value {
                Value::Array(elements) => {
                    for (place, element) in (1..=ELEMENTS_MAX).zip(elements) {
                        features.entry(format!("{name}[{place}]")).or_default().add(week, element);
                    }
                }
                value => features.entry(name.clone()).or_default().add(week, value),
            }
        }
    }
    if let Some(few) = counts.iter().find(|count| **count < ROWS_MIN) {
        return Err(Status::failed_precondition(format!(
            "One of the two weeks has {few} logged rows, and at least {ROWS_MIN} are needed. To compare shorter periods, use `starling drift` with --last and --against."
        )));
    }
    let mut compared: Vec<Compared> =
        features.into_iter().filter_map(|(name, feature)| feature.compared(name)).collect();
    compared.sort_by_key(|compared| !compared.has_drifted);
    Ok(compared)
}

fn question(model: &str) -> String {
    let week = |is_last: bool, times: &str| {
        format!(
            "SELECT * FROM (SELECT {is_last} AS is_last, inputs FROM {} WHERE outcome = 'OK' AND {times} ORDER BY random() LIMIT {ROWS_MAX})",
            quoted(model)
        )
    };
    let last = week(true, "time > now() - interval '7 days'");
    let before = week(false, "time > now() - interval '14 days' AND time <= now() - interval '7 days'");
    format!("{last} UNION ALL {before}")
}

async fn gather(api: &AdminApi, model: &Model) -> Result<Vec<Compared>, Status> {
    let of_version = |version: &Version| {
        version.inputs.iter().fold(0, |sum: i64, input| sum.saturating_add(elements(input)))
    };
    if model.versions.iter().any(|version| of_version(version) > ELEMENTS_MAX) {
        return Err(Status::failed_precondition(
            "This model has too many input values for the web UI. Use `starling drift` instead.",
        ));
    }
    let rows = rows(api, question(&model.name)).await?;
    // Sorting and testing take a moment.
    let compared = tokio::task::spawn_blocking(move || compare(&rows)).await;
    compared.map_err(|error| Status::internal(error.to_string()))?
}

fn show(name: &str, compared: Option<&Result<Vec<Compared>, Status>>, view: &PageContext) -> Markup {
    html! {
        div.lead {
            div {
                p.way {
                    a href=(view.link(&["models"])) { "Models" } " / "
                    a href=(view.link(&["models", name])) { (name) } " /"
                }
                h1 { "Input drift over two weeks" }
                @if let Some(Ok(compared)) = compared {
                    @let drifted = compared.iter().filter(|compared| compared.has_drifted).count();
                    p { (drifted) " of " (several(compared.len(), "input")) " have drifted" }
                }
            }
            (command(&format!("starling drift {name} --against 14d --last 7d")))
        }
        @match compared {
            Some(compared) => (or_error(compared, |compared| html! {
                div.plots { @for compared in compared { (distribution(compared)) } }
            })),
            None => { p { a.button href=(view.link(&["models", name, "drift"])) { "Compare" } } }
        }
    }
}

fn distribution(compared: &Compared) -> Markup {
    html! {
        figure.plot {
            figcaption {
                b.long { (compared.name) }
                @if compared.has_drifted { (state(Tone::Waits, "drifted")) }
                @for (class, week) in [("old", "the week before"), ("new", "last week")] {
                    span.key { svg aria-hidden="true" { line.(class) x2="100%" y1="50%" y2="50%" {} } (week) }
                }
            }
            @match &compared.shares {
                Shares::Numbers { low, high, bins } => (histogram(&compared.name, *low, *high, bins)),
                Shares::Words(words) => {
                    table { tbody {
                        @for (word, [before, last]) in words {
                            tr {
                                th.long scope="row" { (word) }
                                td.num { (percent(*before)) }
                                td.num { b { (percent(*last)) } }
                            }
                        }
                    } }
                }
            }
        }
    }
}

fn histogram(name: &str, low: f64, high: f64, bins: &[Vec<f64>; 2]) -> Markup {
    let largest = bins.iter().flatten().copied().fold(f64::MIN_POSITIVE, f64::max);
    let steps = |bins: &Vec<f64>| {
        let step =
            |(bin, share): (usize, &f64)| format!("V{:.1}H{}", 100.0 * (1.0 - share / largest), bin + 1);
        let steps: String = bins.iter().enumerate().map(step).collect();
        format!("M0,100{steps}V100")
    };
    let [before, last] = bins.each_ref().map(steps);
    let middles = [low, (low + high) / 2.0, high].map(short);
    html! {
        svg.area role="img" aria-label=(format!("Distribution of {name} from {} to {}", middles[0], middles[2])) {
            line.grid x2="100%" y1="100%" y2="100%" {}
            svg viewBox=(format!("0 0 {BINS} 100")) preserveAspectRatio="none" {
                path.old d=(before) {}
                path.new d=(last) {}
            }
            text y="0%" dy="12" { (percent(largest)) }
        }
        div.times { @for middle in &middles { span { (middle) } } }
    }
}

/// A number with three digits that matter.
fn short(number: f64) -> String {
    let digits =
        if number == 0.0 { 0 } else { (2.0 - number.abs().log10().floor()).clamp(0.0, 9.0) as usize };
    let text = format!("{number:.digits$}");
    if digits == 0 { text } else { text.trim_end_matches('0').trim_end_matches('.').to_owned() }
}

pub(crate) async fn page(
    Extension(visit): Extension<PageRequest>,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Page {
    let model = find(&visit.api, &name).await?;
    // A link from another site reads nothing by itself.
    let compared = match query::is_own(&headers) {
        true => Some(gather(&visit.api, &model).await),
        false => None,
    };
    Ok(layout::page(&visit.view, &name, false, &show(&name, compared.as_ref(), &visit.view)))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;
    use starling_control::tokens::Role;

    use super::*;

    fn row(is_last: bool, inputs: &Value) -> Row {
        json!({ "is_last": is_last, "inputs": inputs }).as_object().unwrap().clone()
    }

    #[test]
    fn both_weeks_have_the_same_bins() {
        let before: Vec<f64> = (0..100).map(f64::from).collect();
        let last = vec![50.0; 100];
        let Shares::Numbers { low, high, bins } = in_bins(&[before, last]) else { unreachable!() };
        assert_eq!((low, high), (1.0, 98.0));
        assert_eq!((bins[0].len(), bins[1].len()), (BINS, BINS));
        assert!(
            (bins[0].iter().sum::<f64>() - 1.0).abs() < 1e-9 && (bins[1][10] - 1.0).abs() < 1e-9,
            "{bins:?}"
        );
    }

    #[test]
    fn what_has_drifted_comes_first() {
        let rows = (0..400).map(|number| {
            let (is_last, hour) = (number % 2 == 0, number / 2 % 24);
            let distance = if is_last { hour * 3 } else { hour };
            row(is_last, &json!({ "distance": distance, "pair": [hour, null], "vehicle": if hour < 12 { "car" } else { "bus" } }))
        });
        let rows: Vec<Row> = rows.collect();
        let compared = compare(&rows).unwrap();
        let said: Vec<(&str, bool)> =
            compared.iter().map(|one| (one.name.as_str(), one.has_drifted)).collect();
        assert_eq!(said, [("distance", true), ("pair[1]", false), ("vehicle", false)]);
        assert!(compare(&rows[..60]).unwrap_err().message().contains("30 logged rows"));
    }

    #[test]
    fn words_have_their_shares() {
        let words = |car, bus| BTreeMap::from([("car".to_owned(), car), ("bus".to_owned(), bus)]);
        let shares = in_words(&[words(3, 1), words(2, 2)]);
        let expected = vec![("car".to_owned(), [0.75, 0.5]), ("bus".to_owned(), [0.25, 0.5])];
        assert_eq!(shares, Some(Shares::Words(expected)));
        assert_eq!(in_words(&[words(3, 1), BTreeMap::new()]), None);
    }

    #[test]
    fn distributions_are_drawn_and_names_are_text() {
        let numbers = Shares::Numbers { low: 0.0, high: 12.5, bins: [vec![0.5, 0.5], vec![1.0, 0.0]] };
        let words = Shares::Words(vec![("<i>car".to_owned(), [0.75, 0.5])]);
        let compared = vec![
            Compared { name: "<b>&\"".to_owned(), has_drifted: true, shares: numbers },
            Compared { name: "vehicle".to_owned(), has_drifted: false, shares: words },
        ];
        let view = PageContext::of_test("/ui/models/eta/drift", Role::Deployer);
        let shown = show("eta", Some(&Ok(compared)), &view).into_string();
        for part in [
            "1 of 2 inputs have drifted",
            "<b class=\"long\">&lt;b&gt;&amp;&quot;</b>",
            "<path class=\"old\" d=\"M0,100V50.0H1V50.0H2V100\">",
            "<path class=\"new\" d=\"M0,100V0.0H1V100.0H2V100\">",
            "<span>0</span><span>6.25</span><span>12.5</span>",
            "&lt;i&gt;car</th><td class=\"num\">75%</td><td class=\"num\"><b>50%</b></td>",
        ] {
            assert!(shown.contains(part), "{part}: {shown}");
        }
        let refused = Err(Status::failed_precondition("too <b>few"));
        assert!(show("eta", Some(&refused), &view).into_string().contains("too &lt;b&gt;few"));
        assert!(
            show("eta", None, &view).into_string().contains("href=\"../../models/eta/drift\">Compare</a>")
        );
    }
}
