//! Column alignment, with the layout of Go's `text/tabwriter` as kubectl configures it.

use anyhow::Result;

use crate::output;

/// Minimum column width of `kubectl get`, including padding.
const MIN_WIDTH: usize = 6;
const PADDING: usize = 3;

/// Rows in the layout of `kubectl get`. Columns never shrink, so that the rows of a watch stay
/// aligned.
#[derive(Default)]
pub struct Table {
    rows: Vec<Vec<String>>,
    widths: Vec<usize>,
}

impl Table {
    /// Adds a row, and escapes its cells.
    pub fn row(&mut self, cells: impl IntoIterator<Item = impl AsRef<str>>) {
        let cells: Vec<String> =
            cells.into_iter().map(|cell| output::escape_cell(cell.as_ref()).into_owned()).collect();
        self.widths.resize(self.widths.len().max(cells.len()), MIN_WIDTH);
        for (width, cell) in self.widths.iter_mut().zip(&cells) {
            *width = (*width).max(cell.chars().count() + PADDING);
        }
        self.rows.push(cells);
    }

    /// Removes the rows and returns them as lines.
    pub fn render(&mut self) -> String {
        let mut text = String::new();
        for row in self.rows.drain(..) {
            push_row(&mut text, &row, &self.widths);
            text.push('\n');
        }
        text
    }

    /// Removes the rows and writes them to standard output.
    pub fn print(&mut self) -> Result<()> {
        output::write_raw(self.render().as_bytes())
    }
}

/// Pads every cell but the last.
fn push_row(text: &mut String, cells: &[impl AsRef<str>], widths: &[usize]) {
    let Some((last, padded)) = cells.split_last() else { return };
    for (cell, width) in padded.iter().map(AsRef::as_ref).zip(widths) {
        text.push_str(cell);
        text.extend(std::iter::repeat_n(' ', width - cell.chars().count()));
    }
    text.push_str(last.as_ref());
}

/// Aligns tab-terminated cells. A column extends over consecutive lines that have a tab-terminated
/// cell at its position.
#[must_use]
pub fn align(text: &str, min_width: usize, padding: usize) -> String {
    let text = output::escape(text);
    let lines: Vec<Vec<&str>> = text.split('\n').map(|line| line.split('\t').collect()).collect();
    let mut widths = vec![Vec::new(); lines.len()];
    for column in 0..lines.iter().map(Vec::len).max().unwrap_or(0) {
        let has_column = |line: &Vec<&str>| line.len() > column + 1;
        let mut start = 0;
        for block in lines.chunk_by(|above, below| has_column(above) == has_column(below)) {
            if has_column(&block[0]) {
                let width = block
                    .iter()
                    .map(|line| line[column].chars().count() + padding)
                    .fold(min_width, usize::max);
                widths[start..start + block.len()].iter_mut().for_each(|line| line.push(width));
            }
            start += block.len();
        }
    }
    let mut aligned = String::with_capacity(text.len() * 2);
    for (line, widths) in lines.iter().zip(&widths) {
        push_row(&mut aligned, line, widths);
        aligned.push('\n');
    }
    aligned.pop();
    aligned
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn column_widths_persist_across_renders() {
        let mut table = Table::default();
        table.row(["NAME", "A", "AGE"]);
        table.row(["naïve", "", "5s"]);
        assert_eq!(table.render(), "NAME    A     AGE\nnaïve         5s\n");
        table.row(["b", "1", "a\nb"]);
        assert_eq!(table.render(), "b       1     a\\nb\n");
    }

    #[test]
    fn a_line_without_a_tab_ends_a_column() {
        assert_eq!(
            align("Name:\ta\nLabels:\tb\tc\nSpec:\n  A:\td\n", 0, 2),
            "Name:    a\nLabels:  b  c\nSpec:\n  A:  d\n"
        );
    }
}
