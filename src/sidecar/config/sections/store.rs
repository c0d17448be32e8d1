//! `store`: settings of the replicated store of the mesh, and of the keyspaces that are replicated by quorum instead of
//! the log. The connection to etcd is in `etcd`.

use std::{collections::BTreeMap, ops::RangeInclusive, path::PathBuf, time::Duration};

use serde_json::{Value, json};

use super::{
    etcd,
    listeners::BindAddress,
    mesh::{NO_DIR, advertised_address, directory},
    mtls::{Mtls, PATH},
};
use crate::{
    codec::{
        ADDRESS, Codec, Count, DURATION, DurationRange, FLAG, LIMIT, Optional, OptionalList, Plain, Words,
        at_least, text,
    },
    codes, defaults,
    fields::{Fields, each, named_entries},
    form,
    keys::{all, keys},
    report::{Report, error},
    show::{json_list, json_mapping, put, without_nulls},
    tree::{Content, Entry, Node},
    value,
};
use outrigger_backup::{Recipient, RecipientError, Recipients};
use outrigger_membership::{self as membership};
use outrigger_store_core::{
    area::Area,
    autopilot::Thresholds,
    keyspaces::{Keyspace, KeyspaceLevel, Keyspaces},
    params::{Backend, Params, StoreKey, StoreKeys, StoreMode, Timing, Writer},
    quorum::rules::Spec,
};
use outrigger_types::counted;

const MODES: [(&str, StoreMode); 2] = [("server", StoreMode::Server), ("client", StoreMode::Client)];

const LEVELS: [(&str, KeyspaceLevel); 3] = [
    ("quorum", KeyspaceLevel::Quorum),
    ("session", KeyspaceLevel::Session),
    ("eventual", KeyspaceLevel::Eventual),
];

const REPLICAS: Count = Count(1..=7);
/// The admin API waits four seconds for a response, including one second for the round trip to a server.
const TIMEOUTS: RangeInclusive<Duration> = Duration::from_millis(50)..=Duration::from_secs(3);

/// Keys that only apply to the embedded store.
const EMBEDDED_ONLY_KEYS: [&str; 12] = [
    "mode",
    "strict_servers",
    "bind",
    "advertise",
    "bootstrap_expect",
    "encryption_key",
    "older_encryption_keys",
    "heartbeat",
    "election_timeout",
    "keyspaces",
    "backup_recipients",
    "backup_interval",
];

keys! {
    static STORE: Params = "store", "mode: server, data_dir: /var/lib/outrigger/store" {
        "backend",
        "mode" => mode: Words(&MODES); aliases ["role", "server"],
        "bind" => bind: ADDRESS; aliases ["address", "listen", "bind_addr", "port"],
        "advertise" => advertise: text(advertised_address); aliases ["advertise_addr", "advertise_address"],
        "data_dir"; aliases ["dir", "path"],
        "bootstrap_expect" => bootstrap_expect: VOTERS; aliases ["expect"],
        "encryption_key"; aliases ["encryption", "key"],
        "older_encryption_keys"; aliases ["old_keys"],
        "heartbeat"; aliases ["heartbeat_interval"],
        "election_timeout"; aliases ["election"],
        "dead_after" in all.thresholds.dead_after: DurationRange(defaults::STORE_DEAD_AFTER);
            aliases ["replace_after", "last_contact_threshold"],
        "stable_after" in all.thresholds.stable_after: DurationRange(defaults::STORE_STABLE_AFTER);
            aliases ["server_stabilization_time"],
        "etcd",
        "allow" => allow: OptionalList("services", WRITER); aliases ["allowed", "writers", "allow_list"],
        "servers" => servers: OptionalList("services", Plain { read: server, show: WRITER.show }),
        "strict_servers" => strict_servers: FLAG,
        "keyspaces" => keyspaces: KEYSPACES,
        "wait_for_rules" => wait_for_rules: FLAG,
        "backup_recipients" => backup_recipients: OptionalList("public keys", text(recipient));
            aliases ["recipients", "recovery_key"],
        "backup_interval" => backup_interval: LIMIT,
    }
    rest { backend: _, data_dir: _, timing: _, thresholds: _, keys: _ }
    check |_, fields, report| {
        if let Some(Node { content: Content::List(items), span }) = fields.get("allow") && items.is_empty() {
            error(codes::MISSING_KEY, *span, "`allow` is empty")
                .label("needs at least one")
                .help("remove the key if every member of the mesh may write")
                .add_to(report);
        }
    };
}

/// Reads the section; `None` if it is missing or invalid.
pub(crate) fn read(
    root: &Fields<'_>,
    mesh: Option<&membership::Params>,
    bound: &mut Vec<BindAddress>,
    report: &mut Report,
) -> Option<Params> {
    let section = root.get("store")?;
    let fields = Fields::open(section, STORE.section, report)?;
    let mut store = Params {
        backend: Backend::Embedded,
        mode: StoreMode::default(),
        bind: defaults::STORE_BIND,
        advertise: None,
        data_dir: None,
        bootstrap_expect: defaults::STORE_EXPECT,
        timing: Timing {
            heartbeat: defaults::heartbeat(defaults::STORE_ELECTION_TIMEOUT),
            election_timeout: defaults::STORE_ELECTION_TIMEOUT,
        },
        thresholds: Thresholds::DEFAULT,
        keys: StoreKeys::default(),
        allow: Vec::new(),
        servers: Vec::new(),
        keyspaces: Keyspaces::default(),
        strict_servers: false,
        wait_for_rules: true,
        backup_recipients: Vec::new(),
        backup_interval: Some(defaults::STORE_BACKUP_INTERVAL),
    };
    // With keys of both backends the file must choose: a wrong guess would leave the data behind.
    let implies_etcd =
        fields.get("etcd").is_some() && EMBEDDED_ONLY_KEYS.iter().all(|key| fields.get(key).is_none());
    if fields.value("backend", &Words(&[("embedded", false), ("etcd", true)]), implies_etcd, report) {
        return read_etcd(store, &fields, mesh, report);
    }
    if let Some(node) = fields.get("etcd") {
        error(codes::CHOICE, node.span, "`etcd` is only for `backend: etcd`")
            .label("this store is embedded in the sidecars")
            .help("add `backend: etcd`, or remove this key")
            .add_to(report);
    }
    if root.get("mesh").is_none() {
        error(codes::MISSING_KEY, fields.span, "`store` needs `mesh`")
            .label("the servers of a store find each other through the mesh")
            .help("add `mesh: { join: [\"10.0.0.1:7946\"], gossip_key: ${file:/etc/outrigger/gossip.key}, data_dir: /var/lib/outrigger/mesh }`")
            .of_mapping()
            .add_to(report);
    }
    STORE.fill(&mut store, &fields, report);
    if store.strict_servers && store.servers.is_empty() {
        error(codes::MISSING_KEY, fields.span_of("strict_servers"), "`strict_servers` needs `servers`")
            .label("no other sidecar would count as a server")
            .help("list the services of all servers, as in `servers: [keep]`")
            .add_to(report);
    }
    if let Err(problem @ RecipientError::Mixed) = Recipients::parse(&store.backup_recipients) {
        error(codes::CHOICE, fields.span_of("backup_recipients"), "no backup can be encrypted for this list")
            .label(problem.to_string())
            .help("list only keys that begin with `age1pq1`, or only others")
            .add_to(report);
    }
    bound.push(BindAddress { name: "store.bind", address: store.bind, span: fields.span_of("bind") });
    store.data_dir = data_dir(&fields, store.mode, report);
    store.timing = timing(&fields, report);
    store.keys = keys(&fields, report);
    Some(store)
}

/// Reads a store in etcd. It needs no mesh, because its endpoints are configured.
fn read_etcd(
    default: Params,
    fields: &Fields<'_>,
    mesh: Option<&membership::Params>,
    report: &mut Report,
) -> Option<Params> {
    for key in EMBEDDED_ONLY_KEYS {
        fields.warn_ignored(key, "with `backend: etcd`", "the data is in etcd", report);
    }
    let cluster = mesh.map_or(defaults::MESH_CLUSTER, |mesh| &mesh.cluster);
    let example = "etcd: { endpoints: [\"http://10.0.0.1:2379\"] }";
    let etcd = fields.required("etcd", example, report, |node, report| etcd::read(node, cluster, report));
    Some(Params {
        mode: StoreMode::Client,
        // Directory for the last known shared configuration.
        data_dir: fields.optional("data_dir", report, directory),
        wait_for_rules: fields.value("wait_for_rules", &FLAG, true, report),
        backend: Backend::Etcd(etcd?),
        ..default
    })
}

/// Formats the section as in the file, with the encryption keys; the caller must mask them before output.
pub(crate) fn show(store: &Params) -> Value {
    let Params { backend, mode, data_dir, timing, keys, wait_for_rules, .. } = store;
    if let Backend::Etcd(etcd) = backend {
        return without_nulls(json!({
            "backend": "etcd",
            "etcd": etcd::show(etcd),
            "wait_for_rules": wait_for_rules,
            "data_dir": data_dir,
        }));
    }
    let mut fields = STORE.to_map(store);
    put(&mut fields, "heartbeat", DURATION.show(&timing.heartbeat));
    put(&mut fields, "election_timeout", DURATION.show(&timing.election_timeout));
    put(&mut fields, "data_dir", (*mode == StoreMode::Server).then_some(NO_DIR));
    put(&mut fields, "data_dir", PATH.show(data_dir));
    let mut shown = keys.keys.iter().map(StoreKey::expose);
    put(&mut fields, "encryption_key", shown.next());
    let plain = keys.reads_plain.then_some(NO_DIR);
    put(&mut fields, "older_encryption_keys", json_list(shown.chain(plain)));
    Value::Object(fields)
}

/// Checks the section against other sections.
pub(crate) fn check(
    root: &Fields<'_>,
    mesh: Option<&membership::Params>,
    store: Option<&Params>,
    mtls: &Mtls,
    report: &mut Report,
) {
    let is_no_server =
        |store: &Params| store.mode != StoreMode::Server || matches!(store.backend, Backend::Etcd(_));
    if mtls.has_replica() && store.map_or(root.get("store").is_none(), is_no_server) {
        error(
            codes::CHOICE,
            root.span_of("mtls"),
            "a replicated authority needs a server of the embedded store",
        )
        .label("`ca.authority.replicated` is set")
        .help("add `store: { mode: server, data_dir: /var/lib/outrigger/store }`")
        .of_mapping()
        .add_to(report);
    }
    let (Some(store), Some(section)) = (store, root.get("store")) else { return };
    // The votes of a server belong to its identity: it must not lose only one of them.
    let is_half_persistent = mesh.is_some_and(|mesh| mesh.data_dir.is_some() != store.data_dir.is_some());
    if store.mode == StoreMode::Server && is_half_persistent {
        let message = "`mesh.data_dir` and `store.data_dir` must both be set or both be `none`";
        error(codes::PARTIAL_PERSISTENCE, section.span, message)
            .label("a server that keeps only its identity or only its log could vote twice")
            .help("set a directory for both, or `none` for both")
            .of_mapping()
            .add_to(report);
    }
    if !mtls.has_identities() && !store.allow.is_empty() {
        error(codes::STORE_EXPOSED, section.span, "`store.allow` needs mTLS")
            .label("without mTLS, services have no identity")
            .help("enable `mtls`, or remove `allow`")
            .of_mapping()
            .add_to(report);
    }
    // Clients listen as well, but have no data to protect.
    if store.mode == StoreMode::Server && !mtls.has_identities() && !store.bind.ip().is_loopback() {
        error(codes::STORE_EXPOSED, section.span, "without mTLS, everyone could change the store")
            .label(format!("everyone who can reach `{}` would have access", store.bind))
            .help("enable `mtls`, or use `bind: \"127.0.0.1:7947\"`")
            .of_mapping()
            .add_to(report);
    }
}

/// Reads the timing. By default the heartbeat is derived from the election timeout; a separate value reduces traffic or
/// detects failures earlier.
fn timing(fields: &Fields<'_>, report: &mut Report) -> Timing {
    let min_heartbeat = defaults::STORE_SHORTEST_HEARTBEAT;
    let heartbeat = fields.value("heartbeat", &Optional(at_least(min_heartbeat)), None, report);
    let min_timeout = heartbeat.unwrap_or(min_heartbeat) * 3 / 2;
    let default = defaults::STORE_ELECTION_TIMEOUT.max(min_timeout);
    let election_timeout = fields.or("election_timeout", default, report, |node, report| {
        let timeout = value::duration(node, report)?;
        if timeout >= min_timeout {
            return Some(timeout);
        }
        // Rounded up: the file has whole milliseconds.
        let min_timeout = value::show_duration(min_timeout + Duration::from_micros(999));
        error(codes::MALFORMED, node.span, "`election_timeout` is shorter than one and a half heartbeats")
            .label("two late packets would cause an election")
            .help(format!("use at least {min_timeout}, or a shorter `heartbeat`"))
            .fail(report)
    });
    Timing { heartbeat: heartbeat.unwrap_or_else(|| defaults::heartbeat(election_timeout)), election_timeout }
}

/// Reads a directory; required for servers, which can also use `none`.
fn data_dir(fields: &Fields<'_>, mode: StoreMode, report: &mut Report) -> Option<PathBuf> {
    let Some(node) = fields.get("data_dir") else {
        if mode == StoreMode::Server {
            error(codes::MISSING_KEY, fields.span, "`data_dir` is missing in `store`")
                .label("servers store the shared data")
                .help(
                    "add `data_dir: /var/lib/outrigger/store`, or `data_dir: none` to keep it in memory only",
                )
                .of_mapping()
                .add_to(report);
        }
        return None;
    };
    if mode == StoreMode::Client {
        fields.warn_ignored("data_dir", "for a client of the store", "only servers have a log", report);
    }
    directory(node, report)
}

/// Reads the encryption keys; an older key can be `none`, for data from before encryption was enabled.
fn keys(fields: &Fields<'_>, report: &mut Report) -> StoreKeys {
    let newest = fields.optional("encryption_key", report, key);
    let older = fields.or("older_encryption_keys", Vec::new(), report, |node, report| {
        each(node, "keys", report, older_key)
    });
    if newest.is_none() {
        fields.warn_ignored(
            "older_encryption_keys",
            "without `encryption_key`",
            "nothing is encrypted",
            report,
        );
        return StoreKeys::default();
    }
    let reads_plain = older.contains(&None);
    let keys: Vec<StoreKey> = newest.into_iter().chain(older.into_iter().flatten()).collect();
    let mut ids: Vec<u8> = keys.iter().map(StoreKey::id).collect();
    ids.sort_unstable();
    if ids.windows(2).any(|pair| pair[0] == pair[1]) {
        let span = fields.span_of("older_encryption_keys");
        error(codes::MALFORMED, span, "two encryption keys have the same ID")
            .label("records identify their key by one byte")
            .help("generate another new key; the older keys must not change")
            .add_to(report);
    }
    StoreKeys { keys, reads_plain }
}

fn older_key(node: &Node, report: &mut Report) -> Option<Option<StoreKey>> {
    if node.is(NO_DIR) { Some(None) } else { key(node, report).map(Some) }
}

/// Reads the form of an age recipient; the command that encrypts verifies its checksum. The text may be a secret key, so the
/// error does not quote it.
fn recipient(node: &Node, report: &mut Report) -> Option<String> {
    let scalar = value::text_scalar(node, "a public key", "age1ql3z7h…", report)?;
    let problem = match scalar.text.parse::<Recipient>() {
        // `raft snapshot save` reads the list from the admin API, which masks such values.
        Ok(_) if scalar.secret => "write it without `${…}`; it is no secret".to_owned(),
        Ok(_) => return Some(scalar.text.as_str().to_owned()),
        Err(problem) => problem.to_string(),
    };

    error(codes::MALFORMED, node.span, "no backup can be encrypted for this recipient")
        .label(problem)
        .help("`age-keygen -y FILE` prints the public half of a recovery key")
        .fail(report)
}

/// An odd number of servers that vote.
const VOTERS: Plain<usize> = Plain {
    read: |node, report| {
        let count = value::number(node, 0..=5, report)?;
        if count == 0 || count % 2 != 0 {
            return Some(count);
        }
        let message = format!("{count} voters tolerate no more failures than {}", count - 1);
        error(codes::MALFORMED, node.span, message)
            .label("expected 0, 1, 3 or 5")
            .help("3 tolerate the failure of one, 5 of two; 1 starts alone and grows; 0 only joins a store")
            .fail(report)
    },
    show: |count| (*count).into(),
};

/// A service or an identity that may write, in addition to the servers.
const WRITER: Plain<Writer> = Plain {
    read: writer,
    show: |writer| match writer {
        Writer::Service(name) => name.as_ref().into(),
        Writer::ServicePrefix(prefix) => format!("{prefix}*").into(),
        Writer::Id(id) => id.to_string().into(),
    },
};

/// Reads a service whose sidecars may be servers of the store.
fn server(node: &Node, report: &mut Report) -> Option<Writer> {
    match writer(node, report)? {
        Writer::Id(_) => error(codes::MALFORMED, node.span, "`servers` only accepts service names")
            .label("identities are not supported here")
            .fail(report),
        service => Some(service),
    }
}

/// Reads a service or identity that may write.
fn writer(node: &Node, report: &mut Report) -> Option<Writer> {
    let text = value::text(node, report)?;
    let service = text.strip_suffix('*');
    match service {
        Some(prefix) if form::is_name(prefix, "") => return Some(Writer::ServicePrefix(prefix.into())),
        None if form::is_name(text, "") => return Some(Writer::Service(text.into())),
        _ => {}
    }
    if let Ok(id) = text.parse() {
        return Some(Writer::Id(id));
    }
    error(codes::MALFORMED, node.span, "invalid writer")
        .label("neither a service nor an identity")
        .help("for example `web`, `batch-*`, or `spiffe://mesh.example/service/web`")
        .fail(report)
}

/// Reads a key from its text, because YAML may read the digits as a number.
fn key(node: &Node, report: &mut Report) -> Option<StoreKey> {
    value::secret(node, report).and_then(StoreKey::parse).or_else(|| {
        error(codes::MALFORMED, node.span, "invalid encryption key")
            .label("expected 64 hexadecimal digits")
            .help(
                "create a key with `outrigger keyring generate --out /etc/outrigger/store.key`, and use \
                   `${file:/etc/outrigger/store.key}`",
            )
            .fail(report)
    })
}

/// `keyspaces`: the names with how they are kept.
const KEYSPACES: Plain<Keyspaces> = Plain {
    read: keyspaces,
    show: |spaces| json_mapping(spaces.iter().map(|(name, space)| (name, KEYSPACE.show(&space)))),
};

fn keyspaces(node: &Node, report: &mut Report) -> Option<Keyspaces> {
    let entries = named_entries(node, "keyspaces to how they are kept", report)?;
    let mut spaces = BTreeMap::new();
    for entry in entries {
        if let Some(space) = keyspace(entry, report) {
            spaces.insert(entry.key.clone(), space);
        }
    }
    Some(Keyspaces::new(spaces))
}

keys! {
    static KEYSPACE: Keyspace = "keyspace", "level: quorum, replicas: 3" {
        "level" => level: LEVEL; aliases ["consistency"],
        "replicas" in all.spec.replicas: REPLICAS; aliases ["n", "replication_factor"],
        "quorum_reads" in all.spec.reads: REPLICAS; aliases ["r", "reads"],
        "quorum_writes" in all.spec.writes: REPLICAS; aliases ["w", "writes"],
        "read_timeout" in all.spec.read_timeout: READ_TIMEOUT,
        "write_timeout" in all.spec.write_timeout: WRITE_TIMEOUT,
    }
    rest { spec: _ }
    check |space, fields, report| check_quorums(&mut space.spec, fields, report);
}

const LEVEL: Plain<KeyspaceLevel> = Plain { read: level, show: |level| Words(&LEVELS).show(level) };
const READ_TIMEOUT: Plain<Duration> =
    Plain { read: |node, report| timeout("read_timeout", node, report), show: DURATION.show };
const WRITE_TIMEOUT: Plain<Duration> =
    Plain { read: |node, report| timeout("write_timeout", node, report), show: DURATION.show };

fn keyspace(entry: &Entry, report: &mut Report) -> Option<Keyspace> {
    if !form::is_name(&entry.key, "") {
        form::bad_name(entry.key_span, "keyspace", "").add_to(report);
    }
    if Area::of(&format!("{}/", entry.key)) == Area::Mesh {
        let message = format!("`{}` is reserved for the log", entry.key);
        error(codes::MALFORMED, entry.key_span, message)
            .label("cannot be a quorum keyspace")
            .help("use another name; the name is the part of the keys before the first slash")
            .add_to(report);
    }
    let spec = Spec {
        replicas: Spec::default().replicas,
        // A majority, unless the file has another number.
        reads: 0,
        writes: 0,
        read_timeout: defaults::KEYSPACE_TIMEOUT,
        write_timeout: defaults::KEYSPACE_TIMEOUT,
    };
    KEYSPACE.read(&entry.value, &Keyspace { level: KeyspaceLevel::default(), spec }, report)
}

/// Sets the missing quorums, and checks that reads overlap with writes.
fn check_quorums(spec: &mut Spec, fields: &Fields<'_>, report: &mut Report) {
    if fields.get("replicas").is_none() {
        spec.replicas = spec.replicas.max(spec.reads).max(spec.writes);
    }
    let replicas = spec.replicas;
    let majority = replicas / 2 + 1;
    for (key, count) in [("quorum_reads", &mut spec.reads), ("quorum_writes", &mut spec.writes)] {
        if *count > replicas {
            let message = format!("`{key}` is {count}, but a key has only {}", counted(replicas, "replica"));
            error(codes::MALFORMED, fields.span_of(key), message)
                .label("cannot be reached")
                .help("use at most `replicas`")
                .add_to(report);
        }
        if !(1..=replicas).contains(count) {
            *count = majority;
        }
    }
    // A missing quorum grows until it overlaps with the other one.
    if fields.get("quorum_reads").is_none() {
        spec.reads = spec.reads.max(replicas + 1 - spec.writes);
    }
    if fields.get("quorum_writes").is_none() {
        spec.writes = spec.writes.max(replicas + 1 - spec.reads);
    }
    let Spec { reads, writes, .. } = *spec;
    if reads + writes <= replicas {
        let message = format!(
            "{} and {} of {replicas} replicas may not overlap",
            counted(reads, "read"),
            counted(writes, "write")
        );
        error(codes::MALFORMED, fields.span_of("quorum_reads"), message)
            .label("a quorum read could miss the value of a quorum write")
            .help(format!(
                "`quorum_reads` + `quorum_writes` > `replicas`, such as {majority} and {majority}; for weaker \
                 guarantees, read with `eventual`"
            ))
            .add_to(report);
    }
}

/// Reads the timeout with this key.
fn timeout(key: &str, node: &Node, report: &mut Report) -> Option<Duration> {
    let timeout = value::duration(node, report)?;
    if TIMEOUTS.contains(&timeout) {
        return Some(timeout);
    }
    error(codes::OUT_OF_RANGE, node.span, format!("`{key}` must be from 50ms to 3s"))
        .label("out of range")
        .help("this is the timeout between the servers of the mesh, not of clients")
        .fail(report)
}

fn level(node: &Node, report: &mut Report) -> Option<KeyspaceLevel> {
    if node.is("strong") {
        return error(codes::UNKNOWN_WORD, node.span, "`strong` is not a level of a quorum keyspace")
            .label("quorums are not linearizable while servers join and leave")
            .help("remove the keyspace: keys outside of the listed keyspaces are `strong`")
            .fail(report);
    }
    value::word(node, &LEVELS, &[], report)
}
