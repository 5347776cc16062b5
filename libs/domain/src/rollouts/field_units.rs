//! Formats the numbers of a rollout's plan in the units of its manifest, for error messages.

/// `field` is a path such as `spec.gates[0].alpha`. Its last name decides whether `number` is in parts per million,
/// in milliseconds, in millionths, or a count.
pub(super) fn as_written(field: &str, number: i64) -> String {
    let name = field.rsplit('.').next().unwrap_or(field);
    let name = name.split('[').next().unwrap_or(name);
    match name {
        _ if field.starts_with("weights.") => percent(number),
        "floor" | "weight" | "alpha" | "enrolment" | "quantile" | "portion" => percent(number),
        "interval" | "inconclusiveAfter" | "every" | "keepBlueWarm" | "pause" | "window" | "publishEvery"
        | "halfLife" | "maxDuration" | "after" | "hold" | "shadow" => {
            if number % 1_000 == 0 {
                format!("{}s", number / 1_000)
            } else {
                format!("{number}ms")
            }
        }
        "maxRatio" | "ceiling" | "value" | "expectedLoss" | "maxDrop" | "notWorseThan" => decimal(number, 6),
        _ => number.to_string(),
    }
}

fn percent(ppm: i64) -> String {
    format!("{}%", decimal(ppm, 4))
}

/// Writes a number with this many digits after the point, without trailing zeroes.
fn decimal(number: i64, digits: usize) -> String {
    let unit = 10_u64.pow(digits as u32);
    let integer = number.unsigned_abs() / unit;
    let rest = number.unsigned_abs() % unit;
    let text = format!("{}{integer}.{rest:0digits$}", if number < 0 { "-" } else { "" });
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_field_has_its_unit() {
        for (field, number, expected) in [
            ("spec.strategy.bandit.floor", 333_333, "33.3333%"),
            ("spec.strategy.shadow.portion", 1_000_000, "100%"),
            ("spec.strategy.blueGreen.validation.shadow", 1_000, "1s"),
            ("weights.new", 50_000, "5%"),
            ("spec.interval", 100, "100ms"),
            ("spec.gates[0].window", 31_622_400_000, "31622400s"),
            ("spec.gates[0].maxRatio", 1_200_000, "1.2"),
            ("spec.strategy.bandit.reward.missing.value", -30_000_000, "-30"),
            ("spec.strategy.bandit.arms", 2, "2"),
        ] {
            assert_eq!(as_written(field, number), expected, "{field}");
        }
    }
}
