//! The node's side of the gateway and of the agent runner: models, episodes, judges and external services.

pub(crate) mod agentjet;
pub mod backend;
pub mod bundles;
pub mod embedded;
pub mod host;
pub(crate) mod hub_mirror;
pub mod judge;
pub mod model_choice;
pub mod model_files;
pub(crate) mod model_import;
pub mod model_loading;
pub(crate) mod origin;
pub(crate) mod packages;
pub(crate) mod recorder;
pub(crate) mod scripts;
pub mod services;
pub(crate) mod source;
pub mod template_worker;
