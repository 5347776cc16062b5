//! Small parts of pages: a state, a command, a bar, and the placeholder for an empty list.

use maud::{Html, html};

use super::formatting::count;

const FULL_NAME_BYTES_MAX: usize = 24;

/// Shape and colour next to the word of a state. Healthy states have neither, so that the others stand out.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Tone {
    Error,
    /// Waiting for a user or another component.
    Waits,
    /// Something is used up.
    Full,
    /// Work is in progress.
    Moves,
    Passes,
}

pub(crate) fn state(tone: Tone, word: &str) -> Html {
    let (class, shape) = match tone {
        Tone::Error => ("wrong", "M1.5 1.5h9v9h-9z"),
        Tone::Waits => ("wait", "M6 .3 11.7 6 6 11.7.3 6z"),
        Tone::Full => ("wait", "M6 .8 11.6 11H.4z"),
        Tone::Moves => ("moves", "M2.5.8 11 6l-8.5 5.2z"),
        Tone::Passes => ("good", "M4.6 10.6.6 6.6 2.2 5l2.4 2.4L9.8 2l1.6 1.6z"),
    };
    html! {
        span.state.(class) { svg viewBox="0 0 12 12" aria-hidden="true" { path d=(shape) {} } (word) }
    }
}

/// Value of a `class` attribute, which is left out if it is empty.
pub(super) fn class(names: &str) -> Option<&str> {
    Some(names).filter(|names| !names.is_empty())
}

/// CSS class of a name. A long name may wrap, so that lists fit on phones.
pub(super) fn wrap_class(name: &str) -> Option<&'static str> {
    (name.len() > FULL_NAME_BYTES_MAX).then_some("long")
}

/// A name in a cell, which may be broken into lines if it is long.
pub(super) fn name(name: &str) -> Html {
    html! {
        @match wrap_class(name) {
            Some(class) => { span class=(class) { (name) } }
            None => (name),
        }
    }
}

/// A command, with a button that copies it.
pub(crate) fn command(command: &str) -> Html {
    html! { p.cmd { code { (command) } button.copy type="button" { "copy" } } }
}

/// A message of the server, in which text between backticks is code. All of it is escaped.
pub(crate) fn message(text: &str) -> Html {
    let backticks = text.matches('`').count();
    // A last backtick without a partner stays in the text.
    let segments = text.splitn(backticks / 2 * 2 + 1, '`').enumerate();
    html! {
        @for (index, segment) in segments {
            @if index % 2 == 1 { code { (segment) } } @else { (segment) }
        }
    }
}

/// Heading of a section, with the command that shows the same.
pub(crate) fn heading(title: &str, cli_command: &str) -> Html {
    html! { header { h2 { (title) } (command(cli_command)) } }
}

/// Placeholder for an empty list, with the command that fills it.
pub(crate) fn empty_state(reason: &str, create_command: &str) -> Html {
    html! { p.soft { (reason) } (command(create_command)) }
}

/// Notes that only some `items` are visible, such as `6 of 8 series`. `rest` leads to the others.
pub(crate) fn excerpt_note(visible: usize, total: usize, items: &str, rest: &Html) -> Html {
    html! {
        @if visible < total {
            p.more.soft { "Showing " (count(visible as u64)) " of " (count(total as u64)) " " (items) ". " (rest) }
        }
    }
}

/// A usage bar for a share from 0 to 1.
pub(crate) fn bar(share: f64) -> Html {
    let width = format!("{:.0}%", share.clamp(0.0, 1.0) * 100.0);
    html! { svg.bar aria-hidden="true" { rect x="0%" width=(width) {} } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_is_a_word_a_shape_and_a_colour() {
        let looks = [Tone::Error, Tone::Waits, Tone::Full, Tone::Moves, Tone::Passes];
        let html = looks.map(|tone| state(tone, "<b>").into_string());
        assert!(html.iter().all(|state| state.ends_with("&lt;b&gt;</span>")), "{html:?}");
        assert!(html[0].starts_with(r#"<span class="state wrong"><svg viewBox="0 0 12 12""#), "{}", html[0]);
    }

    #[test]
    fn backticks_become_code_and_everything_is_escaped() {
        for (text, expected) in [
            ("", ""),
            ("run `starling get <b>` <i>", "run <code>starling get &lt;b&gt;</code> &lt;i&gt;"),
            ("`a` and `b` or `c", "<code>a</code> and <code>b</code> or `c"),
        ] {
            assert_eq!(message(text).into_string(), expected);
        }
    }

    #[test]
    fn a_command_is_text() {
        let html = command("starling get versions <b>&\"").into_string();
        assert!(html.contains("<code>starling get versions &lt;b&gt;&amp;&quot;</code>"), "{html}");
    }
}
