//! Expands `inputs.*` in SQL to one column per input, because DataFusion expands `*` only for tables. The result column
//! of `inputs.age` is named `age`. Where possible, a star selects its struct instead, which `flattening` expands.
//! Also lets queries use a field's own name (the one that the model uses) if the log stores it under another name.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use datafusion::arrow::datatypes::{DataType, FieldRef, Fields, SchemaRef};
use datafusion::sql::sqlparser::ast::{
    Expr, GroupByExpr, Ident, ObjectName, OrderByKind, Query, Select, SelectItem,
    SelectItemQualifiedWildcardKind, SetExpr, Statement, TableFactor, VisitMut, VisitorMut,
    visit_expressions, visit_expressions_mut,
};
use itertools::Itertools;

use super::column_names;
use super::flattening::{StarField, Stars};

/// Expands the stars in queries of any depth. `tables` holds the columns of each table. Returns the stars that select
/// their struct instead.
pub(super) fn expand_wildcards(statement: &mut Statement, tables: &HashMap<String, SchemaRef>) -> Stars {
    let mut expander = WildcardExpander { tables };
    let stars = if let Statement::Query(query) = statement { expander.select_structs(query) } else { None };
    let _ = statement.visit(&mut expander);
    stars.unwrap_or_default()
}

struct WildcardExpander<'a> {
    tables: &'a HashMap<String, SchemaRef>,
}

impl VisitorMut for WildcardExpander<'_> {
    type Break = ();

    fn post_visit_query(&mut self, query: &mut Query) -> ControlFlow<()> {
        if let SetExpr::Select(select) = &*query.body {
            self.use_stored_names(select, &mut query.order_by);
        }
        self.expand_in_set(&mut query.body);
        ControlFlow::Continue(())
    }
}

impl WildcardExpander<'_> {
    /// Replaces the stars of the outermost `SELECT` by their structs. If the query depends on the expanded list, it stays
    /// as it is, and the result is `None`.
    fn select_structs(&self, query: &mut Query) -> Option<Stars> {
        let mut defined = query.with.iter().flat_map(|with| &with.cte_tables);
        let hides_table = defined.any(|table| self.tables.contains_key(&table.alias.name.value));
        let SetExpr::Select(select) = &mut *query.body else { return None };
        if hides_table || !query.pipe_operators.is_empty() || !is_plain(select) {
            return None;
        }

        let mut stars = Stars::new();
        let mut items = select.projection.clone();
        let mut other_names = Vec::new();
        for (index, item) in items.iter_mut().enumerate() {
            if matches!(item, SelectItem::UnnamedExpr(_) | SelectItem::ExprWithAlias { .. }) {
                other_names.extend(self.result_name(select, item));
                continue;
            }
            // Any other item, such as the star of a table, has an unknown number of columns.
            let (parts, fields) = self.star(select, item).filter(|(_, fields)| !fields.is_empty())?;
            let expr = if let [name] = &parts[..] {
                Expr::Identifier(name.clone())
            } else {
                Expr::CompoundIdentifier(parts)
            };
            *item =
                SelectItem::ExprWithAlias { expr, alias: Ident::with_quote('"', format!("(star {index})")) };
            stars.insert(index, fields);
        }

        let mut names = HashSet::new();
        let are_unique = stars.values().flatten().all(|field| names.insert(&field.result_name));
        let is_order_dependent =
            query.order_by.as_ref().is_some_and(|order| depends_on_columns(&order.kind, &names));
        if !are_unique || is_order_dependent || other_names.iter().any(|name| names.contains(name)) {
            return None;
        }

        select.projection = items;
        Some(stars)
    }

    fn expand_in_set(&self, set: &mut SetExpr) {
        match set {
            SetExpr::Select(select) => self.expand_in_select(select),
            SetExpr::SetOperation { left, right, .. } => {
                self.expand_in_set(left);
                self.expand_in_set(right);
            }
            _ => {}
        }
    }

    fn expand_in_select(&self, select: &mut Select) {
        let scope = select.clone();
        let mut items = Vec::with_capacity(select.projection.len());
        for item in std::mem::take(&mut select.projection) {
            match self.columns(select, &item) {
                Some(columns) => items.extend(columns),
                None => items.push(item),
            }
        }
        let names: Vec<Option<String>> = items.iter().map(|item| self.result_name(select, item)).collect();
        let counts = names.iter().counts();
        for (item, name) in items.iter_mut().zip(&names) {
            // Two columns must not have the same name.
            let is_free = counts[&name] == 1;
            if is_free && let (SelectItem::UnnamedExpr(expr), Some(name)) = (&*item, name) {
                *item = SelectItem::ExprWithAlias { expr: expr.clone(), alias: Ident::with_quote('"', name) };
            }
        }
        select.projection = items;
        self.use_stored_names(&scope, select);
    }

    /// Replaces the own names of fields in `part` by their stored names. The tables of `scope` supply the fields.
    fn use_stored_names(&self, scope: &Select, part: &mut impl VisitMut) {
        let _ = visit_expressions_mut(part, |expr| {
            if let Expr::CompoundIdentifier(parts) = &*expr
                && let Some((name, parent)) = parts.split_last()
                && let Some(fields) = self.fields(scope, parent)
                && let Some(stored) = column_names::for_name(fields, &name.value)
                && *stored.name() != name.value
            {
                *expr = path(parent, stored.name());
            }
            ControlFlow::<()>::Continue(())
        });
    }

    /// Name for the column in the result; `None` for an expression that is neither a column nor a field.
    fn result_name(&self, select: &Select, item: &SelectItem) -> Option<String> {
        match item {
            SelectItem::ExprWithAlias { alias, .. } => Some(alias.value.clone()),
            SelectItem::UnnamedExpr(Expr::Identifier(name)) => Some(name.value.clone()),
            SelectItem::UnnamedExpr(Expr::CompoundIdentifier(parts)) => {
                let (field, parent) = parts.split_last()?;
                self.fields(select, parent).map(|_| field.value.clone())
            }
            _ => None,
        }
    }

    /// The columns that replace `item`; `None` if it is not the star of a column.
    fn columns(&self, select: &Select, item: &SelectItem) -> Option<Vec<SelectItem>> {
        let (parts, fields) = self.star(select, item)?;
        let column = |field: StarField| SelectItem::ExprWithAlias {
            expr: path(&parts, &field.stored_name),
            alias: Ident::with_quote('"', field.result_name),
        };
        Some(fields.into_iter().map(column).collect())
    }

    /// The name of the struct whose star `item` is, and its fields.
    fn star(&self, select: &Select, item: &SelectItem) -> Option<(Vec<Ident>, Vec<StarField>)> {
        let SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(ObjectName(parts)), _) =
            item
        else {
            return None;
        };

        let parts: Vec<Ident> = parts.iter().filter_map(|part| part.as_ident().cloned()).collect();
        let fields = self.fields(select, &parts)?;
        let stored: HashSet<&String> = fields.iter().map(|field| field.name()).collect();
        let star_field = |field: &FieldRef| {
            let own = column_names::decode_suffixed(field.name()).filter(|own| !stored.contains(own));
            StarField {
                stored_name: field.name().clone(),
                result_name: own.unwrap_or_else(|| field.name().clone()),
            }
        };
        Some((parts, fields.iter().map(star_field).collect()))
    }

    /// Fields of a struct column, which `parts` names with or without its table.
    fn fields(&self, select: &Select, parts: &[Ident]) -> Option<&Fields> {
        let (column, qualifier) = parts.split_last()?;
        let joined = select.from.iter().flat_map(|from| {
            std::iter::once(&from.relation).chain(from.joins.iter().map(|join| &join.relation))
        });
        let named: Vec<(String, &SchemaRef)> = joined.filter_map(|table| self.named(table)).collect();
        // The name refers to a table, as in `t.*`, which the engine handles itself.
        if qualifier.is_empty() && named.iter().any(|(name, ..)| *name == column.value) {
            return None;
        }
        let mut matching = named
            .iter()
            .filter(|(name, ..)| qualifier.last().is_none_or(|qualifier| qualifier.value == *name));
        matching.find_map(|(_, schema)| match schema.field_with_name(&column.value).ok()?.data_type() {
            DataType::Struct(fields) => Some(fields),
            _ => None,
        })
    }

    /// Returns a table's alias (or its name, if it has none) and its columns.
    fn named(&self, table: &TableFactor) -> Option<(String, &SchemaRef)> {
        let TableFactor::Table { name, alias, .. } = table else { return None };
        let own = &name.0.last()?.as_ident()?.value;
        let name = alias.as_ref().map_or_else(|| own.clone(), |alias| alias.name.value.clone());
        Some((name, self.tables.get(own)?))
    }
}

/// Whether the `SELECT` has no clause that can refer to its select list. `WHERE` cannot.
fn is_plain(select: &Select) -> bool {
    select.distinct.is_none()
        && matches!(&select.group_by, GroupByExpr::Expressions(keys, _) if keys.is_empty())
        && select.having.is_none()
        && select.qualify.is_none()
        && select.distribute_by.is_empty()
        && select.sort_by.is_empty()
}

/// Whether `ORDER BY` uses a position in the select list, or one of these `names`.
fn depends_on_columns(order: &OrderByKind, names: &HashSet<&String>) -> bool {
    let OrderByKind::Expressions(keys) = order else { return true };
    let found = visit_expressions(keys, |expr| match expr {
        Expr::Identifier(name) if names.contains(&name.value) => ControlFlow::Break(()),
        Expr::CompoundIdentifier(parts) if parts.first().is_some_and(|name| names.contains(&name.value)) => {
            ControlFlow::Break(())
        }
        _ => ControlFlow::Continue(()),
    });
    found.is_break() || keys.iter().any(|key| matches!(key.expr, Expr::Value(_)))
}

fn path(parent: &[Ident], field: &str) -> Expr {
    Expr::CompoundIdentifier(parent.iter().cloned().chain([Ident::with_quote('"', field)]).collect())
}
