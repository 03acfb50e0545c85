//! Configuration problems with their positions. They are collected so that a file can be fixed in
//! one pass.

use std::fmt;

/// The position of a value. Problems are reported in this order.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum ConfigLocation {
    /// No position: a default, or the whole file.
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

/// One problem.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Problem {
    /// The position of the value.
    pub location: ConfigLocation,
    /// The affected key, such as `proxy.listen`. Empty for the whole file.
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
    file: String,
    problems: Vec<Problem>,
}

impl Problems {
    /// Collects the problems of `file`, sorted by position.
    #[must_use]
    pub fn new(file: impl Into<String>, mut problems: Vec<Problem>) -> Self {
        problems.sort();
        problems.dedup();
        Self {
            file: file.into(),
            problems,
        }
    }

    /// Returns the problems. There is at least one.
    #[must_use]
    pub fn list(&self) -> &[Problem] {
        &self.problems
    }
}

impl fmt::Display for Problems {
    /// Writes one `FILE:LINE:COLUMN: KEY: MESSAGE` line each, like a compiler, without a final
    /// newline.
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
                ConfigLocation::NoPosition => write!(f, "{}: ", self.file)?,
                ConfigLocation::File { line, column } => {
                    write!(f, "{}:{line}:{column}: ", self.file)?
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
