//! The options of a node, and the checked settings that they become.

pub(crate) mod agent_name;
pub mod args;
pub mod device;
pub mod external;
pub mod gpus;
pub mod hours;
pub mod listening;
pub mod llama_cpp;
pub mod refusal;
pub mod retention;
pub(crate) mod roles;
pub mod settings;
pub mod torch;
