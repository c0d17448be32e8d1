//! `outrigger cert`: shows the certificates in a file or of a running sidecar, and renews those of a sidecar.

use std::{
    fmt::Write as _,
    fs,
    io::ErrorKind,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
};

use serde::Serialize;

use super::ca::format_remaining;
use outrigger_api::{
    Document,
    sidecar::{Certificates, Renewal},
};
use outrigger_console::{
    admin::{AdminArgs, QueryArgs},
    columns::cell,
    exit,
    failure::{Failure, context, ensure},
    input::read_file_or_stdin,
    output::print_text,
};
use outrigger_identity::{
    ca::Stamp,
    inspect::{self, Description},
};
use outrigger_rt::{self as rt};

/// Show certificates, or renew the certificate of a sidecar
#[derive(clap::Subcommand, Debug)]
pub(super) enum CertCommand {
    /// Show the certificates in a file, or those that a running sidecar presents and trusts, with warnings about
    /// certificates that peers would reject
    Show(ShowArgs),
    /// Renew the certificate of a running sidecar, or reload its certificate files now
    #[command(
        after_help = "Exit codes: 0 success, 1 renewal failed, 2 usage error, 4 cannot reach the sidecar, 6 access denied."
    )]
    Renew(AdminArgs),
}

#[derive(clap::Args, Debug)]
#[command(
    after_help = "Exit codes: 0 success, 1 cannot read the certificates, 2 usage error, 4 cannot reach the sidecar,\n\
                  5 no such file, or the sidecar has no certificate, 6 access denied, 9 (with --fail) there are\n\
                  warnings."
)]
pub(super) struct ShowArgs {
    /// Certificates in PEM; `-` reads standard input. Default: certificates of the running sidecar
    file: Option<PathBuf>,
    #[command(flatten)]
    asked: QueryArgs,
    /// Exit with 9 if there are warnings
    #[arg(long)]
    fail: bool,
}

/// Runs the command.
pub(super) fn cert(command: &CertCommand) -> Result<(), Failure> {
    match command {
        CertCommand::Show(args) => show(args),
        CertCommand::Renew(admin) => renew(admin),
    }
}

fn renew(admin: &AdminArgs) -> Result<(), Failure> {
    // A server without a quorum takes seconds to say so, and the sidecar asks one after the other.
    let admin = admin.with_extra_timeout(std::time::Duration::from_secs(25));
    let renewed: Renewal = admin.send("POST", "/v1/certificates/renew", "")?;
    let what = if renewed.changed { "renewed" } else { "unchanged" };
    print_text(&format!("{what}: {} until {}\n", cell(&renewed.serial), cell(&renewed.not_after)));
    Ok(())
}

fn show(args: &ShowArgs) -> Result<(), Failure> {
    let (content, source) = match &args.file {
        Some(file) => {
            let source = file.display().to_string();
            let content = read_file_or_stdin(file, inspect::MAX_FILE_BYTES).map_err(|error| {
                let code = if error.kind() == ErrorKind::NotFound { exit::NOT_FOUND } else { exit::FAILED };
                Failure::new(code, format!("cannot read {source}: {error}"))
            })?;
            (content, source)
        }
        None => {
            let Certificates { chain_pem, roots_pem, .. } = args.asked.admin.get("/v1/certificates")?;
            ((chain_pem + &roots_pem).into_bytes(), "the certificates of the sidecar".to_owned())
        }
    };
    let now = Stamp::from(rt::clock::wall());
    let certificates = inspect::describe(&content, now).map_err(context(format!("cannot show {source}")))?;
    let warnings: Vec<String> = args.file.as_deref().and_then(exposed_key_warning).into_iter().collect();
    let document = to_document(&certificates, &warnings, now).to_json();
    args.asked.output.print(&document, |_| text(&certificates, &warnings, now));
    let is_healthy = warnings.is_empty() && certificates.iter().all(|one| one.problems.is_empty());
    ensure(is_healthy || !args.fail, exit::UNHEALTHY)
}

/// Returns a warning if the key file next to the certificate (same name with `.key`) is world-readable.
fn exposed_key_warning(certificate: &Path) -> Option<String> {
    let key = certificate.with_extension("key");
    let mode = fs::metadata(&key).ok()?.permissions().mode() & 0o777;
    (mode & 0o004 != 0).then(|| format!("the key file {} is world-readable (mode {mode:04o})", key.display()))
}

/// Output of `cert show -o json`.
#[derive(Serialize)]
struct CertificateList {
    items: Vec<CertificateItem>,
    warnings: Vec<String>,
}

impl Document for CertificateList {
    const KIND: Option<&'static str> = Some("CertificateList");
}

#[derive(Serialize)]
struct CertificateItem {
    identity: Option<String>,
    uris: Vec<String>,
    subject: String,
    issuer: String,
    serial: String,
    key: String,
    ca: bool,
    not_before: String,
    not_after: String,
    remaining_seconds: u64,
    fingerprint_sha256: String,
    warnings: Vec<String>,
}

fn to_document(certificates: &[Description], warnings: &[String], now: Stamp) -> CertificateList {
    let item = |one: &Description| CertificateItem {
        identity: one.identity.as_ref().map(|identity| identity.as_str().to_owned()),
        uris: one.uris.clone(),
        subject: one.subject.clone(),
        issuer: one.issuer.clone(),
        serial: one.serial.clone(),
        key: one.key.clone(),
        ca: one.is_ca,
        not_before: one.not_before.to_string(),
        not_after: one.not_after.to_string(),
        remaining_seconds: one.not_after.since(now).as_secs(),
        fingerprint_sha256: one.fingerprint.to_string(),
        warnings: one.problems.iter().map(ToString::to_string).collect(),
    };
    CertificateList { items: certificates.iter().map(item).collect(), warnings: warnings.to_vec() }
}

fn text(certificates: &[Description], warnings: &[String], now: Stamp) -> String {
    let mut text = String::new();
    for (index, one) in certificates.iter().enumerate() {
        if index > 0 {
            text.push('\n');
        }
        let identity = match (&one.identity, &one.uris[..]) {
            (Some(identity), _) => identity.to_string(),
            (None, []) if one.is_ca => "none (CA certificate)".to_owned(),
            (None, []) => "none".to_owned(),
            (None, uris) => uris.join(", "),
        };
        let lines = [
            ("identity", identity),
            ("subject", one.subject.clone()),
            ("issuer", one.issuer.clone()),
            ("serial", one.serial.clone()),
            ("key", one.key.clone()),
            ("valid", format!("{} to {}", one.not_before, one.not_after)),
            ("", format_remaining(one.not_after, now)),
            ("sha256", one.fingerprint.to_string()),
        ];
        for (name, value) in lines {
            let _ = writeln!(text, "{name:<9} {value}");
        }
        for problem in &one.problems {
            let _ = writeln!(text, "WARNING   {problem}");
        }
    }
    for warning in warnings {
        let _ = writeln!(text, "WARNING   {warning}");
    }
    text
}
