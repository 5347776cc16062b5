//! `/ui/query?sql=…`: queries the inference log, and shows the result as a table, and as a plot if its first
//! column is a time. The query is in the URL, so that users can share it.

mod answer;
mod lines;
mod tables;

use std::time::{Duration, Instant};

use answer::QueryResult;
use axum::body::Body;
use axum::extract::Path;
use axum::response::{IntoResponse, Redirect, Response};
use bytes::Bytes;
use futures::future::ready;
use futures::{StreamExt, TryStreamExt};
use http::{HeaderMap, StatusCode, Uri, header};
use maud::{Html, html};
use serde_json::Value;
use starling_domain::decision::Decision;
use starling_proto::admin::query_response::{Column, Part};
use starling_proto::admin::{AnswerFormat, QueryRequest, QueryResponse};
use starling_strings::shorten;
use tables::QueryTables;
use tonic::Status;

use crate::admin_client::AdminApi;
use crate::formatting::count_with_noun;
use crate::frame::{Page, PageError, PageRequest};
use crate::view::PageContext;
use crate::{layout, parts};

/// Maximum number of rows that are shown. A download contains all rows.
const ROWS_MAX: usize = 1_000;
/// Maximum number of characters of a cell that are shown.
const CHARACTERS_MAX: usize = 500;

/// Names, formats and media types of the downloads.
const FILES: [(&str, AnswerFormat, &str); 3] = [
    ("csv", AnswerFormat::Csv, "text/csv; charset=utf-8"),
    ("json", AnswerFormat::Json, "application/json"),
    ("parquet", AnswerFormat::Parquet, "application/vnd.apache.parquet"),
];

struct QueryPage {
    query: QueryState,
    tables: Result<QueryTables, Status>,
}

enum QueryState {
    Nothing,
    /// A link from another site filled the form. The query runs only if the user confirms it.
    Unconfirmed,
    Answered(Result<QueryResult, Status>, Duration),
}

/// Whether the user initiated the request. False for a link from another site, and for a redirect from the sign-in
/// page, since such a link may have led there.
pub(super) fn is_user_initiated(headers: &HeaderMap) -> bool {
    let text = |name: &str| headers.get(name).and_then(|value| value.to_str().ok());
    let from = text("referer").and_then(|from| from.parse::<Uri>().ok());
    if from.as_ref().is_some_and(|from| from.path().ends_with("/ui/sign-in")) {
        return false;
    }
    match text("sec-fetch-site") {
        Some(site) => ["same-origin", "none"].contains(&site),
        // Browsers send `Sec-Fetch-Site` only over TLS or to localhost. Without it, check the referrer's host.
        None => from.is_some_and(|from| from.authority().map(|host| host.as_str()) == text("host")),
    }
}

async fn run(api: &AdminApi, sql: &str) -> Result<QueryResult, Status> {
    let api_request =
        QueryRequest { sql: sql.to_owned(), format: AnswerFormat::Display.into(), ..QueryRequest::default() };
    answer::read(api.query(api_request).await?).await
}

fn show(page: &QueryPage, view: &PageContext) -> Html {
    let sql = Some(view.parameter("sql")).filter(|sql| !sql.is_empty()).unwrap_or(tables::FIRST);
    html! {
        div.lead { div {
            h1 { "SQL" }
            p { "Query the inference log, ground truth and the audit log. Queries are read-only." }
        } }
        div.split {
            div {
                form action=(view.link(&["query"])) {
                    label.hidden for="sql" { "Query" }
                    textarea.sql #sql name="sql" rows="7" spellcheck="false" autocapitalize="off" {
                        (sql)
                    }
                    p.actions.after {
                        button.main { "Run" }
                        " " span.soft.small { "or Ctrl+Enter. This page's address has the query in it." }
                    }
                }
                @match &page.query {
                    QueryState::Nothing => {}
                    QueryState::Unconfirmed => {
                        p.wait role="status" { "This query comes from a link. Read it before you run it." }
                    }
                    QueryState::Answered(Ok(answer), took) => (render_result(answer, *took, view)),
                    QueryState::Answered(Err(status), _) => {
                        section role="status" {
                            header { h2 { "The query failed" } }
                            pre.wrong { (status.message()) }
                        }
                    }
                }
            }
            aside { (tables::show(&page.tables, view)) }
        }
    }
}

fn render_result(answer: &QueryResult, took: Duration, view: &PageContext) -> Html {
    let sql = view.parameter("sql");
    let visible = answer.rows.len().min(ROWS_MAX);
    html! {
        section role="status" {
            header {
                h2 { (count_with_noun(answer.count as usize, "row")) }
                nav.choice aria-label="Download" {
                    @for (name, ..) in FILES {
                        a href=(format!("{}{}", view.link(&["query", name]), view.with("sql", sql))) {
                            (name.to_uppercase())
                        }
                    }
                }
            }
            (lines::show(answer, view))
            @if visible > 0 {
                div.scroll.after #rows tabindex="0" role="region" aria-label="Rows" {
                    table {
                        thead { tr {
                            @for column in &answer.columns {
                                th scope="col" class=[parts::class(class(column))] { (column.name) }
                            }
                        } }
                        tbody {
                            @for row in &answer.rows[..visible] {
                                tr {
                                    @for (column, value) in answer.columns.iter().zip(row) {
                                        td class=[parts::class(class(column))] { (cell(column, value, view)) }
                                    }
                                }
                            }
                        }
                    }
                }
            }
            @for note in &answer.notes { p.more.wait { (parts::message(note)) } }
            (parts::excerpt_note(visible, answer.count as usize, "rows", &html! { "The downloads contain all rows." }))
            p.more.soft { "It took " (format!("{:.1}", took.as_secs_f64())) " s." }
        }
    }
}

fn class(column: &Column) -> &'static str {
    if ["integer", "number"].contains(&column.datatype.as_str()) { "num" } else { "" }
}

fn cell(column: &Column, value: &Value, view: &PageContext) -> Html {
    if column.datatype == "timestamp"
        && let Some(at) = answer::moment(value)
    {
        return view.exact_time(at);
    }
    let text = match value {
        Value::Null => return html! { span.soft { "–" } },
        Value::String(id) if column.name == "decision" && id.parse::<Decision>().is_ok() => {
            return html! { a href=(view.link(&["decisions", id])) { (id) } };
        }
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    html! { (shorten(&text, CHARACTERS_MAX)) }
}

pub(crate) async fn page(page_request: PageRequest, headers: HeaderMap) -> Page {
    let PageRequest { view, api } = &page_request;
    let sql = view.parameter("sql");
    let query_state = async {
        match (sql.trim().is_empty(), is_user_initiated(&headers)) {
            (true, _) => QueryState::Nothing,
            (false, false) => QueryState::Unconfirmed,
            (false, true) => {
                let started = Instant::now();
                let answer = run(api, sql).await;
                QueryState::Answered(answer, started.elapsed())
            }
        }
    };
    let (query, tables) = tokio::join!(query_state, tables::gather(api));
    let content = show(&QueryPage { query, tables }, view);
    Ok(layout::page(view, "SQL", false, &content))
}

/// The complete result as a file. It is passed on in chunks, since it may be larger than the memory.
pub(crate) async fn file(
    page_request: PageRequest,
    Path(name): Path<String>,
    headers: HeaderMap,
) -> Result<Response, PageError> {
    let PageRequest { view, api } = &page_request;
    let Some((_, format, kind)) = FILES.into_iter().find(|(known, ..)| *known == name) else {
        return Ok(StatusCode::NOT_FOUND.into_response());
    };
    let sql = view.parameter("sql");
    if !is_user_initiated(&headers) {
        let page = format!("{}{}", view.link(&["query"]), view.with("sql", sql));
        return Ok(Redirect::to(&page).into_response());
    }
    let mut parts = api
        .query(QueryRequest { sql: sql.to_owned(), format: format.into(), ..QueryRequest::default() })
        .await?;
    // The first part has no bytes. If the query is invalid, its error arrives instead.
    parts.try_next().await?;
    let chunks = parts.filter_map(|part| ready(chunk(part)));
    let head = [
        (header::CONTENT_TYPE, kind.to_owned()),
        (header::CONTENT_DISPOSITION, format!("attachment; filename=\"answer.{name}\"")),
    ];
    Ok((head, Body::from_stream(chunks)).into_response())
}

fn chunk(part: Result<QueryResponse, Status>) -> Option<Result<Bytes, Status>> {
    match part {
        Ok(QueryResponse { part: Some(Part::Chunk(chunk)) }) => Some(Ok(chunk)),
        Ok(_) => None,
        Err(status) => Some(Err(status)),
    }
}

#[cfg(test)]
mod tests {
    use http::HeaderValue;
    use serde_json::json;
    use starling_resources::tokens::Role;

    use super::*;

    const ADDRESS: &str = "/ui/query?sql=SELECT%20'%3Cb%3E%26%22'";

    fn render(query: QueryState, address: &str) -> String {
        let page = QueryPage { query, tables: Err(Status::unavailable("no <tables>")) };
        show(&page, &PageContext::for_test(address, Role::Deployer)).into_string()
    }

    #[test]
    fn an_answer_is_a_table_with_its_notes_and_files() {
        let column =
            |name: &str, datatype: &str| Column { name: name.to_owned(), datatype: datatype.to_owned() };
        let answer = QueryResult {
            count: 28_950,
            notes: vec!["node 3 is unavailable".to_owned()],
            columns: vec![
                column("time", "timestamp"),
                column("<b>&\"", "text"),
                column("n", "integer"),
                column("n", "other"),
            ],
            rows: vec![
                vec![json!("2026-12-22T14:31:00Z"), json!("<i>&\""), json!(31_200), json!({ "a": null })],
                vec![json!(null), json!("x".repeat(CHARACTERS_MAX + 1)), json!(-0.5), json!([1])],
            ],
        };

        let page = render(QueryState::Answered(Ok(answer), Duration::from_millis(210)), ADDRESS);
        for part in [
            "autocapitalize=\"off\">SELECT '&lt;b&gt;&amp;&quot;'</textarea>",
            "<h2>28\u{202f}950 rows</h2>",
            "<a href=\"./query/csv?sql=SELECT%20%27%3Cb%3E%26%22%27\">CSV</a>",
            "<th scope=\"col\">&lt;b&gt;&amp;&quot;</th><th scope=\"col\" class=\"num\">n</th>",
            ">14:31:00</time></td><td>&lt;i&gt;&amp;&quot;</td><td class=\"num\">31200</td>",
            "<td>{&quot;a&quot;:null}</td>",
            "x…</td><td class=\"num\">-0.5</td><td>[1]</td>",
            "node 3 is unavailable",
            "Showing 2 of 28\u{202f}950 rows.",
            "It took 0.2 s.",
            "no &lt;tables&gt;",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
    }

    #[test]
    fn a_query_error_is_rendered_with_its_own_message() {
        let mistake = Status::invalid_argument("table '<b>' is not found");
        let page = render(QueryState::Answered(Err(mistake), Duration::ZERO), ADDRESS);
        assert!(page.contains("<pre class=\"wrong\">table '&lt;b&gt;' is not found</pre>"), "{page}");
    }

    #[test]
    fn a_link_from_elsewhere_only_fills_the_form() {
        let page = render(QueryState::Unconfirmed, ADDRESS);
        assert!(page.contains("SELECT '&lt;b&gt;") && page.contains("Read it before you run it"), "{page}");
        assert!(render(QueryState::Nothing, "/ui/query").contains("date_bin"));
        for (headers, expected) in [
            (&[("sec-fetch-site", "same-origin")][..], true),
            (&[("sec-fetch-site", "none")], true),
            (
                &[("sec-fetch-site", "cross-site"), ("referer", "http://a:8000/ui/"), ("host", "a:8000")],
                false,
            ),
            (&[("sec-fetch-site", "same-site")], false),
            (&[("sec-fetch-site", "same-origin"), ("referer", "http://a/ml/ui/sign-in?back=query")], false),
            (&[("referer", "http://a:8000/ui/query"), ("host", "a:8000")], true),
            (&[("referer", "http://b/"), ("host", "a:8000")], false),
            (&[("host", "a:8000")], false),
            (&[], false),
        ] {
            let header = |&(name, value): &(&'static str, &'static str)| {
                (name.parse::<http::HeaderName>().unwrap(), HeaderValue::from_static(value))
            };
            assert_eq!(is_user_initiated(&headers.iter().map(header).collect()), expected, "{headers:?}");
        }
    }
}
