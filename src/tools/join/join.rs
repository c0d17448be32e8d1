//! `outrigger join`: makes this machine a member with the token of an invitation, or gives a member whose certificate has
//! expired a new one.

use std::{net::SocketAddr, time::Duration};

use super::{
    capture,
    contact::{Contact, Request},
    file::{AUTHORITY_KEY, ConfigFile, GOSSIP_KEY, IDENTITY, MESH, STORE_KEY},
    instance::Placed,
    machine::{self, Machine},
    platform::PlatformToken,
    setup::{Origin, Setup, in_the_way, new_secret, read_configuration, write_line},
    token::{Ticket, TokenArgs},
    waiting::Waiting,
};
use outrigger_authority::{
    ServerList,
    joining::{JoinRequest, Role, Settings, TaskRequest, Welcome},
};
use outrigger_config::Config;
use outrigger_console::{
    exit,
    failure::Failure,
    output::{note, print_text},
    secrets,
};
use outrigger_identity::{
    Builtin, CertificateDir, CertificateInfo, IdentitySource, MachineKey, Material, PemFiles, ServerAddress,
    ca::{Authority, Fingerprint, KeyRequest, MasterKey, NameClash, PrivateKeyPem, make_directory},
    parse_certificates,
};
use outrigger_membership::{GossipKey, core::names::Certified, store_keys};
use outrigger_rt::{clock, files::Existing};
use outrigger_trust::{Roots, Signed, Trust, core::versions::Version as _};
use outrigger_types::error_chain;

/// Join a mesh with a token from `outrigger invite`, or with that of a platform
#[derive(clap::Args, Clone, Debug)]
#[command(
    after_help = "Writes outrigger.yaml, the certificate and the keys of the mesh. It writes all of them or none, and\n\
                  overwrites no file. On a member whose certificate has expired, it replaces only the certificate and\n\
                  the keyring.\n\n\
                  Exit codes: 0 success, 1 failed, 2 usage error, 3 damaged token, 4 no server can be reached, 6\n\
                  rejected, 7 files exist already, 8 the servers cannot admit a member now, for example without a\n\
                  quorum.\n\n\
                        Examples:\n  \
                        outrigger join 10.0.0.1:15012 --token ort1.… --app 127.0.0.1:8080\n  \
                        outrigger join mesh.internal --token-file /run/secrets/web.token --app 127.0.0.1:8080\n  \
                        outrigger join mesh.internal --pin 3f1c… --token-file /run/secrets/oidc.jwt --app 127.0.0.1:8080"
)]
pub struct JoinArgs {
    /// Servers of the mesh: HOST[:PORT], separated by commas
    #[arg(value_name = "ADDRESS", env = "OUTRIGGER_JOIN")]
    servers: String,
    #[command(flatten)]
    pub(super) token: TokenArgs,
    #[command(flatten)]
    pub(super) machine: Machine,
    /// Fail unless the token is for this service
    #[arg(long, value_name = "NAME", env = "OUTRIGGER_SERVICE", value_parser = machine::name)]
    pub(super) service: Option<String>,
    /// How long to keep trying while no server accepts or rejects the token. Default: 10s; for `outrigger run`, 2m
    #[arg(long, value_name = "TIME", env = "OUTRIGGER_JOIN_TIMEOUT", value_parser = humantime::parse_duration)]
    pub(super) timeout: Option<Duration>,
}

/// Runs the command.
///
/// # Errors
/// Nothing was written.
pub fn join(args: &JoinArgs) -> Result<(), Failure> {
    capture::check_tools(&args.machine)?;
    let placed = Placed::new(&args.machine)?;
    let args = &JoinArgs { machine: capture::inspected(&placed.machine), ..args.clone() };
    let layout = args.machine.layout();
    let file = layout.file();
    if file.exists() {
        let config = read_configuration(&file).map_err(|_| in_the_way(&file, &layout))?;
        if !rejoin_if_needed(args, &config)? {
            return Err(in_the_way(&file, &layout));
        }
        print_text(&format!(
            "joined again with a new certificate; {} is unchanged\n\
             start the sidecar; one that runs takes the certificate by itself\n",
            file.display()
        ));
        return Ok(());
    }
    super::exposure::check_application(&args.machine)?;
    let Settings { service, node, role, .. } = become_member(args, Origin::Command)?;
    let start = capture::prepare_start(&args.machine);
    let ports = placed.write_environment()? + &capture::consequences(&args.machine);
    let role = match (role, &args.machine.app) {
        (Role::Server, _) => ", and a server",
        (_, None) => "; without --app it only calls others",
        (_, Some(_)) => "",
    };
    print_text(&format!(
        "joined the mesh; this machine is `{node}`, of the service `{service}`{role}\n  \
         configuration   {}\n\
         {ports}start it:       {start}\n",
        file.display(),
    ));
    Ok(())
}

/// Writes the files of a new member.
pub(super) fn become_member(args: &JoinArgs, origin: Origin) -> Result<Settings, Failure> {
    let machine = &args.machine;
    machine.check_address(&args.servers()?)?;
    let mut setup = Setup::begin(machine.layout())?;
    let applicant = Applicant {
        node: machine.node_name(),
        if_name_is_taken: match (&machine.node, origin) {
            (None, _) => NameClash::Rename,
            (Some(_), Origin::Command) => NameClash::Refuse,
            // A container without a volume, whose last run may still seem alive.
            (Some(_), Origin::Variables) => NameClash::Keep,
        },
        service: args.service.clone(),
        attempt: setup.attempt.clone(),
        former: None,
    };
    let mut answer = args.apply(applicant, &mut setup.may_be_counted)?;
    args.add_given_servers(&mut answer.welcome.settings)?;
    install(setup, answer, machine, origin)
}

/// Writes what a server has sent.
pub(super) fn install(
    mut setup: Setup,
    answer: Answer,
    machine: &Machine,
    origin: Origin,
) -> Result<Settings, Failure> {
    let Answer { welcome, identity, keys, machine_key } = answer;
    if !machine.is_starting && certificate_of(&identity).is_some_and(|own| own.disposable.is_some()) {
        note("this member is disposable: it ends unless its sidecar starts within ten minutes");
    }
    let Welcome { settings, authority, server_services, trust, .. } = welcome;
    let (layout, ip) = (machine.layout(), machine.advertised_ip(first_seed(&settings))?);
    setup.start_writing()?;
    CertificateDir::new(&layout.state.join(IDENTITY)).write(&identity)?;
    write_trust(&layout.state.join(IDENTITY), machine_key.as_ref(), trust, server_services.as_ref())?;
    let primary = keys.first().ok_or_else(|| Failure::failed("the server has sent no gossip key"))?;
    write_line(&layout.config.join(GOSSIP_KEY), primary.expose(), Existing::Keep)?;
    if keys.len() > 1 {
        write_keyring(&layout.state.join(MESH), &keys)?;
    }
    if settings.encrypts_store {
        write_line(&layout.config.join(STORE_KEY), &new_secret()?, Existing::Keep)?;
    }
    if let Some(parts) = authority {
        let key = MasterKey::from_hex(&parts.key, "the response of the server")?;
        key.write(&layout.state.join(AUTHORITY_KEY))?;
        Authority::replicate(&layout.authority(), &key, &parts.records, clock::wall())?;
    }
    setup.finish(&ConfigFile { settings: &settings, machine, layout: &layout, ip }, origin)?;
    Ok(settings)
}

/// Replaces the certificate and the keyring of a member that cannot renew, because it has no valid certificate. Returns
/// whether it was one.
fn rejoin_if_needed(args: &JoinArgs, config: &Config) -> Result<bool, Failure> {
    let (Some(params), Some(mesh)) = (&config.identity, &config.mesh) else { return Ok(false) };
    let IdentitySource::Builtin(builtin @ Builtin { dir, authority: None, .. }) = &params.source else {
        return Ok(false);
    };
    let (marker, path, dir) = (dir.with_extension("attempt"), dir, CertificateDir::new(dir));
    let is_valid =
        |files: &PemFiles| Material::read(files, &params.domain, &params.own, clock::wall()).is_ok();
    let stored = dir.read().ok().flatten();
    if stored.as_ref().is_some_and(is_valid) {
        return Ok(false);
    }
    // Kept until the end, so that a container that fails here at each start takes only one use of its token.
    let attempt = secrets::read(&marker, MAX_ATTEMPT).or_else(|_| new_secret())?.trim().to_owned();
    write_line(&marker, &attempt, Existing::Replace)?;
    let service = params.own.service().map(str::to_owned);
    let certified = stored.as_ref().and_then(certificate_of).as_ref().and_then(Certified::of);
    let node =
        certified.filter(|_| !builtin.follows_mesh_node()).map_or(mesh.node.clone(), |given| given.node);
    let former = MachineKey::read(path).ok().flatten();
    let applicant =
        Applicant { node: node.to_string(), if_name_is_taken: NameClash::Keep, service, attempt, former };
    let Answer { welcome, identity, keys, machine_key } = args.apply(applicant, &mut false)?;
    let operator_key = config.admin.access.operator.map(|key| key.to_string());
    // Either may have been replaced while this machine was off.
    let is_same_mesh = stored.is_some_and(|stored| stored.roots == identity.roots)
        || welcome.settings.operator_key == operator_key;
    if !is_same_mesh || !is_valid(&identity) {
        let error = "this machine is set up for another mesh: its `admin.operator_token` or `mtls.trust_domain` differs";
        return Err(Failure::new(exit::CONFLICT, error)
            .with_hint("to move it, remove its files and join with a new token"));
    }
    if args.token.is_of_task() && welcome.settings.node != *mesh.node {
        let error = format!("these are the files of `{}`, and this task would have another name", mesh.node);
        return Err(Failure::new(exit::CONFLICT, error).with_hint("start it with an empty directory"));
    }
    if let Some(data_dir) = &mesh.data_dir {
        write_keyring(data_dir, &keys)?;
    }
    write_trust(path, machine_key.as_ref(), welcome.trust, welcome.server_services.as_ref())?;
    dir.write(&identity)?;
    // A marker that stays does no harm.
    let _ = std::fs::remove_file(marker);
    Ok(true)
}

/// The same at the start of a sidecar. The token in its variables may have ended long ago, and the sidecar may still get a
/// certificate with the key of its machine.
pub(super) fn rejoin_or_return(mut args: JoinArgs, config: &Config) -> Result<(), Failure> {
    let has_key = match config.identity.as_ref().map(|identity| &identity.source) {
        Some(IdentitySource::Builtin(Builtin { dir, .. })) => {
            matches!(MachineKey::read(dir), Ok(Some(_)))
                && matches!(CertificateDir::new(dir).read(), Ok(Some(_)))
        }
        Some(IdentitySource::Files(_) | IdentitySource::Agent(_)) | None => false,
    };
    if !has_key {
        return rejoin_if_needed(&args, config).map(drop);
    }
    args.timeout = args.timeout.map(|timeout| timeout.min(PATIENCE));
    if let Err(failure) = rejoin_if_needed(&args, config) {
        note(
            "the certificate has expired, and the token gives no new one; asking with the key of this machine",
        );
        if args.token.is_of_task() {
            note(failure.text);
        }
    }
    Ok(())
}

fn certificate_of(files: &PemFiles) -> Option<CertificateInfo> {
    CertificateInfo::read(parse_certificates(&files.chain).ok()?.first()?).ok()
}

/// The first seed that is an address.
pub(super) fn first_seed(settings: &Settings) -> Option<SocketAddr> {
    settings.seeds.iter().find_map(|seed| seed.parse().ok())
}

/// Who asks.
struct Applicant {
    node: String,
    if_name_is_taken: NameClash,
    service: Option<String>,
    attempt: String,
    /// The key of the machine that it has been so far.
    former: Option<MachineKey>,
}

/// What a server has sent, with the private key.
pub(super) struct Answer {
    pub(super) welcome: Welcome,
    pub(super) identity: PemFiles,
    pub(super) keys: Vec<GossipKey>,
    /// `None` for a pod.
    machine_key: Option<MachineKey>,
}

impl Answer {
    pub(super) fn new(welcome: Welcome, key: &PrivateKeyPem) -> Result<Self, Failure> {
        let identity = PemFiles {
            chain: welcome.certificate.clone().into_bytes(),
            key: key.reveal().as_bytes().to_vec(),
            roots: welcome.bundle.clone().into_bytes(),
            crls: welcome.crl.clone().into_bytes(),
            federated: Vec::new(),
        };
        let keys = welcome.gossip_keys.iter().map(|key| GossipKey::parse(key)).collect::<Result<_, _>>();
        Ok(Self { identity, keys: keys.map_err(Failure::failed)?, welcome, machine_key: None })
    }
}

impl JoinArgs {
    fn apply(&self, applicant: Applicant, may_be_counted: &mut bool) -> Result<Answer, Failure> {
        let servers = self.servers()?;
        let token = match self.token.read()? {
            Ticket::Invitation(token) => token,
            Ticket::Platform(token, pin) => return self.apply_as_task(applicant, token, pin),
        };
        let KeyRequest { key, request: csr } = KeyRequest::naming(None)?;
        let Applicant { node, if_name_is_taken, service, attempt, former } = applicant;
        let machine_key = MachineKey::from_secret(&attempt);
        let (machine, former_proof) =
            (Some(machine_key.prove(&csr)), former.as_ref().map(|key| key.prove(&csr)));
        // The server must not learn the secret of the key.
        let attempt = Fingerprint::of(attempt.as_bytes()).to_string();
        let request = JoinRequest {
            token: token.reveal(),
            csr,
            node,
            if_name_is_taken,
            service,
            attempt,
            machine,
            former: former_proof,
            time: 0,
        };
        let patience = self.timeout.unwrap_or(PATIENCE);
        let contact = Contact {
            servers: &servers,
            pins: token.pins(),
            request: Request::Invited(request),
            patience,
            may_be_counted,
        };
        let welcome = contact.run(&Waiting::new(&self.machine))?;
        let answer = Answer::new(welcome, &key)?;
        let named = certificate_of(&answer.identity).and_then(|certificate| certificate.machine);
        let kept = former.filter(|former| Some(former.id()) == named);
        Ok(Answer { machine_key: kept.or(Some(machine_key)), ..answer })
    }

    /// A task has its name from its key, so it keeps that when it joins again.
    fn apply_as_task(
        &self,
        applicant: Applicant,
        token: PlatformToken,
        pin: Fingerprint,
    ) -> Result<Answer, Failure> {
        let KeyRequest { key, request: csr } = KeyRequest::naming(None)?;
        let Applicant { node, service, attempt, former, .. } = applicant;
        let machine_key = former.unwrap_or_else(|| MachineKey::from_secret(&attempt));
        let machine = machine_key.prove(&csr);
        let request =
            Request::Task(TaskRequest { token: String::new(), csr, node, service, machine, time: 0 }, token);
        let (servers, patience) = (self.servers()?, self.timeout.unwrap_or(PATIENCE));
        // Its token has no uses to count.
        let contact =
            Contact { servers: &servers, pins: &[pin], request, patience, may_be_counted: &mut false };
        let welcome = contact.run(&Waiting::new(&self.machine))?;
        Ok(Answer { machine_key: Some(machine_key), ..Answer::new(welcome, &key)? })
    }

    /// Not parsed by clap, whose error would print a token that was put in their place.
    fn servers(&self) -> Result<Vec<ServerAddress>, Failure> {
        parse_servers(&self.servers)
    }

    /// Puts the servers of the command first, and their names among the seeds: a name outlasts the addresses behind it.
    pub(super) fn add_given_servers(&self, settings: &mut Settings) -> Result<(), Failure> {
        let gossip_port = first_seed(settings).map(|seed| seed.port());
        let prepend = |list: &mut Vec<String>, server: &ServerAddress| {
            list.retain(|known| *known != server.to_string());
            list.insert(0, server.to_string());
        };
        for server in self.servers()?.iter().rev() {
            prepend(&mut settings.servers, server);
            if let (None, Some(port)) = (server.ip(), gossip_port) {
                prepend(&mut settings.seeds, &server.with_port(port));
            }
        }
        Ok(())
    }
}

/// Parses addresses that are separated by commas.
pub(super) fn parse_servers(list: &str) -> Result<Vec<ServerAddress>, Failure> {
    list.trim_matches('\'').split(',').map(|text| text.trim().parse()).collect::<Result<_, _>>().map_err(
        |error| {
            Failure::new(exit::USAGE, format!("invalid address of a server: {error}"))
                .with_hint("run the line that `outrigger invite` printed")
        },
    )
}

pub(super) fn write_keyring(data_dir: &std::path::Path, keys: &[GossipKey]) -> Result<(), Failure> {
    make_directory(data_dir)?;
    store_keys(data_dir, keys).map_err(|error| Failure::failed(error_chain(&error)))
}

/// Writes the key of the machine and the record of trust, or the list that a server without a record sends instead.
pub(super) fn write_trust(
    directory: &std::path::Path,
    key: Option<&MachineKey>,
    trust: Vec<Signed>,
    list: Option<&ServerList>,
) -> Result<(), Failure> {
    let failed = |error| Failure::failed(format!("cannot write to {}: {error}", directory.display()));
    if let Some(key) = key {
        key.write(directory).map_err(failed)?;
    }
    if trust.is_empty() {
        return ServerList::write(list, directory).map_err(failed);
    }
    // A machine that joins again keeps the bans that it knows; a restored server may lack them.
    let record = Trust::open(Some(directory), Roots::Recorded);
    let roots: Vec<Fingerprint> =
        trust.iter().flat_map(|signed| signed.record().roots.keys().copied()).collect();
    record.forget_unless_about(&roots);
    record.learn(trust, &roots);
    if record.is_unsaved() {
        Err(failed(std::io::Error::other("trust.json was not written")))
    } else {
        Ok(())
    }
}

/// Covers the start of a server, and an election.
const PATIENCE: Duration = Duration::from_secs(10);
const MAX_ATTEMPT: u64 = 128;
