//! `outrigger ca restore`: restores the directory of a CA from its copy in the store of the mesh.

use std::{fs::File, path::PathBuf};

use super::{CaLocation, exit, format_roots};
use outrigger_api::store::EncodedValue;
use outrigger_console::{
    admin::{AdminArgs, AdminError},
    failure::{Failure, context},
    input::read_bounded,
};
use outrigger_identity::ca::{Authority, COPY_KEY, CaError, Restored};
use outrigger_rt::{self as rt};
use outrigger_store::events::Action;
use outrigger_types::counted;

#[derive(clap::Args, Debug)]
#[command(
    after_help = "The sidecar that will run the CA needs access to the store (`store:`) and the right to write the\n\
                  CA's copy there: the previous CA then stops signing as soon as it reads the new copy. If the store\n\
                  has no quorum, read the copy from any sidecar and pass it with --copy; certificates issued or\n\
                  revoked after that copy are lost, even when the quorum returns.\n\n\
                  Examples:\n  \
                  outrigger ca restore --key-file /root/ca.key\n  \
                  outrigger kv get outrigger/authority --consistency eventual --raw > copy\n  \
                  outrigger ca restore --key-file /root/ca.key --copy copy"
)]
pub(crate) struct RestoreArgs {
    #[command(flatten)]
    place: CaLocation,
    #[command(flatten)]
    admin: AdminArgs,
    /// Read the copy from this file instead of the store
    #[arg(long, value_name = "FILE")]
    copy: Option<PathBuf>,
}

pub(super) fn restore(args: &RestoreArgs) -> Result<String, Failure> {
    let location = &args.place;
    if Authority::exists_in(&location.dir) {
        return Err(CaError::Exists(location.dir.clone()).into());
    }
    let key = location.key()?;
    let copy = match &args.copy {
        Some(file) => File::open(file)
            .and_then(|open| read_bounded(open, MAX_COPY))
            .map_err(context(format!("cannot read {}", file.display())))?,
        None => fetch_copy(&args.admin)?,
    };
    let now = rt::clock::wall();
    let Restored { authority, made_at } = Authority::restore(&location.dir, &key, &copy, now)?;
    let detail = format!("from the copy of {made_at}");
    outrigger_join::history::record_in(&location.dir, Action::Restored, "authority", &detail);
    let status = authority.status(now)?;
    Ok(format!(
        "restored the certificate authority for {} in {}\n{}\
         copy     from {made_at}, with {}\n\
         Set `mtls.ca.authority` to this directory on one sidecar with access to the store, and `mtls.ca.servers` to its\n\
         address on the others. Certificates issued or revoked after {made_at} are not in this copy.\n",
        status.trust_domain,
        location.dir.display(),
        format_roots(&status),
        counted(status.leaves.len(), "unexpired certificate")
    ))
}

fn fetch_copy(admin: &AdminArgs) -> Result<Vec<u8>, Failure> {
    let found: EncodedValue =
        admin.get(&format!("/v1/kv?key={COPY_KEY}&level=strong")).map_err(|error| match error {
            AdminError::Rejected(404, _) => Failure::new(
                exit::NOT_FOUND,
                format!("the store has no copy of a certificate authority ({COPY_KEY})"),
            ),
            other => other.into(),
        })?;
    let copy = found.value.map(String::into_bytes);
    copy.ok_or_else(|| {
        Failure::failed(format!(
            "the value of {COPY_KEY} in the store is not a copy of a certificate authority"
        ))
    })
}

/// Twice the maximum size of a value in the store.
const MAX_COPY: u64 = 1024 * 1024;
