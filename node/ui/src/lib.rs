//! The web UI, below `/ui` on the REST port. Pages call only the admin API, on behalf of their user, so they
//! agree with the command line.
//!
//! # Add a page
//!
//! 1. Add a file such as `pages/events.rs` with three functions, like `rollouts.rs`: `gather(&AdminApi)` returns a
//!    plain struct, `show(&Events, &PageContext) -> Html` renders it without I/O, and
//!    `page(PageRequest) -> Page` joins them with `page_request.page(title, &content)`.
//! 2. Add its route to [`router`], and its path with the lowest permitted role to `servers/auth/endpoints.rs`.
//! 3. Add a line to `calls!` of `admin_client.rs` for each missing call. Read lists with `stale: true`: the
//!    page is up to date five seconds later anyway, and the leader is left alone. Answers that only the
//!    leader has are shared through `LeaderCache`.
//!    A call that takes seconds goes through `BackgroundCalls`, as in `model/drift/`.
//!
//! `view.link(&["models", name])` makes relative links. All texts are escaped; never use `Html::from_already_escaped` for
//! them. Elements that come and go need an `id`, by which `page.js` finds them. `style=` attributes do not
//! work. `parts.rs` has states, commands and headings, `formatting.rs` numbers and times, and `table.rs`
//! lists with order, filter and pages in the address.
//!
//! # Add an action
//!
//! `PageAction { … }.offer(view)` makes a button with its confirmation dialog, or names the required role
//! (see `nodes.rs`), and `offer_with` adds fields to the dialog (see `silences.rs`). Its form goes to a path
//! of its own below the page, with its role in `servers/auth/endpoints.rs`. The handler takes `Form<ActionForm>`,
//! passes `request` on as the request id, and ends with `page_request.done(link, notice)`. If the call expects an
//! epoch or revision, set `PageAction::seen` to the one that the page shows, and read it with a form type of your own.
//!
//! # Add a plot
//!
//! `Plot { … }.show(view)` draws lines with a limit and changes, and `sparkline` a small one for tables,
//! whose values `rates::add` fetches.

mod action;
mod admin_client;
mod assets;
mod background;
mod cache;
mod declared;
mod factors;
pub(crate) mod formatting;
mod frame;
mod layout;
mod pages;
mod parts;
mod plot;
mod plot_labels;
mod rates;
mod section;
mod span;
mod subject;
mod table;
mod usage;
mod view;

use std::sync::Arc;

use axum::Router;
use axum::extract::DefaultBodyLimit;
use axum::middleware::from_fn_with_state;
use axum::response::Redirect;
use axum::routing::{any, get, post};
use frame::UiState;
use http::{StatusCode, Uri};
use starling_server::node::Node;
use starling_server::servers::WebUi;
use tower_http::compression::CompressionLayer;

use self::pages::{
    alert, decisions, documents, events, job, logs, model, models, node, nodes, overview, query, resources,
    rollout, rollouts, search, sign_in, silences,
};

pub fn web_ui(node: &Arc<Node>) -> WebUi {
    WebUi { router: router(node), refusal_page: frame::refused }
}

fn router(node: &Arc<Node>) -> Router {
    let ui_state = UiState::new(node);
    // Files are passed on in chunks, and not kept in memory as pages are.
    let files: Router<Arc<Node>> = Router::new()
        .route("/ui/query/{file}", get(query::file))
        .layer(from_fn_with_state(ui_state.clone(), frame::page_middleware));
    Router::new()
        .route("/ui", any(|| async { Redirect::to("ui/") }))
        .route("/ui/", get(overview::page))
        .route("/ui/decisions/{id}", get(decisions::page))
        .route("/ui/models", get(models::page))
        .route("/ui/models/{model}", get(model::page))
        .route("/ui/models/{model}/drift", get(model::drift_page))
        .route("/ui/models/{model}/factors", get(model::factors_page))
        .route("/ui/models/{model}/numbers.csv", get(model::numbers))
        .route("/ui/models/{model}/quality", get(model::quality_page))
        .route("/ui/models/{model}/route", post(model::set_route))
        .route("/ui/models/{model}/try", get(model::trial_page).post(model::try_out))
        .route("/ui/models/{model}/versions/{label}", get(model::version_page))
        .route("/ui/rollouts", get(rollouts::page))
        .route("/ui/rollouts/{rollout}", get(rollout::page))
        .route("/ui/rollouts/{rollout}/abort", post(rollout::steering::abort))
        .route("/ui/rollouts/{rollout}/pause", post(rollout::steering::pause))
        .route("/ui/rollouts/{rollout}/promote", post(rollout::steering::promote))
        .route("/ui/rollouts/{rollout}/promote/{winner}", post(rollout::steering::promote_winner))
        .route("/ui/rollouts/{rollout}/resume", post(rollout::steering::resume))
        .route("/ui/rollouts/{rollout}/undo", post(rollout::steering::undo))
        .route("/ui/jobs", get(resources::jobs))
        .route("/ui/jobs/{job}", get(job::page))
        .route("/ui/jobs/{job}/{action}", post(job::steer))
        .route("/ui/alerts", get(resources::alerts))
        .route("/ui/events", get(events::page))
        .route("/ui/logs", get(logs::page))
        .route("/ui/alerts/{alert}", get(alert::page))
        .route("/ui/alerts/{alert}/silence", post(silences::add))
        .route("/ui/alerts/{alert}/silences/{silence}/end", post(silences::end))
        .route("/ui/nodes", get(nodes::page))
        .route("/ui/nodes/{node}", get(node::page))
        .route("/ui/nodes/{node}/drain", post(nodes::drain))
        .route("/ui/nodes/{node}/remove", post(node::remove))
        .route("/ui/nodes/{node}/undrain", post(nodes::undrain))
        .route("/ui/query", get(query::page))
        .route("/ui/resources/{kind}", get(documents::page))
        .route("/ui/resources/silences/{silence}/end", post(silences::end_from_list))
        .route("/ui/go", get(search::page))
        .route("/ui/sign-in", get(sign_in::page).post(sign_in::sign_in))
        .route("/ui/sign-out", post(sign_in::sign_out))
        .route("/ui/preferences", post(sign_in::prefer))
        .route("/ui/assets/{name}", get(assets::file))
        .route("/ui/{*rest}", any(no_such_page))
        // `page_middleware` has already read the form, up to a limit of its own.
        .layer(DefaultBodyLimit::disable())
        .layer(from_fn_with_state(ui_state, frame::page_middleware))
        .layer(CompressionLayer::new())
        .layer(from_fn_with_state(node.control.clone(), frame::on_control))
        .merge(files)
        .with_state(Arc::clone(node))
}

async fn no_such_page(uri: Uri) -> (StatusCode, String) {
    (StatusCode::NOT_FOUND, format!("There is no page {}", uri.path()))
}

#[cfg(test)]
mod tests {
    use axum::body::{Body, HttpBody};
    use starling_engine::EngineContext;
    use starling_server::config::{RawSettings, resolve};
    use starling_server::servers::{Security, rest_paths};
    use starling_server::telemetry::Metrics;
    use tower::ServiceExt;

    use super::*;

    /// A node that has not joined a cluster.
    pub(crate) fn node_alone() -> Arc<Node> {
        let settings = resolve(&RawSettings::default()).unwrap();
        let metrics = Metrics::new().unwrap();
        let onnx = EngineContext::find_and_load().unwrap();
        let here = tokio::runtime::Handle::current();
        Node::new(settings, metrics, onnx, Security::new(false, false), here.clone(), here, None)
    }

    #[tokio::test]
    async fn every_path_in_the_table_of_endpoints_has_a_handler() {
        let node = node_alone();
        for path in rest_paths().filter(|path| path.starts_with("/ui")) {
            let request = http::Request::post(path.replace(['{', '}', '*'], "")).body(Body::empty()).unwrap();
            let (head, body) = router(&node).oneshot(request).await.unwrap().into_parts();
            // A handler that returns 404 also returns a body.
            assert!(head.status != StatusCode::NOT_FOUND || !body.is_end_stream(), "{path} has no handler");
        }
    }
}
