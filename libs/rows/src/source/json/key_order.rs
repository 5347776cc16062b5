//! Finds a column order for JSON objects that may be missing fields: an order that agrees with every row.

use std::collections::{BTreeSet, HashSet};

use indexmap::IndexSet;

/// `rows` yields the field names of each object, in their order.
pub(in crate::source) fn from_rows<'a, Names: Iterator<Item = &'a str>>(
    rows: impl Iterator<Item = Names>,
) -> Vec<String> {
    let mut names = IndexSet::new();
    let mut follows = HashSet::new();
    let mut last = Vec::new();
    for row in rows {
        let row: Vec<usize> = row.map(|name| names.insert_full(name.to_owned()).0).collect();
        // Usually all rows have the same fields.
        if row != last {
            follows.extend(row.windows(2).map(|pair| (pair[0], pair[1])));
            last = row;
        }
    }

    // A topological sort (Kahn's algorithm) over the pairs of adjacent fields. In a tie, the field seen first wins.
    let mut in_degree = vec![0_usize; names.len()];
    let mut successors = vec![Vec::new(); names.len()];
    for (one, next) in &follows {
        in_degree[*next] += 1;
        successors[*one].push(*next);
    }

    let mut free: BTreeSet<usize> = (0..names.len()).filter(|name| in_degree[*name] == 0).collect();
    let mut order = Vec::with_capacity(names.len());
    while let Some(next) = free.pop_first() {
        order.push(next);
        for name in &successors[next] {
            in_degree[*name] -= 1;
            if in_degree[*name] == 0 {
                free.insert(*name);
            }
        }
    }

    // These columns appear in contradictory orders in different rows. Any order will do.
    order.extend((0..names.len()).filter(|name| in_degree[*name] > 0));
    order.into_iter().map(|index| names[index].clone()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn detected(rows: &[&str]) -> String {
        from_rows(rows.iter().map(|row| row.split(' '))).join(" ")
    }

    #[test]
    fn fields_that_rows_leave_out_find_their_position() {
        for (rows, expected) in [
            (&["id a b", "id a b"][..], "id a b"),
            (&["id b c", "id a b c"], "id a b c"),
            (&["id b", "id a"], "id b a"),
            (&["id a b", "id b a"], "id a b"),
            (&["id a b", "error"], "id a b error"),
        ] {
            assert_eq!(detected(rows), expected, "{rows:?}");
        }
    }
}
