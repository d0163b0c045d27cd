//! Each operator of the GPU engine on each Vulkan device, beside the processor.

use super::report::{Better, Row};
use starling_engine::bench::{OperatorSpeed, operators};

/// The rows of `operators`.
///
/// # Errors
/// When there is no Vulkan device, or one fails.
pub(super) fn measure(runs: usize) -> anyhow::Result<Vec<Row>> {
    let runs = (0..runs).map(|_| operators()).collect::<Result<Vec<_>, _>>()?;
    let first = runs.first().filter(|first| !first.is_empty());
    let first = first.ok_or_else(|| anyhow::anyhow!("this machine has no Vulkan device"))?;
    let row = |(i, speed): (usize, &OperatorSpeed)| {
        let of = |get: fn(&OperatorSpeed) -> f64| runs.iter().map(|run| get(&run[i])).collect::<Vec<_>>();
        let (ours, processor) = (of(|speed| speed.rate), of(|speed| speed.processor));
        let what = format!("{}: {}", speed.device, speed.operator);
        let row = Row::new(what, speed.unit, Better::More, &ours, Some(("this processor", &processor)));
        Row { difference: Some(speed.difference), ..row }
    };
    Ok(first.iter().enumerate().map(row).collect())
}
