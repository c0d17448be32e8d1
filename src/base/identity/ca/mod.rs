//! The built-in certificate authority: a directory with roots, records of signed certificates, and revocations. Used by
//! the command line and by the service that signs for peers, one at a time. A sidecar's own certificate files are read
//! elsewhere.

mod admission;
mod authority;
mod bans;
mod conversion;
mod copy;
mod crl;
mod csr;
mod deadlines;
mod error;
mod files;
mod gone;
mod issue;
mod kind;
mod pods;
mod renewal;
mod replica;
mod retention;
mod revoke;
mod root;
mod rotate;
mod seal;
mod state;
mod status;
mod succession;
mod token;

pub use super::{
    names::{CopyNumber, Fingerprint, KeyId, MachineId, NameError, NodeName, Serial, TokenId},
    stamp::Stamp,
};
pub use admission::{Admitted, Candidate, NameClash, NewMember};
pub use authority::{Authority, Params, Terms};
pub use bans::Decisions;
pub use conversion::Conversion;
pub use copy::{COPY_KEY, CopyStatus, NextCopy, Restored};
pub use csr::{KeyRequest, PrivateKeyPem};
pub use deadlines::Deadline;
pub use error::{CaError, RenewalError, RequestError, TokenError};
pub use files::make_directory;
pub use gone::{Enrolled, Forgetting, Holder, Roll};
pub use issue::{CertificateSpec, Issued, Presented, Signed, check_output, write_public};
pub use kind::{FIRST_TTL, Kind};
pub use pods::{Bearer, PodCandidate, Proposal};
pub use renewal::{Known, Proof, RenewalCase};
pub use replica::{Merged, RECORDS_PREFIX, Record, ReplicaNote};
pub use root::SKEW;
pub use rotate::{Force, Rotation, RotationStep};
pub use seal::MasterKey;
pub use state::{Invitation, Leaf, Phase, Reason, ReasonError, Revocation, Token};
pub use status::{CaStatus, Published, RootStatus, Version};
pub use succession::REPLACED;
pub use token::JoinToken;

pub(crate) use files::{file_error, names as names_in, write};
pub(crate) use outrigger_rt::files::Mode;
// Releases had these here.
pub use outrigger_rt::files::{
    Existing, NO_FOLLOW, check_destination, create_private_directory, inherit_owner, remove_if_exists,
    replace_private, write_secret,
};

#[cfg(test)]
mod tests;
