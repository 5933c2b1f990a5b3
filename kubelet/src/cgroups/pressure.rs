//! Pressure stall information (PSI): how long tasks wait for a resource.
//!
//! <https://docs.kernel.org/accounting/psi.html>

use crate::runtime::{Pressure, PsiData};

/// Parses a `*.pressure` file. `None` if PSI is unavailable or the format is not recognized.
pub fn parse(text: &str) -> Option<Pressure> {
    let line = |kind: &str| text.lines().find_map(|line| parse_stall(line.strip_prefix(kind)?));
    // Old kernels have no "full" line for CPU.
    Some(Pressure { some: line("some ")?, full: line("full ").unwrap_or_default() })
}

fn parse_stall(fields: &str) -> Option<PsiData> {
    let field = |name: &str| {
        fields.split(' ').find_map(|field| field.strip_prefix(name)?.strip_prefix('='))
    };
    let average = |name: &str| {
        let (integer_part, hundredths) = field(name)?.split_once('.')?;
        Some(integer_part.parse::<u32>().ok()?.checked_mul(100)? + hundredths.parse::<u32>().ok()?)
    };
    Some(PsiData {
        microseconds: field("total")?.parse().ok()?,
        averages: [average("avg10")?, average("avg60")?, average("avg300")?],
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn psi_file_is_parsed() {
        let text = "some avg10=36.00 avg60=39.48 avg300=0.07 total=7438\n\
                    full avg10=0.00 avg60=0.00 avg300=0.00 total=3\n";
        let found = parse(text).unwrap_or_default();
        assert_eq!(found.some, PsiData { microseconds: 7438, averages: [3600, 3948, 7] });
        assert_eq!(found.full.microseconds, 3);
        assert_eq!(
            parse(text.lines().next().unwrap_or_default()).map(|found| found.full),
            Some(PsiData::default())
        );
        assert_eq!(parse(""), None);
        assert_eq!(parse("some avg10=x avg60=1.00 avg300=1.00 total=1"), None);
    }
}
