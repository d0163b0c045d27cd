//! The operator's own flags for `vllm serve`.

use super::SamplerError;
use crate::{CudaVersion, Gpu};
use starling_protocol::job::WeightDtype;

/// The node's checks, its plan or the isolation of vLLM depend on these.
const RESERVED: [&str; 17] = [
    "config",
    "dtype",
    "generation-config",
    "host",
    "load-format",
    "logits-processors",
    "logprobs-mode",
    "max-logprobs",
    "mm-processor-kwargs",
    "model",
    "port",
    "scheduling-policy",
    "served-model-name",
    "speculative-config",
    "tensor-parallel-size",
    "trust-remote-code",
    "uds",
];

pub(super) const TEXT_ONLY: &str = "--language-model-only";

/// `--vllm-flag`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct VllmFlags(pub(super) Vec<String>);

impl VllmFlags {
    /// # Errors
    /// `Refused` for anything but a long flag, and for one that the node must set itself.
    pub fn new(flags: &[String]) -> Result<Self, SamplerError> {
        for flag in flags {
            // vLLM takes underscores for hyphens, and a dot before a key of a flag's JSON.
            let name = flag.strip_prefix("--").and_then(|rest| rest.split(['=', '.']).next()).unwrap_or_default();
            let expected = match name.replace('_', "-") {
                name if name.is_empty() || name.contains(' ') => "a flag in the form --name or --name=value",
                name if RESERVED.contains(&name.as_str()) => "a flag that the node does not depend on",
                _ => continue,
            };
            return Err(SamplerError::refused("--vllm-flag", expected, format_args!("{flag:?}")));
        }
        Ok(Self(flags.to_vec()))
    }

    /// These flags behind those that `gpus` need, so that the operator's choice holds.
    pub(crate) fn for_gpus(&self, gpus: &[&Gpu], driver: CudaVersion, dtype: WeightDtype, is_int4: bool) -> Self {
        let needed = super::kernels::flags(gpus, driver, dtype, is_int4);
        Self(needed.into_iter().map(String::from).chain(self.0.clone()).collect())
    }

    pub(super) fn exclude_images(&self) -> bool {
        self.0.iter().any(|flag| flag.replace('_', "-") == TEXT_ONLY)
    }

    pub(crate) fn add_text_only(&mut self) {
        self.0.push(TEXT_ONLY.into());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_flags_are_taken_and_none_that_the_node_depends_on() {
        let takes = |flag: &str| VllmFlags::new(&[flag.into()]).is_ok();
        assert!(["--enforce-eager", "--kv-cache-dtype=fp8", "--compilation-config.mode=0"].into_iter().all(takes));
        let bad =
            ["fp8", "-tp", "--", "--kv-cache-dtype fp8", "--trust_remote_code", "--speculative-config.method=ngram"];
        assert!(!bad.into_iter().any(takes));
    }
}
