//! Adapters in files: published ones, those in optimizer state, and PEFT's.

pub(crate) mod layout;
mod low_rank;
pub(crate) mod merging;
mod peft_export;
mod peft_import;
mod published;

pub use crate::convert::merge_files;
pub use crate::optimizer_state::has_adapters;
pub use layout::{AdapterLayout, scale};
pub use low_rank::add_low_rank;
pub use merging::MergePrecision;
pub use peft_export::{PeftAdapter, peft_adapter};
pub use peft_import::read_peft;
pub use published::{check_spec, effective_spec, published_spec};
