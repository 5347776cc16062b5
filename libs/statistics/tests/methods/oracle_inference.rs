//! Compares this crate with every case of the oracle files about inference. A case without a check fails the
//! test, and so does a missing case.

use crate::oracle_inference_cases::{Case, Known, check, counts, numbers};
use starling_statistics::Alpha;
use starling_statistics::confidence::{
    AsymptoticSequence, BernoulliSequence, BetaBinomialMixture, RunningPValue,
};
use starling_statistics::correction::CorrectionMethod;
use starling_statistics::distribution::{chi_squared_upper_tail, normal_upper_tail};
use starling_statistics::sample_ratio::{SequentialSampleRatio, StratumCounts};
use starling_statistics::sums::{ArmSums, Effect, Fixed, Moments, Stratum, stratified_effect};

#[test]
fn confidence_sequences_equal_confseq_and_gbstats() {
    check("sequential.json", 8, &[beta_binomial, bernoulli, asymptotic]);
}

#[test]
fn sample_ratio_checks_equal_ssrm() {
    check("srm.json", 4, &[sample_ratio_sequentially]);
}

#[test]
fn corrections_and_tails_equal_statsmodels_and_scipy() {
    check("abstats.json", 3, &[correction, special_functions]);
}

#[test]
fn numbers_computed_for_this_project_are_met() {
    check("inference_more.json", 9, &[correction, effect_by_regression, rank_boundaries]);
}

fn beta_binomial(case: &Case) -> Known {
    if !case.name.starts_with("beta_binomial") {
        return false;
    }
    assert_eq!(case.input["one_sided"].as_bool(), Some(false), "only the two-sided one is there");
    let [v_opt, g, h] = ["v_opt", "g", "h"].map(|key| case.number(key));
    let mixture = BetaBinomialMixture::new(v_opt, case.alpha("alpha_opt"), g, h).unwrap();
    for (index, v) in case.numbers("v").into_iter().enumerate() {
        case.expect(&format!("bound.{index}"), mixture.bound(v, case.alpha("alpha")).unwrap());
    }
    true
}

fn bernoulli(case: &Case) -> Known {
    if !case.name.starts_with("bernoulli_cs") {
        return false;
    }
    assert_eq!(case.number("alpha_opt"), 0.05);
    let sequence = BernoulliSequence::new(case.number("t_opt")).unwrap();
    let interval = sequence.rate(case.count("successes"), case.count("n"), case.alpha("alpha")).unwrap();
    case.expect_interval("lo", "hi", interval);
    true
}

/// Mean, variance and size of a sample that is given by its sums. The variance is computed as in the
/// reference: p (1 - p) for a proportion, and with n - 1 for a mean.
fn summed(case: &Case, arm: &str) -> [f64; 3] {
    let [n, sum] = ["n", "sum"].map(|key| case.number(&format!("{key}_{arm}")));
    let mean = sum / n;
    let variance = if case.input["metric"] == "proportion" {
        mean * (1.0 - mean)
    } else {
        (case.number(&format!("sumsq_{arm}")) - sum * sum / n) / (n - 1.0)
    };
    [mean, variance, n]
}

fn asymptotic(case: &Case) -> Known {
    if !case.name.starts_with("asymptotic CS") {
        return false;
    }
    let [mean_a, variance_a, n_a] = summed(case, "a");
    let [mean_b, variance_b, n_b] = summed(case, "b");
    let sequence = AsymptoticSequence::new(case.number("tuning")).unwrap();

    let variance = variance_b / n_b + variance_a / n_a;
    let difference = Effect::new(mean_b - mean_a, variance, (n_a + n_b) as u64).unwrap();
    let look = sequence.evaluate(&difference, case.alpha("alpha")).unwrap();
    case.expect("absolute.diff", difference.estimate);
    case.expect_interval("absolute.lo", "absolute.hi", look.interval);
    case.expect("absolute.p_always_valid", look.p_value);
    true
}

fn sample_ratio_sequentially(case: &Case) -> Known {
    if !case.name.starts_with("ssrm") {
        return false;
    }
    let weights = case.numbers("p0");
    let test = SequentialSampleRatio::new(case.number("dirichlet_concentration")).unwrap();
    let mut so_far = vec![0; weights.len()];
    let mut p = RunningPValue::default();
    for (index, batch) in case.input["batches"].as_array().unwrap().iter().enumerate() {
        for (total, more) in so_far.iter_mut().zip(counts(batch)) {
            *total += more;
        }
        let strata = [StratumCounts::new(so_far.clone(), &weights).unwrap()];
        p = test.evaluate(&strata, p);
        case.expect(&format!("bayes_factor.{index}"), test.log_evidence(&strata).exp());
        case.expect(&format!("p_always_valid.{index}"), p.get());
    }
    true
}

fn correction(case: &Case) -> Known {
    let Some(method) = case.name.strip_prefix("multiple testing ") else { return false };
    let correction = match method.split(' ').next().unwrap() {
        "bonferroni" => CorrectionMethod::Bonferroni,
        "holm" => CorrectionMethod::Holm,
        "fdr_bh" => CorrectionMethod::BenjaminiHochberg,
        other => panic!("no such correction: {other}"),
    };
    let adjusted = correction.adjust(&case.numbers("p")).unwrap();
    assert_eq!(adjusted.len(), case.expected["p_adj"].as_array().unwrap().len());
    for (index, p) in adjusted.iter().enumerate() {
        case.expect(&format!("p_adj.{index}"), *p);
        assert_eq!(Some(*p <= case.number("alpha")), case.expected["reject"][index].as_bool());
    }
    true
}

fn special_functions(case: &Case) -> Known {
    if case.name != "chi2.sf / norm.sf tails" {
        return false;
    }
    for (index, pair) in case.input["chi2"].as_array().unwrap().iter().enumerate() {
        let pair = numbers(pair);
        let tail = chi_squared_upper_tail(pair[0], pair[1]).unwrap();
        case.expect(&format!("chi2_sf.{index}"), tail);
    }
    for (index, z) in case.numbers("z").into_iter().enumerate() {
        case.expect(&format!("norm_sf.{index}"), normal_upper_tail(z));
    }
    true
}

fn effect_by_regression(case: &Case) -> Known {
    if !case.name.starts_with("effect stratified") {
        return false;
    }
    let mut arms = [ArmSums::default(), ArmSums::default()];
    for cell in case.input["cells"].as_array().unwrap() {
        let cell = numbers(cell);
        let [arm, stratum, cluster, n, sum, squares] = cell[..] else { panic!("six numbers") };
        let one = Fixed::UNITS_PER_ONE as f64;
        let moments =
            Moments::from_parts(n as u64, (sum * one) as i128, (squares * one * one) as i128).unwrap();
        arms[arm as usize].add(Stratum(stratum as u64), cluster as u8, &moments).unwrap();
    }
    let effect = stratified_effect(&arms[0], &arms[1]).unwrap();
    case.expect("effect", effect.estimate);
    case.expect("variance_over_1e-6", effect.variance / 1e-6);
    case.expect("pooled", {
        let mean = |arm: &ArmSums| arm.total().unwrap().mean().unwrap();
        mean(&arms[1]) - mean(&arms[0])
    });
    true
}

fn rank_boundaries(case: &Case) -> Known {
    if !case.name.starts_with("beta_binomial quantile") {
        return false;
    }
    let [v_opt, p] = ["v_opt", "p"].map(|key| case.number(key));
    let mixture = BetaBinomialMixture::new(v_opt, Alpha::FIVE_PERCENT, p, 1.0 - p).unwrap();
    for (index, v) in case.numbers("v").into_iter().enumerate() {
        case.expect(&format!("above.{index}"), mixture.bound(v, case.alpha("alpha")).unwrap());
        let below = mixture.bound_below(v, case.alpha("alpha")).unwrap();
        case.expect(&format!("below.{index}"), below);
    }
    true
}
