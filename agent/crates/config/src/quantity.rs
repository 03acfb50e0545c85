//! Parses sizes and durations. Callers check the allowed ranges.
//!
//! The common spellings of Kubernetes, systemd and Dragonfly v1 (another peer-to-peer distributor
//! of images) are accepted. `20G` uses base 1000 in Kubernetes and 1024 in the others, so the
//! caller chooses the base.

use std::time::Duration;

/// The base of the units K, M, G, T and P. `Ki`, `Mi` and so on always use 1024.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum UnitBase {
    /// 1000, as in Kubernetes and disk sizes.
    Decimal,
    /// 1024, as in Dragonfly v1 and systemd.
    Binary,
}

/// The first letters of kilo, mega, giga, tera and peta, in ascending powers of the base.
const PREFIXES: &str = "kmgtp";

/// The units of duration, from milliseconds to weeks, each with its names in systemd, Go and plain
/// English, and its length in milliseconds. Months are excluded, because their length varies.
const DURATION_UNITS: &[(&[&str], u64)] = &[
    (&["ms", "msec", "msecs", "millisecond", "milliseconds"], 1),
    (&["s", "sec", "secs", "second", "seconds"], 1000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000),
    (&["h", "hr", "hrs", "hour", "hours"], 3_600_000),
    (&["d", "day", "days"], 86_400_000),
    (&["w", "week", "weeks"], 604_800_000),
];

/// Parses a size such as `20GiB`, `20Gi`, `1.5 GB`, `20g` or `1048576`. Returns `None` if the text
/// is not a size.
///
/// # Errors
/// Fails if the size does not fit in 64 bits.
pub(crate) fn bytes(text: &str, base: UnitBase) -> Result<Option<u64>, String> {
    let Some((number, unit)) = DecimalNumber::split_prefix(text.trim()) else {
        return Ok(None);
    };
    let Some(factor) = unit_bytes(unit.trim_start(), base) else {
        return Ok(None);
    };
    match number.checked_mul(factor) {
        Some(bytes) => Ok(Some(bytes)),
        None => Err(format!("'{text}' is too large")),
    }
}

/// Returns the number of bytes in a unit.
fn unit_bytes(unit: &str, base: UnitBase) -> Option<u64> {
    let unit = unit.to_ascii_lowercase();
    if matches!(unit.as_str(), "" | "b" | "byte" | "bytes") {
        return Some(1);
    }
    let power = PREFIXES.find(unit.chars().next()?)? + 1;
    // `Gi` and `GiB` always use 1024. `G` and `GB` use the caller's `base`.
    let base_value: u64 = match (unit.get(1..)?, base) {
        ("i" | "ib", _) | ("" | "b", UnitBase::Binary) => 1024,
        ("" | "b", UnitBase::Decimal) => 1000,
        _ => return None,
    };
    base_value.checked_pow(u32::try_from(power).ok()?)
}

/// Parses a duration such as `1h30m`, `5 minutes` or `1.5h`. Only zero may omit the unit.
///
/// # Errors
/// Returns a message for the operator if the text is invalid.
pub fn duration(text: &str) -> Result<Duration, String> {
    let invalid = || format!("'{text}' is not a duration, as in 90s, 5m or 1h30m");
    let mut rest = text.trim();
    let mut total_ms = 0u64;
    if is_all_digits(rest) {
        let is_zero = rest.bytes().all(|byte| byte == b'0');
        // systemd assumes seconds, but an operator who writes 5 or 90 may mean minutes and would
        // never notice.
        return if is_zero {
            Ok(Duration::ZERO)
        } else {
            Err(format!("'{text}' has no unit: {rest}s, {rest}m or {rest}h"))
        };
    }
    while !rest.is_empty() {
        let (number, after_number) = DecimalNumber::split_prefix(rest).ok_or_else(invalid)?;
        let after_number = after_number.trim_start();
        let letter_count = after_number
            .bytes()
            .take_while(u8::is_ascii_alphabetic)
            .count();
        let (unit, after_unit) = after_number.split_at(letter_count);
        let includes_unit =
            |names: &[&str]| names.iter().any(|name| name.eq_ignore_ascii_case(unit));
        let unit_ms = DURATION_UNITS
            .iter()
            .find(|(names, _)| includes_unit(names))
            .map(|(_, unit_ms)| *unit_ms);
        // In systemd, a capital M means months, so it must not be taken for minutes.
        if unit == "M" {
            return Err(invalid());
        }
        let unit_ms = unit_ms.ok_or_else(invalid)?;
        let term_ms = number.checked_mul(unit_ms);
        total_ms = term_ms
            .and_then(|term_ms| total_ms.checked_add(term_ms))
            .ok_or_else(|| format!("'{text}' is too long"))?;
        rest = after_unit.trim_start();
    }
    if text.trim().is_empty() {
        Err(invalid())
    } else {
        Ok(Duration::from_millis(total_ms))
    }
}

/// Returns whether a text has at least one character, and only digits.
pub(crate) fn is_all_digits(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit())
}

/// A non-negative decimal number in textual form.
struct DecimalNumber<'a> {
    /// The digits before the decimal point.
    whole: &'a str,
    /// The digits after the decimal point, if any.
    fraction: &'a str,
}

impl<'a> DecimalNumber<'a> {
    /// Splits a text into its leading number and the rest.
    fn split_prefix(text: &'a str) -> Option<(Self, &'a str)> {
        let split_leading_digits =
            |text: &'a str| text.split_at(text.bytes().take_while(u8::is_ascii_digit).count());
        let (whole, rest) = split_leading_digits(text);
        let (fraction, rest) = match rest.strip_prefix('.').map(split_leading_digits) {
            Some(("", _)) => return None,
            Some(fraction_and_rest) => fraction_and_rest,
            None => ("", rest),
        };
        (!whole.is_empty()).then_some((Self { whole, fraction }, rest))
    }

    /// Multiplies and rounds down. Returns `None` on overflow.
    fn checked_mul(&self, factor: u64) -> Option<u64> {
        let scaled_whole = self.whole.parse::<u64>().ok()?.checked_mul(factor)?;
        let digits = self
            .fraction
            .bytes()
            .rev()
            .map(|digit| u128::from(digit - b'0'));
        // Horner's method from the last digit keeps the result exact without floating point.
        let scaled_fraction = digits.fold(0, |sum, digit| (sum + digit * u128::from(factor)) / 10);
        scaled_whole.checked_add(u64::try_from(scaled_fraction).ok()?)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses a size with the decimal and with the binary base.
    fn parse_with_both_bases(text: &str) -> [Option<u64>; 2] {
        [UnitBase::Decimal, UnitBase::Binary].map(|base| bytes(text, base).ok().flatten())
    }

    #[test]
    fn sizes_are_read_as_people_write_them() {
        for (text, decimal, binary) in [
            // Plain bytes and full units.
            ("1048576", 1 << 20, 1 << 20),
            ("0", 0, 0),
            ("7B", 7, 7),
            ("1 KiB", 1 << 10, 1 << 10),
            ("512MiB", 512 << 20, 512 << 20),
            ("20GiB", 20 << 30, 20 << 30),
            ("1TiB", 1 << 40, 1 << 40),
            ("10MB", 10_000_000, 10 << 20),
            ("1TB", 1_000_000_000_000, 1 << 40),
            // Kubernetes.
            ("20Gi", 20 << 30, 20 << 30),
            ("512Mi", 512 << 20, 512 << 20),
            ("20G", 20_000_000_000, 20 << 30),
            ("64k", 64_000, 64 << 10),
            // systemd and Dragonfly v1.
            ("1.5G", 1_500_000_000, 3 << 29),
            ("20m", 20_000_000, 20 << 20),
            ("64K", 64_000, 64 << 10),
            // Informal spellings.
            ("20gb", 20_000_000_000, 20 << 30),
            ("20gib", 20 << 30, 20 << 30),
            ("20 GiB", 20 << 30, 20 << 30),
            ("20\u{a0}GiB ", 20 << 30, 20 << 30),
            ("1.5GiB", 3 << 29, 3 << 29),
            ("0.25 TiB", 1 << 38, 1 << 38),
            ("1.9999B", 1, 1),
            ("4096 bytes", 4096, 4096),
            ("2PB", 2_000_000_000_000_000, 1 << 51),
        ] {
            assert_eq!(
                parse_with_both_bases(text),
                [Some(decimal), Some(binary)],
                "{text}"
            );
        }
        for text in [
            "",
            "GiB",
            "-1",
            "+1",
            "1,5GiB",
            "1.GiB",
            ".5GiB",
            "1.2.3GiB",
            "20 G i",
            "1MiB1",
            "1e9",
            "0x10",
            "20Gib/s",
            "20GG",
            "20 gigs",
            "20é",
            "99999999999999999999",
            "99999999TiB",
        ] {
            assert_eq!(parse_with_both_bases(text), [None, None], "{text}");
        }
        assert!(
            bytes("99999999TiB", UnitBase::Decimal)
                .is_err_and(|message| message.contains("too large"))
        );
    }

    #[test]
    fn durations_are_read_as_people_write_them() {
        const MINUTE_MS: u64 = 60_000;
        for (text, expected_ms) in [
            ("1h", 60 * MINUTE_MS),
            ("1h30m", 90 * MINUTE_MS),
            ("90s", 90_000),
            ("500ms", 500),
            ("2d", 48 * 60 * MINUTE_MS),
            ("0s", 0),
            ("0", 0),
            ("5min", 5 * MINUTE_MS),
            ("5 minutes", 5 * MINUTE_MS),
            ("5 Minutes", 5 * MINUTE_MS),
            ("90 sec", 90_000),
            ("2h 30min", 150 * MINUTE_MS),
            ("1 hour 5 s", 60 * MINUTE_MS + 5000),
            ("3m0s", 3 * MINUTE_MS),
            ("1.5h", 90 * MINUTE_MS),
            ("1w", 7 * 24 * 60 * MINUTE_MS),
        ] {
            assert_eq!(
                duration(text),
                Ok(Duration::from_millis(expected_ms)),
                "{text}"
            );
        }
        for (text, expected_message) in [
            ("", "is not a duration"),
            ("m", "is not a duration"),
            ("1h30", "is not a duration"),
            ("-5m", "is not a duration"),
            ("5M", "is not a duration"),
            ("2 months", "is not a duration"),
            ("1:30", "is not a duration"),
            ("PT5M", "is not a duration"),
            ("300", "has no unit: 300s, 300m or 300h"),
            ("99999999999999d", "is too long"),
        ] {
            assert!(
                duration(text).is_err_and(|message| message.contains(expected_message)),
                "{text}"
            );
        }
    }
}
