//! A text table. Its first column is left-aligned, and the other columns are right-aligned.

use std::fmt;

/// The assumed width of a terminal, in characters.
pub(super) const LINE_MAX: usize = 80;

/// The gap between columns.
const GAP: &str = "  ";

/// The rows, which all have the same number of cells. The first row is the header.
pub(super) struct Table(pub(super) Vec<Vec<String>>);

impl Table {
    fn column_widths(&self) -> Vec<usize> {
        let width = |column: usize| {
            self.0
                .iter()
                .map(|row| row[column].len())
                .max()
                .unwrap_or(0)
        };
        (0..self.0.first().map_or(0, Vec::len)).map(width).collect()
    }

    /// Returns whether the table fits a terminal.
    pub(super) fn fits_terminal(&self) -> bool {
        let widths = self.column_widths();
        widths.iter().sum::<usize>() + GAP.len() * widths.len().saturating_sub(1) <= LINE_MAX
    }
}

impl fmt::Display for Table {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let widths = self.column_widths();
        for row in &self.0 {
            for (column, (cell, width)) in row.iter().zip(&widths).enumerate() {
                if column == 0 {
                    write!(f, "{cell:<width$}")?;
                } else {
                    write!(f, "{GAP}{cell:>width$}")?;
                }
            }
            writeln!(f)?;
        }
        Ok(())
    }
}
