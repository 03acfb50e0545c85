//! Recordings of runs: the scenario, the plan and one line per event. A replay compares line by
//! line and stops at the first event that differs.

use std::io::{BufRead, Write};

use anyhow::{Context as _, Result, bail};
use serde::{Deserialize, Serialize};

use super::agenda::{Nanos, SECOND};
use super::event::{NodeNumber, SimEvent};
use super::plan::SimPlan;
use super::report::SimReport;
use super::scenario::Scenario;
use super::world::SimWorld;

/// The first line of a recording.
#[derive(Debug, Serialize, Deserialize)]
struct Head {
    /// The scenario of the run.
    scenario: Scenario,
    /// The random choices from its seed.
    plan: SimPlan,
}

/// Selects the events to show during a replay.
#[derive(Clone, Copy, Debug, Default)]
pub struct Filter {
    /// Only events of this node.
    pub node: Option<NodeNumber>,
    /// Only events from this second on.
    pub from: f64,
    /// No events after this second.
    pub until: Option<f64>,
}

impl Filter {
    fn shows(&self, at: Nanos, event: &SimEvent) -> bool {
        let second = at as f64 / SECOND as f64;
        self.node.is_none_or(|node| event.node() == Some(node)) && second >= self.from
    }

    fn is_over(&self, at: Nanos) -> bool {
        self.until
            .is_some_and(|until| at as f64 / SECOND as f64 > until)
    }
}

/// Runs a scenario and records its events.
///
/// # Errors
/// Fails, and abandons the run, if the recording cannot be written.
pub fn record(scenario: &Scenario, to: &mut impl Write) -> Result<SimReport> {
    let mut world = SimWorld::new(scenario);
    let head = Head {
        scenario: scenario.clone(),
        plan: world.plan.clone(),
    };
    writeln!(to, "{}", serde_json::to_string(&head)?)?;
    while let Some((at, event)) = world.advance() {
        writeln!(to, "{}", line(at, &event)).context("the record cannot be written")?;
        world.happen(event);
    }
    to.flush()?;
    Ok(SimReport::of(&world))
}

/// Replays a recording and passes the events that match `filter` to `show`. Returns no report if
/// `filter` ends the replay early.
///
/// # Errors
/// Fails if the input is not a recording, or if the run diverges because the code has changed.
pub fn replay(
    from: impl BufRead,
    filter: Filter,
    mut show: impl FnMut(&str),
) -> Result<Option<SimReport>> {
    let mut lines = from.lines();
    let first = lines.next().context("the record is empty")??;
    let head: Head =
        serde_json::from_str(&first).context("the first line of the record is not a scenario")?;
    head.scenario
        .check()
        .map_err(|problems| anyhow::anyhow!("{}", problems.join("; ")))?;
    let mut world = SimWorld::new(&head.scenario);
    if world.plan != head.plan {
        bail!("this seed yields a different plan than the recorded one");
    }
    while let Some((at, event)) = world.advance() {
        let happens = line(at, &event);
        match lines.next().transpose()? {
            Some(recorded) if recorded == happens => {}
            Some(recorded) => {
                bail!("the replay diverges:\n  recorded {recorded}\n  now      {happens}")
            }
            None => bail!("the record ends before the run does:\n  {happens}"),
        }
        if filter.is_over(at) {
            return Ok(None);
        }
        if filter.shows(at, &event) {
            show(&happens);
        }
        world.happen(event);
    }
    match lines.next().transpose()? {
        Some(recorded) => bail!("the run ends before the record does:\n  {recorded}"),
        None => Ok(Some(SimReport::of(&world))),
    }
}

pub(crate) fn line(at: Nanos, event: &SimEvent) -> String {
    format!("{}.{:09} {event:?}", at / SECOND, at % SECOND)
}
