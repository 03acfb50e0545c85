//! The commit that the program is built from, read at compile time.

/// The number of hexadecimal digits in an abbreviated commit ID.
const ABBREVIATED_LENGTH: usize = 12;

/// The abbreviated commit ID. `build.rs` sets `COMMITS_FILE` to the path of git's reflog of `HEAD`,
/// or of a file with one line in that format. Only these digits end up in the binary, not the whole
/// file.
static COMMIT: [u8; ABBREVIATED_LENGTH] = last_commit(include_bytes!(env!("COMMITS_FILE")));

/// Returns the abbreviated commit ID, if known.
pub(crate) fn abbreviated_id() -> Option<&'static str> {
    std::str::from_utf8(&COMMIT)
        .ok()
        .map(str::trim_end)
        .filter(|digits| !digits.is_empty())
}

/// Extracts the current commit from the last line of a reflog, which has the form
/// `OLD_COMMIT NEW_COMMIT ...`. The result is the start of `NEW_COMMIT`, padded with spaces if that
/// is short or missing.
const fn last_commit(lines: &[u8]) -> [u8; ABBREVIATED_LENGTH] {
    // Find the start of the last line, and then the space before `NEW_COMMIT`.
    let mut position = lines.len().saturating_sub(1);
    while position > 0 && lines[position - 1] != b'\n' {
        position -= 1;
    }
    while position < lines.len() && lines[position] != b' ' {
        position += 1;
    }
    let mut digits = [b' '; ABBREVIATED_LENGTH];
    let mut digit_count = 0;
    while digit_count < ABBREVIATED_LENGTH
        && position + 1 + digit_count < lines.len()
        && lines[position + 1 + digit_count].is_ascii_hexdigit()
    {
        digits[digit_count] = lines[position + 1 + digit_count];
        digit_count += 1;
    }
    digits
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_commit_comes_from_the_last_line() {
        let reflog = "0000000000000000 1111111111111111 a <a@b> 1 +0000\tclone: from x\n\
                   1111111111111111 2222222222222222 a <a@b> 2 +0000\tcommit: y\n";
        // `build.rs` writes `-` for `OLD_COMMIT` if it does not use git's reflog.
        for (lines, digits) in [
            (reflog, "222222222222"),
            (reflog.trim_end(), "222222222222"),
            ("- 2c327da3521993ee\n", "2c327da35219"),
            ("- 2c327da\n", "2c327da     "),
            ("- unknown\n", "            "),
            ("- \n", "            "),
            ("-\n", "            "),
            ("", "            "),
        ] {
            assert_eq!(
                last_commit(lines.as_bytes()),
                digits.as_bytes(),
                "{lines:?}"
            );
        }
    }
}
