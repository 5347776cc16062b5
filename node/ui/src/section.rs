//! Sections of pages that are shown also if the answer to another one is missing.

use maud::{Markup, html};
use tonic::Status;

pub(super) fn or_error<T>(answer: &Result<T, Status>, show: impl FnOnce(&T) -> Markup) -> Markup {
    match answer {
        Ok(answer) => show(answer),
        Err(status) => html! { p.soft.long { (status.message()) } },
    }
}
