//! Files of totals in the data directory. No trouble with them stops the node.

use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_api::data_dir::DataDir;
use std::io::{self, ErrorKind};

/// The file's content. A file that cannot be read is set aside, and the totals begin anew.
pub(crate) fn load<T: DeserializeOwned + Default>(data: &DataDir, name: &str) -> T {
    let path = data.path().join(name);
    match std::fs::read(&path).and_then(|bytes| serde_json::from_slice(&bytes).map_err(io::Error::other)) {
        Ok(totals) => totals,
        Err(error) if error.kind() == ErrorKind::NotFound => T::default(),
        Err(error) => {
            let aside = path.with_extension("damaged");
            let outcome = match starling_machine::files::rename(&path, &aside) {
                Ok(()) => format!("it was moved to {}", aside.display()),
                Err(error) => format!("it cannot be moved away: {error}"),
            };
            tracing::warn!("{} is damaged ({error}), so its totals are counted anew; {outcome}", path.display());
            T::default()
        }
    }
}

/// Blocks.
pub(crate) fn save(data: &DataDir, name: &str, totals: &impl Serialize) {
    if let Err(error) = data.write_json(name, totals) {
        tracing::warn!("the newest totals are only in memory: {error:#}");
    }
}
