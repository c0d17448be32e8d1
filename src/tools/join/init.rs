//! `outrigger init`: makes this machine the first member of a new mesh.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use super::{
    SERVER_SERVICE, capture,
    file::{AUTHORITY_KEY, ConfigFile, GOSSIP_KEY},
    instance::Placed,
    machine::{self, Machine},
    recovery_key::{KEEP_AWAY, KeyFile},
    setup::{Origin, Setup, new_secret, write_line},
};
use outrigger_authority::joining::{Role, Settings};
use outrigger_backup::{NEW_KEY_COMMAND, NewKey};
use outrigger_config::BACKUP_RECIPIENTS;
use outrigger_console::{exit, failure::Failure, output::print_text};
use outrigger_identity::ca::{Authority, MasterKey, Params, ReplicaNote};
use outrigger_rt::{clock, files::Existing};
use outrigger_types::{OperatorKey, TrustDomain};

/// Create a mesh, with this machine as its first server
#[derive(clap::Args, Clone, Debug)]
#[command(
    after_help = "Creates the certificate authority, the gossip key, the operator token and outrigger.yaml. Run it\n\
                        once for a mesh: all other machines use `outrigger join`. It overwrites nothing.\n\n\
                        Exit codes: 0 success, 1 failed, 2 usage error, 3 invalid options, 7 files exist already.\n\n\
                        Examples:\n  \
                        outrigger init --service shop --app 127.0.0.1:8080\n  \
                        outrigger init --recovery-key recovery.key --address mesh-1.internal"
)]
pub struct InitArgs {
    /// Name of the application's service; required with --app. Default: mesh-server
    #[arg(long, value_name = "NAME", env = "OUTRIGGER_SERVICE", value_parser = machine::name)]
    pub(super) service: Option<String>,
    #[command(flatten)]
    pub(super) machine: Machine,
    /// Trust domain of the mesh, as in spiffe://NAME/service/web
    #[arg(long, value_name = "NAME", env = "OUTRIGGER_TRUST_DOMAIN", default_value_t = TrustDomain::default())]
    pub(super) trust_domain: TrustDomain,
    /// Write a new recovery key to this file. Backups need one, and only that key opens them
    #[arg(long, value_name = "FILE")]
    pub(super) recovery_key: Option<PathBuf>,
}

/// Runs the command.
///
/// # Errors
/// Nothing was written.
pub fn init(args: &InitArgs) -> Result<(), Failure> {
    capture::check_tools(&args.machine)?;
    super::exposure::check_application(&args.machine)?;
    let placed = Placed::new(&args.machine)?;
    let args = &InitArgs { machine: capture::inspected(&placed.machine), ..args.clone() };
    let Settings { service, node, .. } = found(args, Origin::Command)?;
    let ports = placed.write_environment()? + &capture::consequences(&args.machine);
    let layout = args.machine.layout();
    let dir = args.machine.dir.as_ref().map(|dir| format!(" --dir {}", dir.display())).unwrap_or_default();
    let recovery = match &args.recovery_key {
        Some(file) => format!("{} (only it opens a backup; {KEEP_AWAY})", file.display()),
        None => format!("none; before the first backup, run `{NEW_KEY_COMMAND}{dir}`"),
    };
    print_text(&format!(
        "founded a mesh; this machine is `{node}`, of the service `{service}`\n  \
         configuration   {}\n  \
         operator token  {} (keep a copy elsewhere)\n  \
         recovery key    {recovery}\n\
         {ports}start it:       {}\n\
         add a machine:  outrigger invite SERVICE{dir}\n",
        layout.file().display(),
        layout.operator_token().display(),
        capture::prepare_start(&args.machine),
    ));
    Ok(())
}

/// Writes the files of the first member.
pub(super) fn found(args: &InitArgs, origin: Origin) -> Result<Settings, Failure> {
    args.machine.check_address(&[])?;
    let InitArgs { service, machine, trust_domain, recovery_key } = args;
    if service.is_none() && machine.app.is_some() {
        return Err(Failure::new(exit::USAGE, "the application has no name")
            .with_hint("name its service with --service NAME or OUTRIGGER_SERVICE"));
    }
    let layout = machine.layout();
    let mut setup = Setup::begin(layout.clone())?;
    let ip = machine.advertised_ip(None)?;
    let recovery_key =
        recovery_key.as_ref().map(|file| KeyFile::create(&NewKey::generate(), file, &layout)).transpose()?;
    let recipients = |key: &KeyFile| (BACKUP_RECIPIENTS.to_owned(), [&*key.recipient].as_slice().into());
    setup.start_writing()?;
    let key = MasterKey::random()?;
    key.write(&layout.state.join(AUTHORITY_KEY))?;
    let params =
        Params { trust_domain: trust_domain.clone(), leaf_ttl: DAY, root_ttl: 3650 * DAY, crl_ttl: 7 * DAY };
    let authority = Authority::init(&layout.authority(), &key, &params, clock::wall())?;
    authority.write_replica_note(Some(&ReplicaNote::default()))?;
    write_line(&layout.config.join(GOSSIP_KEY), &new_secret()?, Existing::Keep)?;
    let operator = new_secret()?;
    write_line(&layout.operator_token(), &operator, Existing::Keep)?;
    // It stays with the user of this command, since the sidecar need not read it. A file system may have no owners.
    let _ = std::os::unix::fs::lchown(layout.operator_token(), outrigger_rt::uid(), None);
    let settings = Settings {
        service: service.as_deref().unwrap_or(SERVER_SERVICE).to_owned(),
        node: machine.node_name(),
        trust_domain: trust_domain.to_string(),
        seeds: Vec::new(),
        servers: Vec::new(),
        operator_key: OperatorKey::from_token(&operator).map(|key| key.to_string()),
        role: Role::Founder,
        encrypts_store: false,
        common: recovery_key.iter().map(recipients).collect(),
        tags: BTreeMap::new(),
    };
    setup.finish(&ConfigFile { settings: &settings, machine, layout: &layout, ip }, origin)?;
    recovery_key.into_iter().for_each(KeyFile::keep);
    Ok(settings)
}

const DAY: Duration = Duration::from_secs(24 * 3600);
