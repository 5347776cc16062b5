//! The order of a ranking.

/// Returns the positions by descending score. Equal scores keep their order, and NaN comes last.
#[must_use]
pub fn best_first(scores: &[f64]) -> Vec<usize> {
    let mut order = Vec::from_iter(0..scores.len());
    // Adding 0 turns -0 into 0.
    let key =
        |row: &usize| (scores[*row].is_nan(), if scores[*row].is_nan() { 0.0 } else { scores[*row] + 0.0 });
    order.sort_by(|one, other| key(one).0.cmp(&key(other).0).then(key(other).1.total_cmp(&key(one).1)));
    order
}

#[cfg(test)]
mod tests {
    #[test]
    fn ties_keep_their_order_and_nan_is_last() {
        let scores = [f64::NAN, -0.0, f64::NEG_INFINITY, 0.0, 2.0, -f64::NAN, 2.0];
        assert_eq!(super::best_first(&scores), [4, 6, 1, 3, 2, 0, 5]);
    }
}
