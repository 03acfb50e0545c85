//! The questions about facts that members ask each other.

use std::time::Duration;

use darter_exchange::questions::{IfAbandoned, Question};
use serde::{Deserialize, Serialize};

use crate::fact::{DatedCredentialsKey, FactReply, FactRequest, Scope, SentFacts};
use crate::filter::FactFilter;

/// Its timeout depends on its purpose.
impl Question for FactRequest {
    const NAME: &str = "exchange facts";
    const OPEN_TIMEOUT: Duration = Duration::MAX;
    const SILENCE_TIMEOUT: Duration = Duration::MAX;
    type Answer = FactReply;
}

/// Asks for a series with all of a member's facts that pass the filter.
#[derive(Serialize, Deserialize)]
pub struct SelectFacts(pub(crate) FactFilter);

impl Question for SelectFacts {
    const NAME: &str = "select facts";
    const IF_ABANDONED: IfAbandoned = IfAbandoned::Cancel;
    type Answer = SelectedFacts;
}

/// Facts of one scope, few enough for a frame.
#[derive(Serialize, Deserialize)]
pub struct SelectedFacts {
    pub(crate) scope: Scope,
    pub(crate) facts: SentFacts,
}

/// Gives a member the credentials keys of former secrets, which it cannot derive if it has joined
/// after a rotation.
#[derive(Serialize, Deserialize)]
pub struct LearnKeys(pub(crate) Vec<DatedCredentialsKey>);

impl Question for LearnKeys {
    const NAME: &str = "learn keys";
    const TIMEOUT: Duration = Duration::from_secs(1);
    type Answer = ();
}
