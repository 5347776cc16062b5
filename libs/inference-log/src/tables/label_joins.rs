//! Adds `row` to a join of `labels` with predictions that names only `decision`. Both tables have a row for each row
//! of a request, so such a join would pair every prediction with the labels of all other rows in its request.
//! The column `decision` is the prediction id of a request, and `row` is the index within the request.
//! Also finds the models to which a query's joins limit `labels`, so that no other table is opened.

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, Ident, Join, JoinConstraint, JoinOperator, ObjectName, Query, Select, TableFactor,
    Visit, VisitMut, Visitor, VisitorMut, visit_expressions,
};

const DECISION: &str = "decision";
const ROW: &str = "row";

/// `labels` names a table of labels, such as `ground_truth`. `tables_with_row` names it too, and all other tables with
/// the column `row`.
pub(super) fn match_rows(statement: &mut impl VisitMut, labels: &str, tables_with_row: HashSet<String>) {
    let _ = VisitMut::visit(statement, &mut LabelJoins { labels, tables_with_row });
}

/// Returns the names of all tables in the query, if it uses `labels` and every use is joined on `decision` with one of
/// the `models`, in a way that drops the labels of other models.
pub(super) fn tables_if_limited(
    query: &Query,
    labels: &str,
    models: HashSet<String>,
) -> Option<HashSet<String>> {
    let mut tables_with_row = models;
    tables_with_row.insert(labels.to_owned());
    let joins = LabelJoins { labels, tables_with_row };
    let mut uses = LabelUses { joins, names: HashSet::new(), count: 0, limited_count: 0 };
    let is_complete = Visit::visit(query, &mut uses).is_continue();
    (is_complete && uses.count > 0 && uses.count == uses.limited_count).then_some(uses.names)
}

/// Counts the uses of `labels`, and those of them that a join limits to one model.
struct LabelUses<'a> {
    joins: LabelJoins<'a>,
    /// Every part of each table's name.
    names: HashSet<String>,
    count: usize,
    limited_count: usize,
}

impl Visitor for LabelUses<'_> {
    type Break = ();

    /// Gives up if `WITH` hides a stored table.
    fn pre_visit_query(&mut self, query: &Query) -> ControlFlow<()> {
        let mut defined = query.with.iter().flat_map(|with| &with.cte_tables);
        let hides_table = defined.any(|table| self.joins.tables_with_row.contains(&table.alias.name.value));
        if hides_table { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    }

    fn pre_visit_relation(&mut self, relation: &ObjectName) -> ControlFlow<()> {
        for name in relation.0.iter().filter_map(|part| part.as_ident()) {
            self.count += usize::from(name.value == self.joins.labels);
            self.names.insert(name.value.clone());
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &Select) -> ControlFlow<()> {
        for from in &select.from {
            let mut earlier = Vec::from_iter(self.side(&from.relation));
            for (index, join) in from.joins.iter().enumerate() {
                let Some(side) = self.side(&join.relation) else { continue };
                self.limited_count +=
                    usize::from(limits_labels(&join.join_operator, index == 0, &earlier, &side));
                earlier.push(side);
            }
        }
        ControlFlow::Continue(())
    }
}

impl LabelUses<'_> {
    /// An alias that renames columns could call any column `decision`.
    fn side(&self, table: &TableFactor) -> Option<Side> {
        match table {
            TableFactor::Table { alias: Some(alias), .. } if !alias.columns.is_empty() => None,
            _ => self.joins.side(table),
        }
    }
}

/// Whether the join of `side` keeps only the labels of a model. If `labels` is on the left, only the first join counts,
/// so that no use is counted twice.
fn limits_labels(operator: &JoinOperator, is_first: bool, earlier: &[Side], side: &Side) -> bool {
    let constraint = match operator {
        JoinOperator::Join(it) | JoinOperator::Inner(it) if side.is_labels || is_first => it,
        JoinOperator::Left(it) | JoinOperator::LeftOuter(it) if side.is_labels => it,
        _ => return false,
    };
    earlier.iter().filter(|other| other.is_labels != side.is_labels).any(|other| match constraint {
        JoinConstraint::Using(columns) => is_first && has_column(columns, DECISION),
        JoinConstraint::On(condition) => equates_decisions(condition, other, side),
        JoinConstraint::Natural | JoinConstraint::None => false,
    })
}

fn has_column(columns: &[ObjectName], name: &str) -> bool {
    columns.iter().any(|column| column.to_string().trim_matches('"') == name)
}

struct LabelJoins<'a> {
    labels: &'a str,
    tables_with_row: HashSet<String>,
}

/// A table with the column `row`, in a query.
struct Side {
    alias: Ident,
    is_labels: bool,
}

impl VisitorMut for LabelJoins<'_> {
    type Break = ();

    /// A name that the query defines in `WITH` does not refer to a stored table.
    fn pre_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        for defined in query.with.iter().flat_map(|with| &with.cte_tables) {
            self.tables_with_row.remove(&defined.alias.name.value);
        }
        ControlFlow::Continue(())
    }

    fn pre_visit_select(&mut self, select: &mut Select) -> ControlFlow<()> {
        for from in &mut select.from {
            let mut earlier: Vec<Side> = self.side(&from.relation).into_iter().collect();
            for join in &mut from.joins {
                let Some(side) = self.side(&join.relation) else { continue };
                if let Some(constraint) = constraint(join) {
                    add_row(constraint, &earlier, &side);
                }
                earlier.push(side);
            }
        }
        ControlFlow::Continue(())
    }
}

impl LabelJoins<'_> {
    fn side(&self, table: &TableFactor) -> Option<Side> {
        let TableFactor::Table { name, alias, .. } = table else { return None };
        let name = name.0.last()?.as_ident().filter(|name| self.tables_with_row.contains(&name.value))?;
        let alias = alias.as_ref().map_or(name, |alias| &alias.name).clone();
        Some(Side { alias, is_labels: name.value == self.labels })
    }
}

fn constraint(join: &mut Join) -> Option<&mut JoinConstraint> {
    use JoinOperator::{FullOuter, Inner, Join, Left, LeftOuter, Right, RightOuter};
    match &mut join.join_operator {
        Join(it) | Inner(it) | Left(it) | LeftOuter(it) | Right(it) | RightOuter(it) | FullOuter(it) => {
            Some(it)
        }
        _ => None,
    }
}

fn add_row(constraint: &mut JoinConstraint, earlier: &[Side], side: &Side) {
    let mut partners = earlier.iter().filter(|other| other.is_labels != side.is_labels);
    match constraint {
        // With several earlier tables, `row` would be ambiguous.
        JoinConstraint::Using(columns) if earlier.len() == 1 && partners.next().is_some() => {
            if has_column(columns, DECISION) && !has_column(columns, ROW) {
                columns.push(ObjectName::from(vec![Ident::with_quote('"', ROW)]));
            }
        }
        JoinConstraint::On(condition) if !mentions_row(condition) => {
            if let Some(other) = partners.find(|other| equates_decisions(condition, other, side)) {
                let row =
                    |of: &Side| Expr::CompoundIdentifier(vec![of.alias.clone(), Ident::with_quote('"', ROW)]);
                let same_row = binary(row(other), BinaryOperator::Eq, row(side));
                *condition = binary(condition.clone(), BinaryOperator::And, same_row);
            }
        }
        JoinConstraint::Using(_) | JoinConstraint::On(_) | JoinConstraint::Natural | JoinConstraint::None => {
        }
    }
}

fn binary(left: Expr, op: BinaryOperator, right: Expr) -> Expr {
    Expr::BinaryOp { left: Box::new(left), op, right: Box::new(right) }
}

fn mentions_row(condition: &Expr) -> bool {
    let found = visit_expressions(condition, |expr| match expr {
        Expr::CompoundIdentifier(parts) if parts.last().is_some_and(|name| name.value == ROW) => {
            ControlFlow::Break(())
        }
        _ => ControlFlow::Continue(()),
    });
    found.is_break()
}

/// Whether the condition requires `one.decision = other.decision`.
fn equates_decisions(condition: &Expr, one: &Side, other: &Side) -> bool {
    let belongs_to = |expr: &Expr, side: &Side| {
        let Expr::CompoundIdentifier(parts) = expr else { return false };
        matches!(&parts[..], [table, column] if table.value == side.alias.value && column.value == DECISION)
    };
    match condition {
        Expr::Nested(inner) => equates_decisions(inner, one, other),
        Expr::BinaryOp { left, op: BinaryOperator::And, right } => {
            equates_decisions(left, one, other) || equates_decisions(right, one, other)
        }
        Expr::BinaryOp { left, op: BinaryOperator::Eq, right } => {
            (belongs_to(left, one) && belongs_to(right, other))
                || (belongs_to(left, other) && belongs_to(right, one))
        }
        _ => false,
    }
}
