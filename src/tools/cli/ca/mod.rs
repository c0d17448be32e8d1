//! `outrigger ca`: manages the built-in certificate authority (CA). The CA itself is in `identity::ca`.

mod enforcement;
mod quorum;
mod restore;
mod rotate;
mod status;
mod status_document;
mod token;

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

pub(super) use self::status::format_remaining;
use outrigger_console::{
    exit,
    failure::{Failure, context},
    input::read_file_or_stdin,
    layout::Layout,
    output::print_text,
};
use outrigger_identity::{
    ca::{
        Authority, CaError, CaStatus, CertificateSpec, Leaf, MasterKey, NodeName, Params, Reason, RootStatus,
        Serial, check_output, write_public,
    },
    inspect,
};
use outrigger_join::history;
use outrigger_rt::{self as rt};
use outrigger_store::events::Action;
use outrigger_types::{SpiffeId, TrustDomain, counted, decode_text};

/// Manage the certificate authority (CA) of the mesh
#[derive(clap::Subcommand, Debug)]
#[command(
    after_help = "The certificate authority (CA) is a directory. Its private keys are encrypted with a key that is\n\
                  stored elsewhere: in the file of --key-file, in OUTRIGGER_CA_KEY (64 hexadecimal digits), or by\n\
                  default next to the directory, as DIR.key.\n\n\
                  Exit codes: 0 success, 1 failed, 2 usage error, 4 cannot reach the sidecar, 5 not found, 6 wrong\n\
                  key or access denied, 7 not possible in the current state, 8 timeout of the store, or a member may\n\
                  lack a revocation.\n\n\
                  Examples:\n  \
                  outrigger ca init --trust-domain mesh.local\n  \
                  outrigger ca issue web --node web-1 --out /etc/outrigger/tls\n  \
                  outrigger ca token create api --ttl 30m\n  \
                  outrigger ca rotate\n  \
                  outrigger ca restore --dir /var/lib/outrigger/ca --key-file /root/ca.key"
)]
pub(super) enum CaCommand {
    /// Create a CA with its first root
    Init(InitArgs),
    /// Create a key and issue a certificate for it
    Issue(IssueArgs),
    /// Sign a certificate signing request (CSR); only its public key is used
    Sign(SignArgs),
    /// Show the roots, certificates and revocations of the CA
    Status(status::StatusArgs),
    /// Rotate the root certificate of the CA, one step at a time
    Rotate(rotate::RotateArgs),
    /// Revoke a certificate
    Revoke(RevokeArgs),
    /// Print the certificate revocation lists (CRLs); renews them after half of their lifetime
    Crl(PublicArgs),
    /// Print the trusted root certificates
    Bundle(PublicArgs),
    /// Manage join tokens for sidecars without a certificate
    #[command(subcommand)]
    Token(token::TokenCommand),
    /// Restore a lost CA from its copy in the store of the mesh
    Restore(restore::RestoreArgs),
}

/// Location of the CA.
#[derive(clap::Args, Debug)]
pub(super) struct CaLocation {
    /// Directory of the CA
    #[arg(long, value_name = "DIR", default_value_os_t = Layout::find(None).authority())]
    dir: PathBuf,
    /// File with the key that encrypts the directory
    #[arg(long, value_name = "FILE")]
    key_file: Option<PathBuf>,
}

#[derive(clap::Args, Debug)]
pub(super) struct InitArgs {
    #[command(flatten)]
    place: CaLocation,
    /// Trust domain of the mesh, as in spiffe://NAME/service/web
    #[arg(long, value_name = "NAME")]
    trust_domain: TrustDomain,
    /// Default lifetime of certificates. Default: 24h, or --root-ttl if that is shorter
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    ttl: Option<Duration>,
    /// Lifetime of roots
    #[arg(long, value_name = "TIME", default_value = "3650d", value_parser = humantime::parse_duration)]
    root_ttl: Duration,
    /// Lifetime of certificate revocation lists
    #[arg(long, value_name = "TIME", default_value = "7d", value_parser = humantime::parse_duration)]
    crl_ttl: Duration,
}

/// Subject and lifetime of a certificate.
#[derive(clap::Args, Debug)]
struct CertificateArgs {
    /// Name of the service
    service: String,
    /// Instance of the service; a later certificate for the same instance replaces this one
    #[arg(long, value_name = "NAME")]
    node: Option<NodeName>,
    /// Lifetime of the certificate. Default: the lifetime set by `init`
    #[arg(long, value_name = "TIME", value_parser = humantime::parse_duration)]
    ttl: Option<Duration>,
}

#[derive(clap::Args, Debug)]
pub(super) struct IssueArgs {
    #[command(flatten)]
    place: CaLocation,
    #[command(flatten)]
    order: CertificateArgs,
    /// Output directory for tls.crt, tls.key, ca.crt and crl.pem
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    /// Overwrite existing files, even if they belong to another service
    #[arg(long)]
    force: bool,
}

#[derive(clap::Args, Debug)]
pub(super) struct SignArgs {
    #[command(flatten)]
    place: CaLocation,
    #[command(flatten)]
    order: CertificateArgs,
    /// Certificate signing request in PEM; `-` reads standard input
    #[arg(long, value_name = "FILE")]
    csr: PathBuf,
}

#[derive(clap::Args, Debug)]
pub(super) struct RevokeArgs {
    #[command(flatten)]
    place: CaLocation,
    /// Serial number of the certificate
    #[arg(required_unless_present = "cert", conflicts_with = "cert")]
    serial: Option<Serial>,
    /// File with the certificate to revoke
    #[arg(long, value_name = "FILE")]
    cert: Option<PathBuf>,
    /// Revocation reason: unspecified, key-compromise, superseded, cessation-of-operation or privilege-withdrawn
    #[arg(long, default_value = "unspecified")]
    reason: Reason,
    /// Do not revoke earlier certificates of the same instance
    #[arg(long)]
    only: bool,
    /// Revoke the certificate of a server even if the store then has no quorum
    #[arg(long)]
    force: bool,
}

/// Output of a public file.
#[derive(clap::Args, Debug)]
pub(super) struct PublicArgs {
    #[command(flatten)]
    place: CaLocation,
    /// Write to this file instead of standard output; the file is replaced atomically
    #[arg(long, value_name = "FILE")]
    out: Option<PathBuf>,
}

/// Runs the command.
pub(super) fn ca(command: &CaCommand) -> Result<(), Failure> {
    let text = match command {
        CaCommand::Init(args) => init(args)?,
        CaCommand::Issue(args) => args.place.in_step(|authority| issue(args, authority))?,
        CaCommand::Sign(args) => sign(args)?,
        CaCommand::Status(args) => status::status(args)?,
        CaCommand::Rotate(args) => rotate::rotate(args)?,
        CaCommand::Revoke(args) => revoke(args)?,
        CaCommand::Crl(args) => {
            args.write(args.place.in_step(|authority| Ok(authority.crl(rt::clock::wall())?))?)?
        }
        CaCommand::Bundle(args) => args.write(args.place.in_step(|authority| Ok(authority.bundle()?))?)?,
        CaCommand::Token(args) => token::token(args)?,
        CaCommand::Restore(args) => restore::restore(args)?,
    };
    print_text(&text);
    match command {
        CaCommand::Revoke(RevokeArgs { place, .. }) => {
            let authority = place.open()?;
            outrigger_join::confirm_replication(&authority)?;
            enforcement::ensure_enforced(&authority, &place.dir)
        }
        CaCommand::Rotate(rotate::RotateArgs { place, yes: true, .. }) => {
            outrigger_join::confirm_replication(&place.open()?)
        }
        _ => Ok(()),
    }
}

fn init(args: &InitArgs) -> Result<String, Failure> {
    let location = &args.place;
    // Checked first, so that no useless key is created.
    if Authority::exists_in(&location.dir) {
        return Err(CaError::Exists(location.dir.clone()).into());
    }
    let params = Params {
        trust_domain: args.trust_domain.clone(),
        leaf_ttl: args.ttl.unwrap_or(DEFAULT_TTL.min(args.root_ttl)),
        root_ttl: args.root_ttl,
        crl_ttl: args.crl_ttl,
    };
    let (key, origin) = match location.key_file() {
        Some(file) if !file.exists() => {
            let key = MasterKey::random()?;
            key.write(&file)?;
            (key, format!("new, in {}", file.display()))
        }
        Some(file) => (MasterKey::read(&file)?, format!("from {}", file.display())),
        None => (location.key()?, format!("from {KEY_VARIABLE}")),
    };
    let now = rt::clock::wall();
    let status = Authority::init(&location.dir, &key, &params, now)?.status(now)?;
    Ok(format!(
        "created a certificate authority for {} in {}\n{}key      {origin}\n\
         Back up the key separately from the directory: without it the certificate authority is lost.\n",
        args.trust_domain,
        location.dir.display(),
        format_roots(&status)
    ))
}

/// Describes the roots of a new or restored CA.
fn format_roots(status: &CaStatus) -> String {
    let root = |root: &RootStatus| {
        let (generation, end, fingerprint) = (root.generation, root.not_after, root.fingerprint);
        format!("root {generation}   until {end}\n         sha256 {fingerprint}\n")
    };
    status.roots.iter().map(root).collect()
}

fn issue(args: &IssueArgs, authority: &Authority) -> Result<String, Failure> {
    let spec = args.order.to_spec(authority)?;
    let now = rt::clock::wall();
    if !args.force {
        check_output(&args.out, &spec.identity, now)?;
    }
    let issued = authority.issue(&spec, now)?;
    let leaf = &issued.signed.leaf;
    record_certificate(authority, Action::Added, leaf, "");
    issued.write(&args.out)?;
    Ok(format!(
        "issued {} for {} until {}\n\
         wrote tls.crt, tls.key, ca.crt and crl.pem to {}\n\
         {}: run this command again before the certificate expires, for example with a timer;\n\
         with `mtls.ca.mode: builtin` sidecars renew automatically\n",
        leaf.serial,
        leaf.identity,
        leaf.not_after,
        args.out.display(),
        format_remaining(leaf.not_after, now.into())
    ))
}

fn sign(args: &SignArgs) -> Result<String, Failure> {
    let request = read(&args.csr)?;
    let request = decode_text(&request)
        .map_err(|_| Failure::failed(format!("{} is not in PEM format", args.csr.display())))?;
    args.place.in_step(|authority| {
        let spec = args.order.to_spec(authority)?;
        let signed = authority.sign(&request, &spec, rt::clock::wall())?;
        record_certificate(authority, Action::Added, &signed.leaf, "");
        Ok(signed.certificate)
    })
}

fn record_certificate(authority: &Authority, action: Action, leaf: &Leaf, remark: &str) {
    let Leaf { serial, identity, node, not_after, .. } = leaf;
    let node = node.as_ref().map(|node| format!(" on `{node}`")).unwrap_or_default();
    let detail = format!("for `{}`{node}, until {not_after}{remark}", identity.service().unwrap_or_default());
    history::record(authority, action, &format!("certificates/{serial}"), &detail);
}

fn revoke(args: &RevokeArgs) -> Result<String, Failure> {
    let authority = args.place.open()?;
    let serial = match (&args.cert, args.serial) {
        (Some(file), _) => serial_of(file)?,
        (None, Some(serial)) => serial,
        (None, None) => return Err(Failure::failed("missing serial number")),
    };
    // Another server may just have issued the certificate. Without the store, a revocation follows later.
    outrigger_join::catch_up(&authority)?;
    if !args.force {
        quorum::confirm_if_needed(&authority, serial)?;
    }
    let now = rt::clock::wall();
    let was_revoked = authority.leaves()?.iter().any(|leaf| leaf.serial == serial && leaf.revoked.is_some());
    let (leaf, earlier) = if args.only {
        (authority.revoke(serial, args.reason, now)?, 0)
    } else {
        authority.revoke_with_earlier(serial, args.reason, now)?
    };
    if !was_revoked || earlier > 0 {
        let others =
            if earlier > 0 { format!(", with {}", counted(earlier, "earlier one")) } else { String::new() };
        record_certificate(&authority, Action::Revoked, &leaf, &format!("{others}; reason: {}", args.reason));
    }
    let earlier = match earlier {
        0 => String::new(),
        count => format!("revoked {} of the same instance\n", counted(count, "earlier certificate")),
    };
    let status = authority.status(now)?;
    let at = leaf.revoked.map(|revocation| format!(" at {} ({})", revocation.at, revocation.reason));
    Ok(format!(
        "revoked {} of {}{}\n{earlier}revocation list {} has {}\n{}",
        leaf.serial,
        leaf.identity,
        at.unwrap_or_default(),
        status.crl_number,
        counted(status.crl_entries, "certificate"),
        Delivery::of(&authority)?
            .advice("sidecars fetch it by themselves", "distribute it (`outrigger ca crl`)")
    ))
}

/// Reads the serial number of a certificate. A serial number in another format is not from this CA.
fn serial_of(file: &Path) -> Result<Serial, Failure> {
    let described = inspect::describe(&read(file)?, rt::clock::wall().into())
        .map_err(context(format!("cannot read {}", file.display())))?;
    let serial = described.first().map(|first| first.serial.as_str()).unwrap_or_default();
    serial.parse().map_err(|_| {
        Failure::new(
            exit::NOT_FOUND,
            format!("the certificate in {} was not issued by this certificate authority", file.display()),
        )
    })
}

/// Reads a file or standard input, up to [`inspect::MAX_FILE_BYTES`] bytes.
fn read(file: &Path) -> Result<Vec<u8>, Failure> {
    read_file_or_stdin(file, inspect::MAX_FILE_BYTES)
        .map_err(context(format!("cannot read {}", file.display())))
}

/// How roots, revocation lists and certificates get to the sidecars, as far as the directory tells.
#[derive(Clone, Copy)]
enum Delivery {
    /// A sidecar serves this authority.
    Served,
    Files,
}

impl Delivery {
    fn of(authority: &Authority) -> Result<Self, CaError> {
        let has_admitted = authority.tokens()?.iter().any(|token| token.spent_at.is_some());
        let is_served = has_admitted || authority.replica_note().is_some() || authority.has_copies();
        Ok(if is_served { Self::Served } else { Self::Files })
    }

    /// What follows a change. A mesh may have sidecars of both kinds.
    fn advice(self, by_sidecars: &str, by_hand: &str) -> String {
        match self {
            Self::Served => format!(
                "next: {by_sidecars}\n      (but not those with a certificate from `ca issue` or `ca sign`)\n"
            ),
            Self::Files => format!(
                "next: {by_hand}\n      (sidecars with `mtls.ca.mode: builtin` follow by themselves)\n"
            ),
        }
    }
}

impl PublicArgs {
    /// Writes `text` to the file, or returns it for standard output.
    fn write(&self, text: String) -> Result<String, Failure> {
        let Some(out) = &self.out else { return Ok(text) };
        write_public(out, &text)?;
        Ok(String::new())
    }
}

impl CaLocation {
    fn open(&self) -> Result<Authority, Failure> {
        // Checked before the key, which does not exist either if there is no CA.
        if Authority::is_absent(&self.dir) {
            return Err(CaError::Absent(self.dir.clone()).into());
        }
        Ok(Authority::open(&self.dir, &self.key()?)?)
    }

    /// Runs `work` on the CA, in step with the other servers if it is a replica.
    fn in_step<T>(&self, work: impl FnOnce(&Authority) -> Result<T, Failure>) -> Result<T, Failure> {
        let authority = self.open()?;
        outrigger_join::in_step_with_store(&authority, || work(&authority))
    }

    fn key(&self) -> Result<MasterKey, Failure> {
        match (self.key_file(), std::env::var(KEY_VARIABLE)) {
            (Some(file), _) => Ok(MasterKey::read(&file)?),
            (None, Ok(text)) => Ok(MasterKey::from_hex(&text, KEY_VARIABLE)?),
            (None, Err(_)) => Err(Failure::failed(format!("{KEY_VARIABLE} is not text"))),
        }
    }

    /// Returns the path of the key file; `None` if the key is in the environment.
    fn key_file(&self) -> Option<PathBuf> {
        if self.key_file.is_some() {
            return self.key_file.clone();
        }
        if std::env::var_os(KEY_VARIABLE).is_some_and(|value| !value.is_empty()) {
            return None;
        }
        // Next to the directory, not in it: a copy of the directory alone does not reveal the keys.
        let mut name = self.dir.components().as_path().as_os_str().to_owned();
        name.push(".key");
        Some(PathBuf::from(name))
    }
}

impl CertificateArgs {
    fn to_spec(&self, authority: &Authority) -> Result<CertificateSpec, Failure> {
        let identity = identity(authority, &self.service)?;
        Ok(CertificateSpec { identity, node: self.node.clone(), ttl: self.ttl })
    }
}

fn identity(authority: &Authority, service: &str) -> Result<SpiffeId, Failure> {
    authority.trust_domain().service(service).map_err(|_| {
        let error =
            format!("invalid service name `{service}`: expected 1 to 64 letters, digits, `.`, `-` and `_`");
        Failure::new(exit::USAGE, error)
    })
}

const DEFAULT_TTL: Duration = Duration::from_secs(24 * 3600);
const KEY_VARIABLE: &str = "OUTRIGGER_CA_KEY";
