//! The hours of the day in which a node gives compute: `22-7`, `8:30-12,22-7`.

use anyhow::anyhow;
use chrono::{DateTime, TimeZone, Timelike};
use starling_protocol::Timestamp;
use starling_protocol::record::Pause;
use std::str::FromStr;

const DAY_MINUTES: u32 = 24 * 60;
const MINUTE_S: i64 = 60;

/// Ranges of minutes of the local day, with the end excluded. One that ends before it begins goes over midnight.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Hours(Vec<(u32, u32)>);

impl FromStr for Hours {
    type Err = anyhow::Error;
    fn from_str(text: &str) -> anyhow::Result<Self> {
        let ranges = text.split(',').map(|range| {
            let (begin, end) = range.split_once('-')?;
            let (begin, end) = (minute(begin)?, minute(end)?);
            (begin != end).then_some((begin, end))
        });
        ranges.collect::<Option<Vec<_>>>().map(Self).ok_or_else(|| {
            anyhow!("expected hours of the local day, 0 to 24, such as 22-7 or several as 8:30-12,22-7, got {text:?}")
        })
    }
}

/// The minute of the day that `8` or `8:30` names.
fn minute(text: &str) -> Option<u32> {
    let (hours, minutes) = text.trim().split_once(':').unwrap_or((text.trim(), "0"));
    let number = |text: &str| text.parse::<u32>().ok().filter(|_| text.len() <= 2 && !text.starts_with('+'));
    let (hours, minutes) = (number(hours)?, number(minutes)?);
    let minute = hours * 60 + minutes;
    (minutes < 60 && minute <= DAY_MINUTES).then_some(minute)
}

impl Hours {
    fn contains(&self, minute: u32) -> bool {
        self.0.iter().any(|(begin, end)| match begin < end {
            true => (*begin..*end).contains(&minute),
            false => minute >= *begin || minute < *end,
        })
    }

    /// The pause that `now` lies in; `None` within the hours.
    #[must_use]
    pub fn pause_at<Tz: TimeZone>(&self, now: &DateTime<Tz>) -> Option<Pause> {
        let zone = now.timezone();
        // Minute by minute, so that a change of the clocks needs no rule of its own.
        let gives = |at: i64| {
            let local = zone.timestamp_opt(at, 0).single().map(|at| at.hour() * 60 + at.minute());
            local.is_some_and(|minute| self.contains(minute))
        };
        let this = now.timestamp().div_euclid(MINUTE_S) * MINUTE_S;
        if gives(this) {
            return None;
        }
        let minutes = || (0..=i64::from(2 * DAY_MINUTES)).map(|i| i * MINUTE_S);
        let since = minutes().map(|back| this - back).find(|at| gives(at - MINUTE_S));
        let until = minutes().map(|ahead| this + ahead).find(|at| gives(*at));
        let stamp = |at: i64| Timestamp(u64::try_from(at).unwrap_or_default() * 1000);
        Some(Pause { since: stamp(since.unwrap_or(this)), until: until.map(stamp) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use chrono::FixedOffset;

    /// The pause at a time of 1 June in central Europe, as times of that zone.
    fn pause(hours: &str, at: &str) -> Option<(String, String)> {
        let zone = FixedOffset::east_opt(2 * 3600).unwrap();
        let now = DateTime::parse_from_rfc3339(&format!("2026-06-01T{at}:30+02:00")).unwrap();
        let pause = hours.parse::<Hours>().unwrap().pause_at(&now.with_timezone(&zone))?;
        let local = |at: Timestamp| {
            let at = zone.timestamp_millis_opt(at.0.try_into().unwrap()).unwrap();
            at.format("%d %H:%M:%S").to_string()
        };
        Some((local(pause.since), local(pause.until.unwrap())))
    }

    #[test]
    fn a_node_pauses_from_the_end_of_one_range_to_the_beginning_of_the_next() {
        let times = |since: &str, until: &str| Some((since.to_owned(), until.to_owned()));
        assert_eq!(pause("22-7", "06:59"), None);
        assert_eq!(pause("22-7", "07:00"), times("01 07:00:00", "01 22:00:00"));
        assert_eq!(pause("22-7", "22:00"), None);
        assert_eq!(pause("9-17", "03:10"), times("31 17:00:00", "01 09:00:00"));
        assert_eq!(pause("8:30-12, 22-24,0-7", "13:00"), times("01 12:00:00", "01 22:00:00"));
        assert_eq!(pause("8:30-12, 22-24,0-7", "23:59"), None);
        assert_eq!(pause("8:30-12, 22-24,0-7", "08:00"), times("01 07:00:00", "01 08:30:00"));
        assert_eq!(pause("0-24", "12:00"), None);
    }

    #[test]
    fn what_is_no_range_of_hours_is_refused() {
        for wrong in ["25-7", "22", "", "7-7", "22-7,", "8:60-9", "24:01-7", "-1-7", "+8-9", "022-7", "ten-eleven"] {
            let message = wrong.parse::<Hours>().unwrap_err().to_string();
            assert!(message.starts_with("expected hours") && message.ends_with(&format!("got {wrong:?}")), "{message}");
        }
    }
}
