//! Renders the declared documents of resources.

use maud::{Html, html};
use serde_json::Value;
use starling_resources::stored_form::to_manifest;

use super::parts::command;
use super::view::PageContext;

/// Shows a document as YAML, or as JSON if the URL selects it. `plural` is the resource kind as
/// `starling get` takes it.
pub(super) fn section(plural: &str, name: &str, document: &str, view: &PageContext) -> Html {
    let form = if view.parameter("as") == "json" { "json" } else { "yaml" };
    html! {
        section {
            header {
                h2 { "Manifest" }
                nav.choice aria-label="Format of the manifest" {
                    @for (value, known, words) in [("", "yaml", "YAML"), ("json", "json", "JSON")] {
                        a href=(view.with("as", value)) aria-current=[(form == known).then_some("true")] {
                            (words)
                        }
                    }
                }
                (command(&format!("starling get {plural} {name} -o {form}")))
            }
            pre { (text(document, form == "json")) }
        }
    }
}

/// Formats the document for display, and hides a token's hash. No other kind of document holds a secret.
pub(super) fn text(document: &str, is_json: bool) -> String {
    let mut document: Value = serde_json::from_str(document).unwrap_or_default();
    if let Some(hash) = document.pointer_mut("/spec/sha256") {
        *hash = "not shown".into();
    }
    let written = if is_json {
        serde_json::to_string_pretty(&document).ok()
    } else {
        serde_saphyr::to_string(&to_manifest(document)).ok()
    };
    written.unwrap_or_default().trim_end().to_owned()
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;

    #[test]
    fn a_document_is_escaped_text_in_the_format_that_the_address_requests() {
        let document = r#"{"kind":"Job","metadata":{"labels":{"a":"<b>&\""},"name":"nightly"}}"#;
        let html =
            |address| section("jobs", "nightly", document, &PageContext::for_test(address, Role::Viewer));
        let yaml = html("/ui/jobs/nightly").into_string();
        for part in
            ["kind: Job\n", "&lt;b&gt;&amp;", "starling get jobs nightly -o yaml", "href=\"?as=json\""]
        {
            assert!(yaml.contains(part), "{part}: {yaml}");
        }
        let json = html("/ui/jobs/nightly?as=json").into_string();
        assert!(json.contains("&quot;kind&quot;: &quot;Job&quot;") && json.contains("-o json"), "{json}");
        assert!(!yaml.contains("<b>") && !json.contains("<b>"));
    }

    #[test]
    fn the_hash_of_a_token_is_hidden() {
        let document = r#"{"kind":"Token","spec":{"role":"viewer","sha256":"0a1b2c"}}"#;
        for is_json in [true, false] {
            let html = text(document, is_json);
            assert!(html.contains("viewer") && html.contains("not shown"), "{html}");
            assert!(!html.contains("0a1b2c"), "{html}");
        }
    }
}
