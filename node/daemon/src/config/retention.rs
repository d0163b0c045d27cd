//! How much history a node keeps. The data directory remembers it, so that `store gc` and a node that a script starts
//! delete nothing that the user's own node would keep.

use anyhow::Context;
use serde::{Deserialize, Serialize};
use starling_api::data_dir::DataDir;
use starling_api::units::{parse_bytes, parse_time};
use starling_core::maintenance::MaintenanceConfig;
use starling_machine::files::total_space;
use std::path::Path;
use std::time::Duration;

const FILE: &str = "retention.json";
/// The default quota is one part in so many of the disk.
const DISK_SHARE: u64 = 10;

/// The limits that a user has set; `None` stands for the default.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retention {
    history_quota_bytes: Option<u64>,
    rollouts_kept: Option<Duration>,
}

impl Retention {
    /// The values of `--history-quota` and `--rollouts-kept`, or else those that `data` remembers.
    ///
    /// # Errors
    /// Names the option whose value is wrong, or the file that cannot be read.
    pub fn choose(history_quota: Option<&str>, rollouts_kept: Option<&str>, data: &Path) -> anyhow::Result<Self> {
        let path = data.join(FILE);
        let unreadable =
            || format!("expected --history-quota and --rollouts-kept, because {} cannot be read", path.display());
        let mut chosen: Self = match std::fs::read(&path) {
            _ if history_quota.is_some() && rollouts_kept.is_some() => Self::default(),
            // Other checks explain what is wrong with a directory that cannot be entered.
            Err(_) if !path.exists() => Self::default(),
            read => serde_json::from_slice(&read.with_context(unreadable)?).with_context(unreadable)?,
        };
        if let Some(text) = history_quota {
            chosen.history_quota_bytes = unless_auto(text, parse_bytes).context("--history-quota")?;
        }
        if let Some(text) = rollouts_kept {
            chosen.rollouts_kept = unless_auto(text, parse_time).context("--rollouts-kept")?;
        }
        Ok(chosen)
    }

    /// Makes these the limits of later commands on `data`.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub fn remember(&self, data: &DataDir) -> anyhow::Result<()> {
        data.write_json(FILE, self)
    }

    /// The maintenance of a store in `data` that may grow to `store_quota_bytes`.
    #[must_use]
    pub fn maintenance(&self, data: &Path, store_quota_bytes: Option<u64>) -> MaintenanceConfig {
        let defaults = MaintenanceConfig::default();
        // Some virtual file systems report no size.
        let disk_bytes = total_space(data).ok().filter(|bytes| *bytes > 0);
        let share = disk_bytes.into_iter().chain(store_quota_bytes).min().map(|bytes| bytes / DISK_SHARE);
        let history_quota_bytes = self.history_quota_bytes.or(share).unwrap_or(defaults.history_quota_bytes);
        MaintenanceConfig { rollouts_kept: self.rollouts_kept, history_quota_bytes, ..defaults }
    }
}

fn unless_auto<T>(text: &str, parse: fn(&str) -> anyhow::Result<T>) -> anyhow::Result<Option<T>> {
    (text != "auto").then(|| parse(text)).transpose()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_limit_is_remembered_until_it_is_given_again() {
        let dir = tempfile::tempdir().unwrap();
        let data = DataDir::open(Some(dir.path())).unwrap();
        let start = |quota, kept, store_quota| {
            let retention = Retention::choose(quota, kept, dir.path()).unwrap();
            retention.remember(&data).unwrap();
            let config = retention.maintenance(dir.path(), store_quota);
            (config.history_quota_bytes, config.rollouts_kept.map(|kept| kept.as_secs()))
        };
        let tenth = total_space(dir.path()).unwrap() / 10;
        assert_eq!(start(None, None, None), (tenth, None));
        assert_eq!(start(None, Some("1h"), Some(5000)), (500, Some(3600)));
        assert_eq!(start(Some("1KiB"), None, None), (1024, Some(3600)));
        assert_eq!(start(None, Some("auto"), Some(5000)), (1024, None));
        assert_eq!(start(Some("auto"), None, None), (tenth, None));
    }

    #[test]
    fn a_wrong_value_or_a_damaged_file_is_refused_with_the_option_to_give() {
        let dir = tempfile::tempdir().unwrap();
        let refusal = |quota, kept| format!("{:#}", Retention::choose(quota, kept, dir.path()).unwrap_err());
        assert!(refusal(Some("10%"), None).starts_with("--history-quota: expected a size"));
        assert!(refusal(None, Some("long")).starts_with("--rollouts-kept: expected a time"));
        std::fs::write(dir.path().join(FILE), "{").unwrap();
        assert!(refusal(None, None).starts_with("expected --history-quota and --rollouts-kept, because"));
        assert_eq!(Retention::choose(Some("auto"), Some("auto"), dir.path()).unwrap(), Retention::default());
    }
}
