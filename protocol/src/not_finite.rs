//! Readers of metrics that may be NaN or infinite. JSON writes those as `null`, which reads back as NaN.

use serde::{Deserialize, Deserializer};
use std::collections::BTreeMap;

pub(crate) fn number<'de, D: Deserializer<'de>>(d: D) -> Result<f64, D::Error> {
    if d.is_human_readable() { Ok(Option::deserialize(d)?.unwrap_or(f64::NAN)) } else { f64::deserialize(d) }
}

pub(crate) fn numbers<'de, D: Deserializer<'de>, K: Deserialize<'de> + Ord>(
    d: D,
) -> Result<BTreeMap<K, f64>, D::Error> {
    if !d.is_human_readable() {
        return BTreeMap::deserialize(d);
    }
    let read = BTreeMap::<K, Option<f64>>::deserialize(d)?;
    Ok(read.into_iter().map(|(key, number)| (key, number.unwrap_or(f64::NAN))).collect())
}

#[cfg(test)]
mod tests {
    use crate::step::StepMetrics;

    #[test]
    fn a_step_whose_gradient_overflowed_is_read_back_from_json() {
        let reward = [("sums".to_owned(), f64::NAN)].into();
        let written = StepMetrics { grad_norm: f64::INFINITY, loss: 0.5, reward, ..StepMetrics::default() };
        let read: StepMetrics = serde_json::from_str(&serde_json::to_string(&written).unwrap()).unwrap();
        assert!(
            read.grad_norm.is_nan() && read.reward["sums"].is_nan() && read.loss.total_cmp(&0.5).is_eq(),
            "{read:?}"
        );
    }
}
