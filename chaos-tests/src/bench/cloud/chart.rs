//! Draws the median times as an SVG bar chart for the README.
//!
//! Each kind of content has a column with its own scale, and each case a group of labelled bars.
//! GitHub does not tell an image its theme in every browser. So the chart has no background, and
//! colours that are legible on both white and black.

use super::settings::{CloudCase, ContentKind};
use super::summary::{EntrantMedians, SummaryRow};

const TEXT_COLOUR: &str = "#747c86";
const SUBJECT_COLOUR: &str = "#2f7bea";
const OTHER_COLOUR: &str = "#8c959f";

const CAPTION: &str = "Median seconds until the last node is done. Shorter is better.";

/// The widths within a column, in pixels. Two columns fit GitHub's page without scaling.
const COLUMN_WIDTH: usize = 380;
const NAME_WIDTH: usize = 78;
const BAR_WIDTH_MAX: f64 = 240.0;

/// The space between a bar and its labels.
const LABEL_GAP: f64 = 6.0;

/// The heights in pixels. A line has a heading, a bar or the caption.
const LINE_HEIGHT: usize = 19;
const BAR_HEIGHT: usize = 13;
const GROUP_GAP: usize = 10;

/// The distance from the top of a line to the baseline that centres its text on a bar.
const BASELINE: usize = 11;

/// Returns the chart of `rows`, which are ordered by their content.
pub(super) fn svg(rows: &[SummaryRow]) -> String {
    let columns: Vec<&[SummaryRow]> = rows.chunk_by(|a, b| a.content == b.content).collect();
    // All groups have the same height, so that the cases of both columns line up.
    let bars = rows
        .iter()
        .map(|row| row.entrants.len())
        .max()
        .unwrap_or_default();
    let group_height = (1 + bars) * LINE_HEIGHT + GROUP_GAP;
    let groups = columns
        .iter()
        .map(|column| column.len())
        .max()
        .unwrap_or_default();
    let caption_top = GROUP_GAP + groups * group_height;
    let width = columns.len().max(1) * COLUMN_WIDTH;
    let height = caption_top + LINE_HEIGHT;
    let mut svg = format!(
        "<svg xmlns=\"http://www.w3.org/2000/svg\" width=\"{width}\" height=\"{height}\" \
         viewBox=\"0 0 {width} {height}\" role=\"img\" fill=\"{TEXT_COLOUR}\" font-size=\"13\" \
         font-family=\"Helvetica, Arial, sans-serif\">\n<title>{CAPTION}</title>\n"
    );
    for (column_index, column) in columns.iter().enumerate() {
        let entrants = column.iter().flat_map(|row| &row.entrants);
        let longest = entrants
            .map(EntrantMedians::seconds)
            .fold(f64::EPSILON, f64::max);
        for (row_index, row) in column.iter().enumerate() {
            let left = column_index * COLUMN_WIDTH;
            let top = GROUP_GAP + row_index * group_height;
            svg += &format!("<g transform=\"translate({left} {top})\">\n");
            svg += &group(row, BAR_WIDTH_MAX / longest);
            svg += "</g>\n";
        }
    }
    let baseline = caption_top + BASELINE;
    svg + &format!("<text y=\"{baseline}\" font-size=\"12\">{CAPTION}</text>\n</svg>\n")
}

/// Returns the heading and the bars of one row.
fn group(row: &SummaryRow, pixels_per_second: f64) -> String {
    let heading = heading(row);
    let mut svg = format!("<text y=\"{BASELINE}\" font-weight=\"bold\">{heading}</text>\n");
    for (index, entrant) in row.entrants.iter().enumerate() {
        let top = (1 + index) * LINE_HEIGHT;
        let baseline = top + BASELINE;
        let name = &entrant.name;
        let seconds = entrant.seconds();
        let width = seconds * pixels_per_second;
        let name_right = NAME_WIDTH as f64 - LABEL_GAP;
        let value_left = NAME_WIDTH as f64 + width + LABEL_GAP;
        let decimals = if seconds < 1.0 { 2 } else { 1 };
        let (text_colour, bar_colour) = if entrant.is_subject {
            (SUBJECT_COLOUR, SUBJECT_COLOUR)
        } else {
            (TEXT_COLOUR, OTHER_COLOUR)
        };
        svg += &format!(
            "<g fill=\"{text_colour}\">\
             <text x=\"{name_right}\" y=\"{baseline}\" text-anchor=\"end\">{name}</text>\
             <rect x=\"{NAME_WIDTH}\" y=\"{top}\" width=\"{width:.1}\" height=\"{BAR_HEIGHT}\" \
             rx=\"2\" fill=\"{bar_colour}\"/>\
             <text x=\"{value_left:.1}\" y=\"{baseline}\">{seconds:.decimals$} s</text></g>\n"
        );
    }
    svg
}

fn heading(row: &SummaryRow) -> String {
    let content = match row.content {
        ContentKind::Image => "Image",
        ContentKind::OneLayer => "One large layer",
        ContentKind::SixLayers => "Six layers",
        ContentKind::Model => "Model",
    };
    let case = match row.case {
        CloudCase::Cold => "one node, cold",
        CloudCase::Holder => "one node, another has it",
        CloudCase::Herd => "four nodes, cold",
    };
    format!("{content}: {case}")
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::bench::args::Contestant::{Darter, Direct};
    use crate::bench::cloud::settings::tests::entrants;
    use crate::bench::cloud::summary::CloudResults;

    #[test]
    fn each_column_has_its_own_scale_and_the_first_entrant_stands_out() {
        let entrants = entrants(&[Darter, Direct]);
        let mut results = CloudResults::default();
        for (content, times) in [
            (ContentKind::Image, [6.0, 12.0]),
            (ContentKind::Model, [0.5, 2.0]),
        ] {
            for (entrant, seconds) in entrants.iter().zip(times) {
                results.add(
                    content,
                    CloudCase::Cold,
                    entrant,
                    json!({"last_s": seconds}),
                );
            }
        }
        let chart = svg(&results.rows(&[CloudCase::Cold], &entrants));
        let bars: Vec<&str> = chart
            .lines()
            .filter(|line| line.contains("<rect"))
            .collect();
        let expected = [
            ("darter", 120, "6.0 s"),
            ("direct", 240, "12.0 s"),
            ("darter", 60, "0.50 s"),
            ("direct", 240, "2.0 s"),
        ];
        assert_eq!(bars.len(), expected.len());
        for (bar, (name, width, time)) in bars.iter().zip(expected) {
            assert!(bar.contains(&format!("width=\"{width}.0\"")), "{bar}");
            assert!(bar.contains(name) && bar.contains(time), "{bar}");
            assert_eq!(bar.contains(SUBJECT_COLOUR), name == "darter", "{bar}");
        }
        assert!(chart.contains("Model: one node, cold") && chart.contains("width=\"760\""));
    }

    #[test]
    fn a_chart_without_results_has_only_its_caption() {
        let chart = svg(&[]);
        assert!(chart.ends_with("</svg>\n") && !chart.contains("<rect"));
    }
}
