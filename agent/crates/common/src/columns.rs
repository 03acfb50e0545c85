//! Lays out rows of text in columns, for the terminal.

const GAP: &str = "  ";

/// The alignment of the columns after the first. The first is always left-aligned.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Alignment {
    /// For words.
    Left,
    /// For figures.
    Right,
}

/// Renders one line per row, with columns sized to fit. Cells beyond the length of the first row
/// are left out.
pub fn render(rows: &[impl AsRef<[String]>], alignment: Alignment) -> String {
    let column_count = rows.first().map_or(0, |row| row.as_ref().len());
    let mut widths = vec![0; column_count];
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row.as_ref()) {
            *width = cell.chars().count().max(*width);
        }
    }
    let mut text = String::new();
    for row in rows {
        let cells = row.as_ref().iter().zip(&widths).enumerate();
        let padded = cells.map(|(column, (cell, width))| {
            if column == 0 || alignment == Alignment::Left {
                format!("{cell:<width$}")
            } else {
                format!("{cell:>width$}")
            }
        });
        text += Vec::from_iter(padded).join(GAP).trim_end();
        text.push('\n');
    }
    text
}
