//! The time range of plots, from the query string.

use maud::{Html, html};

use super::view::PageContext;

pub(super) struct TimeRange {
    /// Value of the parameter `span`.
    pub(super) name: &'static str,
    pub(super) short: &'static str,
    pub(super) title: &'static str,
    pub(super) seconds: u64,
}

static SPANS: [TimeRange; 4] = [
    TimeRange { name: "15m", short: "15 min", title: "The last 15 minutes", seconds: 900 },
    TimeRange { name: "1h", short: "1 h", title: "The last hour", seconds: 3_600 },
    TimeRange { name: "6h", short: "6 h", title: "The last 6 hours", seconds: 21_600 },
    TimeRange { name: "3d", short: "3 days", title: "The last 3 days", seconds: 259_200 },
];

impl TimeRange {
    /// The span that the URL selects, or an hour.
    pub(super) fn new(view: &PageContext) -> &'static Self {
        let requested = view.parameter("span");
        SPANS.iter().find(|span| span.name == requested).unwrap_or(&SPANS[1])
    }

    /// Links to all spans.
    pub(super) fn choice(&self, view: &PageContext) -> Html {
        html! {
            nav.choice aria-label="Time" {
                @for span in &SPANS {
                    @let is_visible = span.name == self.name;
                    a href=(view.with("span", span.name)) aria-current=[is_visible.then_some("true")] {
                        (span.short)
                    }
                }
            }
        }
    }
}
