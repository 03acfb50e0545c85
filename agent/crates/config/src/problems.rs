//! Configuration problems with their positions. All problems are reported together, so that the
//! operator can fix a file in one pass.

use std::fmt;

/// The position of a value. Problems are sorted by it, so the order of the variants is the order of
/// the report.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConfigLocation {
    /// The value is a default, or the problem concerns the whole file.
    #[default]
    NoPosition,
    /// In the file.
    File {
        /// Line, from 1.
        line: u64,
        /// Column in characters, from 1.
        column: u64,
    },
    /// In an environment variable of this name.
    Environment(String),
}

/// One error in a configuration. Warnings are not problems (see `Config::warnings`).
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// The position of the value.
    pub location: ConfigLocation,
    /// The affected key, such as `proxy.listen`. It is empty if no single key is affected.
    pub key: String,
    /// The description, which never contains a secret.
    pub message: String,
}

impl Problem {
    /// Creates a problem for `key`.
    #[must_use]
    pub fn new(
        location: ConfigLocation,
        key: impl Into<String>,
        message: impl Into<String>,
    ) -> Self {
        Self {
            location,
            key: key.into(),
            message: message.into(),
        }
    }
}

/// All problems of one configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problems {
    file_name: String,
    problems: Vec<Problem>,
}

impl Problems {
    /// Collects the problems of one file, sorted by position.
    #[must_use]
    pub fn new(file_name: impl Into<String>, mut problems: Vec<Problem>) -> Self {
        problems.sort();
        problems.dedup();
        Self {
            file_name: file_name.into(),
            problems,
        }
    }

    /// Returns the problems, sorted by position.
    #[must_use]
    pub fn list(&self) -> &[Problem] {
        &self.problems
    }
}

impl fmt::Display for Problems {
    /// Writes one line per problem, such as `FILE:LINE:COLUMN: KEY: MESSAGE`, like a compiler. The
    /// last line has no newline.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (index, problem) in self.problems.iter().enumerate() {
            let Problem {
                location,
                key,
                message,
            } = problem;
            if index > 0 {
                f.write_str("\n")?;
            }
            match location {
                ConfigLocation::NoPosition => write!(f, "{}: ", self.file_name)?,
                ConfigLocation::File { line, column } => {
                    write!(f, "{}:{line}:{column}: ", self.file_name)?
                }
                ConfigLocation::Environment(variable) => write!(f, "{variable}: ")?,
            }
            if !key.is_empty() {
                write!(f, "{key}: ")?;
            }
            f.write_str(message)?;
        }
        Ok(())
    }
}

impl std::error::Error for Problems {}
