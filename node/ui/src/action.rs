//! Actions that a page offers: a button, its confirmation dialog, and the form that the dialog submits.

use axum::response::{IntoResponse, Redirect, Response};
use maud::{Html, html};
use serde::Deserialize;
use starling_resources::tokens::Role;
use starling_server::servers::least_role;
use uuid::Uuid;

use super::frame::{PageError, PageRequest};
use super::layout;
use super::parts::{Tone, class, command, message, state};
use super::view::PageContext;

/// The response to an action's form: a redirect back to a page, a warning, or the reason why nothing was done.
pub(crate) type ActionResult = Result<Response, PageError>;

pub(crate) struct PageAction<'a> {
    /// Id on its page, such as `drain-1001`.
    pub(crate) id: String,
    /// The call of the admin API that makes the change. It decides who gets a button.
    pub(crate) call: &'static str,
    /// Address that the form is sent to.
    pub(crate) to: String,
    pub(crate) button: &'a str,
    /// CSS class of the button: `main`, `risky`, or nothing.
    pub(crate) class: &'static str,
    pub(crate) question: String,
    /// Describes the effect, below the confirmation prompt.
    pub(crate) effect: &'a str,
    /// The command that does the same.
    pub(crate) command: String,
    /// Name and value of a hidden field with the revision that the user sees, such as a route's `("epoch", 1842)`.
    /// The server uses it to detect a concurrent change.
    pub(crate) seen: Option<(&'static str, u64)>,
}

/// Fields that the form of every action sends. Forms with more fields have a type of their own.
#[derive(Debug, Deserialize)]
pub(crate) struct ActionForm {
    /// Id of the request, so that a second click does nothing.
    pub(crate) request: String,
}

impl PageAction<'_> {
    /// Renders the button and its dialog. Users without permission see the required role and the command
    /// instead.
    pub(crate) fn offer(&self, view: &PageContext) -> Html {
        self.offer_with(&html! {}, view)
    }

    /// Like [`PageAction::offer`], with additional form fields.
    pub(crate) fn offer_with(&self, fields: &Html, view: &PageContext) -> Html {
        if !view.may(self.call) {
            let least = least_role(self.call).unwrap_or(Role::Admin);
            return html! {
                div.soft.small { p { (self.button) " requires the role " (least) "." } (command(&self.command)) }
            };
        }

        let id = &self.id;
        let class = class(self.class);
        html! {
            button type="button" class=[class] popovertarget=(id) { (self.button) }
            div.ask id=(id) popover {
                h2 { (self.question) }
                p { (message(self.effect)) }
                (command(&self.command))
                form method="post" action=(self.to) {
                    input type="hidden" name="request" value=(Uuid::now_v7());
                    @if let Some((name, seen)) = self.seen { input type="hidden" name=(name) value=(seen); }
                    (fields)
                    div.actions {
                        button class=[class] { (self.button) }
                        button type="button" popovertarget=(id) { "Not now" }
                    }
                }
            }
        }
    }
}

impl PageRequest {
    /// Redirects to `link` after an action, once this node knows of the change. If the API's response has a `notice`,
    /// shows that first.
    pub(crate) async fn done(&self, link: &str, notice: &str) -> ActionResult {
        self.api.catch_up().await;
        if notice.is_empty() {
            return Ok(Redirect::to(link).into_response());
        }
        let title = "Done, with a warning";
        let content = html! {
            div.lead { div { h1 { (title) } } }
            p.notice.long role="alert" { (state(Tone::Waits, "Warning")) " " (message(notice)) }
            p.actions.after { a.button href=(link) { "Continue" } }
        };
        Ok(layout::page(&self.view, title, false, &content).into_response())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn offered(role: Role) -> String {
        let action = PageAction {
            id: "back".to_owned(),
            call: "SetRoute",
            to: "eta/route".to_owned(),
            button: "Roll back to v4",
            class: "main",
            question: "Give v4 of <b>&\" all requests again?".to_owned(),
            effect: "Every node goes by the new weights within a second.",
            command: "starling route set eta v4=100".to_owned(),
            seen: Some(("epoch", 1842)),
        };
        action.offer(&PageContext::for_test("/ui/models/eta", role)).into_string()
    }

    #[test]
    fn who_may_gets_a_question_with_the_epoch_that_they_saw() {
        let html = offered(Role::Deployer);
        for part in [
            r#"popovertarget="back">Roll back to v4</button><div class="ask" id="back" popover>"#,
            r#"<form method="post" action="eta/route">"#,
            r#"<input type="hidden" name="epoch" value="1842">"#,
            "Give v4 of &lt;b&gt;&amp;&quot; all",
        ] {
            assert!(html.contains(part), "{html}");
        }
    }

    #[test]
    fn a_forbidden_action_names_the_required_role() {
        let html = offered(Role::Viewer);
        assert!(html.contains("Roll back to v4 requires the role deployer."), "{html}");
        assert!(html.contains("starling route set eta v4=100") && !html.contains("<form"), "{html}");
    }
}
