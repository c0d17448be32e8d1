//! `outrigger invite`: creates, lists, converts and revokes invitations, in the authority's directory on this server.

use std::{net::SocketAddr, path::PathBuf, time::Duration};

use serde::Serialize;

use super::{
    SERVER_SERVICE,
    disposable::{check_servers, make_disposable, pattern},
    history, machine,
    setup::{read_configuration, write_line},
};
use crate::replication::{in_step_with_store, revoke_token};
use outrigger_api::Document;
use outrigger_config::Config;
use outrigger_console::{
    columns::format_columns,
    exit,
    failure::Failure,
    layout::{DIR_VARIABLE, Layout},
    output::{Output, note, print_text},
};
use outrigger_identity::{
    Builtin, HostedAuthority, IdentitySource,
    ca::{Authority, Invitation, JoinToken, MasterKey, Token, TokenId},
};
use outrigger_membership::Seed;
use outrigger_net::own_ip;
use outrigger_rt::{clock, files::Existing};
use outrigger_store::events::Action;
use outrigger_types::counted;

/// Print the command with which another machine joins the mesh
#[derive(clap::Args, Debug)]
#[command(
    after_help = "Run it on any server of the mesh. Whoever has the token can join as an instance of the service. With\n\
                  --server, the holder can impersonate every service. The token cannot be shown again.\n\n\
                  Exit codes: 0 success, 1 failed, 2 usage error, 5 not found, 7 this is not a server or it cannot\n\
                  read the store, 8 the invitation is revoked on this server, but not yet on the others.\n\n\
                        Examples:\n  \
                        outrigger invite web\n  \
                        outrigger invite web --disposable --ttl 1y --out web.token\n  \
                        outrigger invite --server\n  \
                        outrigger invite --list\n  \
                        outrigger invite --make-disposable 5f1c0a9e7b3d2c48\n  \
                        outrigger invite --revoke 5f1c0a9e7b3d2c48"
)]
pub struct InviteArgs {
    /// The service that the machine becomes an instance of. Default with --server: mesh-server
    #[arg(required_unless_present_any = ["server", "list", "revoke", "make_disposable"], value_parser = machine::name)]
    service: Option<String>,
    /// The machine also becomes a server, with a replica of the store and of the certificate authority
    #[arg(long)]
    server: bool,
    /// The machines come and go, as in an autoscaling group: each is forgotten five minutes after it has stopped
    #[arg(long, conflicts_with_all = ["server", "list", "revoke"])]
    disposable: bool,
    /// Number of machines that can join with the token. Default: 1; with --disposable, any number
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    uses: Option<u32>,
    /// Lifetime of the token: 1m to 1y
    #[arg(long, value_name = "TIME", default_value = "1h", value_parser = humantime::parse_duration)]
    ttl: Duration,
    /// Write the token to this file, which only its owner can read. An earlier token in the file is overwritten
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
    /// List the invitations
    #[arg(long, conflicts_with_all = ["service", "server", "uses", "ttl", "out", "revoke"])]
    list: bool,
    /// Output format of --list
    #[arg(short, long, value_enum, default_value_t = Output::Text, conflicts_with_all = ["service", "server", "revoke"])]
    output: Output,
    /// Revoke the invitation with this ID. Machines that have joined with it stay members
    #[arg(long, value_name = "ID", conflicts_with_all = ["service", "server", "uses", "ttl", "out"])]
    revoke: Option<String>,
    /// Make the invitation with this ID disposable, and the machines that have joined with it. This cannot be undone
    #[arg(long, value_name = "ID", conflicts_with_all = ["service", "server", "disposable", "uses", "ttl", "out", "list", "output", "revoke"])]
    make_disposable: Option<String>,
    /// With --make-disposable: also these machines of its service, if they have joined before release 0.6, which did not record
    /// their invitation. Separated by commas; a last * stands for any text
    #[arg(long, value_name = "NAMES", requires = "make_disposable", value_delimiter = ',', value_parser = pattern)]
    earlier: Vec<String>,
    /// The --dir of `init` or `join` on this machine
    #[arg(long, value_name = "DIR", env = DIR_VARIABLE)]
    dir: Option<PathBuf>,
    /// Configuration file of this server, if it is elsewhere
    #[arg(short, long, value_name = "FILE")]
    config: Option<PathBuf>,
}

/// Runs the command.
///
/// # Errors
/// See its help.
pub fn invite(args: &InviteArgs) -> Result<(), Failure> {
    let config =
        read_configuration(&args.config.clone().unwrap_or_else(|| Layout::find(args.dir.as_deref()).file()))?;
    let source = config.identity.as_ref().map(|identity| &identity.source);
    let Some(IdentitySource::Builtin(Builtin { authority: Some(hosted), .. })) = source else {
        return Err(Failure::new(exit::CONFLICT, "this machine does not have the certificate authority")
            .with_hint("run this on a server: the machine of `outrigger init`, or one that was invited with --server"));
    };
    let authority = Authority::open(&hosted.dir, &MasterKey::read(&hosted.key_file)?)?;
    if let Some(id) = &args.make_disposable {
        return make_disposable(&authority, parse_id(id)?, &args.earlier);
    }
    match &args.revoke {
        Some(id) => revoke(&authority, parse_id(id)?),
        None if args.list => in_step_with_store(&authority, || list(&authority, args.output)),
        // Printed last: whoever has the line may use it at any server.
        None => in_step_with_store(&authority, || create(args, &config, hosted, &authority))
            .map(|line| print_text(&line)),
    }
}

/// Returns the line for the other machine.
fn create(
    args: &InviteArgs,
    config: &Config,
    hosted: &HostedAuthority,
    authority: &Authority,
) -> Result<String, Failure> {
    if args.server && !hosted.is_replicated {
        return Err(Failure::new(exit::CONFLICT, "the certificate authority of this mesh is not replicated")
            .with_hint("set `mtls.ca.authority.replicated: true` here, and restart the sidecar"));
    }
    if args.disposable {
        check_servers(authority)?;
    }
    let is_other = |file: &&PathBuf| {
        std::fs::read(file).is_ok_and(|text| !text.is_empty() && !text.starts_with(b"ort1."))
    };
    if let Some(file) = args.out.as_ref().filter(|file| file.is_file()).filter(is_other) {
        return Err(Failure::new(
            exit::CONFLICT,
            format!("{} exists and is not a token; choose another file", file.display()),
        ));
    }
    let servers = servers(config, hosted, authority)?.join(",");
    // Brackets are a pattern for a shell.
    let servers = if servers.contains('[') { format!("'{servers}'") } else { servers };
    let service = args.service.as_deref().unwrap_or(SERVER_SERVICE);
    let identity = authority.trust_domain().service(service).map_err(Failure::failed)?;
    let uses = args.uses.unwrap_or(if args.disposable { Invitation::UNLIMITED } else { 1 });
    let invitation = Invitation { uses, used: 0, is_server: args.server, is_disposable: args.disposable };
    let (bearer, Token { id, expires_at, .. }) =
        authority.invite(&identity, invitation, args.ttl, clock::wall())?;
    let token = match &args.out {
        Some(file) => {
            // The token is lost then. The first error is reported.
            let withdraw = |_: &Failure| drop(authority.remove_token(id, clock::wall()));
            write_line(file, &bearer.reveal(), Existing::Replace).inspect_err(withdraw)?;
            format!("--token-file {}", file.display())
        }
        None => format!("--token {}", bearer.reveal()),
    };
    let machines = match (uses, args.server, args.disposable) {
        (Invitation::UNLIMITED, _, true) => "any number of disposable instances".to_owned(),
        (_, _, true) => counted(uses, "disposable instance"),
        (_, true, false) => counted(uses, "server"),
        (_, false, false) => counted(uses, "instance"),
    };
    let app = if args.service.is_some() { ", and add --app with the address of its application" } else { "" };
    let terms = format!("{machines} of `{service}`, until {expires_at}");
    history::record(authority, Action::Added, &format!("invitations/{id}"), &terms);
    note(format!("invitation {id}: {terms}"));
    note(format!("run this on the other machine{app}:"));
    Ok(format!("outrigger join {servers} {token}\n"))
}

/// This server first, since it knows the token first; then the others, so that the line outlasts this machine.
fn servers(config: &Config, hosted: &HostedAuthority, authority: &Authority) -> Result<Vec<String>, Failure> {
    let mesh = config.mesh.as_ref().ok_or_else(|| {
        Failure::new(exit::CONFLICT, "this sidecar has no `mesh` to join")
            .with_hint("`outrigger ca token create` makes a token for a certificate alone")
    })?;
    let by_route = || own_ip(mesh.bind, mesh.join.iter().find_map(Seed::address), &[]).ok();
    let configured = [Some(hosted.address), mesh.advertise, Some(mesh.bind)].into_iter().flatten();
    let ip = configured.map(|address| address.ip()).find(|ip| !ip.is_unspecified()).or_else(by_route);
    let own = ip.map(|ip| SocketAddr::new(ip, hosted.address.port()));
    let others =
        authority.replica_note().unwrap_or_default().servers.into_iter().filter(|other| Some(*other) != own);
    // Outside of a cluster, the name of its servers may not resolve. Where it does, it outlasts their addresses.
    let (first, last) = match config.kubernetes {
        Some(_) => (own.map(Into::into), hosted.advertise.clone()),
        None => (hosted.advertise.clone().or(own.map(Into::into)), None),
    };
    let servers: Vec<String> = first
        .into_iter()
        .chain(others.map(Into::into))
        .chain(last)
        .map(|server| server.to_string())
        .collect();
    if servers.is_empty() {
        return Err(Failure::failed("cannot tell at which address others reach this machine")
            .with_hint("set `mtls.ca.authority.advertise`"));
    }
    Ok(servers)
}

/// `text` may also be the whole token.
fn parse_id(text: &str) -> Result<TokenId, Failure> {
    let id = text.parse::<TokenId>().ok().or_else(|| text.parse::<JoinToken>().ok().map(|token| token.id()));
    id.ok_or_else(unknown)
}

fn unknown() -> Failure {
    Failure::new(exit::NOT_FOUND, "no such invitation").with_hint("`outrigger invite --list` has the IDs")
}

fn revoke(authority: &Authority, id: TokenId) -> Result<(), Failure> {
    if !revoke_token(authority, id)? {
        return Err(unknown());
    }
    print_text(&format!("revoked {id}\n"));
    Ok(())
}

/// Output of `invite --list -o json`.
#[derive(Serialize)]
struct InvitationList {
    items: Vec<InvitationItem>,
}

impl Document for InvitationList {
    const KIND: Option<&'static str> = Some("InvitationList");
}

#[derive(Serialize)]
struct InvitationItem {
    id: String,
    service: String,
    server: bool,
    disposable: bool,
    state: &'static str,
    uses: u32,
    used: u32,
    created_at: String,
    expires_at: String,
}

fn list(authority: &Authority, output: Output) -> Result<(), Failure> {
    let item = |(state, token): &(&'static str, Token)| {
        let Invitation { uses, used, is_server, is_disposable } = token.invitation?;
        Some(InvitationItem {
            id: token.id.to_string(),
            service: token.identity.service()?.to_owned(),
            server: is_server,
            disposable: is_disposable,
            state,
            uses,
            used,
            created_at: token.created_at.to_string(),
            expires_at: token.expires_at.to_string(),
        })
    };
    let list =
        InvitationList { items: authority.token_states(clock::wall())?.iter().filter_map(item).collect() };
    let rows = list.items.iter().map(|item| {
        let [server, disposable] =
            [item.server, item.disposable].map(|is_so| if is_so { "yes" } else { "no" });
        let limit = if item.uses == Invitation::UNLIMITED { "any".to_owned() } else { item.uses.to_string() };
        let used = format!("{} of {limit}", item.used);
        [&*item.id, &item.service, server, item.state, &used, &item.expires_at, disposable].map(str::to_owned)
    });
    let table = format_columns(["ID", "SERVICE", "SERVER", "STATE", "USED", "UNTIL", "DISPOSABLE"], rows);
    output.print(&list.to_json(), |_| table);
    Ok(())
}
