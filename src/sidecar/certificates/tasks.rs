//! Decides on a server which service the bearer of a platform's token becomes: reads the entries from the store, and words
//! the refusals (ADR 0088). `tasks/issuers.rs` has the keys.

mod discovery;
mod issuers;

use std::{collections::BTreeMap, pin::Pin, sync::Arc, time::Duration};

use self::issuers::Issuers;
use outrigger_authority::{TaskIdentity, TaskRefusal, TaskReviewer, joining::Explanation};
use outrigger_client::excerpt;
use outrigger_config::Record;
use outrigger_identity::{
    ca::Authority,
    jwt::Token,
    tasks::{KeyPlace, Mismatch, TaskEntry, TaskIssuer, choose},
};
use outrigger_process::state::ProcessState;
use outrigger_store::{Level, Readable as _, Scan, Store, StoreError};
use outrigger_store_core::key::Key;
use outrigger_types::{Claims, Live, RecordKind};

/// The way in for tasks.
pub(super) struct Tasks {
    store: Store,
    authority: Arc<Authority>,
    /// As last read, so that an entry is parsed once.
    entries: Live<Entries>,
    issuers: Issuers,
}

/// Each with what it admits, if it is valid.
type Entries = BTreeMap<Key, (Record, Option<Arc<TaskEntry>>)>;

impl Tasks {
    pub(super) fn new(store: Store, authority: Arc<Authority>) -> Self {
        Self { store, authority, entries: Live::new(Arc::default()), issuers: Issuers::default() }
    }

    /// Tells the authority which entries exist, by this server's own replica. After a failure it keeps those that it knows.
    pub(super) async fn refresh(&self) {
        let _ = self.read(Level::Eventual).await;
    }

    /// Keeps the ends of the roots in the entries where the status finds them. Never returns.
    pub(super) async fn follow_roots(self: Arc<Self>, state: Arc<ProcessState>) {
        loop {
            if let Ok(entries) = self.read(Level::Eventual).await {
                let roots = entries.iter().filter_map(|entry| {
                    let (KeyPlace::Discovery(url) | KeyPlace::Direct(url)) = &entry.issuer.keys;
                    Some((format!("tasks.{}.ca", entry.name), url.tls.as_ref()?.roots.given_validity()?))
                });
                let roots: Arc<[_]> = roots.collect();
                state.update(|running| running.issuer_roots = roots);
            }
            tokio::time::sleep(ROOTS_INTERVAL).await;
        }
    }

    /// Returns the valid entries, by name.
    async fn read(&self, level: Level) -> Result<Vec<Arc<TaskEntry>>, StoreError> {
        let entries = tokio::time::timeout(STORE_TIMEOUT, self.scan(level)).await;
        let entries = entries.map_err(|_| StoreError::TimedOut)??;
        let valid: Vec<_> = entries.values().filter_map(|(_, entry)| entry.clone()).collect();
        drop(self.entries.swap(Arc::new(entries)));
        self.authority.note_entries(valid.iter().map(|entry| entry.id()).collect());
        self.issuers.retain(|issuer| valid.iter().any(|entry| entry.issuer == *issuer));
        Ok(valid)
    }

    async fn scan(&self, level: Level) -> Result<Entries, StoreError> {
        let (known, mut entries) = (self.entries.load(), Entries::new());
        let mut scan = Scan { prefix: RecordKind::Task.prefix().to_owned(), after: None, limit: PAGE };
        loop {
            let page = self.store.scan(&scan, level).await?;
            for (key, stored) in page.entries {
                let Some(record) = Record::from_any_key(key.as_str(), stored.value) else { continue };
                let same = known.get(&key).filter(|(before, _)| *before == record);
                let entry = same.map_or_else(|| parse(&record), |(_, entry)| entry.clone());
                entries.insert(key, (record, entry));
            }
            scan.after = page.next;
            if scan.after.is_none() {
                return Ok(entries);
            }
        }
    }

    async fn identify(&self, token: &str, service: Option<&str>) -> Result<TaskIdentity, TaskRefusal> {
        let token =
            Token::read(token.as_bytes()).map_err(|refusal| rejected(refusal.to_string(), SIGNED_JWT))?;
        let entries = self.read(Level::Strong).await;
        let mut entries = entries
            .map_err(|error| TaskRefusal::Unavailable(format!("it cannot read the store: {error}")))?;
        entries.retain(|entry| token.issuer() == Some(&*entry.issuer.name));
        let mut issuers: Vec<&TaskIssuer> = Vec::new();
        for entry in &entries {
            if !issuers.contains(&&entry.issuer) {
                issuers.push(&entry.issuer);
            }
        }
        let of = |issuer: &TaskIssuer| -> Vec<&TaskEntry> {
            entries.iter().map(|entry| &**entry).filter(|entry| entry.issuer == *issuer).collect()
        };
        let fits = |issuer: &TaskIssuer, claims: &Claims| choose(&of(issuer), claims, service).is_ok();
        let verdicts = self.issuers.verify(&issuers, &token, fits).await;
        let (mut verified, mut claims, mut refusals) = (Vec::new(), None, Vec::new());
        for (issuer, verdict) in issuers.iter().zip(verdicts) {
            match verdict {
                Ok(found) => {
                    verified.extend(of(issuer));
                    claims = Some(found);
                }
                Err(refusal) => refusals.push(refusal),
            }
        }
        let Some(claims) = claims else {
            // Keys that are missing now may be the right ones.
            refusals.sort_by_key(|refusal| matches!(refusal, TaskRefusal::Unavailable(_)));
            return Err(refusals.pop().unwrap_or_else(|| unknown_issuer(&token)));
        };
        let entry = choose(&verified, &claims, service).map_err(|mismatch| describe(&mismatch))?;
        self.refuse_server(entry)?;
        let subject = claims.values("sub").first().map(|subject| excerpt(subject));
        tracing::info!(entry = &*entry.name, service = &*entry.service, subject, "token of a task accepted");
        let tags = entry.tags.iter().map(|(name, value)| (name.to_owned(), value.to_owned()));
        Ok(TaskIdentity { service: entry.service.to_string(), entry: entry.id(), tags: tags.collect() })
    }

    /// To a server of release 0.6, the identity of a service that runs servers is enough to become one.
    fn refuse_server(&self, TaskEntry { name, service, .. }: &TaskEntry) -> Result<(), TaskRefusal> {
        let services = self.store.embedded().map(outrigger_store::EmbeddedStore::server_services);
        let Some(services) = services.filter(|services| services.list().borrow().is_some()) else {
            return Err(TaskRefusal::Unavailable(
                "it does not know yet which services run servers".to_owned(),
            ));
        };
        if services.admits_service(service) {
            let error = format!(
                "the entry `{name}` is for `{service}`, which runs servers, and a task cannot become one"
            );
            return Err(rejected(error, "give the entry another `service`"));
        }
        Ok(())
    }
}

impl TaskReviewer for Tasks {
    fn review<'a>(
        &'a self,
        token: &'a str,
        service: Option<&'a str>,
    ) -> Pin<Box<dyn Future<Output = Result<TaskIdentity, TaskRefusal>> + Send + 'a>> {
        Box::pin(self.identify(token, service))
    }
}

fn parse(record: &Record) -> Option<Arc<TaskEntry>> {
    let entry = record.task_entry();
    if entry.is_none() {
        tracing::error!(
            key = record.key(),
            "invalid entry for tasks admits nobody; `outrigger check` tells why"
        );
    }
    entry.map(Arc::new)
}

fn unknown_issuer(token: &Token<'_>) -> TaskRefusal {
    let error = match token.issuer() {
        Some(issuer) => format!("no entry below `tasks` has the issuer of the token, `{}`", excerpt(issuer)),
        None => "the token names no issuer".to_owned(),
    };
    rejected(
        error,
        "`issuer` must equal the `iss` of the token, also in a final `/`; `outrigger state at` shows the entries",
    )
}

fn describe(mismatch: &Mismatch) -> TaskRefusal {
    let shown = |values: &[Box<str>]| match values {
        [] => "missing".to_owned(),
        values => format!("`{}`", excerpt(&values.join("`, `"))),
    };
    match mismatch {
        Mismatch::Audience(audiences) => rejected(
            format!("the token is for another audience: its `aud` is {}", shown(audiences)),
            "have the platform issue a token for the `audience` of the entry",
        ),
        Mismatch::Claims(claims) => {
            let claims: Vec<_> =
                claims.iter().map(|(name, values)| format!("`{name}` is {}", shown(values))).collect();
            rejected(
                format!("no entry accepts the claims of the token: {}", claims.join(", ")),
                "compare them with the entries below `tasks`, which `outrigger state at` shows",
            )
        }
        Mismatch::Ambiguous(services) => rejected(
            format!("the token fits entries for several services: `{}`", services.join("`, `")),
            "choose one with --service or OUTRIGGER_SERVICE, or narrow the `claims` of the entries",
        ),
        Mismatch::OtherService(service) => rejected(
            format!("the token is for the service `{service}`"),
            "correct --service or OUTRIGGER_SERVICE, or add an entry for that service",
        ),
    }
}

fn rejected(error: String, hint: &str) -> TaskRefusal {
    TaskRefusal::Rejected(Explanation { error, hint: hint.to_owned() })
}

const SIGNED_JWT: &str = "it must be a JWT that is signed with RSA, ECDSA or Ed25519";
/// With the waits for the issuer and for the certificate, this mostly fits into the limit of a request.
const STORE_TIMEOUT: Duration = Duration::from_secs(2);
/// A warning ends this soon after its entry is corrected.
const ROOTS_INTERVAL: Duration = Duration::from_secs(10);
const PAGE: usize = 500;
