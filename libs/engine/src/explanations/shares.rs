//! Shapley weights: how much the value of a coalition counts for each of its inputs, and against each of the
//! others. Pure.

#[derive(Debug)]
pub(super) struct ShapleyWeights {
    /// Side length of the square `table`.
    side: usize,
    /// Holds `(members - 1)! * others! / (members + others)!` at `members * side + others`.
    table: Vec<f64>,
}

impl ShapleyWeights {
    /// Prepares the weights of coalitions among this many inputs and fewer.
    pub(super) fn up_to(inputs: usize) -> Self {
        let side = inputs + 1;
        let mut table = vec![0.0; side * side];
        for members in 1..side {
            let mut share = 1.0 / members as f64;
            for others in 0..side - members {
                if others > 0 {
                    share *= others as f64 / (members + others) as f64;
                }
                table[members * side + others] = share;
            }
        }
        Self { side, table }
    }

    /// Weight of a coalition for each of its `members`, where `others` are not in it. The weight against each of
    /// the others is the same with both numbers exchanged. 0 if the coalition is empty.
    pub(super) fn get(&self, members: usize, others: usize) -> f64 {
        self.table[members * self.side + others]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn weights_are_those_of_shapley() {
        let shares = ShapleyWeights::up_to(4);
        // (members - 1)! others! / (members + others)!
        for (members, others, expected) in
            [(1, 0, 1.0), (4, 0, 0.25), (1, 1, 0.5), (2, 2, 1.0 / 12.0), (1, 3, 0.25), (3, 1, 1.0 / 12.0)]
        {
            assert!((shares.get(members, others) - expected).abs() < 1e-15, "{members} and {others}");
        }
        assert_eq!(shares.get(0, 4), 0.0);
    }
}
