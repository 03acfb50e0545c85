//! Reads the login of an entry.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use darter_config::hold::HoldSource;

use crate::preheat::docker_login::{basic, in_config};

/// The longest file, which is that of a Secret.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// The chart mounts each login below this, as ENTRY/SECRET/KEY.
const CHART_LOGINS: &str = "/etc/darter/logins/";

/// Returns the `Authorization` for `source`. No error quotes the file. Blocking.
pub(super) fn read(file: &Path, source: &HoldSource) -> Result<String, String> {
    let mut text = String::new();
    let read =
        File::open(file).and_then(|it| it.take(FILE_BYTES_MAX + 1).read_to_string(&mut text));
    let login = match read {
        Ok(length) if length as u64 > FILE_BYTES_MAX => Err("it is longer than 1 MiB".to_owned()),
        Ok(_) => parse(text.trim(), source),
        Err(error) => Err(missing_secret(file, &error).unwrap_or_else(|| error.to_string())),
    };
    login.map_err(|reason| format!("the login in {} cannot be used: {reason}", file.display()))
}

/// Says what to create if `file` is one of the chart's, and does not exist.
fn missing_secret(file: &Path, error: &io::Error) -> Option<String> {
    let (_entry, rest) = file.to_str()?.strip_prefix(CHART_LOGINS)?.split_once('/')?;
    let (secret, key) = rest.split_once('/')?;
    (error.kind() == io::ErrorKind::NotFound)
        .then(|| format!("the agents' namespace has no Secret {secret} with the key {key}"))
}

fn parse(text: &str, source: &HoldSource) -> Result<String, String> {
    match (text.split_once(':'), source) {
        (_, HoldSource::Image(image)) if text.starts_with('{') => {
            let missing = || format!("it has none for {}", image.name().registry());
            in_config(text, image)?.ok_or_else(missing)
        }
        _ if text.is_empty() || text.starts_with('{') || text.contains(char::is_control) => {
            Err("it must be one line, with a token or USER:PASSWORD".to_owned())
        }
        (Some((user, password)), _) => Ok(basic(user, password)),
        (None, _) => Ok(format!("Bearer {text}")),
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_secret_is_named() {
        let file = Path::new("/etc/darter/logins/llama/hub/token");
        let reason = missing_secret(file, &io::ErrorKind::NotFound.into()).unwrap();
        assert!(
            reason.ends_with("no Secret hub with the key token"),
            "{reason}"
        );
    }

    #[test]
    fn a_source_gets_only_its_own_login() {
        let image = HoldSource::Image("r.example/app".parse().unwrap());
        let model = HoldSource::Model("hf://org/model".parse().unwrap());
        let config = |host| format!(r#"{{"auths": {{"{host}": {{"auth": "YTpi"}}}}}}"#);
        for (text, source, login) in [
            ("a:b", &image, Some("Basic YTpi")),
            (&config("r.example"), &image, Some("Basic YTpi")),
            (&config("other.example"), &image, None),
            (&config("r.example"), &model, None),
            ("hf_token", &model, Some("Bearer hf_token")),
            ("two\nlines", &model, None),
            ("", &model, None),
        ] {
            assert_eq!(parse(text, source).ok().as_deref(), login, "{text}");
        }
    }
}
