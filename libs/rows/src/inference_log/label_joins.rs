//! Adds `row` to a join of `labels` with predictions that names only `decision`. Both tables have a row for each row
//! of a request, so such a join would pair every prediction with the labels of all other rows in its request.
//! The column `decision` is the prediction id of a request, and `row` is the index within the request.

use std::collections::HashSet;
use std::ops::ControlFlow;

use datafusion::sql::sqlparser::ast::{
    BinaryOperator, Expr, Ident, Join, JoinConstraint, JoinOperator, ObjectName, Query, Select, TableFactor,
    VisitMut, VisitorMut, visit_expressions,
};

const DECISION: &str = "decision";
const ROW: &str = "row";

/// `labels` names the table of labels. `tables_with_row` names it too, and all other tables with the column `row`.
pub(super) fn match_rows(statement: &mut impl VisitMut, labels: &str, tables_with_row: HashSet<String>) {
    let _ = statement.visit(&mut LabelJoins { labels, tables_with_row });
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
            let has = |name: &str| columns.iter().any(|column| column.to_string().trim_matches('"') == name);
            if has(DECISION) && !has(ROW) {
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
