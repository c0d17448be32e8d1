//! Text format of the log: time, level, spans, target and fields.

use std::{borrow::Cow, fmt};

use tracing::{Event, Subscriber};
use tracing_subscriber::{
    fmt::{
        FmtContext, FormatEvent, FormatFields, FormattedFields,
        format::Writer,
        time::{FormatTime, SystemTime},
    },
    registry::{LookupSpan, Scope},
};

use super::targets;
use outrigger_types::is_unsafe_char;

/// Writes an event like the default format of `tracing-subscriber`, which cannot show another target.
pub(super) struct TextLine;

impl<S, N> FormatEvent<S, N> for TextLine
where
    S: Subscriber + for<'lookup> LookupSpan<'lookup>,
    N: for<'writer> FormatFields<'writer> + 'static,
{
    fn format_event(
        &self,
        ctx: &FmtContext<'_, S, N>,
        mut out: Writer<'_>,
        event: &Event<'_>,
    ) -> fmt::Result {
        SystemTime.format_time(&mut out)?;
        write!(out, " {:>5} ", event.metadata().level())?;
        for span in ctx.event_scope().into_iter().flat_map(Scope::from_root) {
            match span.extensions().get::<FormattedFields<N>>().filter(|fields| !fields.is_empty()) {
                Some(fields) => write!(out, "{}{{{fields}}}:", span.name())?,
                None => write!(out, "{}:", span.name())?,
            }
        }
        let gap = if ctx.event_scope().is_some() { " " } else { "" };
        write!(out, "{gap}{}: ", targets::shown(event.metadata().target()))?;
        ctx.format_fields(out.by_ref(), event)?;
        writeln!(out)
    }
}

/// Escapes the misleading characters of a `line`, apart from the line break at its end.
pub(super) fn escape(line: &str) -> Cow<'_, str> {
    let body = line.strip_suffix('\n').unwrap_or(line);
    if !body.chars().any(is_unsafe_char) {
        return Cow::Borrowed(line);
    }

    let mut escaped = String::with_capacity(line.len());
    for character in body.chars() {
        if is_unsafe_char(character) {
            escaped.extend(character.escape_default());
        } else {
            escaped.push(character);
        }
    }
    Cow::Owned(escaped + "\n")
}
