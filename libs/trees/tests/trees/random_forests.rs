use proptest::prelude::*;
use proptest::test_runner::TestRng;
use starling_trees::{
    Branch, Categories, Ensemble, FeatureBytes, InstructionSet, Link, Precision, Score, Scorer, Split,
    SplitTest, Weight,
};

const FEATURES: usize = 3;
const ROWS: usize = 300;
const SPECIAL: [f64; 14] = [
    f64::NAN,
    f64::INFINITY,
    f64::NEG_INFINITY,
    0.0,
    -0.0,
    1e-35,
    -1e-35,
    1e-36,
    -0.5,
    1e300,
    -1e300,
    1e-320,
    0.1,
    0.1_f32 as f64,
];

/// Values and thresholds come from the same few numbers, so that they are often equal.
fn number(random: &mut TestRng) -> f64 {
    match random.random_range(0..5) {
        0 => SPECIAL[random.random_range(0..SPECIAL.len())],
        1 => f64::from(random.random_range(-1..40)),
        2 => f64::from(random.random_range(250..260)),
        _ => f64::from(random.random_range(-400..400)) / 7.0,
    }
}

fn test(random: &mut TestRng) -> SplitTest {
    match random.random_range(0..12) {
        0 => SplitTest::AtLeast(number(random)),
        1 => SplitTest::Above(number(random)),
        2 => SplitTest::NonZeroAtMost(number(random)),
        3 => SplitTest::NotEqual(number(random)),
        4 => SplitTest::OneOf(vec![number(random), number(random)]),
        5 => SplitTest::Category(Categories {
            bits: (0..[0, 1, 2, 2, 8, 10][random.random_range(0..6)]).map(|_| random.random()).collect(),
            truncates_negative: random.random(),
        }),
        6..9 => SplitTest::Below(number(random)),
        _ => SplitTest::AtMost(number(random)),
    }
}

#[derive(Default)]
struct Forest {
    splits: Vec<Split>,
    weights: Vec<Weight>,
    leaves: usize,
}

impl Forest {
    /// Leaves are small integers, so every sum is exact and any wrong leaf is likely to show.
    fn tree(&mut self, random: &mut TestRng, leaves: usize, sums: usize) -> Branch {
        if leaves == 1 {
            for sum in 0..sums {
                if random.random_ratio(3, 4) {
                    self.weights.push(Weight {
                        leaf: self.leaves,
                        sum,
                        value: random.random_range(-999..999).into(),
                    });
                }
            }
            self.leaves += 1;
            return Branch::Leaf(self.leaves - 1);
        }
        let left = if random.random_ratio(1, 4) { 1 } else { random.random_range(1..leaves) };
        let passed = self.tree(random, left, sums);
        let failed = self.tree(random, leaves - left, sums);
        let column = random.random_range(0..FEATURES);
        let missing_passes = random.random();
        self.splits.push(Split { test: test(random), column, missing_passes, passed, failed });
        Branch::Split(self.splits.len() - 1)
    }

    /// A full tree with one test for each level, as CatBoost grows them.
    fn symmetric(
        &mut self,
        random: &mut TestRng,
        levels: &[(SplitTest, usize, bool)],
        sums: usize,
    ) -> Branch {
        let Some(((test, column, missing_passes), below)) = levels.split_first() else {
            return self.tree(random, 1, sums);
        };
        let passed = self.symmetric(random, below, sums);
        let failed = self.symmetric(random, below, sums);
        self.splits.push(Split {
            test: test.clone(),
            column: *column,
            missing_passes: *missing_passes,
            passed,
            failed,
        });
        Branch::Split(self.splits.len() - 1)
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 200, rng_seed: proptest::test_runner::RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn every_kernel_reaches_the_same_leaves_in_batches_of_any_size(
        mut random in Just(()).prop_perturb(|(), random| random),
        shapes in prop::collection::vec(prop_oneof![8 => 1_usize..40, 8 => 250_usize..=256, 1 => 257_usize..600], 1..12),
        sums in 1_usize..4,
        precision in prop_oneof![Just(Precision::Single), Just(Precision::Double)],
    ) {
        let mut forest = Forest::default();
        let mut roots: Vec<_> = shapes.iter().map(|leaves| forest.tree(&mut random, *leaves, sums)).collect();
        let level = |_| (test(&mut random), random.random_range(0..FEATURES), random.random());
        let levels: Vec<_> = (0..shapes[0] % 9).map(level).collect();
        roots.push(forest.symmetric(&mut random, &levels, sums));
        let scores = (0..sums).map(|sum| Score { base: 0.5, sum, factor: -1.0 }).collect();
        let mut ensemble = Ensemble::new(roots, forest.splits, forest.leaves, forest.weights, scores, Link::Identity).unwrap();
        ensemble.precision = precision;
        ensemble.initial_sums[0] = 3.0;

        // The first feature is FP32 and has an array of its own. The others are FP64, in a matrix.
        let row = |random: &mut TestRng| [f64::from(number(random) as f32), number(random), number(random)];
        let rows: Vec<[f64; FEATURES]> = (0..ROWS).map(|_| row(&mut random)).collect();
        let first: Vec<_> = rows.iter().map(|row| (row[0] as f32).to_le_bytes()).collect();
        let matrix: Vec<_> = rows.iter().flatten().map(|value| value.to_le_bytes()).collect();
        let of_matrix = |feature: usize| FeatureBytes::Double { values: &matrix[feature..], stride: FEATURES };
        let columns = [FeatureBytes::Single { values: &first, stride: 1 }, of_matrix(1), of_matrix(2)];
        let expected: Vec<f64> = rows.iter().flat_map(|row| ensemble.scores(&row.map(|value| precision.round(value)))).collect();

        let mut scorer = Scorer::new(&ensemble).unwrap();
        for set in InstructionSet::available() {
            scorer.instruction_set = set;
            for batch in [1, 7, 100, ROWS] {
                let mut found = Vec::new();
                for first in (0..ROWS).step_by(batch) {
                    scorer.score(&columns, first..ROWS.min(first + batch), &mut found);
                }
                prop_assert!(found == expected, "{} in batches of {batch}", set.name());
            }
        }
    }
}
