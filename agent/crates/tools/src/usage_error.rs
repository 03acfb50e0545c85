//! Keeps secrets out of the errors for an invalid command line. clap quotes the argument that it
//! has refused, and the logs of CI jobs would keep that text.

use clap::error::{ContextKind, ContextValue, ErrorKind};
use darter_common::url::{REDACTED, redact_if_url};

/// Returns `error` without a refused header or URL. A URL in another argument's place is redacted.
#[must_use]
pub fn without_secrets(mut error: clap::Error) -> clap::Error {
    let takes_secrets = error
        .get(ContextKind::InvalidArg)
        .map(ToString::to_string)
        .is_some_and(|option| option.starts_with("--header") || option.contains("URL"));
    let quoted_argument = match error.kind() {
        ErrorKind::UnknownArgument => ContextKind::InvalidArg,
        ErrorKind::InvalidSubcommand => ContextKind::InvalidSubcommand,
        _ => ContextKind::InvalidValue,
    };
    if let Some(ContextValue::String(text)) = error.get(quoted_argument)
        && !text.is_empty()
    {
        // A header without its `-H` has a space.
        let may_be_header = quoted_argument == ContextKind::InvalidArg && text.contains(' ');
        let shown =
            if may_be_header || takes_secrets && quoted_argument == ContextKind::InvalidValue {
                REDACTED.to_owned()
            } else {
                redact_if_url(text)
            };
        error.insert(quoted_argument, ContextValue::String(shown));
    }
    error
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use clap::{Args as _, Command};

    use super::*;
    use crate::get::options::GetArgs;

    #[test]
    fn a_refused_argument_is_shown_without_its_secret() {
        let url = "http://files.example/f";
        for arguments in [
            &[url, "-H", "Authorization Bearer s3cret"][..],
            &[url, "--header-env", "Authorization: Bearer s3cret"],
            &["http://alice:s3cret@files.example:99999/f"],
            &[url, "Authorization: Bearer s3cret"],
            &["htp://files.example/f?token=s3cret"],
            &[url, "http://alice:s3cret@files.example/g"],
        ] {
            let command = GetArgs::augment_args(Command::new("get").no_binary_name(true));
            let error = command.try_get_matches_from(arguments).unwrap_err();
            assert!(error.to_string().contains("s3cret"), "{error}");
            let shown = without_secrets(error).to_string();
            assert!(shown.starts_with("error: "), "{shown}");
            assert!(!shown.contains("s3cret"), "{shown}");
        }
    }
}
