//! Expands `inputs.*` in SQL to one column per input, because DataFusion expands `*` only for tables. The result column
//! of `inputs.age` is named `age`.
//! Also lets queries use a field's own name (the one that the model uses) if the log stores it under another name.

use std::collections::{HashMap, HashSet};
use std::ops::ControlFlow;

use datafusion::arrow::datatypes::{DataType, FieldRef, Fields, SchemaRef};
use datafusion::sql::sqlparser::ast::{
    Expr, Ident, ObjectName, Query, Select, SelectItem, SelectItemQualifiedWildcardKind, SetExpr,
    TableFactor, VisitMut, VisitorMut, visit_expressions_mut,
};

use super::column_names;

/// Expands the stars in queries of any depth. `tables` holds the columns of each table.
pub(super) fn expand_wildcards(statement: &mut impl VisitMut, tables: &HashMap<String, SchemaRef>) {
    let _ = statement.visit(&mut WildcardExpander { tables });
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
        let mut counts: HashMap<&Option<String>, usize> = HashMap::new();
        for name in &names {
            *counts.entry(name).or_default() += 1;
        }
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
                *expr = path(parent, stored);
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
        let SelectItem::QualifiedWildcard(SelectItemQualifiedWildcardKind::ObjectName(ObjectName(parts)), _) =
            item
        else {
            return None;
        };

        let parts: Vec<Ident> = parts.iter().filter_map(|part| part.as_ident().cloned()).collect();
        let fields = self.fields(select, &parts)?;
        let stored: HashSet<&String> = fields.iter().map(|field| field.name()).collect();
        let item = |field: &FieldRef| {
            let own = column_names::decode_suffixed(field.name()).filter(|own| !stored.contains(own));
            let alias = Ident::with_quote('"', own.as_ref().unwrap_or_else(|| field.name()));
            SelectItem::ExprWithAlias { expr: path(&parts, field), alias }
        };
        Some(fields.iter().map(item).collect())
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

fn path(parent: &[Ident], field: &FieldRef) -> Expr {
    Expr::CompoundIdentifier(parent.iter().cloned().chain([Ident::with_quote('"', field.name())]).collect())
}
