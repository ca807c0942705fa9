//! Parses the times that users and log collectors write.

use std::time::SystemTime;

/// Parses an RFC 3339 time. A time without an offset is in UTC.
pub fn parse_time(text: &str) -> Option<SystemTime> {
    // `humantime` would silently ignore an offset after fractional seconds.
    let Some((local, offset)) = text.rsplit_once(['+', '-']).filter(|(local, _)| local.contains(':')) else {
        return humantime::parse_rfc3339_weak(text).ok();
    };
    let time = humantime::parse_rfc3339_weak(local).ok()?;
    let offset = humantime::parse_rfc3339(&format!("1970-01-01T{offset}:00Z")).ok()?;
    let offset = offset.duration_since(SystemTime::UNIX_EPOCH).ok()?;
    if text.contains('+') { time.checked_sub(offset) } else { time.checked_add(offset) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn offsets_are_applied() {
        let expected = humantime::parse_rfc3339("2027-01-01T03:22:28.891Z").ok();
        for text in [
            "2026-12-31T22:22:28.891-05:00",
            "2027-01-01T08:52:28.891+05:30",
            "2027-01-01T03:22:28.891+00:00",
        ] {
            assert_eq!(parse_time(text), expected, "{text}");
        }
        assert_eq!(parse_time("2027-01-01T03:22:28+25:00"), None);
    }
}
