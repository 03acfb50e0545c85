//! The syntax of the configuration key `log` and the variable `DARTER_LOG`. A filter is a
//! comma-separated list of *directives*. Each sets the global level, as in `debug`, or the level of
//! one module, as in `module=debug`.
//!
//! The syntax is that of env_logger and `EnvFilter`. Both treat a single word that is not a level
//! as the name of a module, and log that module at `trace`. Such a word may be a typo, so
//! [`possible_typos`] finds it for a warning.

use tracing_subscriber::EnvFilter;

/// The default filter. It limits libraries (quinn for QUIC, foca for gossip, rustls and hyper) to
/// warnings, because their other messages only help their authors. kube's client is silenced: it
/// logs every API server failure as an error, and the crate `discovery` already logs those
/// failures.
const DEFAULT: &str =
    "info,quinn=warn,quinn_proto=warn,foca=warn,rustls=warn,hyper=warn,kube_client=off";

/// The prefix of all of darter's modules. Filters match modules by prefix.
const DARTER_MODULE_PREFIX: &str = "darter";

/// The *components*: names that a filter may write after `darter_agent::` although their code is in
/// another crate, each with the module that has that code. For example, `darter_agent::pull` stands
/// for `darter_exchange::pull`.
const COMPONENTS: [(&str, &str); 10] = [
    ("pull", "darter_exchange::pull"),
    ("upload", "darter_exchange::upload"),
    ("gossip", "darter_exchange::gossip"),
    ("store", "darter_store"),
    ("proxy", "darter_proxy"),
    ("net", "darter_transport"),
    ("source", "darter_upstream"),
    ("admin", "darter_admin"),
    ("hold", "darter_placement::hold"),
    ("preheat", "darter_placement::preheat"),
];

/// An invalid filter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FilterError {
    /// A module name is followed by an unknown level.
    #[error(
        "{word:?} is not a level; the levels are off, error, warn, info, debug and trace. For one \
         module, write info,{module}=debug"
    )]
    Level {
        /// The unknown level.
        word: String,
        /// The module name, for the example.
        module: String,
    },
    /// A directive is neither a level nor a module with a level.
    #[error(
        "{word:?} is neither a level, as in debug, nor a module with one, as in \
         darter_agent::pull=debug"
    )]
    Unreadable {
        /// The whole filter, including its valid directives.
        word: String,
    },
}

/// Parses a filter such as `debug`, `warning` or `info,darter_agent::pull=debug`. Without a global
/// level, the default filter applies to all modules that the text does not name.
///
/// # Errors
/// Fails on an unknown level or invalid syntax.
pub fn parse(text: &str) -> Result<EnvFilter, FilterError> {
    let words = text
        .split(',')
        .map(str::trim)
        .filter(|word| !word.is_empty());
    let given = words
        .map(normalize_directive)
        .collect::<Result<Vec<_>, _>>()?;
    let mut directives = Vec::new();
    let has_global_level = given
        .iter()
        .any(|directive| parse_level(directive).is_some());
    if !has_global_level {
        directives.push(DEFAULT.to_owned());
    }
    // The last directive for a module wins, so the directives that the operator has written come
    // last.
    directives.extend(given);
    EnvFilter::try_new(directives.join(",")).map_err(|_| FilterError::Unreadable {
        word: text.to_owned(),
    })
}

/// Returns the directives that are a single word, such as `verbose`, which is no level and does not
/// start with `darter`. [`parse`] treats such a word as a module.
pub fn possible_typos(text: &str) -> impl Iterator<Item = &str> {
    let words = text
        .split(',')
        .map(str::trim)
        .filter(|word| !word.is_empty() && !word.starts_with(DARTER_MODULE_PREFIX));
    words.filter(|word| {
        !word.contains(['=', '[']) && !word.contains("::") && parse_level(word).is_none()
    })
}

/// Normalizes one directive to the syntax of `EnvFilter`. A directive with a span, as in
/// `module[span]`, is passed on unchanged, apart from its module's path.
fn normalize_directive(word: &str) -> Result<String, FilterError> {
    if let Some((name, span)) = word.split_once('[') {
        return Ok(format!("{}[{span}", logged_module_path(name)));
    }
    match word.split_once('=') {
        None => Ok(parse_level(word).map_or_else(|| logged_module_path(word), str::to_owned)),
        Some((name, level_text)) => {
            let unknown_level = || FilterError::Level {
                word: level_text.to_owned(),
                module: name.to_owned(),
            };
            // As in env_logger, `module=` means `module=trace`.
            let level = if level_text.trim().is_empty() {
                "trace"
            } else {
                parse_level(level_text.trim()).ok_or_else(unknown_level)?
            };
            Ok(format!("{}={level}", logged_module_path(name.trim())))
        }
    }
}

/// Returns the path under which the module `name` logs. `darter_agent` means the whole program. A
/// name in [`COMPONENTS`] is replaced by its module, and any other name is returned unchanged.
fn logged_module_path(name: &str) -> String {
    match name.strip_prefix("darter_agent") {
        Some("") => DARTER_MODULE_PREFIX.to_owned(),
        Some(path) => {
            let path_below = |component: &str| {
                path.strip_prefix("::")?
                    .strip_prefix(component)
                    .filter(|rest| rest.is_empty() || rest.starts_with("::"))
            };
            let found = COMPONENTS.iter().find_map(|(component, module)| {
                Some(format!("{module}{}", path_below(component)?))
            });
            found.unwrap_or_else(|| name.to_owned())
        }
        None => name.to_owned(),
    }
}

/// Parses a level case-insensitively, including the aliases and numbers that other programs use.
fn parse_level(word: &str) -> Option<&'static str> {
    match word.to_ascii_lowercase().as_str() {
        "off" | "0" => Some("off"),
        "error" | "err" | "1" => Some("error"),
        "warn" | "warning" | "2" => Some("warn"),
        "info" | "3" => Some("info"),
        "debug" | "4" => Some("debug"),
        "trace" | "5" => Some("trace"),
        _ => None,
    }
}

#[cfg(test)]
#[allow(clippy::unwrap_used)]
mod tests {
    use super::*;

    /// Returns the directives of a filter, sorted so that their order does not matter.
    fn sorted_directives(filter: &str) -> Vec<String> {
        let mut directives: Vec<_> = filter.split(',').map(str::to_owned).collect();
        directives.sort_unstable();
        directives
    }

    #[test]
    fn level_aliases_are_accepted() {
        for (text, expected) in [
            ("", DEFAULT),
            (" , ", DEFAULT),
            ("warning", "warn"),
            ("WARN", "warn"),
            ("err", "error"),
            ("Debug", "debug"),
            ("3", "info"),
            ("off", "off"),
            (
                "info, darter_exchange::pull=DEBUG",
                "info,darter_exchange::pull=debug",
            ),
            ("warning,quinn=off", "warn,quinn=off"),
            ("info,darter_transport", "info,darter_transport=trace"),
            ("info,[pull]=debug", "info,[pull]=debug"),
        ] {
            assert_eq!(
                sorted_directives(&parse(text).unwrap().to_string()),
                sorted_directives(expected),
                "{text:?}"
            );
        }
    }

    #[test]
    fn a_module_level_keeps_the_default_for_the_rest() {
        for text in [
            "darter_exchange::pull=debug",
            "darter_exchange::pull=debug,",
        ] {
            let expected = format!("{DEFAULT},darter_exchange::pull=debug");
            assert_eq!(
                sorted_directives(&parse(text).unwrap().to_string()),
                sorted_directives(&expected)
            );
        }
        let expected = format!("{DEFAULT},darter_store=trace");
        assert_eq!(
            sorted_directives(&parse("darter_store").unwrap().to_string()),
            sorted_directives(&expected)
        );
        assert_eq!(
            sorted_directives(&parse("off,foca=debug").unwrap().to_string()),
            ["foca=debug", "off"]
        );
    }

    #[test]
    fn env_logger_and_env_filter_syntax_is_accepted() {
        for (text, expected) in [
            // The syntax of env_logger.
            ("info,darter_store", "info,darter_store=trace"),
            ("darter_store,info", "info,darter_store=trace"),
            ("info,darter_store=", "info,darter_store=trace"),
            (
                "warn,darter_exchange::pull",
                "warn,darter_exchange::pull=trace",
            ),
            (
                "error,darter_store=warn,hyper=off",
                "error,darter_store=warn,hyper=off",
            ),
            ("INFO,darter_store=DEBUG", "info,darter_store=debug"),
            // The syntax of `EnvFilter`.
            ("2,darter_store=4", "warn,darter_store=debug"),
            ("info,[pull]", "info,[pull]=trace"),
            ("info,[pull]=debug", "info,[pull]=debug"),
            (
                "info,darter_store[pull]=debug",
                "info,darter_store[pull]=debug",
            ),
            ("info,[{task}]=debug", "info,[{task}]=debug"),
            (
                "info,darter_store[pull{task=7}]=debug",
                "info,darter_store[pull{task=7}]=debug",
            ),
            ("info,my-module", "info,my-module=trace"),
        ] {
            let env_filter = EnvFilter::try_new(text).unwrap();
            assert_eq!(
                env_filter.to_string(),
                EnvFilter::try_new(expected).unwrap().to_string(),
                "{text}"
            );
            assert_eq!(
                parse(text).unwrap().to_string(),
                env_filter.to_string(),
                "{text}"
            );
        }
    }

    #[test]
    fn a_typo_keeps_the_default_and_is_reported() {
        assert_eq!(
            sorted_directives(&parse("verbose").unwrap().to_string()),
            sorted_directives(&format!("{DEFAULT},verbose=trace"))
        );
        let typos = |text| possible_typos(text).collect::<Vec<_>>();
        assert_eq!(typos("verbose, warn;info,debug"), ["verbose", "warn;info"]);
        assert!(typos("warning,darter_store,some::module,foca=debug,[pull],").is_empty());
    }

    #[test]
    fn an_unknown_level_is_refused_with_a_list_of_the_valid_levels() {
        for text in ["foca=loud", "info,foca=loud", "debug=1=2", "foca=7"] {
            let message = parse(text).unwrap_err().to_string();
            assert!(
                message.contains("off, error, warn, info, debug and trace"),
                "{text}: {message}"
            );
        }
        for text in ["info,[", "%=debug"] {
            assert!(
                matches!(parse(text), Err(FilterError::Unreadable { .. })),
                "{text}"
            );
        }
    }

    #[test]
    fn component_names_map_to_modules() {
        for (text, expected) in [
            ("info,darter_agent=debug", "info,darter=debug"),
            ("info,darter_agent", "info,darter=trace"),
            (
                "info,darter_agent::pull=debug",
                "info,darter_exchange::pull=debug",
            ),
            (
                "info,darter_agent::pull::task=debug",
                "info,darter_exchange::pull::task=debug",
            ),
            (
                "info,darter_agent::pulls=debug",
                "info,darter_agent::pulls=debug",
            ),
            (
                "info,darter_agent::app=debug",
                "info,darter_agent::app=debug",
            ),
            (
                "info,darter_agent::gossip[scrub]=debug",
                "info,darter_exchange::gossip[scrub]=debug",
            ),
        ] {
            assert_eq!(
                parse(text).unwrap().to_string(),
                EnvFilter::try_new(expected).unwrap().to_string(),
                "{text}"
            );
        }
    }
}
