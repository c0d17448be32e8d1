//! The lines of the log in both formats, and its filter.

use tracing::{debug, info, subscriber::with_default};

use super::*;

#[derive(Clone, Default)]
struct CapturedLog(Arc<Mutex<Vec<u8>>>);

impl Write for CapturedLog {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn logged(format: LogFormat, act: impl FnOnce(&LogHandle)) -> String {
    let captured = CapturedLog::default();
    let sink = captured.clone();
    let params = LogParams { level: "info".into(), format };
    let (subscriber, handle) = build(&params, move |_| sink.clone()).unwrap();
    with_default(subscriber, || act(&handle));
    String::from_utf8(captured.0.lock().unwrap().clone()).unwrap()
}

#[test]
fn directives_and_lines_name_modules_as_released() {
    let shown = |level: &str| {
        let lines = logged(LogFormat::Json, |handle| {
            handle.set(level).unwrap();
            debug!(target: "outrigger_proxy::listener", "a");
            debug!(target: "outrigger_app::reload", "b");
            debug!(target: "outrigger_changes::shared::vote", "c");
            debug!(target: "outrigger_changes::leader::canary", "d");
            debug!(target: "h2::codec", "e");
        });
        let target = |line| serde_json::from_str::<serde_json::Value>(line).unwrap()["target"].to_string();
        lines.lines().map(target).collect::<Vec<_>>().join(" ").replace('"', "")
    };
    let app = "outrigger::app::reload outrigger::app::shared::vote outrigger::app::canary";
    assert_eq!(shown("info,outrigger::proxy=debug"), "outrigger::proxy::listener");
    assert_eq!(shown("info,outrigger::app=debug"), app);
    assert_eq!(shown("info,outrigger::app::canary=debug"), "outrigger::app::canary");
    assert_eq!(shown("outrigger::app::shared=debug,outrigger::app=info"), "outrigger::app::shared::vote");
    assert_eq!(shown("outrigger::proxy=info,outrigger=debug"), app);
    assert_eq!(shown("debug,outrigger=off"), "h2::codec");
}

#[test]
fn a_text_line_has_level_spans_target_and_fields() {
    let line = logged(LogFormat::Text, |_| {
        let _span = tracing::info_span!("call", id = 7).entered();
        info!(target: "outrigger_proxy::listener", port = 80, "listening");
    });
    assert!(line.ends_with("Z  INFO call{id=7}: outrigger::proxy::listener: listening port=80\n"), "{line}");
}

#[test]
fn the_level_can_be_changed_while_it_runs() {
    let text = logged(LogFormat::Text, |handle| {
        debug!("one");
        handle.set("debug").unwrap();
        debug!("two");
        assert!(handle.set("loud").is_err());
        assert_eq!(handle.level(), "debug");
        handle.set("info,outrigger::telemetry=error").unwrap();
        info!("three");
    });
    assert!(text.contains("two") && !text.contains("one") && !text.contains("three"), "{text}");
}

#[test]
fn no_level_silences_the_audit_log() {
    let text = logged(LogFormat::Text, |handle| {
        for level in ["off", "outrigger::audit=off", "error,outrigger=off"] {
            handle.set(level).unwrap();
            info!(target: AUDIT, level, "a change");
            info!("something else");
        }
        assert_eq!(handle.level(), "error,outrigger=off");
    });
    assert_eq!((text.matches("a change").count(), text.contains("something else")), (3, false), "{text}");
}

#[test]
fn peer_input_cannot_inject_log_lines_or_control_characters() {
    let hostile = "x\nINFO forged \u{1b}[31m\u{9b}31m";
    let text = logged(LogFormat::Text, |_| info!(peer = %hostile, "{hostile}"));
    assert_eq!(text.matches('\n').count(), 1);
    assert!(!text.trim_end().chars().any(char::is_control), "{text:?}");
}

#[test]
fn a_json_event_is_one_object_with_its_fields_at_the_top() {
    let text = logged(LogFormat::Json, |_| info!(service = "shop", why = "a\n\"b\"", "changed"));
    let read: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!((&read["message"], &read["service"]), (&"changed".into(), &"shop".into()));
    assert_eq!(read["why"], "a\n\"b\"");
    let (ts, timestamp) = (read["ts"].as_str().unwrap(), read["timestamp"].as_str().unwrap());
    assert!(ts.len() == 24 && timestamp.starts_with(&ts[..23]), "{text}");
}

#[test]
fn a_json_event_stays_json_whatever_characters_its_values_have() {
    let name: String = ('\0'..='\u{a0}').chain(['\u{2028}', '\u{202e}', '\u{feff}']).collect();
    let text = logged(LogFormat::Json, |_| {
        let _span = tracing::info_span!("call", peer = name.as_str()).entered();
        info!(target: AUDIT, name, shown = %name, list = ?[&name], "{name}");
    });

    let read: serde_json::Value = serde_json::from_str(&text).unwrap();
    for value in
        [&read["name"], &read["shown"], &read["list"][0], &read["message"], &read["spans"][0]["peer"]]
    {
        assert_eq!(*value, name);
    }
    assert!(!text.trim_end().chars().any(outrigger_types::is_unsafe_char), "{text:?}");
}

#[test]
fn a_list_field_is_a_json_array_and_bracketed_text_stays_a_string() {
    let text = logged(LogFormat::Json, |_| info!(keys = ?["a", "b"], error = %"[c]", "changed"));
    let read: serde_json::Value = serde_json::from_str(&text).unwrap();
    assert_eq!((&read["keys"], &read["error"]), (&serde_json::json!(["a", "b"]), &"[c]".into()));
}

#[test]
fn trace_means_debug() {
    for level in ["TRACE", "warn,outrigger::telemetry::trace=trace"] {
        let same = level.replace("TRACE", "debug").replace("=trace", "=debug");
        assert_eq!(parse(level).unwrap().to_string(), parse(&same).unwrap().to_string());
    }
}

#[test]
fn invalid_log_levels_are_rejected() {
    for good in ["info", "WARN", "off", "info,outrigger::proxy=debug", "outrigger=trace,hyper=warn"] {
        assert!(validate(good).is_ok(), "{good}");
    }
    for bad in ["", "loud", "info,", "outrigger::proxy", "3", "info,outrigger=loud", "=", "info debug"] {
        assert!(validate(bad).is_err(), "{bad}");
    }
}
