//! `/ui/models`: all models, with their traffic splits and metrics.

use std::collections::BTreeMap;

use maud::{Html, html};
use starling_proto::admin::{self, Route, SignalValue, SignalsResponse, VersionTraffic};
use starling_resources::signals::Signal;
use tonic::Status;

use crate::admin_client::AdminApi;
use crate::formatting::{count, latency, number, percent, weight};
use crate::frame::{Page, PageRequest};
use crate::parts::{self, command, empty_state};
use crate::plot::sparkline;
use crate::rates;
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::usage::{Usage, estimate_note};
use crate::view::PageContext;

#[derive(Debug, Clone, Default, PartialEq)]
pub(super) struct ModelRow {
    pub(super) name: String,
    /// Versions that get traffic, with their weights in millionths. Empty without a route.
    pub(super) weights: Vec<(String, u32)>,
    pub(super) requests: u64,
    /// Share of the requests that failed.
    pub(super) failed: Option<f64>,
    pub(super) p99_micros: Option<f64>,
    pub(super) per_second: Option<f64>,
    /// Requests per second, oldest first.
    pub(super) series: Option<Vec<f64>>,
    pub(super) usage: Usage,
}

pub(super) const TABLE: HtmlTable<'static, ModelRow> =
    HtmlTable { kind: "model", columns: &COLUMNS, name: |model| &model.name };

const COLUMNS: [ColumnDef<ModelRow>; 9] = [
    ColumnDef {
        title: "Model",
        class: "",
        key: |model| SortKey::Text(model.name.clone()),
        cell: |model, view| Some(html! { a href=(view.link(&["models", &model.name])) { (model.name) } }),
    },
    ColumnDef {
        title: "Traffic split",
        class: "wide",
        key: |_| SortKey::Nothing,
        cell: |model, _| Some(render_weights(&model.weights)),
    },
    ColumnDef {
        title: "",
        class: "wide",
        key: |_| SortKey::Nothing,
        cell: |model, _| model.series.as_deref().map(sparkline),
    },
    ColumnDef {
        title: "Requests/s",
        class: "num",
        key: |model| SortKey::Number(model.per_second),
        cell: |model, _| model.per_second.map(|rate| html! { (number(rate)) }),
    },
    ColumnDef {
        title: "Total requests",
        class: "num wide",
        key: |model| SortKey::Number(Some(model.requests as f64)),
        cell: |model, _| Some(html! { (count(model.requests)) }),
    },
    ColumnDef {
        title: "Error rate",
        class: "num",
        key: |model| SortKey::Number(model.failed),
        cell: |model, _| model.failed.map(|failed| html! { (percent(failed)) }),
    },
    ColumnDef {
        title: "p99",
        class: "num",
        key: |model| SortKey::Number(model.p99_micros),
        cell: |model, _| model.p99_micros.map(|p99| html! { (latency(p99)) }),
    },
    ColumnDef {
        title: "CPU cores",
        class: "num wide",
        key: |model| model.usage.key(Signal::VersionCpu),
        cell: |model, _| model.usage.cell(Signal::VersionCpu),
    },
    ColumnDef {
        title: "Memory",
        class: "num wide",
        key: |model| model.usage.key(Signal::VersionMemory),
        cell: |model, _| model.usage.cell(Signal::VersionMemory),
    },
];

impl From<&Route> for ModelRow {
    fn from(route: &Route) -> Self {
        let sum = |part: fn(&VersionTraffic) -> u64| route.traffic.iter().map(part).sum::<u64>();
        let requests = sum(|traffic| traffic.requests);
        let errors = sum(|traffic| traffic.errors);
        let weights = route.weights.iter().filter(|weighted| weighted.weight_ppm > 0);
        // Latency percentiles of several route revisions cannot be added, so the newest is shown.
        let p99 = route.traffic.iter().map(|traffic| traffic.latency_p99_us).rfind(|micros| *micros > 0.0);
        Self {
            name: route.model.clone(),
            weights: weights.map(|weighted| (weighted.version.clone(), weighted.weight_ppm)).collect(),
            requests,
            failed: (requests > 0).then(|| errors as f64 / requests as f64),
            p99_micros: p99,
            ..Self::default()
        }
    }
}

/// Adds the current metrics of the models. Without them, the rows show the totals since each route last changed.
pub(super) fn add_signals(models: &mut [ModelRow], signals: &SignalsResponse) {
    let mut by_model: BTreeMap<&str, Vec<&SignalValue>> = BTreeMap::new();
    for signal in &signals.signals {
        by_model.entry(&signal.name).or_default().push(signal);
    }
    for model in models {
        let signals = by_model.remove(model.name.as_str()).unwrap_or_default();
        model.usage = Usage::from_signals(signals.iter().copied(), &model.name);
        for signal in signals {
            match signal.signal.as_str() {
                "requestRate" => model.per_second = signal.value,
                "errorRatio" => model.failed = signal.value,
                "latencyP99" => model.p99_micros = signal.value.map(|seconds| seconds * 1e6),
                _ => {}
            }
        }
    }
}

/// Adds the sparklines of the models that are shown.
pub(super) async fn add_series(api: &AdminApi, view: &PageContext, models: &mut [ModelRow]) {
    rates::add(api, view, &TABLE, "model", models, |model, values| model.series = Some(values)).await;
}

fn render_weights(weights: &[(String, u32)]) -> Html {
    html! {
        @if weights.is_empty() { span.soft { "no traffic" } }
        @for (index, (version, ppm)) in weights.iter().enumerate() {
            @if index > 0 { ", " }
            (parts::name(version))
            @if weights.len() > 1 { " " span.soft { (weight(*ppm)) } }
        }
    }
}

async fn gather(api: &AdminApi) -> Result<Vec<ModelRow>, Status> {
    let (models, routes, signals) =
        tokio::join!(api.all_models(), api.list_routes(), api.signals_of_models());
    let models = models?;
    let routes = routes?;
    let mut routed: BTreeMap<&str, ModelRow> =
        routes.routes.iter().map(|route| (route.model.as_str(), ModelRow::from(route))).collect();
    let model = |known: &admin::Model| {
        let routed = routed.remove(known.name.as_str());
        routed.unwrap_or_else(|| ModelRow { name: known.name.clone(), ..ModelRow::default() })
    };
    let mut models: Vec<ModelRow> = models.models.iter().map(model).collect();
    if let Ok(signals) = signals {
        add_signals(&mut models, &signals);
    }
    Ok(models)
}

fn show(models: &[ModelRow], view: &PageContext) -> Html {
    html! {
        div.lead {
            div { h1 { "Models" } }
            (command("starling get routes"))
        }
        @if models.is_empty() {
            (empty_state("There are no models yet.", "starling model push digits digits-v1.onnx"))
        } @else {
            (TABLE.list(models, view))
            (estimate_note(models.iter().map(|model| &model.usage)))
        }
    }
}

pub(crate) async fn page(page_request: PageRequest) -> Page {
    let mut models = gather(&page_request.api).await?;
    add_series(&page_request.api, &page_request.view, &mut models).await;
    page_request.page("Models", &show(&models, &page_request.view))
}

#[cfg(test)]
mod tests {
    use starling_proto::admin::WeightedVersion;
    use starling_resources::tokens::Role;

    use super::*;

    #[test]
    fn a_model_is_listed_with_the_versions_that_serve_it() {
        let weighted = |version: &str, weight_ppm| WeightedVersion { version: version.into(), weight_ppm };
        let traffic = |requests, errors, latency_p99_us| VersionTraffic {
            requests,
            errors,
            latency_p99_us,
            ..VersionTraffic::default()
        };
        let route = Route {
            model: "<b>&\"".into(),
            weights: vec![weighted("v8", 750_000), weighted("v9", 250_000), weighted("v7", 0)],
            traffic: vec![traffic(9_000, 0, 7_500.0), traffic(1_000, 230, 0.0)],
            ..Route::default()
        };
        let view = PageContext::for_test("/ui/models", Role::Viewer);
        let html = show(&[ModelRow::from(&route)], &view).into_string();
        for part in [
            "<a href=\"./models/%3Cb%3E%26%22\">&lt;b&gt;&amp;&quot;</a>",
            "v8 <span class=\"soft\">75%</span>, v9 <span class=\"soft\">25%</span>",
            "10\u{202f}000",
            "2.3%",
            "7.5 ms",
        ] {
            assert!(html.contains(part), "{part}: {html}");
        }
        assert!(!html.contains("Requests/s"), "nobody says how many: {html}");
        assert!(show(&[], &view).into_string().contains("starling model push"));
    }

    #[test]
    fn the_signals_of_the_last_minute_replace_earlier_figures() {
        let signal = |signal: &str, value| SignalValue {
            signal: signal.into(),
            name: "eta".into(),
            value,
            ..SignalValue::default()
        };
        let signals = vec![
            signal("requestRate", Some(96.54)),
            signal("errorRatio", Some(0.023)),
            signal("latencyP99", Some(0.0098)),
        ];
        let series = Some(vec![0.0, 96.5]);
        let mut models =
            [ModelRow { name: "eta".into(), failed: Some(0.001), series, ..ModelRow::default() }];
        add_signals(&mut models, &SignalsResponse { signals });
        let html = show(&models, &PageContext::for_test("/ui/models", Role::Viewer)).into_string();
        for part in [">96.5<", ">2.3%<", ">9.8 ms<", "<svg class=\"spark\" viewBox=\"0 0 1 16\""] {
            assert!(html.contains(part), "{part}: {html}");
        }
    }
}
