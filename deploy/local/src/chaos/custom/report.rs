//! Renders the reports of a run. No I/O. Text from the scenario or the cluster passes through
//! [`escape`] before it is embedded in XML, HTML or SVG.

use serde_json::{Value, json};

use super::{
    plot,
    results::{Check, Injection},
    scenario::{Probe, Scenario},
};

const STYLE: &str = concat!(
    ":root{color-scheme:light dark}body{font:15px sans-serif;max-width:60em;margin:2em auto}",
    "svg{width:100%;height:auto}table{width:100%;border-collapse:collapse}.FAILED{color:#e5534b}",
    "th,td{padding:.3em .6em;text-align:left;vertical-align:top;border-bottom:1px solid #8884}",
);
const COLUMNS: [&str; 5] = ["Result", "Fault", "Check", "Measured", "Limit"];

/// The name and contents of each report. `error` is why the run did not complete.
pub fn render_files(
    scenario: &Scenario,
    injections: &[Injection],
    checks: &[Check],
    error: Option<&str>,
) -> [(&'static str, String); 4] {
    let completion = Check {
        injection: None,
        subject: "the scenario completes".to_owned(),
        measured: error.unwrap_or("the cluster recovered from every fault").to_owned(),
        limit: None,
        passed: error.is_none(),
    };
    let checks: Vec<&Check> = checks.iter().chain([&completion]).collect();
    let title = escape(&scenario.name);
    let svg = plot::render_svg(&scenario.probes, injections);
    let faults: Vec<Value> =
        injections.iter().map(|injection| measurements(injection, &scenario.probes)).collect();
    let results = json!({
        "passed": checks.iter().all(|check| check.passed),
        "error": error,
        "faults": faults,
    });
    [
        ("junit.xml", render_junit(&title, &checks)),
        ("report.html", render_html(&title, &svg, &checks)),
        ("plot.svg", svg),
        ("results.json", format!("{results:#}\n")),
    ]
}

pub fn verdict(check: &Check) -> &'static str {
    if check.passed { "ok" } else { "FAILED" }
}

/// Escapes text for XML element content and double-quoted attributes. Characters that XML forbids
/// become spaces.
pub fn escape(text: &str) -> String {
    let text = text.replace(
        |character: char| character.is_control() || matches!(character, '\u{fffe}' | '\u{ffff}'),
        " ",
    );
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

fn render_junit(title: &str, checks: &[&Check]) -> String {
    let tests = checks.len();
    let failures = checks.iter().filter(|check| !check.passed).count();
    let mut xml = "<?xml version=\"1.0\" encoding=\"UTF-8\"?>\n<testsuites>\n".to_owned();
    xml += &format!(
        "<testsuite name=\"{title}\" tests=\"{tests}\" failures=\"{failures}\" errors=\"0\">\n"
    );
    for check in checks {
        let name = escape(&check.name());
        let message = escape(&check.message());
        let body = if check.passed {
            format!("<system-out>{message}</system-out>")
        } else {
            format!("<failure message=\"{message}\"/>")
        };
        xml += &format!("<testcase classname=\"{title}\" name=\"{name}\">{body}</testcase>\n");
    }
    xml + "</testsuite>\n</testsuites>\n"
}

fn render_html(title: &str, svg: &str, checks: &[&Check]) -> String {
    let outcome = if checks.iter().all(|check| check.passed) { "passed" } else { "failed" };
    let mut page = format!(
        "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n<title>{title}</title>\n"
    );
    page += &format!("<style>{STYLE}</style>\n<h1>{title} {outcome}</h1>\n{svg}<table>\n");
    let headers = COLUMNS.map(|name| format!("<th scope=\"col\">{name}</th>")).concat();
    page += &format!("<thead><tr>{headers}</tr></thead>\n<tbody>\n");
    for check in checks {
        let fault = check.injection.as_ref().map(|(ordinal, name)| format!("{ordinal}. {name}"));
        let cells = [
            verdict(check),
            fault.as_deref().unwrap_or_default(),
            &check.subject,
            &check.measured,
            check.limit.as_deref().unwrap_or("none"),
        ];
        let cells = cells.map(|cell| format!("<td>{}</td>", escape(cell))).concat();
        page += &format!("<tr class=\"{}\">{cells}</tr>\n", verdict(check));
    }
    page + "</tbody>\n</table>\n</html>\n"
}

fn measurements(injection: &Injection, probes: &[Probe]) -> Value {
    let probes = probes.iter().zip(&injection.probes).map(|(probe, run)| {
        let summary = injection.summarize(probe, run);
        let mut values = json!({
            "name": probe.name(),
            "requests": summary.requests,
            "failed": summary.failed,
            "failedInRecovery": summary.failed_in_recovery,
            "longestOutage": summary.longest_outage.as_secs_f64(),
            "lastFailure": summary.last_failure.as_secs_f64(),
        });
        if run.connections > 0 {
            values["connections"] = run.connections.into();
            values["reconnects"] = run.reconnects.into();
        }
        if let Some(verification) = &run.verification {
            values["verifiedWrites"] = verification.verified.into();
            values["lostWrites"] = verification.lost.len().into();
            values["lostIds"] = json!(verification.lost);
        }
        values
    });
    let mut values = json!({
        "name": injection.name,
        "began": injection.started_at.as_secs_f64(),
        "ended": injection.ended_at.as_secs_f64(),
        "podsReady": injection.pods_ready.map(|time| time.as_secs_f64()),
        "probes": probes.collect::<Vec<_>>(),
    });
    if let Some(count) = injection.affected_calls {
        values["affectedCalls"] = count.into();
    }
    values
}

#[cfg(test)]
mod tests {
    use super::{super::results::tests::injection, *};

    #[test]
    fn table_has_headers_and_a_column_for_the_measured_value() {
        let text = "probes: [{tcp: 'a:1'}]\n\
                    faults: [{kind: kill, target: leader, limits: {longestOutage: 0s}}]";
        let scenario = Scenario::parse(text.as_bytes()).unwrap();
        let limits = scenario.faults[0].limits.clone();
        let injection = Injection { name: "kill of a".into(), limits, ..injection(&[30]) };
        let checks = injection.check_limits(1, &scenario.probes);
        let [junit, html, _, json] =
            render_files(&scenario, &[injection], &checks, None).map(|(_, contents)| contents);
        let cells = ["FAILED", "1. kill of a", "longestOutage of a:1", "0.05 s", "0.00 s"];
        assert!(html.contains(&cells.join("</td><td>")), "{html}");
        assert!(html.contains(&COLUMNS.join("</th><th scope=\"col\">")), "{html}");

        // Scripts parse the other two reports.
        assert!(junit.contains("name=\"fault 1: longestOutage of a:1\""), "{junit}");
        assert!(junit.contains("message=\"kill of a: 0.05 s; limit 0.00 s\""), "{junit}");
        let probe = json!({
            "name": "a:1",
            "requests": 180,
            "failed": 1,
            "failedInRecovery": 0,
            "longestOutage": 0.05,
            "lastFailure": 0.5,
        });
        let fault = json!({
            "name": "kill of a",
            "began": 1.0,
            "ended": 5.0,
            "podsReady": null,
            "probes": [probe],
        });
        assert_eq!(
            serde_json::from_str::<Value>(&json).unwrap(),
            json!({ "passed": false, "error": null, "faults": [fault] })
        );
    }

    #[test]
    fn reports_escape_text_and_count_an_error_as_a_failure() {
        let text = "<b>\"&\u{1b}";
        let mut scenario =
            Scenario::parse(b"probes: [{tcp: 'a:1'}]\nfaults: [{kind: kill, target: leader}]")
                .unwrap();
        scenario.name = text.into();
        let injection = Injection { name: text.into(), ..injection(&[30]) };
        let checks = injection.check_limits(1, &scenario.probes);
        let [junit, html, svg, _] = render_files(&scenario, &[injection], &checks, Some(text))
            .map(|(_, contents)| contents);
        assert!(junit.contains("tests=\"3\" failures=\"1\"") && html.contains(&svg), "{junit}");
        for report in [junit, html, svg] {
            assert!(
                report.contains("&lt;b&gt;&quot;&amp; ") && !report.contains("<b>"),
                "{report}"
            );
        }
    }
}
