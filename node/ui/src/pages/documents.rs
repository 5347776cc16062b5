//! `/ui/resources/{kind}`: all resources of a kind, with their documents. A document is the manifest of a resource,
//! such as an alert or a job.

use axum::extract::Path;
use maud::{Html, html};
use starling_control::catalog::{KINDS, find_kind};
use starling_monitoring::alerts::Silence;
use starling_monitoring::inference_log::drift::drift_reference::DriftReference;
use starling_resources::{Kind, KindInfo};
use tonic::Status;

use super::resources::{self, ALERTS, JOBS, ResourceRow};
use super::silences;
use crate::declared;
use crate::frame::{Page, PageRequest};
use crate::parts::{command, empty_state};
use crate::table::{ColumnDef, HtmlTable, SortKey};
use crate::view::{PageContext, encoded};

/// A resource with its document.
type DeclaredResource = (ResourceRow, String);

const TABLE: HtmlTable<'static, DeclaredResource> =
    HtmlTable { kind: "resource", columns: &COLUMNS, name: |(resource, _)| &resource.name };

const COLUMNS: [ColumnDef<DeclaredResource>; 4] = [
    ColumnDef {
        title: "Name",
        class: "",
        key: |(resource, _)| SortKey::Text(resource.name.clone()),
        cell: |(resource, _), view| {
            Some(if has_pages(resource.plural) {
                resources::link(resource, view)
            } else {
                html! { (resource.name) }
            })
        },
    },
    ColumnDef {
        title: "State",
        class: "",
        key: |(resource, _)| SortKey::Text(resource.status.state.clone()),
        cell: |(resource, _), _| {
            let has_status = resource.is_terminating || !resource.status.state.is_empty();
            has_status.then(|| resources::render_state(resource))
        },
    },
    ColumnDef {
        title: "Summary",
        class: "wide",
        key: |_| SortKey::Nothing,
        cell: |(resource, _), _| Some(html! { span.long { (resource.summary) } }),
    },
    ColumnDef {
        title: "Manifest",
        class: "",
        key: |_| SortKey::Nothing,
        cell: |(_, document), _| {
            Some(html! { details { summary { "Show" } pre { (declared::text(document, false)) } } })
        },
    },
];

/// Whether each resource of the kind has a page of its own.
pub(super) fn has_pages(plural: &str) -> bool {
    [JOBS.plural, ALERTS.plural].contains(&plural)
}

/// Address of the list with this resource.
pub(crate) fn address(plural: &str, name: &str, view: &PageContext) -> String {
    format!("{}?filter={}", view.link(&["resources", plural]), encoded(name))
}

pub(super) fn list_address(plural: &str, view: &PageContext) -> String {
    if has_pages(plural) { view.link(&[plural]) } else { view.link(&["resources", plural]) }
}

/// Whether resources of this kind are written as a field of a model, or belong to one of its versions.
pub(super) fn is_part_of_model(plural: &str) -> bool {
    find_kind(plural).is_some_and(|kind| kind.model_field().is_some() || kind.name == DriftReference::NAME)
}

/// Tabs for the lists of the kinds that users write themselves. They are shown above a list, which may be
/// long.
pub(super) fn kinds(selected_plural: &str, view: &PageContext) -> Html {
    html! {
        nav.choice.after aria-label="Kinds of resources" {
            @for kind in KINDS.iter().filter(|kind| kind.plural == selected_plural || !is_part_of_model(kind.plural)) {
                a href=(list_address(kind.plural, view)) aria-current=[(kind.plural == selected_plural).then_some("page")] {
                    (title(kind))
                }
            }
        }
    }
}

/// Such as `Contacts`. A setting of a model is spelled as in the manifest.
fn title(kind: &KindInfo) -> String {
    let (first, rest) = kind.plural.split_at(kind.plural.len().min(1));
    kind.model_field().map_or_else(|| first.to_uppercase() + rest, str::to_owned)
}

fn show<Row>(kind: &KindInfo, table: &HtmlTable<'_, Row>, declared: &[Row], view: &PageContext) -> Html {
    let create_command = match kind.plural {
        "silences" => "starling alert silence ALERT --for 1h".to_owned(),
        "tokens" => "starling token create NAME --role viewer".to_owned(),
        _ if kind.model_field().is_some() => "starling apply -f model.yaml".to_owned(),
        _ => format!("starling apply -f {}.yaml", kind.name.to_lowercase()),
    };
    let empty_text = match kind.model_field() {
        Some(field) => format!("No model has {field} yet."),
        None => format!("There are no {} yet.", kind.plural),
    };
    html! {
        div.lead {
            div { h1 { (title(kind)) } (kinds(kind.plural, view)) }
            (command(&format!("starling get {}", kind.list_name())))
        }
        @if declared.is_empty() {
            (empty_state(&empty_text, &create_command))
        } @else {
            (table.list(declared, view))
        }
    }
}

pub(crate) async fn page(page_request: PageRequest, Path(kind): Path<String>) -> Page {
    let unknown = || Status::not_found(format!("There is no kind {kind}"));
    let kind = find_kind(&kind).ok_or_else(unknown)?;
    let view = &page_request.view;
    if kind.name == Silence::NAME {
        let rows = silences::gather(&page_request.api, view.now).await?;
        return page_request.page(&title(kind), &show(kind, &silences::TABLE, &rows, view));
    }
    let declared = page_request.api.all_resources(kind.name).await?.into_iter().map(|resource| {
        let document = resource.document.clone();
        (ResourceRow::new(resource, kind.plural), document)
    });
    page_request.page(&title(kind), &show(kind, &TABLE, &declared.collect::<Vec<_>>(), view))
}

#[cfg(test)]
mod tests {
    use serde_json::json;
    use starling_proto::admin;
    use starling_resources::tokens::Role;

    use super::*;

    fn render(kind: &str, spec: &serde_json::Value) -> String {
        let kind = find_kind(kind).unwrap();
        let resource = admin::Resource {
            name: "<b>&\"".to_owned(),
            summary: "viewer of <i>".to_owned(),
            status: r#"{"state":"expiring","reason":"it expires in <u>2d"}"#.to_owned(),
            ..admin::Resource::default()
        };
        let document = json!({ "kind": kind.name, "spec": spec }).to_string();
        let declared = [(ResourceRow::new(resource, kind.plural), document)];
        let view = PageContext::for_test(&format!("/ui/resources/{}", kind.plural), Role::Viewer);
        show(kind, &TABLE, &declared, &view).into_string()
    }

    #[test]
    fn a_resource_is_rendered_with_its_document_and_without_secrets() {
        let page = render("tokens", &json!({ "role": "viewer", "sha256": "0a1b2c", "models": ["<b>&\""] }));
        for part in [
            "<h1>Tokens</h1>",
            "&lt;b&gt;&amp;&quot;</th>",
            "viewer of &lt;i&gt;",
            "it expires in &lt;u&gt;2d",
            "role: viewer",
            "<a href=\"../resources/tokens\" aria-current=\"page\">Tokens</a>",
            "<a href=\"../alerts\">Alerts</a>",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        assert!(!page.contains("0a1b2c") && !page.contains("<b>"), "{page}");
    }

    #[test]
    fn every_kind_has_a_list_that_explains_how_to_fill_it() {
        for kind in KINDS {
            let view = PageContext::for_test(&format!("/ui/resources/{}", kind.plural), Role::Viewer);
            let page = show(kind, &TABLE, &[], &view).into_string();
            assert!(page.contains(&format!(" {} yet.", kind.list_name())), "{page}");
        }
        assert!(render("jobs", &json!({})).contains("<a href=\"../jobs/%3Cb%3E%26%22\">"));
    }
}
