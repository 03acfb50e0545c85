//! Reduces the pulls of all runs to medians and ratios.

use std::collections::BTreeMap;

use clap::ValueEnum as _;
use serde_json::{Map, Value, json};

use super::schedule::measured_as;
use super::settings::{CloudCase, ContentKind};
use crate::bench::args::name;
use crate::bench::entrant::Entrant;
use crate::bench::figures::{extend, medians, rounded};

/// The figures of each successful pull, by its content, its case and its entrant's name.
#[derive(Debug, Default)]
pub(super) struct CloudResults(BTreeMap<(ContentKind, CloudCase, String), Vec<Value>>);

/// The entrants that have finished one case with one kind of content.
#[derive(Debug)]
pub(super) struct SummaryRow {
    pub(super) content: ContentKind,
    pub(super) case: CloudCase,
    pub(super) entrants: Vec<EntrantMedians>,
}

/// One entrant's part of a row.
#[derive(Debug)]
pub(super) struct EntrantMedians {
    pub(super) name: String,
    /// Whether this is the first entrant, with which the others are compared.
    pub(super) is_subject: bool,
    has_agents: bool,
    /// The case that the figures come from.
    measured_as: CloudCase,
    runs: usize,
    figures: Map<String, Value>,
}

impl CloudResults {
    pub(super) fn add(
        &mut self,
        content: ContentKind,
        case: CloudCase,
        entrant: &Entrant,
        figures: Value,
    ) {
        let key = (content, case, entrant.name.clone());
        self.0.entry(key).or_default().push(figures);
    }

    /// Returns the rows of the `wanted` cases that anybody has finished.
    pub(super) fn rows(&self, wanted: &[CloudCase], entrants: &[Entrant]) -> Vec<SummaryRow> {
        let mut rows = Vec::new();
        for content in ContentKind::value_variants() {
            let cases = CloudCase::value_variants().iter();
            let cases = cases.filter(|case| wanted.contains(case));
            rows.extend(cases.map(|case| self.row(*content, *case, entrants)));
        }
        rows.retain(|row| !row.entrants.is_empty());
        rows
    }

    fn row(&self, content: ContentKind, case: CloudCase, entrants: &[Entrant]) -> SummaryRow {
        let finished = entrants.iter().enumerate().filter_map(|(index, entrant)| {
            let measured_as = measured_as(case, entrant.contestant);
            let runs = self.0.get(&(content, measured_as, entrant.name.clone()))?;
            Some(EntrantMedians {
                name: entrant.name.clone(),
                is_subject: index == 0,
                has_agents: entrant.contestant.has_agents(),
                measured_as,
                runs: runs.len(),
                figures: medians(&Vec::from_iter(runs)),
            })
        });
        SummaryRow {
            content,
            case,
            entrants: finished.collect(),
        }
    }
}

impl SummaryRow {
    fn head(&self, summary: &str, entrant: &EntrantMedians) -> Value {
        json!({
            "summary": summary,
            "content": name(&self.content),
            "case": name(&self.case),
            "contestant": entrant.name,
        })
    }

    fn medians_line(&self, entrant: &EntrantMedians) -> Value {
        let mut line = self.head("medians", entrant);
        extend(&mut line, Value::Object(entrant.figures.clone()));
        line["runs"] = json!(entrant.runs);
        if entrant.measured_as != self.case {
            line["same_as"] = json!(name(&entrant.measured_as));
        }
        line
    }

    /// Returns the ratios to each entrant in turn.
    fn ratio_lines(&self) -> Vec<Value> {
        let mut lines = Vec::new();
        for other in &self.entrants {
            for own in self.entrants.iter().filter(|it| it.is_compared_with(other)) {
                let ratio = |key| Some(rounded(own.figure(key)? / other.figure(key)?));
                let mut line = self.head("ratio", own);
                line["to"] = json!(other.name);
                line["last"] = json!(ratio("last_s"));
                line["cpu"] = json!(ratio("cpu_s_per_gib"));
                lines.push(line);
            }
        }
        lines
    }
}

impl EntrantMedians {
    pub(super) fn seconds(&self) -> f64 {
        self.figure("last_s").unwrap_or_default()
    }

    /// The first entrant is compared with all others, and further agents with those without agents.
    fn is_compared_with(&self, other: &Self) -> bool {
        (self.is_subject && !other.is_subject) || (self.has_agents && !other.has_agents)
    }

    fn figure(&self, key: &str) -> Option<f64> {
        self.figures.get(key)?.as_f64()
    }
}

/// Returns the output lines: all medians, and then all ratios.
pub(super) fn lines(rows: &[SummaryRow]) -> Vec<Value> {
    let medians = rows
        .iter()
        .flat_map(|row| row.entrants.iter().map(|entrant| row.medians_line(entrant)));
    medians
        .chain(rows.iter().flat_map(SummaryRow::ratio_lines))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::bench::args::Contestant::{Darter, Direct};
    use crate::bench::cloud::settings::tests::entrants;
    use CloudCase::{Cold, Herd, Holder};

    /// Summarises pulls of the image. Each has a case, an entrant, seconds and CPU time.
    fn summarise(
        wanted: &[CloudCase],
        pulls: &[(CloudCase, usize, f64, Option<f64>)],
    ) -> Vec<Value> {
        let entrants = entrants(&[Darter, Direct, Darter]);
        let mut results = CloudResults::default();
        for (case, entrant, seconds, cpu) in pulls {
            let figures = json!({"last_s": seconds, "cpu_s_per_gib": cpu});
            results.add(ContentKind::Image, *case, &entrants[*entrant], figures);
        }
        lines(&results.rows(wanted, &entrants))
    }

    fn column(lines: &[Value], key: &str) -> Value {
        lines.iter().map(|line| line[key].clone()).collect()
    }

    #[test]
    fn ratios_are_of_medians_and_a_direct_pull_counts_for_the_holder_too() {
        let pulls = [
            (Cold, 0, 7.0, Some(20.0)),
            (Cold, 1, 8.0, None),
            (Holder, 0, 9.0, Some(3.0)),
            (Holder, 0, 1.0, Some(6.0)),
            (Holder, 0, 2.0, Some(7.0)),
            (Holder, 2, 4.0, Some(8.0)),
        ];
        let lines = summarise(&[Holder], &pulls);
        assert!(lines.iter().all(|line| line["case"] == "holder"));
        let (medians, ratios) = lines.split_at(3);
        assert_eq!(column(medians, "last_s"), json!([2.0, 8.0, 4.0]));
        assert_eq!(column(medians, "runs"), json!([3, 1, 1]));
        assert_eq!(column(medians, "same_as"), json!([null, "cold", null]));
        assert_eq!(
            column(ratios, "contestant"),
            json!(["darter", "darter-2", "darter"])
        );
        assert_eq!(
            column(ratios, "to"),
            json!(["direct", "direct", "darter-2"])
        );
        assert_eq!(column(ratios, "last"), json!([0.25, 0.5, 0.5]));
        assert_eq!(column(ratios, "cpu"), json!([null, null, 0.75]));
    }

    #[test]
    fn an_entrant_that_never_finished_a_case_has_no_ratios() {
        let lines = summarise(&[Cold, Herd], &[(Herd, 1, 8.0, None), (Herd, 2, 4.0, None)]);
        assert_eq!(
            column(&lines, "contestant"),
            json!(["direct", "darter-2", "darter-2"])
        );
        assert_eq!(column(&lines, "to"), json!([null, null, "direct"]));
    }
}
