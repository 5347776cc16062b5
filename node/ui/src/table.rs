//! Tables that are filtered, sorted and paged by the query string: `?filter=eta&sort=-Failed&page=2`.

use std::cmp::Ordering;
use std::ops::Range;

use maud::{Html, html};

use super::formatting::count;
use super::parts;
use super::view::PageContext;

/// Maximum number of rows of one page.
const PAGE_ROWS: usize = 50;

pub(crate) struct HtmlTable<'a, Row> {
    /// Kind of the rows, such as `model`. Ids of rows begin with it.
    pub(crate) kind: &'static str,
    /// The first column names the row.
    pub(crate) columns: &'a [ColumnDef<Row>],
    /// The text that identifies a row, and that the filter matches.
    pub(crate) name: fn(&Row) -> &str,
}

pub(crate) struct ColumnDef<Row> {
    pub(crate) title: &'static str,
    /// CSS classes: `num` for numbers, and `wide` for a column that only wide screens show.
    pub(crate) class: &'static str,
    pub(crate) key: fn(&Row) -> SortKey,
    /// Content of a cell. A column without any content is left out.
    pub(crate) cell: fn(&Row, &PageContext) -> Option<Html>,
}

#[derive(Debug, PartialEq, PartialOrd)]
pub(crate) enum SortKey {
    /// The column is not sortable.
    Nothing,
    Text(String),
    /// Unknown numbers come first.
    Number(Option<f64>),
}

impl<Row> HtmlTable<'_, Row> {
    /// Shows the rows that the URL selects, with links to others.
    pub(crate) fn list(&self, rows: &[Row], view: &PageContext) -> Html {
        let filter = view.parameter("filter");
        let found = self.ordered(rows, filter, view.parameter("sort"));
        let (page, last, visible) = window(found.len(), view.parameter("page"));
        html! {
            @if rows.len() > PAGE_ROWS || !filter.is_empty() {
                form.fields {
                    @for (name, value) in view.parameters().filter(|(name, _)| !["filter", "page"].contains(name)) {
                        input type="hidden" name=(name) value=(value);
                    }
                    label { "Filter" input type="search" name="filter" value=(filter); }
                }
            }
            @if found.is_empty() {
                p.more.soft { "No name contains “" (filter) "”." }
            } @else {
                (self.draw(&found[visible], view, true))
            }
            @if last > 1 {
                p.more {
                    @if page > 1 { a href=(page_address(view, page - 1)) { "Previous " (PAGE_ROWS) } " " }
                    @if page < last { a href=(page_address(view, page + 1)) { "Next " (PAGE_ROWS) } " " }
                    span.soft { "Page " (page) " of " (last) ", " (count(found.len() as u64)) " rows" }
                }
            }
        }
    }

    /// The rows that the URL selects.
    pub(crate) fn visible_rows<'r>(&self, rows: &'r [Row], view: &PageContext) -> Vec<&'r Row> {
        let found = self.ordered(rows, view.parameter("filter"), view.parameter("sort"));
        let (_, _, visible) = window(found.len(), view.parameter("page"));
        found[visible].to_vec()
    }

    /// Shows a few rows of a longer list, in their order.
    pub(crate) fn excerpt(&self, rows: &[Row], view: &PageContext) -> Html {
        self.draw(&rows.iter().collect::<Vec<_>>(), view, false)
    }

    fn ordered<'r>(&self, rows: &'r [Row], filter: &str, sort: &str) -> Vec<&'r Row> {
        let filter = filter.to_lowercase();
        let found = rows.iter().filter(|row| (self.name)(row).to_lowercase().contains(&filter));
        let (title, is_descending) = sort.strip_prefix('-').map_or((sort, false), |title| (title, true));
        let Some(column) = self.columns.iter().find(|column| column.title == title && !title.is_empty())
        else {
            return found.collect();
        };
        let mut keyed: Vec<(SortKey, &Row)> = found.map(|row| ((column.key)(row), row)).collect();
        keyed.sort_by(|(one, _), (other, _)| {
            let order = one.partial_cmp(other).unwrap_or(Ordering::Equal);
            if is_descending { order.reverse() } else { order }
        });
        keyed.into_iter().map(|(_, row)| row).collect()
    }

    fn draw(&self, rows: &[&Row], view: &PageContext, allows_sorting: bool) -> Html {
        let has_content =
            |column: &&ColumnDef<Row>| rows.iter().any(|row| (column.cell)(row, view).is_some());
        let columns: Vec<&ColumnDef<Row>> = self.columns.iter().filter(has_content).collect();
        html! {
            table {
                thead { tr {
                    @for column in &columns {
                        @let is_sortable = allows_sorting && rows.iter().any(|row| (column.key)(row) != SortKey::Nothing);
                        (head(column.title, column.class, is_sortable, view))
                    }
                } }
                tbody {
                    @for row in rows {
                        tr id=(format!("{}-{}", self.kind, (self.name)(row).replace(' ', "-"))) {
                            @for (index, column) in columns.iter().enumerate() {
                                @match (index, (column.cell)(row, view)) {
                                    (0, cell) => {
                                        th scope="row" class=[parts::wrap_class((self.name)(row))] {
                                            (cell.unwrap_or_default())
                                        }
                                    }
                                    (_, Some(cell)) => { td class=[parts::class(column.class)] { (cell) } }
                                    (_, None) => { td class={ (column.class) " none" } { "–" } }
                                }
                            }
                        }
                    }
                }
            }
        }
    }
}

/// Renders a column header. If the column is sortable, the header is a link that sorts by it, or reverses the
/// order.
fn head(title: &str, class: &str, is_sortable: bool, view: &PageContext) -> Html {
    let class = parts::class(class);
    if title.is_empty() {
        return html! { td class=[class] {} };
    }
    let rising = title.to_owned();
    let falling = format!("-{title}");
    let (sorted, arrow, next) = match view.parameter("sort") {
        sort if is_sortable && sort == rising => (Some("ascending"), " ↑", &falling),
        sort if is_sortable && sort == falling => (Some("descending"), " ↓", &rising),
        // Numbers are sorted in descending order first.
        _ if class.is_some_and(|class| class.contains("num")) => (None, "", &falling),
        _ => (None, "", &rising),
    };
    html! {
        th scope="col" class=[class] aria-sort=[sorted] {
            @if is_sortable { a href=(view.with("sort", next)) { (title) (arrow) } } @else { (title) }
        }
    }
}

/// Address of another page of the table.
fn page_address(view: &PageContext, page: usize) -> String {
    view.with("page", &page.to_string())
}

/// The page that the URL selects, the number of pages, and the rows on this one.
fn window(rows: usize, page: &str) -> (usize, usize, Range<usize>) {
    let last = rows.div_ceil(PAGE_ROWS).max(1);
    let page = page.parse::<usize>().unwrap_or(1).clamp(1, last);
    let first = (page - 1) * PAGE_ROWS;
    (page, last, first..(first + PAGE_ROWS).min(rows))
}

#[cfg(test)]
mod tests {
    use starling_resources::tokens::Role;

    use super::*;

    const COLUMNS: [ColumnDef<(String, u32)>; 3] = [
        ColumnDef {
            title: "Model",
            class: "",
            key: |row| SortKey::Text(row.0.clone()),
            cell: |row, _| Some(html! { (row.0) }),
        },
        ColumnDef {
            title: "Failed",
            class: "num",
            key: |row| SortKey::Number(Some(f64::from(row.1))),
            cell: |row, _| (row.1 > 0).then(|| html! { (row.1) }),
        },
        ColumnDef { title: "CPU", class: "num", key: |_| SortKey::Nothing, cell: |_, _| None },
    ];
    const TABLE: HtmlTable<'static, (String, u32)> =
        HtmlTable { kind: "model", columns: &COLUMNS, name: |row| &row.0 };

    fn names(sort: &str, filter: &str) -> Vec<String> {
        let rows = [("b", 2), ("A", 0), ("c", 1)].map(|(name, failed)| (name.to_owned(), failed));
        TABLE.ordered(&rows, filter, sort).into_iter().map(|row| row.0.clone()).collect()
    }

    #[test]
    fn a_page_has_fifty_rows_and_every_number_leads_to_one() {
        for (rows, page, expected) in [
            (0, "", (1, 1, 0..0)),
            (50, "", (1, 1, 0..50)),
            (51, "2", (2, 2, 50..51)),
            (120, "99", (3, 3, 100..120)),
            (120, "0", (1, 3, 0..50)),
            (120, "-1", (1, 3, 0..50)),
        ] {
            assert_eq!(window(rows, page), expected, "page {page} of {rows} rows");
        }
    }

    #[test]
    fn the_address_orders_and_filters() {
        assert_eq!(names("", ""), ["b", "A", "c"]);
        assert_eq!(names("Failed", ""), ["A", "c", "b"]);
        assert_eq!(names("-Failed", ""), ["b", "c", "A"]);
        assert_eq!(names("Nonsense", "a"), ["A"]);
    }

    #[test]
    fn names_are_text_and_a_column_without_content_is_left_out() {
        let rows = [("<b>&\"".to_owned(), 0), ("eta".to_owned(), 3)];
        let visible =
            TABLE.list(&rows, &PageContext::for_test("/ui/models?sort=-Failed", Role::Viewer)).into_string();
        assert!(
            visible.contains(r#"<tr id="model-&lt;b&gt;&amp;&quot;"><th scope="row">&lt;b&gt;"#),
            "{visible}"
        );
        assert!(!visible.contains("<b>") && !visible.contains("CPU"), "{visible}");
        assert!(
            visible.contains(r#"aria-sort="descending"><a href="?sort=Failed">Failed ↓</a>"#),
            "{visible}"
        );
    }

    #[test]
    fn turning_pages_keeps_order_and_filter() {
        let rows: Vec<(String, u32)> = (0..120).map(|number| (format!("m{number}"), number)).collect();
        let view = PageContext::for_test("/ui/models?filter=m&sort=Failed&page=2", Role::Viewer);
        let numbers: Vec<u32> =
            TABLE.visible_rows(&rows, &view).into_iter().map(|(_, number)| *number).collect();
        assert_eq!(numbers, (50..100).collect::<Vec<_>>());
        let visible = TABLE.list(&rows, &view).into_string();
        assert_eq!(visible.matches("<tr id=").count(), PAGE_ROWS);
        assert!(visible.contains(r#"href="?filter=m&amp;sort=Failed&amp;page=3">Next 50</a>"#), "{visible}");
    }
}
