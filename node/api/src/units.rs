//! Sizes and times as people type them: `20GiB`, `36h`.

use anyhow::{Context, bail};
use bytesize::ByteSize;
use chrono::{DateTime, Days, Local, NaiveDate, NaiveDateTime, NaiveTime, TimeZone};
use serde_json::Value;
use starling_protocol::Timestamp;
use starling_protocol::words::{count, shortest};
use std::borrow::Cow;
use std::time::Duration;

/// `12 s`, `5 min`, `3 h`, `2 days`.
#[must_use]
pub fn show_length(length: Duration) -> String {
    match length.as_secs() {
        s @ 0..120 => format!("{s} s"),
        s @ 120..7200 => format!("{} min", s / 60),
        s @ 7200..172_800 => format!("{} h", s / 3600),
        s => count(s / 86_400, "day"),
    }
}

/// Bytes of `512MiB`, `20GiB`, `1.5TiB` or a bare number.
///
/// # Errors
/// Says what was expected and what came.
pub fn parse_bytes(text: &str) -> anyhow::Result<u64> {
    // An overflow saturates, and sizes are added to each other.
    let bytes = text.trim().parse::<ByteSize>().ok().map(|size| size.as_u64()).filter(|bytes| *bytes < 1 << 53);
    bytes.with_context(|| format!("expected a size such as 512MiB, 20GiB or 1.5TiB, got {text:?}"))
}

/// A time such as `250ms`, `90s`, `15m`, `36h` or `7d`.
///
/// # Errors
/// Says what was expected and what came.
pub fn parse_time(text: &str) -> anyhow::Result<Duration> {
    // `15M` would be months, and a time beyond a thousand years could overflow a clock.
    let time = humantime::parse_duration(text).ok().filter(|time| !text.contains('M') && time.as_secs() < 1 << 35);
    time.with_context(|| format!("expected a time such as 250ms, 90s, 15m, 36h or 7d, got {text:?}"))
}

/// A moment before `now`, in its time zone: `2h` (ago), `18:30`, `yesterday`, `2026-06-01`, `2026-06-01 18:30`, or as
/// programs write it, with an offset.
///
/// # Errors
/// Says what was expected and what came.
pub fn parse_past<Tz: TimeZone>(text: &str, now: &DateTime<Tz>) -> anyhow::Result<Timestamp> {
    let wrong = || {
        format!(
            "expected a time in the past, such as 2h (ago), 18:30, yesterday, 2026-06-01 or \"2026-06-01 18:30\", got {text:?}"
        )
    };
    let ms = moment(text.trim(), now).filter(|ms| *ms <= now.timestamp_millis()).with_context(wrong)?;
    Ok(Timestamp(u64::try_from(ms).with_context(wrong)?))
}

fn moment<Tz: TimeZone>(text: &str, now: &DateTime<Tz>) -> Option<i64> {
    if let Ok(ago) = parse_time(text) {
        return now.timestamp_millis().checked_sub_unsigned(u64::try_from(ago.as_millis()).ok()?);
    }
    if let Ok(exact) = DateTime::parse_from_rfc3339(text) {
        return Some(exact.timestamp_millis());
    }
    let time =
        |text: &str| ["%H:%M", "%H:%M:%S"].into_iter().find_map(|format| NaiveTime::parse_from_str(text, format).ok());
    let today = now.date_naive();
    let yesterday = today.checked_sub_days(Days::new(1))?;
    let at =
        |local: NaiveDateTime| now.timezone().from_local_datetime(&local).earliest().map(|at| at.timestamp_millis());
    if let Some(time) = time(text) {
        // In the morning, 18:30 is that of the evening before.
        return [today, yesterday]
            .into_iter()
            .filter_map(|day| at(day.and_time(time)))
            .find(|ms| *ms <= now.timestamp_millis());
    }
    let (day, rest) = text.split_once([' ', 'T']).unwrap_or((text, "00:00"));
    let day = match day {
        "today" => today,
        "yesterday" => yesterday,
        day => NaiveDate::parse_from_str(day, "%Y-%m-%d").ok()?,
    };
    at(day.and_time(time(rest.trim())?))
}

/// A time for people on this machine: `2026-06-01 18:30`.
#[must_use]
pub fn show_time(at: Timestamp) -> String {
    let at = i64::try_from(at.0).ok().and_then(|ms| Local.timestamp_millis_opt(ms).single());
    at.map_or_else(|| "an unknown time".to_owned(), |at| at.format("%Y-%m-%d %H:%M").to_string())
}

/// Bytes a second of a number of megabits, `20` or `2.5`: what providers call the speed of a line. A chunk of weights
/// must be through within 10 s, which takes 1 Mbit/s.
///
/// # Errors
/// Says what was expected and what came.
pub fn parse_rate(text: &str) -> anyhow::Result<u64> {
    match text.trim().parse::<f64>() {
        #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "checked to be in range")]
        Ok(mbit) if (1.0..=1e6).contains(&mbit) => Ok((mbit * 125_000.0) as u64),
        _ => bail!("expected megabits a second, at least 1, such as 20 or 2.5, got {text:?}"),
    }
}

/// `bytes` for people, with one digit behind the point.
#[must_use]
pub fn show_bytes(bytes: u64) -> String {
    let units = ["B", "KiB", "MiB", "GiB", "TiB"];
    let at = usize::try_from(bytes.max(1).ilog2() / 10).unwrap_or(0).min(units.len() - 1);
    if at == 0 {
        return format!("{bytes} B");
    }
    // People need no more than a tenth of a unit.
    let tenths = u128::from(bytes) * 10 / (1 << (10 * at));
    format!("{}.{} {}", tenths / 10, tenths % 10, units[at])
}

/// The beginning of an id, as long as people need: commands accept beginnings.
#[must_use]
pub fn short(id: &impl ToString) -> String {
    id.to_string().chars().take(16).collect()
}

/// Facts with short numbers: an `f32` among them has become an `f64`, with further digits that mean nothing.
#[must_use]
pub fn shortened(mut facts: Value) -> Value {
    match &mut facts {
        Value::Number(number) => {
            #[expect(clippy::cast_possible_truncation, reason = "compared with what it was")]
            let narrow = number.as_f64().filter(|_| number.is_f64()).map(|wide| (wide, wide as f32));
            if let Some((_, narrow)) = narrow.filter(|(wide, narrow)| f64::from(*narrow).to_bits() == wide.to_bits()) {
                facts = shortest(narrow).into();
            }
        }
        Value::Array(list) => list.iter_mut().for_each(|item| *item = shortened(item.take())),
        Value::Object(map) => map.values_mut().for_each(|item| *item = shortened(item.take())),
        Value::Null | Value::Bool(_) | Value::String(_) => {}
    }
    facts
}

/// Text that cannot control a terminal: output of agents and models may have control characters, which move the
/// cursor, name the window or turn the direction of reading. They are shown as JSON escapes, so that JSON stays valid.
#[must_use]
pub fn harmless(text: &str) -> Cow<'_, str> {
    let turns = |c: char| matches!(c, '\u{202a}'..='\u{202e}' | '\u{2066}'..='\u{2069}');
    let harms = |c: char| (c.is_control() && c != '\n' && c != '\t') || turns(c);
    if !text.contains(harms) {
        return Cow::Borrowed(text);
    }
    let shown = |c: char| if harms(c) { format!("\\u{:04x}", u32::from(c)) } else { c.to_string() };
    Cow::Owned(text.replace("\r\n", "\n").chars().map(shown).collect())
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn sizes_are_read_and_shown() {
        let binary = [("3KiB", 3 << 10), ("512MiB", 512 << 20), ("20GiB", 20 << 30), ("1.5 TiB", 3 << 39), ("7", 7)];
        let decimal = [("3KB", 3000), ("0.5MB", 500_000), ("200GB", 200_000_000_000), ("1TB", 1_000_000_000_000)];
        for (text, bytes) in binary.into_iter().chain(decimal) {
            assert_eq!(parse_bytes(text).unwrap(), bytes, "{text}");
        }
        for bad in ["", "GiB", "-1MiB", "20XB", "99999999TiB", "1e30", "nan", "inf"] {
            let err = parse_bytes(bad).unwrap_err().to_string();
            assert!(err.starts_with("expected a size") && err.contains(bad), "{err}");
        }
        assert_eq!((show_bytes(0), show_bytes(1536)), ("0 B".into(), "1.5 KiB".into()));
        assert_eq!(show_bytes(u64::MAX), "16777215.9 TiB");
    }

    #[test]
    fn numbers_are_shown_as_they_were_written() {
        let facts = json!({ "rewards": [0.2_f32, 1.0_f32, 1e-6_f32], "exact": 0.123_456_789_012, "steps": 7 });
        assert_ne!(facts["rewards"][0], 0.2, "the test is about something");
        let written = json!({ "rewards": [0.2, 1.0, 1e-6], "exact": 0.123_456_789_012, "steps": 7 });
        assert_eq!(shortened(facts), written);
    }

    #[test]
    fn control_characters_are_shown_and_not_obeyed() {
        assert!(matches!(harmless("Größe:\t5\nµm"), Cow::Borrowed(_)));
        let shown = r"a\u001b[2Jb".to_owned() + "\nc" + r"\u000dd\u009b1me\u202ef";
        assert_eq!(harmless("a\x1b[2Jb\r\nc\rd\u{9b}1me\u{202e}f"), shown);
    }

    #[test]
    fn moments_are_read_as_people_write_them() {
        let now = chrono::FixedOffset::east_opt(3600).unwrap().with_ymd_and_hms(2026, 6, 2, 8, 0, 0).unwrap();
        let read = |text: &str| {
            let at = parse_past(text, &now)?;
            anyhow::Ok((now - Duration::from_millis(now.timestamp_millis().cast_unsigned() - at.0)).to_rfc3339())
        };
        for (text, expected) in [
            ("2h", "2026-06-02T06:00"),
            ("7:30", "2026-06-02T07:30"),
            ("18:30", "2026-06-01T18:30"),
            ("yesterday", "2026-06-01T00:00"),
            ("yesterday 18:30", "2026-06-01T18:30"),
            ("2026-05-31", "2026-05-31T00:00"),
            ("2026-05-31 23:59:00", "2026-05-31T23:59"),
            ("2026-06-01T17:30:00Z", "2026-06-01T18:30"),
        ] {
            assert!(read(text).unwrap().starts_with(expected), "{text}: {:?}", read(text));
        }
        for bad in ["", "soon", "2026-13-01", "2026-06-03", "25:00", "2026-06-01 noon"] {
            let message = read(bad).unwrap_err().to_string();
            assert!(
                message.starts_with("expected a time in the past") && message.ends_with(&format!("got {bad:?}")),
                "{message}"
            );
        }
    }

    #[test]
    fn times_are_read() {
        assert_eq!(parse_time("250ms").unwrap(), Duration::from_millis(250));
        for (text, s) in [("0s", 0), ("90 s", 90), ("15m", 900), ("36h", 129_600), ("7d", 604_800), ("1.5h", 5400)] {
            assert_eq!(parse_time(text).unwrap(), Duration::from_secs(s), "{text}");
        }
        for bad in ["", "h", "15M", "-1s", "7", "99999999999d"] {
            assert!(parse_time(bad).unwrap_err().to_string().starts_with("expected a time"), "{bad}");
        }
    }
}
