//! Means of rewards, and how certain they are.

/// The mean; 0 without values.
pub(crate) fn mean(values: &[f64]) -> f64 {
    if values.is_empty() { 0.0 } else { values.iter().sum::<f64>() / values.len() as f64 }
}

/// The sample standard deviation; `None` for fewer than two values.
pub(crate) fn standard_deviation(values: &[f64]) -> Option<f64> {
    let mean = mean(values);
    let squares: f64 = values.iter().map(|value| (value - mean).powi(2)).sum();
    (values.len() > 1).then(|| (squares / (values.len() - 1) as f64).sqrt())
}

/// The standard error of the mean; 0 for fewer than two values.
pub(crate) fn standard_error(values: &[f64]) -> f64 {
    standard_deviation(values).map_or(0.0, |deviation| deviation / (values.len() as f64).sqrt())
}

/// Half the width of the mean's 95 % confidence interval; 0 without values.
///
/// The plain interval is too narrow when nearly all values are equal, and has no width when all are. So the lowest and
/// the highest value count once more, as one failure and one success do in Laplace's rule of succession.
/// If all values are equal, their range is taken to include 0 and 1.
pub(crate) fn confidence_95(values: &[f64]) -> f64 {
    let Some(lowest) = values.iter().copied().reduce(f64::min) else { return 0.0 };
    let highest = values.iter().copied().fold(lowest, f64::max);
    let extremes = if lowest < highest { [lowest, highest] } else { [lowest.min(0.0), highest.max(1.0)] };
    // Student's quantile by its expansion in the degrees of freedom.
    let freedom = (values.len() + 1) as f64;
    let quantile = 1.96 + 2.372 / freedom + 2.823 / freedom.powi(2) + 2.556 / freedom.powi(3);
    quantile * standard_error(&[values, &extremes].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_interval_over_thirty_tasks_covers_the_true_mean_and_has_a_width() {
        for rate in [0.5_f64, 0.9] {
            let mut coverage = 0.0;
            // The binomial probability of each number of solved tasks.
            let mut probability = (1.0 - rate).powi(30);
            for solved in 0..=30 {
                let values: Vec<f64> = (0..30).map(|task| f64::from(task < solved)).collect();
                assert!(confidence_95(&values) > 0.05);
                if (mean(&values) - rate).abs() <= confidence_95(&values) {
                    coverage += probability;
                }
                probability *= f64::from(30 - solved) / f64::from(solved + 1) * rate / (1.0 - rate);
            }
            assert!((0.92..0.995).contains(&coverage), "{rate}: {coverage}");
        }
    }
}
