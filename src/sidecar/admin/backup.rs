//! `GET /v1/raft/snapshot`: the whole store in one file. It never leaves this sidecar in plaintext.

use bytes::Bytes;
use http::StatusCode;

use super::{
    Handlers, Problem,
    kv::require_store,
    query::{Query, parse_flag},
    raft::embedded,
    response::{self, AdminResponse},
};
use outrigger_api::store::OMITTED_ENTRIES;
use outrigger_backup::{NEW_KEY_COMMAND, RecipientError, Recipients};
use outrigger_store::{
    Level, Store,
    backups::{EVENT_KEY, UNFINISHED},
    events::Action,
};

/// Responds with a backup of the store for `author`, and records the outcome in the history.
pub(super) async fn download(
    handlers: &Handlers,
    store: Option<Store>,
    author: &str,
    query: Option<&str>,
) -> Result<AdminResponse, Problem> {
    let mut query = Query::parse(query)?;
    let is_stale = query.take_as("stale", "true or false", parse_flag)?.unwrap_or(false);
    let one_time_key = query
        .take_as("recipient", "a public key of age", |text| Recipients::parse(&[text.to_owned()]).ok())?;
    query.finish()?;

    let store = require_store(store)?;
    let history = store.on_behalf_of(author);
    let level = if is_stale { Level::Eventual } else { Level::Strong };
    let detail = if one_time_key.is_some() { UNFINISHED } else { "" };

    // A client with a key of its own needs the list too: it has nothing else to encrypt its file for.
    let recipients = match Recipients::parse(&handlers.backup_recipients.read()) {
        Ok(configured) => one_time_key.unwrap_or(configured),
        Err(error) => {
            embedded(&store)?;
            history.record(Action::Failed, EVENT_KEY, &error.to_string()).await;
            return Err(refusal(error));
        }
    };

    let backup = embedded(&store)?.archive(level).await?;
    let encrypted = outrigger_rt::spawn_blocking(move || recipients.encrypt(&backup.file)).await;
    let Ok(Ok(file)) = encrypted else {
        return Err(Problem::new(StatusCode::INTERNAL_SERVER_ERROR, "the backup cannot be encrypted"));
    };
    history.record(Action::Exported, EVENT_KEY, detail).await;

    let mut response = response::content("application/octet-stream", Bytes::from(file));
    response.headers_mut().insert(OMITTED_ENTRIES, backup.omitted.into());
    Ok(response)
}

fn refusal(error: RecipientError) -> Problem {
    let detail =
        format!("a backup must be encrypted, but {error}; run `{NEW_KEY_COMMAND}` as root on this server");
    Problem::new(StatusCode::CONFLICT, detail)
}
