//! Page sections that render even if the call for another section has failed.

use maud::{Html, html};
use tonic::Status;

pub(super) fn or_error<T>(answer: &Result<T, Status>, show: impl FnOnce(&T) -> Html) -> Html {
    match answer {
        Ok(answer) => show(answer),
        Err(status) => html! { p.soft.long { (super::parts::message(status.message())) } },
    }
}
